//! Bindings of the stream index's terms and postings.

use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;

use super::index::OffsetIndex;
use crate::shared::Shared;
use crate::unit::{postings, terms, totals};

/// Native version of `PostingBuffer` in `storage_units/storage/postings.py`.
#[pyclass(frozen, module = "corfu.fastpath._native")]
pub struct PostingBuffer(pub Shared<postings::PostingBuffer>);

#[pymethods]
impl PostingBuffer {
    #[new]
    fn new(start: u64, count_max: usize) -> Self {
        Self(Shared::new(postings::PostingBuffer::new(start, count_max)))
    }

    #[getter]
    fn start(&self) -> u64 {
        self.0.with(|buffer| buffer.start)
    }

    fn put(&self, offset: u64, entry: &[u8]) {
        self.0.with(|buffer| buffer.put(offset, entry));
    }

    fn drop_below(&self, offset: u64) {
        self.0.with(|buffer| buffer.drop_below(offset));
    }

    fn matching(&self, terms: Vec<u64>, start: u64, end: u64, most: usize) -> Vec<u64> {
        self.0.with(|buffer| buffer.matching(&terms, start, end, most))
    }

    fn last(&self, terms: Vec<u64>, start: u64, end: u64) -> Option<u64> {
        self.0.with(|buffer| buffer.last(&terms, start, end))
    }

    #[pyo3(signature = (start, end, section = (0, 255)))]
    fn count(&self, start: u64, end: u64, section: postings::Section) -> usize {
        self.0.with(|buffer| buffer.count(start, end, section))
    }

    fn totals(&self, index: &OffsetIndex, start: u64, end: u64, step: u64) -> Vec<u8> {
        postings::add_up(self.0.with(|buffer| buffer.counts(start, end, step)), &index.0)
    }

    #[pyo3(signature = (start, end, section = (0, 255)))]
    fn encode(&self, start: u64, end: u64, section: postings::Section) -> Vec<u8> {
        postings::encode_postings(self.0.with(|buffer| buffer.copy(start, end, section)))
    }
}

/// Native version of `merge_postings` in `storage_units/storage/postings.py`.
#[pyfunction]
pub fn merge_postings(parts: Vec<(PyBackedBytes, u64)>, low: u64, high: u64) -> Vec<u8> {
    postings::merge_postings(&parts, low, high)
}

/// Native version of `merge_totals` in `corfu/formats/stream_totals.py`.
#[pyfunction]
pub fn merge_totals(data: &[u8]) -> Vec<u8> {
    totals::merge_totals(data)
}

/// Native version of `label_streams` in `corfu/scans/internal_rows.py`.
#[pyfunction]
pub fn label_streams(labels: Vec<PyBackedBytes>) -> Option<Vec<u32>> {
    totals::label_streams(&labels)
}

/// Native version of `has_term` in `storage_units/storage/terms.py`.
#[pyfunction]
pub fn has_term(entry: &[u8], terms: Vec<u64>) -> bool {
    terms::has_term(entry, &terms)
}
