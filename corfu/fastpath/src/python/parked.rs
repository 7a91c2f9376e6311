//! Bindings of a unit's parked reads.

use pyo3::exceptions::PyKeyError;
use pyo3::prelude::*;

use crate::link::frame::Request;
use crate::shared::Shared;
use crate::unit::parked::{self, ParkedRead};

/// Native version of `ParkedReads` in `storage_units/memory.py`.
#[pyclass(frozen, module = "corfu.fastpath._native")]
pub struct ParkedReads(pub Shared<parked::ParkedReads>);

#[pymethods]
impl ParkedReads {
    #[new]
    fn new() -> Self {
        Self(Shared::default())
    }

    #[getter]
    fn deadline(&self) -> Option<f64> {
        self.0.with(|parked| parked.deadline)
    }

    fn __len__(&self) -> usize {
        self.0.with(|parked| parked.len())
    }

    fn put(&self, parked: ParkedRead) {
        self.0.with(|table| table.put(parked));
    }

    fn drop(&self, request: Request) {
        self.0.with(|parked| parked.drop(&request));
    }

    fn get(&self, request: Request) -> PyResult<ParkedRead> {
        self.0.with(|parked| parked.get(&request)).ok_or_else(|| PyKeyError::new_err("not parked"))
    }

    fn overlapping(&self, start: u64, end: u64) -> Vec<ParkedRead> {
        self.0.with(|parked| parked.overlapping(start, end).copied().collect())
    }

    fn take_due(&self, now: f64) -> Vec<ParkedRead> {
        self.0.with(|parked| parked.take_due(now))
    }

    fn take_all(&self) -> Vec<ParkedRead> {
        self.0.with(parked::ParkedReads::take_all)
    }
}
