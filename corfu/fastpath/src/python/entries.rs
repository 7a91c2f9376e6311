//! Decodes `Entries` messages, the replies to reads, into the same objects as `corfu/codec.py`.

use std::net::SocketAddr;

use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::{PyBytes, PyTuple, PyType};

use super::tuples::named;
use crate::link::data_messages::OFFSET_MAX;
use crate::link::frame::{Fields, Head};
use crate::unit::index::DATA;
use crate::unit::reads::{HEAD_BYTES, ROW_BYTES};

static ENTRIES: PyOnceLock<Py<PyType>> = PyOnceLock::new();
static ENTRY: PyOnceLock<Py<PyType>> = PyOnceLock::new();
static STATES: PyOnceLock<Vec<Py<PyAny>>> = PyOnceLock::new();

/// One part of a reply, or several consecutive parts.
pub struct Entries<'py> {
    /// The sender's address.
    pub sender: SocketAddr,
    head: Head,
    end: u64,
    trim_mark: u64,
    entries: Vec<Bound<'py, PyAny>>,
}

impl<'py> Entries<'py> {
    /// Appends `next` if it continues this range of the same reply, and otherwise returns it.
    ///
    /// Python then handles all parts that arrived together in one step. A part with an empty range
    /// marks the end of a reply, and stays separate.
    pub fn extend(&mut self, next: Self) -> Option<Self> {
        let reply = |of: &Self| (of.sender, of.head.request, of.head.epoch, of.trim_mark);
        let continues = self.head.offset < self.end && self.end == next.head.offset;
        if !(continues && self.end < next.end && reply(self) == reply(&next)) {
            return Some(next);
        }
        self.end = next.end;
        self.entries.extend(next.entries);
        None
    }

    /// Returns the Python message.
    pub fn into_message(self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        let (head, entries) = (self.head, PyTuple::new(py, self.entries)?);
        let fields = (head.request, head.epoch, head.offset, self.end, self.trim_mark, entries);
        ENTRIES.import(py, "corfu.messages", "Entries")?.call1(fields)
    }
}

/// Returns the decoded message, or None if it is malformed.
pub fn decode<'py>(
    py: Python<'py>,
    head: Head,
    body: &[u8],
    sender: SocketAddr,
) -> PyResult<Option<Entries<'py>>> {
    let Some((front, rest)) = body.split_at_checked(HEAD_BYTES) else { return Ok(None) };
    let mut front = Fields(front);
    let (end, trim_mark, count) = (front.u64(), front.u64(), front.u32() as usize);
    let Some((rows, mut data)) = rest.split_at_checked(count * ROW_BYTES) else { return Ok(None) };
    if head.offset.max(end).max(trim_mark) > OFFSET_MAX {
        return Ok(None);
    }
    let states = STATES.get_or_try_init(py, || {
        let members = py.import("corfu.types")?.getattr("State")?.try_iter()?;
        members.map(|state| Ok(state?.unbind())).collect::<PyResult<_>>()
    })?;
    let class = ENTRY.import(py, "corfu.messages", "Entry")?;
    let mut entries = Vec::with_capacity(count);
    for row in rows.chunks_exact(ROW_BYTES) {
        let mut row = Fields(row);
        let (offset, state, entry_id) = (row.u64(), row.u8(), row.array::<16>());
        let (digest, length) = (row.u64(), row.u32() as usize);
        let known = states.get(state as usize);
        let (Some(known), Some((entry, after))) = (known, data.split_at_checked(length)) else {
            return Ok(None);
        };
        if offset > OFFSET_MAX || length > 0 && u64::from(state) > DATA {
            return Ok(None);
        }
        data = after;
        let (id, entry) = (PyBytes::new(py, &entry_id), PyBytes::new(py, entry));
        entries.push(named(class, (offset, known, id, digest, entry))?);
    }
    if !data.is_empty() {
        return Ok(None);
    }
    Ok(Some(Entries { sender, head, end, trim_mark, entries }))
}
