//! A clock that the fast path can read without calling Python.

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

/// Returns the time of a `Clock`, or of any other callable that returns seconds.
pub fn time_of(clock: &Bound<'_, PyAny>) -> PyResult<f64> {
    match clock.cast_exact::<Clock>() {
        Ok(clock) => clock.get().__call__(),
        Err(_) => clock.call0()?.extract(),
    }
}
