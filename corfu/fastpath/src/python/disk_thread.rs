//! Bindings of the disk thread, and the event loop callback for its completed commits.

use std::io;

use pyo3::exceptions::PyOSError;
use pyo3::prelude::*;
use pyo3::types::PyList;
use pyo3::{PyTraverseError, PyVisit};

use super::endpoint::{Endpoint, FastPathHandler, Socket};
use crate::unit::disk_thread::{self, Batches, Complete};

/// A thread that writes and syncs batches; see `corfu/fastpath/src/unit/disk_thread.rs`.
#[pyclass(frozen)]
pub struct DiskThread(disk_thread::DiskThread);

impl DiskThread {
    /// Returns a handle for submitting batches.
    pub fn batches(&self) -> Batches {
        self.0.batches.clone()
    }

    /// Lets the thread complete its commits itself.
    pub fn complete_with(&self, complete: Complete) {
        assert!(self.0.complete.set(complete).is_ok(), "a disk thread has one data path");
    }
}

#[pymethods]
impl DiskThread {
    #[new]
    fn new() -> PyResult<Self> {
        Ok(Self(disk_thread::DiskThread::start()?))
    }

    /// Returns a descriptor that becomes readable when a batch has finished.
    fn fileno(&self) -> i32 {
        self.0.descriptor()
    }

    /// The smoothed batch latency in microseconds; 0 before the first batch.
    #[getter]
    fn took_us(&self) -> u64 {
        self.0.took_us()
    }

    /// Returns the total latency of all batches in microseconds, and the histogram's counts.
    fn times(&self) -> (u64, Vec<u64>) {
        self.0.times()
    }

    /// Finishes the queued batches, then stops and joins the thread.
    fn close(&self, py: Python<'_>) {
        py.detach(|| self.0.close());
    }
}

/// The event loop callback for a completed commit. It sends the messages that waited for it.
#[pyclass(frozen)]
pub struct CommitCallback {
    thread: Py<DiskThread>,
    handler: Py<FastPathHandler>,
    socket: Py<Socket>,
    endpoint: Py<Endpoint>,
    clock: Py<PyAny>,
    on_processed: Py<PyAny>,
    failed: Py<PyAny>,
}

#[pymethods]
impl CommitCallback {
    /// `clock` returns the time, `on_processed` is called after each commit, and `failed` is called
    /// with any error.
    #[new]
    fn new(
        thread: Py<DiskThread>,
        handler: Py<FastPathHandler>,
        socket: Py<Socket>,
        endpoint: Py<Endpoint>,
        clock: Py<PyAny>,
        on_processed: Py<PyAny>,
        failed: Py<PyAny>,
    ) -> Self {
        Self { thread, handler, socket, endpoint, clock, on_processed, failed }
    }

    fn __call__(&self, py: Python<'_>) -> PyResult<()> {
        let done = self.ended(py);
        done.or_else(|error| self.failed.bind(py).call1((error.into_value(py),)).map(drop))
    }

    fn __traverse__(&self, visit: PyVisit<'_>) -> Result<(), PyTraverseError> {
        visit.call(&self.endpoint)?;
        visit.call(&self.clock)?;
        visit.call(&self.on_processed)?;
        visit.call(&self.failed)
    }
}

impl CommitCallback {
    fn ended(&self, py: Python<'_>) -> PyResult<()> {
        if !self.thread.get().0.ended().map_err(os_error)? {
            return Ok(());
        }
        let (socket, endpoint) = (self.socket.bind(py), self.endpoint.bind(py));
        let now = self.clock.call0(py)?.extract(py)?;
        Endpoint::committed(endpoint, self.handler.bind(py), now)?;
        Socket::send(socket, endpoint, &PyList::empty(py))?;
        self.on_processed.call0(py).map(drop)
    }
}

/// Converts an error to an `OSError` like Python's own, with the errno and the bare description.
pub fn os_error(error: io::Error) -> PyErr {
    let Some(number) = error.raw_os_error() else { return error.into() };
    let text = error.to_string();
    let description = text.split(" (os error").next().expect("the first part").to_owned();
    PyOSError::new_err((number, description))
}
