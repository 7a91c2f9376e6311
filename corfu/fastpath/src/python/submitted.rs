//! What a call waits with, and what `Log.submit` returns. A future is made only if somebody waits.

use std::mem::take;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use pyo3::ffi;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;

use super::ready::ready;
use super::tuples::position;

/// What became of a call: the offset of its entry, and the index of its first record there.
type Outcome = (u64, usize);

/// What is known of a call, for it and for all who hold one of its records.
pub struct CallState {
    outcome: OnceLock<Outcome>,
    /// Set once somebody waits, or once Python has the call: an `asyncio.Future[Position]`.
    future: PyOnceLock<Py<PyAny>>,
    /// Returns a future of the log's event loop, whichever one asks: asyncio refuses others.
    create_future: Py<PyAny>,
    /// When the call began, or that for the first of its records.
    pub began: f64,
}

impl CallState {
    fn new(create_future: Py<PyAny>, began: f64) -> Self {
        Self { outcome: OnceLock::new(), future: PyOnceLock::new(), create_future, began }
    }

    /// Returns the future, which is made if there is none yet.
    pub fn future<'py>(&self, py: Python<'py>) -> PyResult<&Bound<'py, PyAny>> {
        let made = self.future.get_or_try_init(py, || self.create_future.call0(py))?;
        Ok(made.bind(py))
    }
}

/// Calls that were dropped without a verdict. Nobody does that but a step that has panicked.
pub type Lost = Arc<Mutex<Vec<Arc<CallState>>>>;

/// Stands for a call where it is queued and under way.
pub struct Waiting {
    call_state: Arc<CallState>,
    lost: Option<Lost>,
}

impl Waiting {
    /// Makes one for a call that begins now.
    pub fn new(lost: &Lost, create_future: Py<PyAny>, now: f64) -> Self {
        Self {
            call_state: Arc::new(CallState::new(create_future, now)),
            lost: Some(Arc::clone(lost)),
        }
    }

    /// Makes one for a call that begins now, and for which somebody waits already.
    pub fn with_future(
        lost: &Lost,
        create_future: Py<PyAny>,
        now: f64,
        py: Python<'_>,
        future: Py<PyAny>,
    ) -> Self {
        let waiting = Self::new(lost, create_future, now);
        // It is new, so there is none.
        let _ = waiting.call_state.future.set(py, future);
        waiting
    }

    /// Returns when the call began.
    pub fn began(&self) -> f64 {
        self.call_state.began
    }

    /// Returns what the caller of `submit` gets for the record of that number.
    pub fn submitted(&self, number: usize) -> Submitted {
        Submitted { call_state: Arc::clone(&self.call_state), number }
    }

    /// Tells whether this is whom somebody waits for with `future`.
    pub fn has(&self, py: Python<'_>, future: &Bound<'_, PyAny>) -> bool {
        self.call_state.future.get(py).is_some_and(|own| own.is(future))
    }

    /// Notes where the call stands; returns the future, if somebody waits.
    pub fn appended(self, py: Python<'_>, offset: u64, index: usize) -> Option<Py<PyAny>> {
        let call_state = self.released();
        // Nobody else sets it.
        let _ = call_state.outcome.set((offset, index));
        call_state.future.get(py).map(|future| future.clone_ref(py))
    }

    /// Returns what is known, for who goes on with the call.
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

/// Returns and forgets the calls that were lost.
pub fn take_lost(lost: &Lost) -> Vec<Arc<CallState>> {
    take(&mut lost.lock().unwrap_or_else(PoisonError::into_inner))
}

/// A record on its way into the log; see `corfu.client.packing.Submitted`.
#[pyclass(frozen)]
pub struct Submitted {
    call_state: Arc<CallState>,
    number: usize,
}

impl Submitted {
    /// Hands it to Python.
    pub fn into_python(self, py: Python<'_>) -> PyResult<Bound<'_, PyAny>> {
        let made = Bound::new(py, self)?;
        // SAFETY: it is an object of a class that the collector may look at. It need not: nothing
        // that this one holds is visited. Millions may be kept, and looking at them all, again and
        // again, costs more than all else that is done for a record.
        unsafe { ffi::PyObject_GC_UnTrack(made.as_ptr().cast()) };
        Ok(made.into_any())
    }
}

#[pymethods]
impl Submitted {
    /// Tell whether the verdict is there: awaiting does not wait any more.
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
