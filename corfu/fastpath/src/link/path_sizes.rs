//! The datagram size of each path. Python probes the paths and sets the sizes
//! (`corfu/link/path_mtu.py`). Mirrors `corfu/link/path_sizes.py`.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use crate::link::datagrams::Datagrams;
use crate::link::frame::HEADER_BYTES;

/// Maximum number of peers in `large_sent`.
const PATHS_MAX: usize = 16_384;

/// Length of a datagram's prefix that determines the key with which it is encrypted.
const PREFIX_BYTES: usize = HEADER_BYTES + 1;

/// The size limit for each peer, and the peers that were recently sent large datagrams.
#[derive(Debug)]
pub struct PathSizes {
    /// The size that every path is assumed to carry. Datagrams above it are large.
    pub base: usize,
    /// The limits that differ from the configured one.
    pub limits: BTreeMap<SocketAddr, usize>,
    /// The size and the prefix of the largest datagram to each peer, if that is large.
    pub large_sent: BTreeMap<SocketAddr, (usize, Vec<u8>)>,
    configured: usize,
}

impl PathSizes {
    /// Starts with the configured size for every peer.
    pub fn new(configured: usize) -> Self {
        Self { base: configured, limits: BTreeMap::new(), large_sent: BTreeMap::new(), configured }
    }

    /// Returns the size limit of datagrams to a peer.
    pub fn limit(&self, to: SocketAddr) -> usize {
        self.limits.get(&to).copied().unwrap_or(self.configured)
    }

    /// Returns the fragment length for a burst of `total` bytes: rule `count-determines-length`.
    pub fn burst_fragment_bytes(&self, to: SocketAddr, total: usize) -> usize {
        let limit = self.limit(to);
        let count = total.div_ceil(limit - HEADER_BYTES);
        let unraised = limit.min(self.configured) - HEADER_BYTES;
        if count == total.div_ceil(unraised) { unraised } else { total.div_ceil(count) }
    }

    /// Records datagrams that are being sent.
    pub fn record(&mut self, datagrams: &Datagrams) {
        let (to, size) = (datagrams.to, datagrams.size());
        if size <= self.base
            || self.large_sent.len() >= PATHS_MAX
            || self.large_sent.get(&to).is_some_and(|(largest, _)| size <= *largest)
        {
            return;
        }
        let mut prefix = Vec::with_capacity(PREFIX_BYTES);
        for piece in datagrams.data.pieces() {
            prefix.extend_from_slice(&piece[..piece.len().min(PREFIX_BYTES - prefix.len())]);
        }
        self.large_sent.insert(to, (size, prefix));
    }
}
