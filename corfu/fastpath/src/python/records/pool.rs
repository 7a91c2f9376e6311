//! Reuse of the `Record` objects that a program has released. Creating and freeing one costs more
//! than fetching the record from the storage unit.

use std::collections::VecDeque;

use pyo3::prelude::*;

use crate::python::objects::Objects;

/// Most bytes of records that a pool keeps alive. It exceeds the size of a scan's batch.
const BYTES_MAX: usize = 4 << 20;

/// Approximate size of a record's objects, without its data.
const OBJECT_BYTES: usize = 200;

/// The records that one scan has created most recently, oldest first, with their sizes.
#[pyclass]
#[derive(Default)]
pub struct RecordPool {
    records: VecDeque<(Py<PyAny>, usize)>,
    bytes: usize,
}

impl RecordPool {
    /// Removes and returns a record that the program no longer uses.
    ///
    /// A loop releases a record when it takes the next one, so the last but one is tried first. A
    /// program that collects a batch releases its records together, so the oldest is tried next.
    pub fn take_unused(&mut self) -> Option<Py<PyAny>> {
        let is_unused =
            |at: &usize| self.records.get(*at).is_some_and(|r| Objects::is_unused(&r.0));
        let at = [self.records.len().wrapping_sub(2), 0].into_iter().find(is_unused)?;
        let (record, size) = self.records.remove(at)?;
        self.bytes -= size;
        Some(record)
    }

    /// Adds a record with `data_bytes` of data, and forgets the oldest ones beyond the limit.
    pub fn add(&mut self, record: Py<PyAny>, data_bytes: usize) {
        self.records.push_back((record, data_bytes + OBJECT_BYTES));
        self.bytes += data_bytes + OBJECT_BYTES;
        while self.bytes > BYTES_MAX {
            self.bytes -= self.records.pop_front().map_or(0, |(_, size)| size);
        }
    }
}
