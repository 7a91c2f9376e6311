//! Detects callers in a transaction's function; see `corfu/api/function_calls.py`.

use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;

/// The method `FUNCTION_CALLS.get`, once the process has run a transaction.
static GET_CALLS: PyOnceLock<Py<PyAny>> = PyOnceLock::new();

/// Makes the fast path decline appends while the context variable `calls` is not empty.
#[pyfunction]
pub fn watch_function_calls(calls: &Bound<'_, PyAny>) -> PyResult<()> {
    GET_CALLS.get_or_try_init(calls.py(), || calls.getattr("get").map(Bound::unbind)).map(|_| ())
}

/// Returns true if the caller may be in a transaction's function, so that Python must decide.
#[inline(always)]
pub fn may_be_in_function(py: Python<'_>) -> PyResult<bool> {
    GET_CALLS.get(py).map_or(Ok(false), |get| get.bind(py).call0()?.is_truthy())
}
