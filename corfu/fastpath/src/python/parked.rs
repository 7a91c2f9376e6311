//! Bindings of a unit's parked reads.

use pyo3::prelude::*;

use crate::link::frame::Request;
use crate::shared::Shared;
use crate::unit::parked::{self, ParkedRead};

/// Native version of `ParkedReads` in `storage_units/storage/parked_reads.py`.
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

    fn wake(&self, start: u64, end: u64) {
        self.0.with(|parked| parked.wake(start, end));
    }

    fn wake_requests(&self, requests: Vec<Request>) {
        self.0.with(|parked| parked.wake_requests(&requests));
    }

    fn expire(&self, now: f64, below: u64) -> usize {
        self.0.with(|parked| parked.expire(now, below))
    }

    #[getter]
    fn has_woken(&self) -> bool {
        self.0.with(|parked| parked.has_woken())
    }

    fn first_woken(&self) -> Option<parked::Woken> {
        self.0.with(|parked| parked.first_woken())
    }

    fn sleep(&self) {
        self.0.with(parked::ParkedReads::sleep);
    }
}
