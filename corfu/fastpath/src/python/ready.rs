//! The iterator that `await` uses when a position is already available.
//!
//! Its class is built with the C API, because PyO3 does not expose `am_send`. That slot lets
//! `await` take the position directly, whereas an ordinary iterator must raise `StopIteration`.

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

/// Returns an iterator that finishes at once with `position` as its result.
pub fn ready(position: Bound<'_, PyAny>) -> PyResult<Bound<'_, PyAny>> {
    static CLASS: PyOnceLock<Py<PyType>> = PyOnceLock::new();
    let py = position.py();
    let class = CLASS.get_or_try_init(py, || class(py))?.bind(py);
    // SAFETY: an instance of this class is a `Ready`, whose position is null until it is set here.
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
    // SAFETY: each slot has a function of the right type, the last is empty, and the name is
    // static.
    let made = unsafe { Bound::from_owned_ptr_or_err(py, ffi::PyType_FromSpec(&raw mut spec))? };
    Ok(made.cast_into::<PyType>()?.unbind())
}

/// # Safety
///
/// `own` must be a `Ready` with no remaining references.
unsafe extern "C" fn dealloc(own: *mut PyObject) {
    // SAFETY: it owns its position and, like every instance of a heap type, a reference to its
    // class.
    unsafe {
        let class = ffi::Py_TYPE(own);
        ffi::Py_XDECREF((*own.cast::<Ready>()).position);
        ffi::PyObject_Free(own.cast());
        ffi::Py_DECREF(class.cast());
    }
}

/// The `am_send` slot, which `await` calls.
///
/// # Safety
///
/// `own` must be a `Ready`, and `result` must be writable.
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

/// The `tp_iternext` slot, which `await` calls instead while a program is traced.
///
/// # Safety
///
/// `own` must be a `Ready`.
unsafe extern "C" fn next(own: *mut PyObject) -> *mut PyObject {
    // SAFETY: as above. The position is itself a tuple, so it is wrapped in another one to keep it
    // from being taken as several arguments. If that allocation fails, an error is already set.
    unsafe {
        let value = ffi::PyTuple_Pack(1, (*own.cast::<Ready>()).position);
        if !value.is_null() {
            ffi::PyErr_SetObject(ffi::PyExc_StopIteration, value);
            ffi::Py_DECREF(value);
        }
    }
    std::ptr::null_mut()
}
