//! The sizes of the peers' receive buffers, which Python learns and sets: rule
//! `small-buffer-limits-window`. Mirrors `corfu/link/receive_buffers.py`.

use std::collections::BTreeMap;
use std::net::SocketAddr;

/// Longer requests to a peer with a small buffer are sent as transfers.
pub const SMALL_BUFFER_BURST_BYTES_MAX: usize = 8 << 10;

/// A buffer below this size is small.
const RECEIVE_BUFFER_BYTES_MIN: usize = 2 << 20;

/// The size of each peer's buffer. The entry without an address is the default.
#[derive(Debug, Default)]
pub struct ReceiveBuffers(BTreeMap<Option<SocketAddr>, usize>);

impl ReceiveBuffers {
    /// Sets or removes the size of a peer, or without a peer the default.
    pub fn set(&mut self, to: Option<SocketAddr>, size: Option<usize>) {
        match size {
            Some(size) => self.0.insert(to, size),
            None => self.0.remove(&to),
        };
    }

    /// Returns true if this process's buffer is small.
    pub fn is_own_small(&self) -> bool {
        self.0.get(&None).is_some_and(|size| *size < RECEIVE_BUFFER_BYTES_MIN)
    }

    /// Returns the size of a peer's buffer, or None unless it is small.
    pub fn small_size(&self, to: SocketAddr) -> Option<usize> {
        let size = self.0.get(&Some(to)).or_else(|| self.0.get(&None));
        size.copied().filter(|size| *size < RECEIVE_BUFFER_BYTES_MIN)
    }
}
