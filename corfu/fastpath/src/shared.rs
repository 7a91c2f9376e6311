//! State that both the Python handlers and a fast-path handler use.

use std::cell::Cell;
use std::fmt;
use std::io;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use crate::link::frame::Request;
use crate::link::handler::{FastPathHandler, Message};
use crate::link::outbox::Outbox;

/// Pauses a data-path thread, if it runs, until the event loop's current callback has ended.
pub type Pause = Arc<dyn Fn() + Send + Sync>;

thread_local! {
    static CONCURRENT_SECTIONS: Cell<usize> = const { Cell::new(0) };
}

/// Lets the calling thread use shared values without pausing their data-path thread. Each access
/// is atomic, but the value may change between two of them.
pub fn begin_concurrent_section() {
    CONCURRENT_SECTIONS.set(CONCURRENT_SECTIONS.get() + 1);
}

/// Reverts one `begin_concurrent_section`.
pub fn end_concurrent_section() {
    CONCURRENT_SECTIONS.set(CONCURRENT_SECTIONS.get().checked_sub(1).expect("a section has begun"));
}

/// A value shared between its Python wrapper object and the fast-path handlers that use it.
///
/// Until `share_with_thread` they all run on one thread, and the lock is needed only because Python
/// may drop an object on any thread.
#[derive(Debug, Default)]
pub struct Shared<T>(Arc<Inner<T>>);

#[derive(Default)]
struct Inner<T> {
    value: Mutex<T>,
    pause: OnceLock<Option<Pause>>,
}

impl<T: fmt::Debug> fmt::Debug for Inner<T> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.value.fmt(formatter)
    }
}

impl<T> Shared<T> {
    /// Wraps a value.
    pub fn new(value: T) -> Self {
        Self(Arc::new(Inner { value: Mutex::new(value), pause: OnceLock::new() }))
    }

    /// Lets a data-path thread use the value too. With `pause`, that thread owns it, and any access
    /// outside a concurrent section first pauses the thread.
    pub fn share_with_thread(&self, pause: Option<&Pause>) {
        self.0.pause.get_or_init(|| pause.cloned());
    }

    /// Calls `step` with exclusive access to the value. `step` must not access this `Shared` again.
    ///
    /// # Panics
    /// If an earlier call panicked and may have left the value inconsistent, or on reentry.
    pub fn with<R>(&self, step: impl FnOnce(&mut T) -> R) -> R {
        let value = match self.0.pause.get() {
            None => self.0.value.try_lock().ok(),
            Some(_) => {
                self.pause();
                self.0.value.lock().ok()
            }
        };
        step(&mut value.expect("the value is neither in use nor poisoned by a panic"))
    }

    /// Like `with`, but pauses the data-path thread even in a concurrent section. Use it for a
    /// change that must not fall between two accesses for one request.
    pub fn with_paused<R>(&self, step: impl FnOnce(&mut T) -> R) -> R {
        if let Some(Some(pause)) = self.0.pause.get() {
            pause();
        }
        self.with(step)
    }

    /// Calls `step` unless the value is in use. After a fork, its user may not exist.
    pub fn with_if_unlocked(&self, step: impl FnOnce(&mut T)) {
        if let Ok(mut value) = self.0.value.try_lock() {
            step(&mut value);
        }
    }

    /// Replaces the value and returns the old one, even after a panic.
    pub fn replace(&self, fresh: impl FnOnce(&T) -> T) -> T {
        self.pause();
        let mut value = self.0.value.lock().unwrap_or_else(PoisonError::into_inner);
        let fresh = fresh(&value);
        std::mem::replace(&mut value, fresh)
    }

    fn pause(&self) {
        if let Some(Some(pause)) = self.0.pause.get()
            && CONCURRENT_SECTIONS.get() == 0
        {
            pause();
        }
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

    fn has_kind(&self, kind: u8) -> bool {
        self.with(|value| value.has_kind(kind))
    }

    fn share_with_thread(&self, pause: &Pause) {
        Shared::share_with_thread(self, Some(pause));
        self.with(|value| value.share_with_thread(pause));
    }

    fn commits_done(&self) -> u64 {
        self.with(|value| value.commits_done())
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
