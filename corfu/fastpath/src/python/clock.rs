//! Clocks that the fast path can read without calling Python.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use pyo3::prelude::*;

/// Equivalent of `functools.partial(time.clock_gettime, id)`.
#[pyclass(frozen)]
pub struct Clock(libc::clockid_t);

#[pymethods]
impl Clock {
    #[new]
    fn new(id: libc::clockid_t) -> Self {
        Self(id)
    }

    fn __call__(&self) -> PyResult<f64> {
        let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
        // SAFETY: the pointer is to a `timespec` that outlives the call.
        if unsafe { libc::clock_gettime(self.0, &raw mut time) } != 0 {
            return Err(std::io::Error::last_os_error().into());
        }
        Ok(time.tv_sec as f64 + time.tv_nsec as f64 * 1e-9)
    }
}

/// Returns the time of the event loop's clock. Unlike uvloop it does not round down, because no
/// grant may be dated before its request (rule `follow-starts-at-call`).
pub fn loop_time() -> f64 {
    Clock(libc::CLOCK_MONOTONIC).__call__().expect("the monotonic clock exists")
}

/// Returns the time of a `Clock`, or of any other callable that returns seconds.
pub fn time_of(clock: &Bound<'_, PyAny>) -> PyResult<f64> {
    match clock.cast_exact::<Clock>() {
        Ok(clock) => clock.get().__call__(),
        Err(_) => clock.call0()?.extract(),
    }
}

/// The last reading of an event loop's clock, which stays valid until the kernel's next timer tick
/// (at most 10 ms). Checking for a tick costs a tenth of another reading.
#[derive(Default)]
pub struct CachedTime {
    time: AtomicU64,
    tick: AtomicU64,
}

impl CachedTime {
    /// Stores a reading that was just taken.
    pub fn set(&self, time: f64) {
        self.time.store(time.to_bits(), Relaxed);
        self.tick.store(last_tick().unwrap_or_default(), Relaxed);
    }

    /// Returns the stored reading if it is still valid.
    #[inline]
    pub fn get(&self) -> Option<f64> {
        (last_tick()? == self.tick.load(Relaxed)).then(|| f64::from_bits(self.time.load(Relaxed)))
    }
}

/// Returns a number that changes with each timer tick.
fn last_tick() -> Option<u64> {
    Clock(libc::CLOCK_MONOTONIC_COARSE).__call__().ok().map(f64::to_bits)
}
