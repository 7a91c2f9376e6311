//! Decodes `Entries` messages, the replies to reads, into objects that equal those of
//! `corfu/codec.py`.

use std::net::SocketAddr;

use bytes::Bytes;
use pyo3::basic::CompareOp;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::{PyBytes, PyIterator, PyTuple, PyType};
use twox_hash::XxHash3_64;

use super::entry_bytes::EntryBytes;
use super::tuples::named;
use crate::link::data_messages::OFFSET_MAX;
use crate::link::entry_digests::{HEAD_BYTES, ROW_BYTES};
use crate::link::frame::{Fields, Head};
use crate::unit::index::DATA;

static ENTRIES: PyOnceLock<Py<PyType>> = PyOnceLock::new();
static ENTRY: PyOnceLock<Py<PyType>> = PyOnceLock::new();
static STATES: PyOnceLock<Vec<Py<PyAny>>> = PyOnceLock::new();

/// Returns the members of `corfu.types.State`, by value.
pub fn states(py: Python<'_>) -> PyResult<&'static Vec<Py<PyAny>>> {
    STATES.get_or_try_init(py, || {
        let members = py.import("corfu.types")?.getattr("State")?.try_iter()?;
        members.map(|state| Ok(state?.unbind())).collect()
    })
}

/// The fields of `corfu.messages.Entry`.
pub struct Entry {
    pub offset: u64,
    pub state: u8,
    pub entry_id: [u8; 16],
    pub digest: u64,
    pub entry: EntryBytes,
    pub length: usize,
    /// True if the bytes match the digest. It is checked on arrival, while they are in the CPU's
    /// cache.
    pub is_intact: bool,
}

/// The entries of a reply, as a sequence that behaves like a tuple of `corfu.messages.Entry`.
///
/// Accessing an item creates that tuple, and copies the entries. `decode_values` does neither.
#[pyclass(frozen, sequence)]
pub struct EntryList {
    pub entries: Vec<Entry>,
    tuple: PyOnceLock<Py<PyTuple>>,
}

impl EntryList {
    /// Wraps entries for Python.
    pub fn new(entries: Vec<Entry>) -> Self {
        Self { entries, tuple: PyOnceLock::new() }
    }

    fn tuple<'py>(&self, py: Python<'py>) -> PyResult<&Bound<'py, PyAny>> {
        let tuple = self.tuple.get_or_try_init(py, || {
            let (class, states) = (ENTRY.import(py, "corfu.messages", "Entry")?, states(py)?);
            let items = self.entries.iter().map(|each| {
                let (state, id) = (&states[each.state as usize], PyBytes::new(py, &each.entry_id));
                named(class, (each.offset, state, id, each.digest, each.entry.to_object(py)))
            });
            PyTuple::new(py, items.collect::<PyResult<Vec<_>>>()?).map(Bound::unbind)
        })?;
        Ok(tuple.bind(py))
    }
}

#[pymethods]
impl EntryList {
    fn __len__(&self) -> usize {
        self.entries.len()
    }

    fn __getitem__<'py>(&self, index: &Bound<'py, PyAny>) -> PyResult<Bound<'py, PyAny>> {
        self.tuple(index.py())?.get_item(index)
    }

    fn __iter__<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyIterator>> {
        self.tuple(py)?.try_iter()
    }

    fn __richcmp__<'py>(
        &self,
        other: &Bound<'py, PyAny>,
        compared: CompareOp,
    ) -> PyResult<Bound<'py, PyAny>> {
        self.tuple(other.py())?.rich_compare(other, compared)
    }

    fn __hash__(&self, py: Python<'_>) -> PyResult<isize> {
        self.tuple(py)?.hash()
    }

    fn __repr__(&self, py: Python<'_>) -> PyResult<String> {
        Ok(self.tuple(py)?.repr()?.to_string())
    }
}

/// One part of a reply, or several consecutive parts.
pub struct Entries {
    /// The sender's address.
    pub sender: SocketAddr,
    pub head: Head,
    pub end: u64,
    pub trim_mark: u64,
    pub entries: Vec<Entry>,
}

impl Entries {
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
    pub fn into_message(self, py: Python<'_>) -> PyResult<Bound<'_, PyAny>> {
        let head = self.head;
        let entries = EntryList::new(self.entries);
        let fields = (head.request, head.epoch, head.offset, self.end, self.trim_mark, entries);
        ENTRIES.import(py, "corfu.messages", "Entries")?.call1(fields)
    }
}

/// Returns the decoded message, or None if it is malformed.
pub fn decode(
    py: Python<'_>,
    head: Head,
    body: &Bytes,
    sender: SocketAddr,
    has_verified_entries: bool,
) -> PyResult<Option<Entries>> {
    let Some((front, rest)) = body.split_at_checked(HEAD_BYTES) else { return Ok(None) };
    let mut front = Fields(front);
    let (end, trim_mark, count) = (front.u64(), front.u64(), front.u32() as usize);
    let Some((rows, mut data)) = rest.split_at_checked(count * ROW_BYTES) else { return Ok(None) };
    if head.offset.max(end).max(trim_mark) > OFFSET_MAX {
        return Ok(None);
    }
    let state_count = states(py)?.len();
    let mut entries = Vec::with_capacity(count);
    for row in rows.chunks_exact(ROW_BYTES) {
        let mut row = Fields(row);
        let (offset, state, entry_id) = (row.u64(), row.u8(), row.array::<16>());
        let (digest, length) = (row.u64(), row.u32() as usize);
        let Some((entry, after)) = data.split_at_checked(length) else {
            return Ok(None);
        };
        let is_known = usize::from(state) < state_count;
        if !is_known || offset > OFFSET_MAX || length > 0 && u64::from(state) > DATA {
            return Ok(None);
        }
        data = after;
        let is_intact = has_verified_entries && length > 0 || XxHash3_64::oneshot(entry) == digest;
        let entry = EntryBytes::new(py, body, entry);
        entries.push(Entry { offset, state, entry_id, digest, entry, length, is_intact });
    }
    if !data.is_empty() {
        return Ok(None);
    }
    Ok(Some(Entries { sender, head, end, trim_mark, entries }))
}
