//! Makes the kernel run a server's requests before its control work, where both need the same CPU.
//!
//! No thread's share of the CPU changes, so busy neighbours cannot starve the heartbeats. From Linux
//! 6.12 on, a thread that wakes preempts one with a longer time slice.

/// The shortest time slice that the kernel accepts.
const SHORT_SLICE_NS: u64 = 100_000;

/// More than twice the longest default time slice.
const LONG_SLICE_NS: u64 = 8_000_000;

/// Lets the calling thread preempt others when it wakes.
pub fn run_first() {
    set_policy(libc::SCHED_OTHER, SHORT_SLICE_NS);
}

/// Lets others preempt the calling thread, and the threads that it starts later.
pub fn run_last() {
    set_policy(libc::SCHED_BATCH, LONG_SLICE_NS);
}

/// Does nothing if the operator has chosen another kind of policy. A refusal only costs latency.
fn set_policy(policy: libc::c_int, slice_ns: u64) {
    // SAFETY: all zeros is a valid value of this C struct.
    let mut own: libc::sched_attr = unsafe { std::mem::zeroed() };
    // SAFETY: the pointer is to a struct of the size that is passed.
    let got =
        unsafe { libc::syscall(libc::SYS_sched_getattr, 0, &raw mut own, size_of_val(&own), 0) };
    if got == 0 && [libc::SCHED_OTHER, libc::SCHED_BATCH].contains(&(own.sched_policy as _)) {
        (own.sched_policy, own.sched_runtime) = (policy as u32, slice_ns);
        // SAFETY: the kernel has stored the struct's size in it.
        unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const own, 0) };
    }
}
