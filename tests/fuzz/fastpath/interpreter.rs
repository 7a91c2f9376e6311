//! A Python interpreter with the fast path built in, for `tests/races.py`. ThreadSanitizer must be
//! linked into the program itself, so it cannot check a module that Python loads later.

mod native;

use std::ffi::{CString, OsString, c_char, c_int};
use std::{env, process};

use pyo3::prelude::*;

/// Python imports this module at startup, so every server that a test starts runs it too.
#[pymodule]
fn sitecustomize(module: &Bound<'_, PyModule>) -> PyResult<()> {
    let py = module.py();
    py.import("sys")?.getattr("modules")?.set_item("corfu.fastpath._native", py.import("_native")?)
}

fn main() {
    native::add_builtin();
    pyo3::append_to_inittab!(sitecustomize);
    let to_c = |argument: OsString| {
        let text = CString::new(argument.into_encoded_bytes());
        text.expect("an argument has no null byte").into_raw()
    };
    let mut arguments: Vec<*mut c_char> = env::args_os().map(to_c).collect();
    // SAFETY: the arguments are C strings that are never freed.
    let status =
        unsafe { pyo3::ffi::Py_BytesMain(arguments.len() as c_int, arguments.as_mut_ptr()) };
    process::exit(status);
}
