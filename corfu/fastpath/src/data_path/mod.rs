//! Handlers that run outside the event loop: on a server's own thread, or in a blocking append.

pub mod caller;
pub mod ownership;
pub mod server;
mod wakeups;

#[cfg(test)]
mod model;

/// The primitives of `ownership`, which `model` replaces.
mod sync {
    pub use std::sync::{Condvar, Mutex, MutexGuard, atomic::AtomicBool};
}
