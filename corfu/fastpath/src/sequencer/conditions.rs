//! The leader's state for the conditional appends of one epoch. The Python fallback is in
//! `sequencer/handlers/conditions.py`.

use std::collections::{HashMap, HashSet};

use crate::link::frame::Request;
use crate::link::token_messages::Condition;
use crate::planted::planted;
use crate::token_streams::TokenStreams;

/// While plain tokens are requested too, this many hashes are checked per second.
const HASHES_PER_S: f64 = 500_000.0;
const HASHES_BURST: f64 = 50_000.0;

/// The fixed cost of a request, in hashes.
const HASHES_PER_REQUEST: usize = 30;

const PLAIN_RECENT_S: f64 = 1.0;

/// For each written hash, the offset after the last token that was granted for it.
///
/// There are two generations of hashes. Below `floor`, writes may have been forgotten: it begins at
/// the epoch's first offset, and rises above each dropped generation (rule
/// `floor-covers-forgotten`).
#[derive(Debug)]
pub struct WriteMarks {
    floor: u64,
    old_until: u64,
    generation_size: usize,
    new: HashMap<u64, u64>,
    old: HashMap<u64, u64>,
}

impl WriteMarks {
    /// Creates the marks of an epoch whose first offset is `first`.
    pub fn new(first: u64, generation_size: usize) -> Self {
        let (new, old) = (HashMap::new(), HashMap::new());
        Self { floor: first, old_until: first, generation_size, new, old }
    }

    /// Returns the lowest snapshot at which all of `reads` are certainly unchanged.
    pub fn snapshot_needed(&self, reads: impl Iterator<Item = u64>) -> u64 {
        let marks = reads.map(|hash| self.new.get(&hash).or_else(|| self.old.get(&hash)));
        marks.map(|mark| mark.copied().unwrap_or(self.floor)).max().unwrap_or(0)
    }

    /// Records the writes of a request that was granted `offset`.
    ///
    /// The marks of `locked` outlast their generation (rule `locks-keep-marks`).
    pub fn mark(&mut self, writes: impl Iterator<Item = u64>, offset: u64, locked: &HashSet<u64>) {
        let after = offset + 1 - u64::from(planted("mark-off-by-one"));
        self.new.extend(writes.map(|hash| (hash, after)));
        if self.new.len() >= self.generation_size {
            for hash in locked {
                self.new.entry(*hash).or_insert(self.old.get(hash).copied().unwrap_or(self.floor));
            }
            if !planted("no-floor-after-eviction") {
                self.floor = self.old_until;
            }
            self.old_until = after;
            self.old = std::mem::take(&mut self.new);
        }
    }
}

/// Locked rows, dropped tables and paused streams. Python handles the requests that they affect.
#[derive(Debug, Default)]
pub struct WatchedHashes {
    /// A request that writes one of these may have to wait.
    pub locked: HashSet<u64>,
    /// A request that reads or writes one of these is refused.
    pub dropped: HashSet<u64>,
    /// A plain write of one of these streams may have to wait.
    pub paused: HashSet<u32>,
    /// A request that names one of these streams is refused.
    pub released: ReleasedStreams,
}

impl WatchedHashes {
    /// Returns true if one of the streams may be paused.
    pub fn has_paused(&self, streams: &TokenStreams) -> bool {
        !self.paused.is_empty()
            && streams.as_ref().is_none_or(|ids| ids.iter().any(|id| self.paused.contains(id)))
    }

    /// Returns true if a condition writes a locked row, or uses a dropped table.
    pub fn matches(&self, condition: &Condition<&[u8]>) -> bool {
        condition.writes().any(|hash| self.locked.contains(&hash))
            || condition.reads().chain(condition.writes()).any(|hash| self.dropped.contains(&hash))
    }
}

/// The number of refused requests at which they are forgotten.
const REFUSED_MAX: usize = 4096;

/// The streams of the rules `released-id-is-refused` and `copy-has-one-writer`.
#[derive(Debug, Default)]
pub struct ReleasedStreams {
    /// The ids of the streams.
    pub ids: HashSet<u32>,
    /// The stream of each refused request, which a client may also send without its streams.
    refused: HashMap<Request, u32>,
}

impl ReleasedStreams {
    /// Returns a released stream that a request names, or named when it was last sent.
    pub fn find(&mut self, request: Request, streams: &TokenStreams) -> Option<u32> {
        if self.ids.is_empty() {
            return None;
        }
        let Some(streams) = streams else {
            return self.refused.get(&request).copied();
        };
        let stream = *streams.iter().find(|id| self.ids.contains(id))?;
        if self.refused.len() >= REFUSED_MAX {
            self.refused.clear();
        }
        self.refused.insert(request, stream);
        Some(stream)
    }
}

/// Returns true if the budget treats a request as a plain one (rule `one-hash-is-plain`).
pub fn counts_as_plain(condition: &Condition<&[u8]>) -> bool {
    condition.count() <= 1
}

/// Limits the hashes that are checked per second, but only while plain tokens are granted.
#[derive(Clone, Copy, Debug)]
pub struct ConditionBudget {
    left: f64,
    counted_at: f64,
    plain_at: f64,
    plain_tokens: u64,
}

impl Default for ConditionBudget {
    fn default() -> Self {
        let long_ago = -PLAIN_RECENT_S;
        Self { left: HASHES_BURST, counted_at: long_ago, plain_at: long_ago, plain_tokens: 0 }
    }
}

impl ConditionBudget {
    /// Deducts a request with this many hashes if it fits, given how many plain tokens were granted
    /// so far.
    pub fn admits(&mut self, hashes: usize, plain_tokens: u64, now: f64) -> bool {
        if plain_tokens != self.plain_tokens {
            (self.plain_tokens, self.plain_at) = (plain_tokens, now);
        }
        self.left = HASHES_BURST.min(self.left + (now - self.counted_at) * HASHES_PER_S);
        self.counted_at = now;
        let cost = (HASHES_PER_REQUEST + hashes) as f64;
        if cost > self.left && now - self.plain_at < PLAIN_RECENT_S {
            return false;
        }
        self.left = (self.left - cost).max(0.0);
        true
    }
}
