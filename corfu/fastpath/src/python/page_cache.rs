//! The fast path of `FileDisk.read_cached` in `corfu/runtime/disk.py`. Python must fill a buffer
//! with zeros before it can read into it.

use libc::c_long;
use pyo3::ffi;
use pyo3::prelude::*;

/// Returns a range of a file, or None unless all of it is in the page cache.
#[pyfunction]
pub fn read_cached(
    py: Python<'_>,
    descriptor: c_long,
    position: u64,
    length: isize,
) -> PyResult<Option<Bound<'_, PyAny>>> {
    let (low, high) = (position as c_long, (position >> 32) as c_long);
    let (buffers, flags): (c_long, c_long) = (1, libc::RWF_NOWAIT.into());
    // SAFETY: the new object has `length` bytes, and is exposed only if the kernel has written all
    // of them. Older C libraries have no wrapper for this system call.
    unsafe {
        let data = ffi::PyBytes_FromStringAndSize(std::ptr::null(), length);
        let data = Bound::from_owned_ptr_or_err(py, data)?;
        let iov_base = ffi::PyBytes_AsString(data.as_ptr()).cast();
        let buffer = libc::iovec { iov_base, iov_len: length as usize };
        let at = &raw const buffer;
        let count = libc::syscall(libc::SYS_preadv2, descriptor, at, buffers, low, high, flags);
        Ok((count as isize == length).then_some(data))
    }
}
