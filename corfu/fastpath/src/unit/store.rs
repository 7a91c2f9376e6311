//! The updates that the fast path makes to a unit's stored state. It shares that state with
//! `storage_units/storage/store.py` and follows the same rules.
//!
//! Memory runs ahead of the disk: a stored entry is durable only after a later commit.

use std::collections::BTreeSet;
use std::ops::Range;

use bytes::Bytes;

use crate::link::gather::Piece;
use crate::partial::reducer::EntryReducer;
use crate::shared::Shared;
use crate::unit::index::{DATA, JUNK, OffsetIndex, Place, STATE_MASK, TENTATIVE, pack_cell};
use crate::unit::recent::{EntryCache, EntryName, StoredEntry};
use crate::unit::recent_streams::RecentStreams;
use crate::unit::tail::{self, JournalTail, Record, record_bytes};
use crate::unit::tentative::{ConfirmTo, TentativeEntries, TentativeEntry};

const KIND_DATA: u8 = 1;
const KIND_JUNK: u8 = 2;
const KIND_CONFIRMED: u8 = 10;
const FLAG_TENTATIVE: u8 = 1;

/// Maximum number of confirmation records in one commit. Usually there is one.
const CONFIRMED_RUNS_MAX: usize = 32;

/// Extra state for an entry that is stored as tentative.
#[derive(Clone, Copy, Debug)]
pub struct Unconfirmed {
    /// The recipient of the confirmation once the entry is durable upstream.
    pub confirm_to: Option<ConfirmTo>,
    /// True if the entry came from its client rather than from the upstream unit.
    pub offered: bool,
}

/// A junk record: its commit and journal file, and the start, end, step and cell of its offsets.
pub type StoredJunk = (u64, u64, (u64, u64, u64, u64));

/// The unit's shared state, and the changes to it that Python has not collected yet.
pub struct Store {
    /// The end of the journal, where records are appended.
    pub tail: Shared<JournalTail>,
    /// The location of each offset's record.
    pub index: Shared<OffsetIndex>,
    /// The cache of recent entries.
    pub memory: Shared<EntryCache>,
    /// Entries that are not known to be durable upstream.
    pub tentative: Shared<TentativeEntries>,
    /// The index of recent entries by stream.
    pub streams: Shared<RecentStreams>,
    /// The builder of partial entries.
    pub reducer: Shared<EntryReducer>,
    /// The lowest and highest offset that have newly become readable.
    pub fresh: Option<(u64, u64)>,
    /// The pairs of journal file and index block for which records were written.
    pub blocks: BTreeSet<(u64, u64)>,
    /// The junk records that were written.
    pub junk: Vec<StoredJunk>,
}

impl Store {
    /// Creates a store over the shared state.
    pub fn new(
        tail: Shared<JournalTail>,
        index: Shared<OffsetIndex>,
        memory: Shared<EntryCache>,
        tentative: Shared<TentativeEntries>,
        streams: Shared<RecentStreams>,
        reducer: Shared<EntryReducer>,
    ) -> Self {
        Self {
            tail,
            index,
            memory,
            tentative,
            streams,
            reducer,
            fresh: None,
            blocks: BTreeSet::new(),
            junk: Vec::new(),
        }
    }

    /// Returns true if Python must check for reads that wait for newly stored values.
    pub fn has_fresh(&self) -> bool {
        self.fresh.is_some()
    }

    /// Returns the index cell of an offset, or 0 if it is empty.
    pub fn cell(&self, offset: u64) -> u64 {
        self.index.with(|index| index.get(offset))
    }

    /// Returns true if the current journal file has room for a record with this body size, plus the
    /// confirmation records that may follow it.
    pub fn has_room(&self, body_bytes: usize) -> bool {
        let confirmed = CONFIRMED_RUNS_MAX as u64 * record_bytes(0);
        self.tail.with(|tail| tail.fits(record_bytes(body_bytes) + confirmed))
    }

    /// Returns true if it has room for this many junk records, and the confirmation records.
    pub fn has_junk_room(&self, count: usize) -> bool {
        self.tail.with(|tail| tail.fits((count + CONFIRMED_RUNS_MAX) as u64 * record_bytes(0)))
    }

    /// Stores junk at every `step`-th offset of an EMPTY run, and returns its commit number.
    pub fn put_junk(&mut self, run: &Range<u64>, step: u64, epoch: u64) -> u64 {
        let record = run_record(KIND_JUNK, run, step, epoch);
        let (serial, position, commit) =
            self.tail.with(|tail| (tail.serial, tail.put(&record, false), tail.commits_begun));
        let cell = pack_cell(JUNK, Place { serial, position, length: record_bytes(0) });
        self.index.with(|index| {
            for offset in run.clone().step_by(step as usize) {
                index.set(offset, cell);
            }
        });
        self.junk.push((commit, serial, (run.start, run.end, step, cell)));
        self.mark_fresh(run.start);
        self.mark_fresh(run.end - 1);
        self.record_confirmed(epoch);
        commit
    }

    /// Stores an entry at an empty offset, and returns its commit number. While an entry is
    /// tentative, its offset still reads as EMPTY.
    pub fn put(
        &mut self,
        offset: u64,
        epoch: u64,
        stored: StoredEntry,
        tentative: Option<Unconfirmed>,
    ) -> u64 {
        let (state, flags) =
            if tentative.is_some() { (TENTATIVE, FLAG_TENTATIVE) } else { (DATA, 0) };
        let name = stored.name;
        let record = Record {
            kind: KIND_DATA,
            flags,
            offset,
            epoch,
            entry_id: name.entry_id,
            body: (&stored.entry).into(),
            body_digest: name.digest,
        };
        let (serial, position, commit) =
            self.tail.with(|tail| (tail.serial, tail.put(&record, false), tail.commits_begun));
        let place = Place { serial, position, length: record_bytes(stored.entry.len()) };
        let number = self.index.with(|index| {
            index.set(offset, pack_cell(state, place));
            index.number_of(offset)
        });
        self.blocks.insert((serial, number));
        self.streams.with(|streams| streams.put(offset, &stored.entry));
        self.memory.with(|memory| memory.put(offset, stored, commit as i64, false));
        if let Some(Unconfirmed { confirm_to, offered }) = tentative {
            let commit = commit as i64;
            let entry = TentativeEntry { name, epoch, serial, commit, confirm_to, offered };
            self.tentative.with(|table| table.add(offset, entry));
        } else {
            self.mark_fresh(offset);
        }
        self.record_confirmed(epoch);
        commit
    }

    /// Passes the number of completed commits to the cache, and returns it.
    pub fn sync_commit_count(&self) -> u64 {
        let done = self.tail.with(|tail| tail.commits_done);
        self.memory.with(|memory| memory.committed(done as i64));
        done
    }

    /// Promotes a tentative entry to DATA, because it is durable at every upstream unit.
    pub fn confirm(&mut self, offset: u64) -> Option<TentativeEntry> {
        self.tentative.with(|table| table.get(offset).copied())?;
        // The cell comes first: once the table lacks the entry, an index file may copy the cell.
        self.index.with(|index| {
            let cell = index.get(offset);
            index.set(offset, cell & !STATE_MASK | DATA)
        });
        self.mark_fresh(offset);
        self.tentative.with(|table| table.confirm(offset))
    }

    /// Journals which entries are no longer tentative, at most once per commit.
    fn record_confirmed(&self, epoch: u64) {
        self.tail.with(|tail| {
            self.tentative.with(|table| {
                let commit = tail.commits_begun as i64;
                if table.flushed_commit == commit || !table.unjournalled() {
                    return;
                }
                table.flushed_commit = commit;
                for (start, end, step) in table.take_confirmed(CONFIRMED_RUNS_MAX) {
                    let record = run_record(KIND_CONFIRMED, &(start..end), step, epoch);
                    tail.put(&record, false);
                }
            });
        });
    }

    fn mark_fresh(&mut self, offset: u64) {
        let (low, high) = self.fresh.unwrap_or((offset, offset));
        self.fresh = Some((low.min(offset), high.max(offset)));
    }
}

/// Returns a record that applies to every `step`-th offset of a run.
fn run_record(kind: u8, run: &Range<u64>, step: u64, epoch: u64) -> Record<'static> {
    let mut end_and_step = [0; 16];
    end_and_step[..8].copy_from_slice(&run.end.to_le_bytes());
    end_and_step[8..].copy_from_slice(&step.to_le_bytes());
    Record {
        kind,
        flags: 0,
        offset: run.start,
        epoch,
        entry_id: end_and_step,
        body: Piece::default(),
        body_digest: tail::body_digest(&[]),
    }
}

/// Returns an entry with its computed name.
pub fn stored(entry_id: [u8; 16], entry: Bytes) -> StoredEntry {
    let name =
        EntryName { entry_id, digest: tail::body_digest(&entry), length: entry.len() as u64 };
    StoredEntry { name, entry }
}

#[cfg(test)]
mod tests {
    use std::panic::{AssertUnwindSafe, catch_unwind};

    use super::*;

    #[test]
    fn entry_stays_in_the_table_until_its_cell_is_confirmed() {
        let name = EntryName { entry_id: [1; 16], digest: 2, length: 3 };
        let entry = TentativeEntry {
            name,
            epoch: 1,
            serial: 7,
            commit: 0,
            confirm_to: None,
            offered: false,
        };
        let index = Shared::new(OffsetIndex::new(1024));
        let mut store = Store::new(
            Shared::default(),
            index.clone(),
            Shared::new(EntryCache::new([], 0, 0)),
            Shared::new(TentativeEntries::new([(0, entry)])),
            Shared::default(),
            Shared::default(),
        );
        // The confirmation stops where it needs the index, which is in use.
        index.with(|_| catch_unwind(AssertUnwindSafe(|| store.confirm(0))).unwrap_err());
        assert!(store.tentative.with(|table| table.has_entries_in(7)));
    }
}
