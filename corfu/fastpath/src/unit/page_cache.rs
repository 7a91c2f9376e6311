//! Reads of journal files that never wait for the device.

use std::collections::BTreeMap;
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};

use bytes::Bytes;
use libc::c_long;

use crate::unit::index::Place;

/// Most bytes that one reply reads in the event loop, as in `RecordLoader.read_at_once`.
const AT_ONCE_BYTES: u64 = 2 << 20;

/// The journal files that Python has opened for the fast path.
#[derive(Debug, Default)]
pub struct ReadableFiles {
    /// The descriptor and the seed of each file, by serial.
    pub open: BTreeMap<u64, (OwnedFd, u64)>,
    /// The estimated microseconds of all reads, including failed ones. The caller resets it.
    pub spent_us: usize,
}

impl ReadableFiles {
    /// Returns the bytes of each extent and the seed of its file, if all are in the page cache.
    pub fn read(&mut self, extents: &[Place]) -> Option<Vec<(Bytes, u64)>> {
        let size: u64 = extents.iter().map(|extent| extent.length).sum();
        if size > AT_ONCE_BYTES || !extents.iter().all(|it| self.open.contains_key(&it.serial)) {
            return None;
        }
        self.spent_us += 2 * extents.len() + size as usize / 4096;
        let read = |extent: &Place| {
            let (file, seed) = &self.open[&extent.serial];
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
