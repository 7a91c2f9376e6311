//! What `await` waits with if a position is there already.
//!
//! Its class is made by hand, since PyO3 has no name for `am_send`: by that `await` takes the position
//! as it is, where any other iterator has to raise it in a StopIteration.

use std::ffi::{c_int, c_void};

use pyo3::ffi::{self, PyObject, PySendResult, PyType_Slot};
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::PyType;

#[repr(C)]
struct Ready {
    head: PyObject,
    position: *mut PyObject,
}

/// Returns an iterator that ends at once, with a position.
pub fn ready(position: Bound<'_, PyAny>) -> PyResult<Bound<'_, PyAny>> {
    static CLASS: PyOnceLock<Py<PyType>> = PyOnceLock::new();
    let py = position.py();
    let class = CLASS.get_or_try_init(py, || class(py))?.bind(py);
    // SAFETY: an object of that class is a `Ready`, whose position is null before it is set here.
    unsafe {
        let made = ffi::PyType_GenericAlloc(class.as_type_ptr(), 0);
        let made = Bound::from_owned_ptr_or_err(py, made)?;
        (*made.as_ptr().cast::<Ready>()).position = position.into_ptr();
        Ok(made)
    }
}

fn class(py: Python<'_>) -> PyResult<Py<PyType>> {
    let slot = |slot: c_int, pfunc: *mut c_void| PyType_Slot { slot, pfunc };
    let mut slots = [
        slot(ffi::Py_tp_dealloc, dealloc as *mut c_void),
        slot(ffi::Py_tp_iter, ffi::PyObject_SelfIter as *mut c_void),
        slot(ffi::Py_tp_iternext, next as *mut c_void),
        slot(ffi::Py_am_send, send as *mut c_void),
        slot(0, std::ptr::null_mut()),
    ];
    let mut spec = ffi::PyType_Spec {
        name: c"corfu.fastpath._native.Ready".as_ptr(),
        basicsize: size_of::<Ready>() as c_int,
        itemsize: 0,
        flags: (ffi::Py_TPFLAGS_DEFAULT | ffi::Py_TPFLAGS_DISALLOW_INSTANTIATION) as _,
        slots: slots.as_mut_ptr(),
    };
    // SAFETY: each slot has a function of its kind, the last one is empty, and the name lives for ever.
    let made = unsafe { Bound::from_owned_ptr_or_err(py, ffi::PyType_FromSpec(&raw mut spec))? };
    Ok(made.cast_into::<PyType>()?.unbind())
}

/// # Safety
///
/// `own` is a `Ready` that nobody has any more.
unsafe extern "C" fn dealloc(own: *mut PyObject) {
    // SAFETY: it owns its position, and a reference to its class, as all objects of such classes do.
    unsafe {
        let class = ffi::Py_TYPE(own);
        ffi::Py_XDECREF((*own.cast::<Ready>()).position);
        ffi::PyObject_Free(own.cast());
        ffi::Py_DECREF(class.cast());
    }
}

/// What `await` calls.
///
/// # Safety
///
/// `own` is a `Ready`, and `result` can be written.
unsafe extern "C" fn send(
    own: *mut PyObject,
    _value: *mut PyObject,
    result: *mut *mut PyObject,
) -> PySendResult {
    // SAFETY: as above.
    unsafe {
        *result = (*own.cast::<Ready>()).position;
        ffi::Py_INCREF(*result);
    }
    PySendResult::PYGEN_RETURN
}

/// What is called instead while a program is traced.
///
/// # Safety
///
/// `own` is a `Ready`.
unsafe extern "C" fn next(own: *mut PyObject) -> *mut PyObject {
    // SAFETY: as above. A tuple around it, since a position is one, and would be taken for several
    // arguments; without memory for that there is an error already.
    unsafe {
        let value = ffi::PyTuple_Pack(1, (*own.cast::<Ready>()).position);
        if !value.is_null() {
            ffi::PyErr_SetObject(ffi::PyExc_StopIteration, value);
            ffi::Py_DECREF(value);
        }
    }
    std::ptr::null_mut()
}
