//! The fast path of `FileDisk.read_cached` in `corfu/runtime/disk.py`. Python must fill a buffer
//! with zeros before it can read into it.

use std::os::fd::RawFd;

use pyo3::ffi;
use pyo3::prelude::*;

use crate::unit::page_cache;

/// Returns a range of a file, or None unless all of it is in the page cache.
#[pyfunction]
pub fn read_cached(
    py: Python<'_>,
    descriptor: RawFd,
    position: u64,
    length: isize,
) -> PyResult<Option<Bound<'_, PyAny>>> {
    // SAFETY: the new object has `length` bytes, and is exposed only if the kernel has written all
    // of them.
    unsafe {
        let data = ffi::PyBytes_FromStringAndSize(std::ptr::null(), length);
        let data = Bound::from_owned_ptr_or_err(py, data)?;
        let start = ffi::PyBytes_AsString(data.as_ptr()).cast();
        let buffer = std::slice::from_raw_parts_mut(start, length as usize);
        Ok(page_cache::read_cached(descriptor, position, buffer).then_some(data))
    }
}
