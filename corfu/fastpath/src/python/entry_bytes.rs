//! The bytes of an entry that a client has read.

use std::ffi::c_int;

use bytes::Bytes;
use pyo3::ffi;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyMemoryView};

use crate::link::endpoint::BUFFER_BYTES;

/// An entry in a Python object, or still in the buffer in which it was received.
pub enum EntryBytes {
    Object(Py<PyBytes>),
    Received(Bytes),
}

impl EntryBytes {
    /// Keeps an entry that lies within a message's `body`.
    ///
    /// It is copied unless it nearly fills the buffer, because caches count only its own length.
    pub fn new(py: Python<'_>, body: &Bytes, entry: &[u8]) -> Self {
        if entry.len() >= body.len().max(BUFFER_BYTES) / 8 * 7 {
            Self::Received(body.slice_ref(entry))
        } else {
            Self::Object(PyBytes::new(py, entry).unbind())
        }
    }

    /// Borrows the bytes.
    pub fn as_bytes(&self, py: Python<'_>) -> &[u8] {
        match self {
            Self::Object(object) => object.as_bytes(py),
            Self::Received(bytes) => bytes,
        }
    }

    /// Returns another reference to the same memory.
    pub fn clone_ref(&self, py: Python<'_>) -> Self {
        match self {
            Self::Object(object) => Self::Object(object.clone_ref(py)),
            Self::Received(bytes) => Self::Received(bytes.clone()),
        }
    }

    /// Returns a `bytes` object, which may need a copy.
    pub fn to_object<'py>(&self, py: Python<'py>) -> Bound<'py, PyBytes> {
        match self {
            Self::Object(object) => object.bind(py).clone(),
            Self::Received(bytes) => PyBytes::new(py, bytes),
        }
    }

    /// Returns a read-only `memoryview`, without a copy.
    pub fn view<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyMemoryView>> {
        match self {
            Self::Object(object) => PyMemoryView::from(object.bind(py)),
            Self::Received(bytes) => {
                PyMemoryView::from(Bound::new(py, ReceivedBuffer(bytes.clone()))?.as_any())
            }
        }
    }
}

/// The owner of a `memoryview` of received bytes.
#[pyclass(frozen)]
struct ReceivedBuffer(Bytes);

#[pymethods]
impl ReceivedBuffer {
    unsafe fn __getbuffer__(
        slf: Bound<'_, Self>,
        view: *mut ffi::Py_buffer,
        flags: c_int,
    ) -> PyResult<()> {
        let bytes = &slf.get().0;
        let (start, length) = (bytes.as_ptr().cast_mut().cast(), bytes.len() as isize);
        // SAFETY: the view is read-only, and holds a reference to `slf`, whose bytes never change.
        match unsafe { ffi::PyBuffer_FillInfo(view, slf.as_ptr(), start, length, 1, flags) } {
            0 => Ok(()),
            _ => Err(PyErr::fetch(slf.py())),
        }
    }
}
