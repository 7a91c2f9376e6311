//! The interpreter that runs Python's side of each comparison, in the fuzzer's own process.

use std::process;

use pyo3::prelude::*;

/// Starts the interpreter, with the instrumented fast path as the built-in module `_native`.
pub fn start() {
    crate::native::add_builtin();
    Python::initialize();
}

/// Runs a comparison. If it raises, prints the traceback and aborts, so libFuzzer saves the input.
pub fn compare(comparison: impl FnOnce(Python<'_>) -> PyResult<()>) {
    Python::attach(|py| {
        if let Err(error) = comparison(py) {
            error.display(py);
            process::abort();
        }
    });
}
