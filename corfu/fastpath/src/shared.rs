//! Parts of a process that Python's handlers and a compiled role work on by turns.

use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use crate::link::frame::Request;
use crate::link::handler::{FastPathHandler, Message};
use crate::link::outbox::Outbox;

/// One part, held by the object that Python sees and by each role that works on it.
///
/// Both run on one thread, one after the other, so nobody ever waits here; the lock is there because
/// Python may let go of an object on any thread.
#[derive(Debug, Default)]
pub struct Shared<T>(Arc<Mutex<T>>);

impl<T> Shared<T> {
    /// Shares a part.
    pub fn new(value: T) -> Self {
        Self(Arc::new(Mutex::new(value)))
    }

    /// Does something with the part. What it does must not come back to the same part.
    ///
    /// # Panics
    /// If it does, or if something panicked here before: what that left is not to be trusted.
    pub fn with<R>(&self, step: impl FnOnce(&mut T) -> R) -> R {
        step(&mut self.0.try_lock().expect("the value is neither in use nor poisoned by a panic"))
    }

    /// Takes the part out, whatever a panic has left of it.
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

    fn release(&mut self, now: f64, out: &mut Outbox) {
        self.with(|value| value.release(now, out));
    }
}
