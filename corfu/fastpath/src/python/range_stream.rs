//! Bindings of `RangeStream`, for `corfu/client/reads/backlog.py`.

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::{PyTraverseError, PyVisit};

use super::address;
use super::entries::{Entries, Entry, EntryList};
use super::panics::caught;
use crate::client::range_stream::{self, Limits, StreamedValue};
use crate::link::frame::Request;
use crate::link::outbox::Outbox;
use crate::unit::index::{DATA, JUNK};

/// The id of a stop entry; see `corfu/formats/stop_entry.py`.
const STOP_ID: [u8; 16] = *b"archive stop id.";

impl StreamedValue for Entry {
    fn offset(&self) -> u64 {
        self.offset
    }

    fn length(&self) -> Option<usize> {
        match self.state.into() {
            DATA if self.is_intact && self.entry_id != STOP_ID => Some(self.length),
            JUNK => Some(0),
            _ => None,
        }
    }
}

/// A stream, which runs while it is attached to an endpoint.
#[pyclass]
pub struct RangeStream {
    stream: range_stream::RangeStream<Entry>,
    /// Called once, when the stream becomes ready.
    #[pyo3(set)]
    on_ready: Option<Py<PyAny>>,
}

#[pymethods]
impl RangeStream {
    #[new]
    fn new(
        first: Request,
        epoch: u64,
        tails: Vec<Bound<'_, PyAny>>,
        offsets: (u64, u64),
        limits: (usize, usize, usize, usize),
    ) -> PyResult<Self> {
        let not_numeric = || PyValueError::new_err("a stream needs numeric addresses");
        let tails = tails.iter().map(|tail| address::from_python(tail)?.ok_or_else(not_numeric));
        let tails = tails.collect::<PyResult<_>>()?;
        let (reply_bytes, ahead_bytes, window_bytes, offset_bytes) = limits;
        let limits = Limits { reply_bytes, ahead_bytes, window_bytes, offset_bytes };
        let stream = caught(|| {
            range_stream::RangeStream::new(first, epoch, tails, offsets.0..offsets.1, limits)
        })?;
        Ok(Self { stream, on_ready: None })
    }

    #[getter]
    fn is_ready(&self) -> bool {
        self.stream.is_ready()
    }

    /// Removes the next consecutive entries. Returns them, the trim mark, and whether the stream
    /// has filled a window and continues.
    fn take(&mut self) -> (EntryList, u64, bool) {
        let was_ready = self.stream.is_ready();
        let entries = EntryList::new(self.stream.take());
        (entries, self.stream.trim_mark, was_ready && !self.stream.has_ended())
    }

    fn __traverse__(&self, visit: PyVisit<'_>) -> Result<(), PyTraverseError> {
        visit.call(&self.on_ready)
    }
}

impl RangeStream {
    /// Queues the Reads that are due.
    pub fn send_reads(&mut self, out: &mut Outbox) -> PyResult<()> {
        caught(|| self.stream.send_reads(out))
    }

    /// Returns true if a reply belongs to this stream.
    pub fn awaits(&self, reply: &Entries) -> bool {
        self.stream.awaits(&reply.head.request)
    }

    /// Handles a reply. Returns `on_ready` if the caller must call it.
    pub fn on_reply(&mut self, reply: Entries, out: &mut Outbox) -> PyResult<Option<Py<PyAny>>> {
        caught(|| {
            self.stream.on_part(&reply.head, reply.end, reply.trim_mark, reply.entries);
            self.stream.send_reads(out);
            self.on_ready.take_if(|_| self.stream.is_ready())
        })
    }
}
