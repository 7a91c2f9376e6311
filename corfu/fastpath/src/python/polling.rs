//! Polling for a client's replies, between the other callbacks of its event loop.

use std::os::fd::RawFd;
use std::time::Duration;

use pyo3::prelude::*;
use pyo3::{PyTraverseError, PyVisit};

use crate::polling::{Polled, Poller};

/// The event loop gets an iteration after each such time of polling.
const SLICE: Duration = Duration::from_micros(30);

/// An event loop callback that polls a socket; see `corfu/fastpath/src/polling.rs`.
#[pyclass]
pub struct ReplyPoller {
    poller: Poller,
    descriptor: RawFd,
    /// None once closed, because it keeps the endpoint's buffers.
    read: Option<Py<PyAny>>,
    call_soon: Py<PyAny>,
    is_scheduled: bool,
}

#[pymethods]
impl ReplyPoller {
    /// `read` is the socket's callback, and `call_soon` is the event loop's method.
    #[new]
    fn new(descriptor: RawFd, read: Py<PyAny>, call_soon: Py<PyAny>) -> Self {
        Self {
            poller: Poller::default(),
            descriptor,
            read: Some(read),
            call_soon,
            is_scheduled: false,
        }
    }

    /// Begins the wait for the outcome of a request that was just sent.
    fn begin(slf: &Bound<'_, Self>) -> PyResult<()> {
        let polls = slf.borrow().read.is_some() && slf.borrow_mut().poller.begin();
        if polls { Self::schedule(slf) } else { Ok(()) }
    }

    /// Ends that wait, if there is one.
    fn end(&mut self) {
        self.poller.end();
    }

    /// Stops all polling, because the descriptor may soon be reused for another file.
    fn close(&mut self) {
        self.poller.end();
        self.read = None;
    }

    fn __call__(slf: &Bound<'_, Self>) -> PyResult<()> {
        let py = slf.py();
        slf.borrow_mut().is_scheduled = false;
        let polled = {
            let own = slf.borrow();
            let (poller, descriptor) = (&own.poller, own.descriptor);
            py.detach(|| poller.poll(&[descriptor], SLICE))
        };
        if polled == Polled::Readable {
            let read = slf.borrow().read.as_ref().map(|read| read.clone_ref(py));
            read.expect("`close` ends the wait").call0(py)?;
        }
        let continues = polled != Polled::Over && slf.borrow().poller.is_waiting();
        if continues { Self::schedule(slf) } else { Ok(()) }
    }

    fn __traverse__(&self, visit: PyVisit<'_>) -> Result<(), PyTraverseError> {
        visit.call(&self.read)?;
        visit.call(&self.call_soon)
    }
}

impl ReplyPoller {
    fn schedule(slf: &Bound<'_, Self>) -> PyResult<()> {
        if std::mem::replace(&mut slf.borrow_mut().is_scheduled, true) {
            return Ok(());
        }
        let call_soon = slf.borrow().call_soon.clone_ref(slf.py());
        call_soon.call1(slf.py(), (slf,)).map(drop)
    }
}
