//! Makes the kernel run a server's requests before its control work, where both need the same CPU.

/// The shortest time slice that the kernel accepts.
const SHORT_SLICE_NS: u64 = 100_000;

/// Lets the calling thread preempt others when it wakes, without a larger share of the CPU.
///
/// From Linux 6.12 on, a shorter time slice has that effect. It does nothing if the operator has
/// chosen another policy. A refusal only costs latency.
pub fn run_first() {
    // SAFETY: all zeros is a valid value of this C struct.
    let mut own: libc::sched_attr = unsafe { std::mem::zeroed() };
    // SAFETY: the pointer is to a struct of the size that is passed.
    let got =
        unsafe { libc::syscall(libc::SYS_sched_getattr, 0, &raw mut own, size_of_val(&own), 0) };
    if got == 0 && own.sched_policy == libc::SCHED_OTHER as u32 {
        own.sched_runtime = SHORT_SLICE_NS;
        // SAFETY: the kernel has stored the struct's size in it.
        unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const own, 0) };
    }
}
