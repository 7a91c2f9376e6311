//! A unit's position in its chain, and the offsets that the fast path may handle there.

use std::net::SocketAddr;

use crate::planted::planted;

/// A unit's position in the open segment. It is set only while the fast path may run: the unit
/// serves this epoch, is not in doubt about its data, and has a spare journal file.
#[derive(Clone, Copy, Debug)]
pub struct ChainPosition {
    /// The unit's id.
    pub unit: u64,
    /// The epoch that the unit is sealed at and serves.
    pub epoch: u64,
    /// The lowest offset at which the fast path may store. Lower ones may be trimmed, lost or
    /// decided. It is the maximum offset while nothing may be stored.
    pub start: u64,
    /// The lowest offset that the fast path may read. Lower ones may be trimmed, lost or in a
    /// closed segment.
    pub readable_from: u64,
    /// Every offset below this is decided, so a missing value there means damage.
    pub closed_until: u64,
    /// Offsets below this are trimmed. Every reply to a read reports it.
    pub trim_mark: u64,
    /// The commit of the latest journal record that was not an entry.
    pub other_commit: i64,
    /// The epoch's first offset, T. Only fills may change lower offsets.
    pub first_offset: u64,
    /// The number of chains: every `step`-th offset belongs to this one.
    pub step: u64,
    /// The remainder of this chain's offsets modulo `step`.
    pub residue: u64,
    /// The previous unit in the chain; None at the head.
    pub previous: Option<SocketAddr>,
    /// The next unit in the chain; None at the tail unit.
    pub next: Option<SocketAddr>,
}

impl ChainPosition {
    /// Returns true if the offset belongs to this chain and the fast path may store at it.
    pub fn holds(&self, offset: u64) -> bool {
        (offset >= self.start || planted("stored-below-a-mark"))
            && offset % self.step == self.residue
    }

    /// Returns the first offset of the chain at or above this one.
    pub fn first(&self, offset: u64) -> u64 {
        offset + (self.residue + self.step - offset % self.step) % self.step
    }
}
