//! Gives an embedded interpreter the instrumented fast path.

use pyo3::ffi;

// Links the fast path, which defines the function below.
use fastpath as _;

unsafe extern "C" {
    fn PyInit__native() -> *mut ffi::PyObject;
}

/// Adds the built-in module `_native`. The interpreter must not have started.
pub fn add_builtin() {
    // SAFETY: both arguments are static, and no other thread exists yet.
    let status = unsafe { ffi::PyImport_AppendInittab(c"_native".as_ptr(), Some(PyInit__native)) };
    assert_eq!(status, 0, "the table of built-in modules cannot be extended");
}
