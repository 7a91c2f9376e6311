//! Bindings of the storage unit's fast-path handler.

use std::collections::BTreeSet;
use std::fs::File;
use std::os::fd::{FromRawFd, OwnedFd};
use std::sync::Arc;

use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyRange};

use super::address;
use super::confirmations::Confirmations;
use super::disk_thread::DiskThread;
use super::early_notices::EarlyNotices;
use super::endpoint::FastPathHandler;
use super::index::OffsetIndex;
use super::parked::ParkedReads;
use super::recent::{EntryCache, RecentStreams};
use super::reducer::EntryReducer;
use super::selection::Selection;
use super::tail::JournalTail;
use super::tentative::TentativeEntries;
use crate::shared::Shared;
use crate::unit::chain_position::ChainPosition;
use crate::unit::disk_thread::{Batch, write_all_at};
use crate::unit::handler::{self, BeginCommit, CommitProgress, JournalFile, Settings};
use crate::unit::recent_streams::Filter;
use crate::unit::selection::{self, Limits};
use crate::unit::store::{Store, StoredJunk};

/// The window end, the newly readable offsets as (lowest, highest), the pairs of journal file and
/// index block that were written, and the junk records.
type Done = (u64, Option<(u64, u64)>, Vec<(u64, u64)>, Vec<StoredJunk>);

/// The fields read from `UnitSettings`.
#[derive(FromPyObject)]
struct UnitSettings {
    parallel_persist: bool,
    parallel_bytes_min: usize,
    offers: bool,
    backlog_bytes_max: u64,
    fill_offsets_max: u64,
    read_offsets_max: u64,
    parked_max: usize,
    park_s_max: f64,
    turn_us: usize,
}

/// The fields read from the unit's Python state object.
#[derive(FromPyObject)]
struct UnitState {
    sealed: u64,
    layout: Layout,
    trim_mark: u64,
    closed_until: u64,
    window_end: u64,
}

#[derive(FromPyObject)]
struct Layout {
    first_offset: u64,
}

/// The fast path of a storage unit; see `UnitFastPath` in `storage_units/fast_path.py`.
#[pyclass(frozen, module = "corfu.fastpath._native")]
pub struct Unit(Shared<handler::Unit>);

#[pymethods]
impl Unit {
    /// Creates a handler over state that it shares with Python. `settings` is a `UnitSettings`.
    #[new]
    #[allow(clippy::too_many_arguments)]
    fn new(
        tail: &JournalTail,
        index: &OffsetIndex,
        memory: &EntryCache,
        tentative: &TentativeEntries,
        streams: &RecentStreams,
        reducer: &EntryReducer,
        confirmations: &Confirmations,
        early_notices: &EarlyNotices,
        parked: &ParkedReads,
        filtered: &ParkedReads,
        settings: UnitSettings,
        session: [u8; 16],
    ) -> Self {
        let (tail, index, memory) = (tail.0.clone(), index.0.clone(), memory.0.clone());
        let store = Store::new(
            tail,
            index,
            memory,
            tentative.0.clone(),
            streams.0.clone(),
            reducer.0.clone(),
        );
        let settings = Settings {
            parallel_persist: settings.parallel_persist,
            parallel_bytes_min: settings.parallel_bytes_min,
            offers: settings.offers,
            backlog_bytes_max: settings.backlog_bytes_max,
            fill_offsets_max: settings.fill_offsets_max,
            read_offsets_max: settings.read_offsets_max,
            parked_max: settings.parked_max,
            park_s_max: settings.park_s_max,
            session,
            turn_us: settings.turn_us,
        };
        let (confirmations, early_notices, parked) =
            (confirmations.0.clone(), early_notices.0.clone(), parked.0.clone());
        let filtered = filtered.0.clone();
        let unit =
            handler::Unit::new(settings, store, confirmations, early_notices, parked, filtered);
        Self(Shared::new(unit))
    }

    /// The handler to attach to an endpoint.
    #[getter]
    fn handler(&self) -> FastPathHandler {
        FastPathHandler::new(self.0.clone())
    }

    /// Enables the fast path, given the unit's state and its `ChainPosition` in the open segment.
    #[pyo3(signature = (state, chain_position, *, start, readable_from, other_commit, awaited))]
    fn open(
        &self,
        state: UnitState,
        chain_position: &Bound<'_, PyAny>,
        start: u64,
        readable_from: u64,
        other_commit: i64,
        awaited: BTreeSet<u64>,
    ) -> PyResult<()> {
        let neighbour = |name| -> PyResult<_> {
            let address = chain_position.getattr(name)?;
            if address.is_none() { Ok(None) } else { address::of_message(&address).map(Some) }
        };
        let index: usize = chain_position.getattr("index")?.extract()?;
        let chain_position = ChainPosition {
            unit: chain_position.getattr("chain")?.get_item(index)?.getattr("id")?.extract()?,
            epoch: state.sealed,
            start,
            readable_from,
            closed_until: state.closed_until,
            trim_mark: state.trim_mark,
            other_commit,
            first_offset: state.layout.first_offset,
            step: chain_position.getattr("step")?.extract()?,
            residue: chain_position.getattr("residue")?.extract()?,
            previous: neighbour("previous")?,
            next: neighbour("next")?,
        };
        self.0.with(|unit| {
            unit.chain_position = Some(chain_position);
            unit.window_end = state.window_end;
            unit.awaited = awaited;
        });
        Ok(())
    }

    /// Applies a probe's `closed_until` and window end, and returns the resulting window end.
    fn raise_marks(&self, closed_until: u64, window_end: u64) -> u64 {
        self.0.with(|unit| unit.raise_marks(closed_until, window_end))
    }

    /// Tells it whether scans wait in Python's queue.
    #[setter]
    fn set_scans_queued(&self, queued: bool) {
        self.0.with(|unit| unit.scans_queued = queued);
    }

    /// Lets the handler start the commits of a journal file, or of none if `serial` is None.
    ///
    /// It takes ownership of `descriptor`. Without a descriptor, `take_batch` returns the batches.
    /// With a thread they are synced there, and without one they count as durable once written.
    #[pyo3(signature = (serial, descriptor = None, thread = None))]
    fn commit_to(&self, serial: Option<u64>, descriptor: Option<i32>, thread: Option<&DiskThread>) {
        // SAFETY: the caller transfers ownership of the descriptor.
        let file = descriptor.map(|own| File::from(unsafe { OwnedFd::from_raw_fd(own) }));
        let begin: BeginCommit = match (file, thread) {
            (None, _) => Box::new(|_, data| Ok(CommitProgress::Delegated(data))),
            (Some(file), None) => Box::new(move |position, data| {
                write_all_at(&file, &data, position).map(|()| CommitProgress::Done)
            }),
            (Some(file), Some(thread)) => {
                let (file, batches) = (Arc::new(file), thread.batches());
                Box::new(move |position, data| {
                    let batch = Batch { file: Arc::clone(&file), position, data };
                    batches.submit(batch).map(|()| CommitProgress::InFlight)
                })
            }
        };
        self.0.with(|unit| unit.file = serial.map(|serial| JournalFile { serial, begin }));
    }

    /// Lets the handler serve Reads from a journal file. It takes ownership of `descriptor`.
    fn open_file(&self, serial: u64, seed: u64, descriptor: i32) {
        // SAFETY: the caller transfers ownership of the descriptor.
        let file = unsafe { OwnedFd::from_raw_fd(descriptor) };
        self.0.with(|unit| unit.readable_files.open.insert(serial, (file, seed)));
    }

    /// Reverts `open_file`.
    fn close_file(&self, serial: u64) {
        self.0.with(|unit| unit.readable_files.open.remove(&serial));
    }

    /// Returns the batch, if any, whose commit has started and that Python must write: the journal
    /// file's serial, the position and the bytes.
    fn take_batch<'py>(&self, py: Python<'py>) -> Option<(u64, u64, Bound<'py, PyBytes>)> {
        let batch = self.0.with(|unit| unit.python_batch.take());
        batch.map(|(serial, position, data)| (serial, position, PyBytes::new(py, &data.into_vec())))
    }

    /// Disables the fast path. Messages that wait for a commit are still sent.
    fn close(&self) {
        self.0.with(|unit| unit.chain_position = None);
    }

    /// True if Python must check for reads that wait for newly stored values.
    #[getter]
    fn has_fresh(&self) -> bool {
        self.0.with(|unit| unit.has_fresh())
    }

    /// True if woken Reads remain that it will serve in the next turn.
    #[getter]
    fn waking(&self) -> bool {
        self.0.with(|unit| unit.waking)
    }

    /// Selects the offsets of one reply from a range or list; None if Python must do it.
    #[pyo3(signature = (offsets, end, *, bytes_max, empty_from, only))]
    fn select(
        &self,
        offsets: &Bound<'_, PyAny>,
        end: u64,
        bytes_max: usize,
        empty_from: u64,
        only: Option<Filter>,
    ) -> PyResult<Option<Selection>> {
        let offsets: Box<dyn Iterator<Item = u64>> = if offsets.is_instance_of::<PyRange>() {
            let field = |name| offsets.getattr(name)?.extract::<u64>();
            Box::new((field("start")?..field("stop")?).step_by(field("step")? as usize))
        } else {
            Box::new(offsets.extract::<Vec<u64>>()?.into_iter())
        };
        let limits = Limits { end, bytes_max, empty_from, filter: only };
        let found = self.0.with(|unit| selection::Selection::new(&unit.store, offsets, limits));
        Ok(found.map(|selection| Selection { selection, unit: self.0.clone() }))
    }

    /// Returns the window end and the changes since the last call.
    fn take_changes(&self) -> Done {
        self.0.with(|unit| {
            let fresh = unit.store.fresh.take();
            let blocks = std::mem::take(&mut unit.store.blocks).into_iter().collect();
            (unit.window_end, fresh, blocks, std::mem::take(&mut unit.store.junk))
        })
    }
}
