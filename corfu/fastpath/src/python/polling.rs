//! Polling for a client's replies, between the other callbacks of its event loop.

use std::thread;

use pyo3::prelude::*;
use pyo3::{PyTraverseError, PyVisit};

use crate::polling::Poller;

/// An event loop callback that keeps scheduling itself, so that the loop polls its sockets instead
/// of sleeping; see `corfu/fastpath/src/polling.rs`.
#[pyclass]
pub struct ReplyPoller {
    poller: Poller,
    call_soon: Py<PyAny>,
    is_scheduled: bool,
}

#[pymethods]
impl ReplyPoller {
    /// `call_soon` is the event loop's method.
    #[new]
    fn new(call_soon: Py<PyAny>) -> Self {
        Self { poller: Poller::default(), call_soon, is_scheduled: false }
    }

    /// Begins the wait for the outcome of a request that was just sent.
    fn begin(slf: &Bound<'_, Self>) -> PyResult<()> {
        slf.borrow_mut().poller.begin();
        Self::schedule(slf)
    }

    /// Ends that wait, if there is one.
    fn end(&mut self) {
        self.poller.end();
    }

    fn __call__(slf: &Bound<'_, Self>) -> PyResult<()> {
        slf.borrow_mut().is_scheduled = false;
        Self::schedule(slf)?;
        if slf.borrow().is_scheduled {
            slf.py().detach(thread::yield_now);
        }
        Ok(())
    }

    fn __traverse__(&self, visit: PyVisit<'_>) -> Result<(), PyTraverseError> {
        visit.call(&self.call_soon)
    }
}

impl ReplyPoller {
    /// Schedules one call, if the wait should poll.
    fn schedule(slf: &Bound<'_, Self>) -> PyResult<()> {
        if slf.borrow().is_scheduled || !slf.borrow().poller.polls() {
            return Ok(());
        }
        slf.borrow_mut().is_scheduled = true;
        let call_soon = slf.borrow().call_soon.clone_ref(slf.py());
        call_soon.call1(slf.py(), (slf,)).map(drop)
    }
}
