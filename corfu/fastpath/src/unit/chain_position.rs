//! A unit's place in the open segment, and what is plain there.

use std::net::SocketAddr;

use crate::planted::planted;

/// A unit's place in the open segment, while all that may stand there is plain: it serves this
/// epoch, is not in doubt about what it holds, and has a spare journal file left.
#[derive(Clone, Copy, Debug)]
pub struct ChainPosition {
    /// The unit's id.
    pub unit: u64,
    /// The epoch, sealed and served.
    pub epoch: u64,
    /// The least offset that is plain to store at: older ones may be trimmed, lost or decided. The
    /// greatest there is while nothing may be stored.
    pub start: u64,
    /// The least offset that is plain to read: older ones may be trimmed, lost or of a segment that
    /// was closed.
    pub readable_from: u64,
    /// Below this every offset was decided: what lacks there is damaged.
    pub closed_until: u64,
    /// What is older was trimmed: each answer to a Read tells it.
    pub trim_mark: u64,
    /// The commit that the last record went with that was no entry.
    pub other_commit: i64,
    /// T: what is older changes by fills alone.
    pub first_offset: u64,
    /// Every `step`-th offset is of the unit's chain.
    pub step: u64,
    /// What the offsets of the chain leave when they are divided by `step`.
    pub residue: u64,
    /// The unit before in the chain; none at the head.
    pub previous: Option<SocketAddr>,
    /// The unit after; none at the tail unit.
    pub next: Option<SocketAddr>,
}

impl ChainPosition {
    /// Tells whether something may be stored at an offset.
    pub fn holds(&self, offset: u64) -> bool {
        (offset >= self.start || planted("stored-below-a-mark"))
            && offset % self.step == self.residue
    }

    /// Returns the first offset of the chain at or above this one.
    pub fn first(&self, offset: u64) -> u64 {
        offset + (self.residue + self.step - offset % self.step) % self.step
    }
}
