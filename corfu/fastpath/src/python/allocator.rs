//! Settings of the C library's allocator, for servers.

use pyo3::prelude::*;

/// Lets the process reuse the memory of large messages.
///
/// By default glibc returns it to the kernel, and the next message causes a fault on every page. It
/// would also extend the heap of a data-path thread with a system call for each page.
#[pyfunction]
pub fn keep_freed_memory() {
    #[cfg(target_env = "gnu")]
    // SAFETY: `mallopt` only changes thresholds, under the allocator's lock.
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, 4 << 20);
        libc::mallopt(libc::M_TRIM_THRESHOLD, 16 << 20);
        libc::mallopt(libc::M_ARENA_MAX, 1);
    }
}
