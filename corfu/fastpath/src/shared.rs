//! State that both the Python handlers and a fast-path handler use, one at a time.

use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use crate::link::frame::Request;
use crate::link::handler::{FastPathHandler, Message};
use crate::link::outbox::Outbox;

/// A value shared between its Python wrapper object and the fast-path handlers that use it.
///
/// All of them run on one thread, so the lock is never contended. It is needed because Python may
/// drop an object on any thread.
#[derive(Debug, Default)]
pub struct Shared<T>(Arc<Mutex<T>>);

impl<T> Shared<T> {
    /// Wraps a value.
    pub fn new(value: T) -> Self {
        Self(Arc::new(Mutex::new(value)))
    }

    /// Calls `step` with exclusive access to the value. `step` must not access this `Shared` again.
    ///
    /// # Panics
    /// On reentry, or if an earlier call panicked and may have left the value inconsistent.
    pub fn with<R>(&self, step: impl FnOnce(&mut T) -> R) -> R {
        step(&mut self.0.try_lock().expect("the value is neither in use nor poisoned by a panic"))
    }

    /// Replaces the value and returns the old one, even after a panic.
    pub fn replace(&self, fresh: impl FnOnce(&T) -> T) -> T {
        let mut value = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let fresh = fresh(&value);
        std::mem::replace(&mut value, fresh)
    }
}

impl<T> Clone for Shared<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<T: FastPathHandler> FastPathHandler for Shared<T> {
    fn handle(&mut self, message: &Message<'_>, now: f64, out: &mut Outbox) -> bool {
        self.with(|value| value.handle(message, now, out))
    }

    fn commit(&mut self, now: f64, out: &mut Outbox) -> io::Result<()> {
        self.with(|value| value.commit(now, out))
    }

    fn committed(&mut self, now: f64, out: &mut Outbox) {
        self.with(|value| value.committed(now, out));
    }

    fn needs_python(&self) -> bool {
        self.with(|value| value.needs_python())
    }

    fn lost(&mut self, request: &Request, size: usize, now: f64) {
        self.with(|value| value.lost(request, size, now));
    }

    fn transferred(&mut self, request: &Request, duration_s: f64, now: f64) {
        self.with(|value| value.transferred(request, duration_s, now));
    }

    fn release(&mut self, now: f64, out: &mut Outbox) {
        self.with(|value| value.release(now, out));
    }
}
