//! The hand-over of a server's state between its event loop and its data-path threads.
//!
//! Either side owns the state. The threads use it in steps, one at a time, and the event loop can
//! take it between any two steps. Only the event loop gives it to the threads.

use std::sync::PoisonError;
use std::sync::atomic::Ordering::SeqCst;

use super::sync::{AtomicBool, Condvar, Mutex, MutexGuard};

/// Who owns the state after a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Owner {
    /// The threads may continue.
    Threads,
    /// The threads wait until the event loop gives the state back.
    EventLoop,
}

/// The right to use a server's state. `T` is what the threads need for a step.
pub struct Ownership<T> {
    /// Set before the lock is requested, so that a busy thread cannot starve the event loop.
    is_with_event_loop: AtomicBool,
    /// Locked during each step. It is None once closed.
    resources: Mutex<Option<T>>,
    /// Held by the thread whose step is next. Locks are not fair, so the data-path thread could
    /// otherwise keep the disk thread from completing a commit for as long as requests arrive.
    next_step: Mutex<()>,
    given: Condvar,
}

impl<T> Ownership<T> {
    /// The event loop is the first owner.
    pub fn new(resources: T) -> Self {
        Self {
            is_with_event_loop: AtomicBool::new(true),
            resources: Mutex::new(Some(resources)),
            next_step: Mutex::new(()),
            given: Condvar::new(),
        }
    }

    /// Returns the current owner. Only `Owner::EventLoop` remains true until the next `give`.
    pub fn owner(&self) -> Owner {
        if self.is_with_event_loop.load(SeqCst) { Owner::EventLoop } else { Owner::Threads }
    }

    /// Makes the event loop the owner, once the current step has ended. Returns the previous owner.
    pub fn take(&self) -> Owner {
        if self.owner() == Owner::EventLoop {
            return Owner::EventLoop;
        }
        self.is_with_event_loop.store(true, SeqCst);
        drop(self.lock());
        Owner::Threads
    }

    /// Makes the threads the owner, unless `close` was called. `prepare` runs first.
    pub fn give(&self, prepare: impl FnOnce(&mut T)) {
        assert_eq!(self.owner(), Owner::EventLoop);
        if let Some(resources) = self.lock().as_mut() {
            prepare(resources);
            self.is_with_event_loop.store(false, SeqCst);
        }
        self.given.notify_all();
    }

    /// Takes the state permanently, and ends the wait of the threads.
    pub fn close(&self) -> Option<T> {
        self.take();
        let resources = self.lock().take();
        self.given.notify_all();
        resources
    }

    /// Waits until the threads are the owner. Returns false once closed.
    pub fn wait(&self) -> bool {
        let mut resources = self.lock();
        while resources.is_some() && self.owner() == Owner::EventLoop {
            resources = self.given.wait(resources).unwrap_or_else(PoisonError::into_inner);
        }
        resources.is_some()
    }

    /// Runs a step and returns its result, or returns None if the event loop is the owner.
    pub fn step(&self, step: impl FnOnce(&mut T) -> Owner) -> Option<Owner> {
        let next_step = self.next_step.lock().unwrap_or_else(PoisonError::into_inner);
        let mut resources = self.lock();
        drop(next_step);
        let next = step(resources.as_mut().filter(|_| self.owner() == Owner::Threads)?);
        if next == Owner::EventLoop {
            self.is_with_event_loop.store(true, SeqCst);
        }
        Some(next)
    }

    fn lock(&self) -> MutexGuard<'_, Option<T>> {
        // The server is stopping after a panic, for which it must still be able to take the state.
        self.resources.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
