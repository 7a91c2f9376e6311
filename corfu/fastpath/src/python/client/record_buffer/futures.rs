//! Direct access to the futures and batches of `corfu/sync/futures.py`, which are Python objects.
//!
//! Attribute lookups and the Python frame of `result` would be a third of the cost of a record.

use std::ffi::CStr;
use std::ptr::null_mut;

use pyo3::exceptions::PyTypeError;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::PyType;
use pyo3::{ffi, intern};

use crate::python::objects::{Objects, PyObject_Vectorcall};

static CLASSES: PyOnceLock<FutureClasses> = PyOnceLock::new();

/// The byte offset of an attribute that a class declares in `__slots__`.
#[derive(Clone, Copy)]
struct Slot(isize);

impl Slot {
    fn find(class: &Bound<'_, PyType>, name: &CStr) -> PyResult<Self> {
        // SAFETY: a type's member table is null, or ends with an item that has no name.
        unsafe {
            let members = ffi::PyType_GetSlot(class.as_type_ptr(), ffi::Py_tp_members);
            let mut member = members.cast::<ffi::PyMemberDef>();
            while !member.is_null() && !(*member).name.is_null() {
                if CStr::from_ptr((*member).name) == name
                    && (*member).type_code == ffi::Py_T_OBJECT_EX
                {
                    return Ok(Self((*member).offset));
                }
                member = member.add(1);
            }
        }
        Err(PyTypeError::new_err(format!("{class} has no slot {name:?}")))
    }

    /// Returns the attribute, or None if it is not set.
    ///
    /// # Safety
    /// `object` must be an instance of the class in which the slot was found.
    unsafe fn get<'py>(self, object: &Bound<'py, PyAny>) -> Option<Bound<'py, PyAny>> {
        // SAFETY: the slot holds null or a reference.
        unsafe { Bound::from_borrowed_ptr_or_opt(object.py(), *self.place(object)) }
    }

    /// Sets the attribute of a new object.
    ///
    /// # Safety
    /// As for `get`.
    unsafe fn init(self, object: &Bound<'_, PyAny>, value: Bound<'_, PyAny>) {
        // SAFETY: the slot takes over the reference.
        unsafe { *self.place(object) = value.into_ptr() };
    }

    fn place(self, object: &Bound<'_, PyAny>) -> *mut *mut ffi::PyObject {
        object.as_ptr().wrapping_byte_offset(self.0).cast()
    }
}

/// The classes `FastPathFuture` and `SubmittedBatch`, and their slots.
pub struct FutureClasses {
    future_class: Py<PyType>,
    batch_class: Py<PyType>,
    batch: Slot,
    index: Slot,
    buffer: Slot,
    timeout: Slot,
    appended: Slot,
    offset: Slot,
    first: Slot,
    objects: &'static Objects,
}

impl FutureClasses {
    /// Returns the process's instance. The first call gives `FastPathFuture` its native `result`.
    pub fn get(py: Python<'_>) -> PyResult<&'static Self> {
        CLASSES.get_or_try_init(py, || {
            let module = py.import("corfu.sync.futures")?;
            let class = |name| PyResult::Ok(module.getattr(name)?.cast_into::<PyType>()?);
            let (base, batch) = (class("SubmittedFuture")?, class("SubmittedBatch")?);
            let future = class("FastPathFuture")?;
            if !future.is_subclass(&base)? {
                return Err(PyTypeError::new_err("FastPathFuture must be a SubmittedFuture"));
            }
            future.setattr("result", result_method(&future)?)?;
            Ok(Self {
                batch: Slot::find(&base, c"_batch")?,
                index: Slot::find(&base, c"_index")?,
                buffer: Slot::find(&batch, c"buffer")?,
                timeout: Slot::find(&batch, c"timeout")?,
                appended: Slot::find(&batch, c"appended")?,
                offset: Slot::find(&batch, c"offset")?,
                first: Slot::find(&batch, c"first")?,
                future_class: future.unbind(),
                batch_class: batch.unbind(),
                objects: Objects::get(py)?,
            })
        })
    }

    /// Returns the attributes `buffer` and `timeout` of a batch.
    #[inline]
    pub fn buffer_and_timeout<'py>(
        &self,
        batch: &Bound<'py, PyAny>,
    ) -> Option<(Bound<'py, PyAny>, Bound<'py, PyAny>)> {
        self.of_batch(batch, self.buffer).zip(self.of_batch(batch, self.timeout))
    }

    /// Native version of `SubmittedBatch.future`.
    #[inline]
    pub fn future<'py>(
        &self,
        batch: Bound<'py, PyAny>,
        index: usize,
    ) -> PyResult<Bound<'py, PyAny>> {
        let py = batch.py();
        // SAFETY: this is what `object.__new__` does for a class that is defined in Python, and the
        // slots are those of its base class.
        unsafe {
            let future = ffi::PyType_GenericAlloc(self.future_class.bind(py).as_type_ptr(), 0);
            let future = Bound::from_owned_ptr_or_err(py, future)?;
            self.batch.init(&future, batch);
            self.index.init(&future, self.objects.number(py, index));
            Ok(future)
        }
    }

    #[inline]
    fn of_batch<'py>(&self, batch: &Bound<'py, PyAny>, slot: Slot) -> Option<Bound<'py, PyAny>> {
        let is_batch = batch.get_type_ptr() == self.batch_class.as_ptr().cast();
        // SAFETY: the class was just checked.
        is_batch.then(|| unsafe { slot.get(batch) })?
    }

    /// Returns the offset and index of a future's record, if its batch reports it as appended.
    ///
    /// # Safety
    /// `future` must be a `FastPathFuture`.
    unsafe fn place<'py>(&self, future: &Bound<'py, PyAny>) -> Option<(Bound<'py, PyAny>, usize)> {
        // SAFETY: see above.
        let (batch, index) = unsafe { (self.batch.get(future)?, self.index.get(future)?) };
        let number = |slot| self.of_batch(&batch, slot)?.extract::<usize>().ok();
        let index = index.extract::<usize>().ok()?;
        if index >= number(self.appended)? {
            return None;
        }
        Some((self.of_batch(&batch, self.offset)?, number(self.first)? + index))
    }
}

/// Returns `result` as a method of a Python class. PyO3 defines methods only for its own classes.
fn result_method<'py>(class: &Bound<'py, PyType>) -> PyResult<Bound<'py, PyAny>> {
    let definition = Box::leak(Box::new(ffi::PyMethodDef {
        ml_name: c"result".as_ptr(),
        ml_meth: ffi::PyMethodDefPointer { PyCFunctionFastWithKeywords: result },
        ml_flags: ffi::METH_FASTCALL | ffi::METH_KEYWORDS,
        ml_doc: c"result($self, /, timeout=None)\n--\n\nSee `concurrent.futures.Future`.".as_ptr(),
    }));
    // SAFETY: the definition is never freed, and its flags describe the function.
    unsafe {
        Bound::from_owned_ptr_or_err(
            class.py(),
            ffi::PyDescr_NewMethod(class.as_type_ptr(), definition),
        )
    }
}

/// Native version of `SubmittedFuture.result`, which it calls unless the record is appended.
unsafe extern "C" fn result(
    future: *mut ffi::PyObject,
    arguments: *const *mut ffi::PyObject,
    count: ffi::Py_ssize_t,
    keywords: *mut ffi::PyObject,
) -> *mut ffi::PyObject {
    // SAFETY: Python calls a method with the interpreter lock held, with an instance of the method's
    // class, and with arguments in the form that `PyObject_Vectorcall` takes.
    unsafe {
        let py = Python::assume_attached();
        let future = Bound::from_borrowed_ptr(py, future);
        let result = if count <= 1
            && keywords.is_null()
            && let Some(classes) = CLASSES.get(py)
            && let Some((offset, index)) = classes.place(&future)
        {
            classes.objects.position(None, &offset, index).map(Bound::into_ptr)
        } else {
            let method = future.getattr(intern!(py, "_result_in_python"));
            method.map(|it| PyObject_Vectorcall(it.as_ptr(), arguments, count as usize, keywords))
        };
        result.unwrap_or_else(|error| {
            error.restore(py);
            null_mut()
        })
    }
}
