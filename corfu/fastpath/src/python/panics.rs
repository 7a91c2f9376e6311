//! Converts panics to Python exceptions. A panic aborts only the current call, and the exception
//! names its location.

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind, set_hook};

use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;

thread_local! {
    static LAST: RefCell<String> = const { RefCell::new(String::new()) };
}

/// Makes panics record their message instead of printing it. Called once, when the module loads.
pub fn capture_messages() {
    set_hook(Box::new(|panic| {
        let text = panic.to_string().replace('\n', " ");
        LAST.with_borrow_mut(|last| *last = text);
    }));
}

/// Runs `step`, and raises `RuntimeError` if it panics.
pub fn caught<T>(step: impl FnOnce() -> T) -> PyResult<T> {
    catch_unwind(AssertUnwindSafe(step)).map_err(|_| {
        let text = LAST.with_borrow_mut(std::mem::take);
        PyRuntimeError::new_err(format!("the compiled path failed: {text}"))
    })
}
