//! The result state of a call, and the object that `Log.submit` returns. A future is created only
//! when the result is awaited.

use std::mem::take;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use pyo3::ffi;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;

use super::ready::ready;
use super::tuples::position;

/// The result of a call: the offset of its entry, and the index of its first record there.
type Outcome = (u64, usize);

/// The state of a call, shared with the `Submitted` object of each of its records.
pub struct CallState {
    outcome: OnceLock<Outcome>,
    /// An `asyncio.Future[Position]`, set when the result is awaited or Python takes over the call.
    future: PyOnceLock<Py<PyAny>>,
    /// Creates a future of the log's event loop, whichever loop asks. asyncio then rejects an await
    /// from another loop.
    create_future: Py<PyAny>,
    /// When the call's first record was submitted.
    pub began: f64,
}

impl CallState {
    fn new(create_future: Py<PyAny>, began: f64) -> Self {
        Self { outcome: OnceLock::new(), future: PyOnceLock::new(), create_future, began }
    }

    /// Returns the future, creating it if necessary.
    pub fn future<'py>(&self, py: Python<'py>) -> PyResult<&Bound<'py, PyAny>> {
        let made = self.future.get_or_try_init(py, || self.create_future.call0(py))?;
        Ok(made.bind(py))
    }
}

/// The calls that were dropped without a result, which happens only in a panic.
pub type Lost = Arc<Mutex<Vec<Arc<CallState>>>>;

/// The handle of a call while it is queued or in flight. Dropping it marks the call as lost.
pub struct Waiting {
    call_state: Arc<CallState>,
    lost: Option<Lost>,
}

impl Waiting {
    /// Creates the handle for a call that starts now.
    pub fn new(lost: &Lost, create_future: Py<PyAny>, now: f64) -> Self {
        Self {
            call_state: Arc::new(CallState::new(create_future, now)),
            lost: Some(Arc::clone(lost)),
        }
    }

    /// Creates the handle for a call that starts now and already has a future.
    pub fn with_future(
        lost: &Lost,
        create_future: Py<PyAny>,
        now: f64,
        py: Python<'_>,
        future: Py<PyAny>,
    ) -> Self {
        let waiting = Self::new(lost, create_future, now);
        // The state is new, so this cannot fail.
        let _ = waiting.call_state.future.set(py, future);
        waiting
    }

    /// Returns when the call started.
    pub fn began(&self) -> f64 {
        self.call_state.began
    }

    /// Returns the result of `submit` for the call's record with index `number`.
    pub fn submitted(&self, number: usize) -> Submitted {
        Submitted { call_state: Arc::clone(&self.call_state), number }
    }

    /// Returns true if `future` is this call's future.
    pub fn has(&self, py: Python<'_>, future: &Bound<'_, PyAny>) -> bool {
        self.call_state.future.get(py).is_some_and(|own| own.is(future))
    }

    /// Records the call's position. Returns its future, if it has one.
    pub fn appended(self, py: Python<'_>, offset: u64, index: usize) -> Option<Py<PyAny>> {
        let call_state = self.released();
        // Only this method sets the outcome, so this cannot fail.
        let _ = call_state.outcome.set((offset, index));
        call_state.future.get(py).map(|future| future.clone_ref(py))
    }

    /// Consumes the handle without marking the call as lost, and returns the call's state.
    pub fn released(mut self) -> Arc<CallState> {
        self.lost = None;
        Arc::clone(&self.call_state)
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        if let Some(lost) = self.lost.take() {
            lost.lock().unwrap_or_else(PoisonError::into_inner).push(Arc::clone(&self.call_state));
        }
    }
}

/// Removes and returns the lost calls.
pub fn take_lost(lost: &Lost) -> Vec<Arc<CallState>> {
    take(&mut lost.lock().unwrap_or_else(PoisonError::into_inner))
}

/// A record whose append is in progress; see `corfu.client.packing.Submitted`.
#[pyclass(frozen)]
pub struct Submitted {
    call_state: Arc<CallState>,
    number: usize,
}

impl Submitted {
    /// Converts this to a Python object.
    pub fn into_python(self, py: Python<'_>) -> PyResult<Bound<'_, PyAny>> {
        let made = Bound::new(py, self)?;
        // SAFETY: the garbage collector may track objects of this class, but need not, because none
        // of their fields is traversed. A program may keep millions, and scanning them repeatedly
        // would cost more than all other work per record.
        unsafe { ffi::PyObject_GC_UnTrack(made.as_ptr().cast()) };
        Ok(made.into_any())
    }
}

#[pymethods]
impl Submitted {
    /// Return True if the result is available, so that awaiting it will not wait.
    fn done(&self, py: Python<'_>) -> PyResult<bool> {
        match (self.call_state.outcome.get(), self.call_state.future.get(py)) {
            (None, Some(future)) => future.call_method0(py, "done")?.extract(py),
            (outcome, _) => Ok(outcome.is_some()),
        }
    }

    fn __await__<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        if let Some((offset, index)) = self.call_state.outcome.get() {
            return ready(position(&offset.into_pyobject(py)?.into_any(), index + self.number)?);
        }
        packing(py, "awaited")?.bind(py).call1((self.call_state.future(py)?, self.number))
    }
}

fn packing(py: Python<'_>, name: &'static str) -> PyResult<Py<PyAny>> {
    Ok(py.import("corfu.client.packing")?.getattr(name)?.unbind())
}
