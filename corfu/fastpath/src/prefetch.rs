//! Hints that load memory into the CPU's cache while Python runs.
//!
//! A client has several megabytes of entries in flight, which exceeds that cache. Without a hint,
//! the copy of each record waits for main memory.

const LINE_BYTES: usize = 64;

/// How far the hints are ahead of the copy. The CPU itself prefetches within longer records.
const AHEAD_BYTES: usize = 2048;

/// Prepares the following copies, after one has read or written `copied`.
#[inline]
pub fn after(copied: &[u8]) {
    let length = copied.len().min(AHEAD_BYTES);
    let start = copied.as_ptr_range().end.wrapping_add(AHEAD_BYTES - length);
    for line in 0..length.div_ceil(LINE_BYTES) {
        hint(start.wrapping_add(line * LINE_BYTES));
    }
}

#[cfg(target_arch = "x86_64")]
#[inline]
fn hint(address: *const u8) {
    use std::arch::x86_64::{_MM_HINT_T1, _mm_prefetch};
    // SAFETY: the instruction has no visible effect, and accepts any address.
    unsafe { _mm_prefetch::<_MM_HINT_T1>(address.cast()) }
}

#[cfg(not(target_arch = "x86_64"))]
fn hint(_address: *const u8) {}
