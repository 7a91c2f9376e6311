//! The fast path of `BatchIterator` in `corfu/groups/batch_iterator.py`, which documents it.

use std::sync::{Mutex, MutexGuard};

use pyo3::exceptions::PyStopIteration;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::PyList;
use pyo3::{PyTraverseError, PyVisit};

use super::clock::time_of;
use super::stream_records::StreamRecords;

static WITH_FENCE: PyOnceLock<Py<PyAny>> = PyOnceLock::new();

#[derive(Default)]
struct State {
    records: Option<Py<PyAny>>,
    next: usize,
    end: usize,
    deadline: f64,
    /// The positions of the last two records. A loop has usually released the older one.
    positions: [Option<Py<PyAny>>; 2],
}

/// Delivers the records of one batch to one worker, until a deadline or until it is stopped.
#[pyclass(frozen)]
pub struct BatchIterator {
    now: Py<PyAny>,
    fences: Py<PyList>,
    wait: Option<Py<PyAny>>,
    /// No Python code runs while this is locked, so another thread never finds it locked.
    state: Mutex<State>,
}

impl BatchIterator {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no panic while it is locked")
    }
}

#[pymethods]
impl BatchIterator {
    #[new]
    #[pyo3(signature = (now, fences, wait=None))]
    fn new(now: Py<PyAny>, fences: Py<PyList>, wait: Option<Py<PyAny>>) -> Self {
        Self { now, fences, wait, state: Mutex::default() }
    }

    fn start(&self, records: Bound<'_, PyAny>, first: usize, deadline: f64) -> PyResult<()> {
        let (end, records) = (records.len()?, Some(records.unbind()));
        let state = State { records, next: first, end, deadline, positions: [None, None] };
        let previous = std::mem::replace(&mut *self.state(), state);
        drop(previous);
        Ok(())
    }

    fn expire(&self) {
        self.state().deadline = f64::NEG_INFINITY;
    }

    fn stop(&self) -> usize {
        let state = std::mem::take(&mut *self.state());
        state.next
    }

    fn poll<'py>(&self, py: Python<'py>) -> PyResult<Option<Bound<'py, PyAny>>> {
        let now = time_of(self.now.bind(py))?;
        let mut state = self.state();
        let is_ready = state.next < state.end && now < state.deadline;
        let Some(records) = state.records.as_ref().filter(|_| is_ready) else { return Ok(None) };
        let (records, index) = (records.bind(py).clone(), state.next);
        let mut position = state.positions[index % 2].take().map(|each| each.into_bound(py));
        state.next += 1;
        drop(state);
        let fences = self.fences.bind(py);
        let Ok(lazy) = records.cast_exact::<StreamRecords>() else {
            let with_fence = WITH_FENCE.import(py, "corfu.groups.batch_iterator", "with_fence")?;
            return with_fence.call1((records.get_item(index)?, fences)).map(Some);
        };
        let record = lazy.get().record(py, index, Some(fences), &mut position)?;
        // Only this thread starts batches, and `start` discards the positions of the previous one.
        self.state().positions[index % 2] = position.map(Bound::unbind);
        Ok(Some(record))
    }

    fn __iter__(slf: Bound<'_, Self>) -> Bound<'_, Self> {
        slf
    }

    fn __next__<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        match (self.poll(py)?, &self.wait) {
            (Some(record), _) => Ok(record),
            (None, Some(wait)) => wait.bind(py).call0(),
            (None, None) => Err(PyStopIteration::new_err(())),
        }
    }

    fn __traverse__(&self, visit: PyVisit<'_>) -> Result<(), PyTraverseError> {
        visit.call(&self.now)?;
        visit.call(&self.wait)
    }
}
