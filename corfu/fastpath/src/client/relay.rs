//! A client's entry on its way with the question for its offset. The twin of `corfu/client/relay.py`
//! as far as nothing is lost, and nobody says anything odd: the rest is Python's.

use crate::client::append::Token;
use crate::client::packing::Entry;
use crate::link::data_messages::{OFFSET_MAX, STORED};
use crate::link::frame::{Fields, Head};
use crate::sequencer::relay::{RELAYED, Relayed};

/// Longer entries are written by their client (`corfu/client/fan_out.py`).
const ENTRY_BYTES_MAX: usize = 8 << 10;

/// So often in a row all units may keep silent, as in `corfu/client/relay.py`.
const UNHEARD_MAX: u8 = 2;

/// Whether, in one epoch, small entries go this way, and how long their answers take.
#[derive(Clone, Debug)]
pub struct Way {
    /// The epoch.
    pub epoch: u64,
    /// The units of each chain of the open segment, by their ids.
    pub chains: Vec<Vec<u64>>,
    /// How long a trip takes to the unit that is farthest away.
    pub longest_s: f64,
    /// How long after the leader's answer the last unit's comes.
    late_s: f64,
    /// How much that varies.
    varies_s: f64,
    unheard: u8,
}

impl Way {
    /// Makes one of which only the distance is known.
    pub fn new(epoch: u64, chains: Vec<Vec<u64>>, longest_s: f64) -> Self {
        let (late_s, varies_s) = (longest_s, longest_s / 4.0);
        Self { epoch, chains, longest_s, late_s, varies_s, unheard: 0 }
    }

    /// Tells whether an entry of this size may go this way.
    pub fn suits(&self, epoch: u64, size: usize) -> bool {
        epoch == self.epoch && size <= ENTRY_BYTES_MAX && self.unheard < UNHEARD_MAX
    }

    /// Returns how long after the leader's answer the units' are waited for.
    pub fn patience_s(&self) -> f64 {
        self.late_s + 4.0 * self.varies_s
    }

    /// Takes how late the last unit's answer was: as for round trips (RFC 6298, section 2).
    pub fn answered(&mut self, late_s: f64) {
        self.unheard = 0;
        self.varies_s += ((late_s - self.late_s).abs() - self.varies_s) / 4.0;
        self.late_s += (late_s - self.late_s) / 8.0;
    }

    /// Notes that some answer did not come in time, or none of them.
    pub fn gave_up(&mut self, heard: bool) {
        self.unheard = if heard { 0 } else { self.unheard + 1 };
        // Lost, or late: no more patience than a trip takes, or each loss would add to it.
        self.varies_s = (2.0 * self.varies_s).min(self.longest_s / 4.0);
    }
}

/// What has become of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Heard {
    /// More is to be waited for.
    Waits,
    /// The leader has answered just now: the units' answers are on their way, too.
    Sent,
    /// All units of its chain have it on disk.
    Stored,
    /// Something else was said.
    Oddly,
}

/// One entry, and what was heard of it.
#[derive(Debug)]
pub struct PendingRelay<C> {
    /// The entry.
    pub entry: Entry<C>,
    /// The first offset that it may get.
    pub first: u64,
    /// Its token, as soon as anybody has named it.
    pub token: Option<Token>,
    /// When the leader's answer came.
    pub heard_at: Option<f64>,
    /// What the leader said of the writes of all clients.
    pub write_times: Option<(u64, u64)>,
    /// Which units have it on disk.
    pub stored: Vec<u64>,
}

impl<C> PendingRelay<C> {
    /// Makes one that has yet to leave.
    pub fn new(entry: Entry<C>, first: u64) -> Self {
        Self { entry, first, token: None, heard_at: None, write_times: None, stored: Vec::new() }
    }

    /// Takes an answer to it, of an epoch that is its own.
    pub fn take(&mut self, way: &Way, head: &Head, body: &[u8], now: f64) -> Heard {
        if head.epoch != way.epoch {
            return Heard::Oddly;
        }
        let is_first = self.heard_at.is_none();
        match head.kind {
            RELAYED => {
                let Some(carried) = Relayed::read(head, body) else { return Heard::Oddly };
                let token = Token { offset: carried.offset, window_end: carried.window_end };
                if self.token.is_some_and(|known| known.offset != token.offset) {
                    return Heard::Oddly;
                }
                self.token = Some(token);
                self.heard_at = self.heard_at.or(Some(now));
                self.write_times = Some((carried.write_p99_us, carried.lost_permille));
            }
            STORED if body.len() == 16 + 8 && head.offset < OFFSET_MAX => {
                let mut fields = Fields(body);
                let (entry_id, unit): ([u8; 16], u64) = (fields.array(), fields.u64());
                let token = *self
                    .token
                    .get_or_insert(Token { offset: head.offset, window_end: head.offset + 1 });
                if (entry_id, head.offset) != (self.entry.id, token.offset) {
                    return Heard::Oddly;
                }
                if !self.stored.contains(&unit) {
                    self.stored.push(unit);
                }
            }
            _ => return Heard::Oddly,
        }
        match self.token {
            Some(token) if self.is_complete(way, token.offset) => Heard::Stored,
            _ if is_first && self.heard_at.is_some() => Heard::Sent,
            _ => Heard::Waits,
        }
    }

    /// Rule `stored-by-all`: by all units of the token's own layout.
    fn is_complete(&self, way: &Way, offset: u64) -> bool {
        let chain = &way.chains[(offset % way.chains.len() as u64) as usize];
        chain.iter().all(|unit| self.stored.contains(unit))
    }
}
