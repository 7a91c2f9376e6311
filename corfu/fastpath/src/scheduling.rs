//! How the kernel schedules the fast path's threads.

use std::num::NonZero;
use std::thread;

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

/// Returns false with one CPU or under a cgroup's CPU limit, where polling takes the time that the
/// work needs. Timing the waits would not show that, because a limit delays few of them, but long.
pub fn has_spare_cpu() -> bool {
    // The call fails only beyond 1,024 CPUs. The limit is then unknown, and the set stays empty.
    // SAFETY: all zeros is the empty set, which the call fills up to the size that is passed.
    let allowed = unsafe {
        let mut cpus: libc::cpu_set_t = std::mem::zeroed();
        libc::sched_getaffinity(0, size_of_val(&cpus), &raw mut cpus);
        libc::CPU_COUNT(&cpus) as usize
    };
    allowed > 1 && thread::available_parallelism().map_or(1, NonZero::get) >= allowed
}
