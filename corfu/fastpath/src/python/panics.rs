//! A panic becomes an ordinary error: it ends what was under way, and says where it was.

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind, set_hook};

use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;

thread_local! {
    static LAST: RefCell<String> = const { RefCell::new(String::new()) };
}

/// Notes what a panic says instead of printing it; called once, when the module is loaded.
pub fn capture_messages() {
    set_hook(Box::new(|panic| {
        let text = panic.to_string().replace('\n', " ");
        LAST.with_borrow_mut(|last| *last = text);
    }));
}

/// Does a step; a panic in it is raised as `RuntimeError`.
pub fn caught<T>(step: impl FnOnce() -> T) -> PyResult<T> {
    catch_unwind(AssertUnwindSafe(step)).map_err(|_| {
        let text = LAST.with_borrow_mut(std::mem::take);
        PyRuntimeError::new_err(format!("the compiled path failed: {text}"))
    })
}
