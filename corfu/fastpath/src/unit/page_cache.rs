//! Reads of journal files that never wait for the device.

use std::collections::BTreeMap;
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};

use bytes::Bytes;
use libc::c_long;

use crate::unit::index::Place;

/// The journal files that Python has opened for the fast path, by serial, each with its seed.
#[derive(Debug, Default)]
pub struct ReadableFiles(pub BTreeMap<u64, (OwnedFd, u64)>);

impl ReadableFiles {
    /// Returns the bytes of each extent and the seed of its file, if all are in the page cache.
    pub fn read(&self, extents: &[Place]) -> Option<Vec<(Bytes, u64)>> {
        if !extents.iter().all(|extent| self.0.contains_key(&extent.serial)) {
            return None;
        }
        let read = |extent: &Place| {
            let (file, seed) = &self.0[&extent.serial];
            let mut data = Box::new_uninit_slice(extent.length as usize);
            // SAFETY: the result true means that the kernel has written every byte.
            read_cached(file.as_raw_fd(), extent.position, &mut data)
                .then(|| (unsafe { data.assume_init() }.into(), *seed))
        };
        extents.iter().map(read).collect()
    }
}

/// Fills a buffer from a position of a file. Returns false unless all of it is in the page cache.
pub fn read_cached(descriptor: RawFd, position: u64, buffer: &mut [MaybeUninit<u8>]) -> bool {
    let (low, high) = (position as c_long, (position >> 32) as c_long);
    let (buffers, flags): (c_long, c_long) = (1, libc::RWF_NOWAIT.into());
    let vector = libc::iovec { iov_base: buffer.as_mut_ptr().cast(), iov_len: buffer.len() };
    let (descriptor, at) = (c_long::from(descriptor), &raw const vector);
    // SAFETY: the buffer outlives the call. Older C libraries have no wrapper for this system call.
    let count =
        unsafe { libc::syscall(libc::SYS_preadv2, descriptor, at, buffers, low, high, flags) };
    usize::try_from(count) == Ok(buffer.len())
}
