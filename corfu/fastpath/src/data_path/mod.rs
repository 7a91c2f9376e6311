//! The thread that takes a server's common requests from the socket to their replies.

pub mod ownership;
pub mod server;

#[cfg(test)]
mod model;

/// The primitives of `ownership`, which `model` replaces.
mod sync {
    pub use std::sync::{Condvar, Mutex, MutexGuard, atomic::AtomicBool};
}
