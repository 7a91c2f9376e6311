//! The iterator that `await` uses when a position is already available.
//!
//! Its class is built with the C API, because PyO3 does not expose `am_send`. That slot lets
//! `await` take the position directly, whereas an ordinary iterator must raise `StopIteration`.

use std::ffi::{CStr, c_int, c_void};

use pyo3::exceptions::PyMemoryError;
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
    // SAFETY: the class was made for a `Ready`, whose only field is set before it is used.
    unsafe {
        let made = allocate::<Ready>(class)?;
        (&raw mut (*made).position).write(position.into_ptr());
        Ok(Bound::from_owned_ptr(py, made.cast()))
    }
}

fn class(py: Python<'_>) -> PyResult<Py<PyType>> {
    let slots = [
        (ffi::Py_tp_dealloc, dealloc as *mut c_void),
        (ffi::Py_tp_iter, ffi::PyObject_SelfIter as *mut c_void),
        (ffi::Py_tp_iternext, next as *mut c_void),
        (ffi::Py_am_send, send as *mut c_void),
    ];
    // SAFETY: each slot has a function of the right type, for a `Ready`.
    unsafe { new_class::<Ready>(py, c"corfu.fastpath._native.Ready", &slots) }
}

/// Creates a class whose instances have the layout `T`. Python can neither instantiate nor subclass
/// it.
///
/// # Safety
///
/// `T` must be `repr(C)` and start with a `PyObject`. Each slot must have a value of its type, and
/// `tp_dealloc` must call `PyObject_Free`.
pub unsafe fn new_class<T>(
    py: Python<'_>,
    name: &'static CStr,
    slots: &[(c_int, *mut c_void)],
) -> PyResult<Py<PyType>> {
    let ended = slots.iter().copied().chain([(0, std::ptr::null_mut())]);
    let mut slots: Vec<_> = ended.map(|(slot, pfunc)| PyType_Slot { slot, pfunc }).collect();
    let mut spec = ffi::PyType_Spec {
        name: name.as_ptr(),
        basicsize: size_of::<T>() as c_int,
        itemsize: 0,
        flags: (ffi::Py_TPFLAGS_DEFAULT | ffi::Py_TPFLAGS_DISALLOW_INSTANTIATION) as _,
        slots: slots.as_mut_ptr(),
    };
    // SAFETY: as above, the last slot is empty, and the name is static.
    let made = unsafe { Bound::from_owned_ptr_or_err(py, ffi::PyType_FromSpec(&raw mut spec))? };
    Ok(made.cast_into::<PyType>()?.unbind())
}

/// Returns a new reference to an instance whose fields the caller must initialize.
///
/// # Safety
///
/// `class` must come from `new_class::<T>`.
#[inline]
pub unsafe fn allocate<T>(class: &Bound<'_, PyType>) -> PyResult<*mut T> {
    // SAFETY: the memory has the size of an instance, and the class does not use the collector.
    unsafe {
        let made = ffi::PyObject_Malloc(size_of::<T>());
        if made.is_null() {
            return Err(PyMemoryError::new_err(()));
        }
        Ok(ffi::PyObject_Init(made.cast(), class.as_type_ptr()).cast())
    }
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
