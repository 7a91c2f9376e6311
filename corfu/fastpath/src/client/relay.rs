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
const SILENT_RELAYS_MAX: u8 = 2;

/// Whether, in one epoch, small entries go this way, and how long their answers take.
#[derive(Clone, Debug)]
pub struct RelayRoute {
    /// The epoch.
    pub epoch: u64,
    /// The units of each chain of the open segment, by their ids.
    pub chains: Vec<Vec<u64>>,
    /// How long a trip takes to the unit that is farthest away.
    pub max_rtt_s: f64,
    /// How long after the leader's answer the last unit's comes.
    delay_s: f64,
    /// How much that varies.
    variance_s: f64,
    silent_relays: u8,
}

impl RelayRoute {
    /// Makes one of which only the distance is known.
    pub fn new(epoch: u64, chains: Vec<Vec<u64>>, max_rtt_s: f64) -> Self {
        let (delay_s, variance_s) = (max_rtt_s, max_rtt_s / 4.0);
        Self { epoch, chains, max_rtt_s, delay_s, variance_s, silent_relays: 0 }
    }

    /// Tells whether an entry of this size may go this way.
    pub fn accepts(&self, epoch: u64, size: usize) -> bool {
        epoch == self.epoch && size <= ENTRY_BYTES_MAX && self.silent_relays < SILENT_RELAYS_MAX
    }

    /// Returns how long after the leader's answer the units' are waited for.
    pub fn ack_timeout_s(&self) -> f64 {
        self.delay_s + 4.0 * self.variance_s
    }

    /// Takes how late the last unit's answer was: as for round trips (RFC 6298, section 2).
    pub fn answered(&mut self, delay_s: f64) {
        self.silent_relays = 0;
        self.variance_s += ((delay_s - self.delay_s).abs() - self.variance_s) / 4.0;
        self.delay_s += (delay_s - self.delay_s) / 8.0;
    }

    /// Notes that some answer did not come in time, or none of them.
    pub fn timed_out(&mut self, any_ack: bool) {
        self.silent_relays = if any_ack { 0 } else { self.silent_relays + 1 };
        // Lost, or late: no more patience than a trip takes, or each loss would add to it.
        self.variance_s = (2.0 * self.variance_s).min(self.max_rtt_s / 4.0);
    }
}

/// What has become of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RelayProgress {
    /// More is to be waited for.
    Pending,
    /// The leader has answered just now: the units' answers are on their way, too.
    Sent,
    /// All units of its chain have it on disk.
    Stored,
    /// Something else was said.
    Unexpected,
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
    pub leader_replied_at: Option<f64>,
    /// What the leader said of the writes of all clients.
    pub write_times: Option<(u64, u64)>,
    /// Which units have it on disk.
    pub stored: Vec<u64>,
}

impl<C> PendingRelay<C> {
    /// Makes one that has yet to leave.
    pub fn new(entry: Entry<C>, first: u64) -> Self {
        Self {
            entry,
            first,
            token: None,
            leader_replied_at: None,
            write_times: None,
            stored: Vec::new(),
        }
    }

    /// Takes an answer to it, of an epoch that is its own.
    pub fn on_reply(
        &mut self,
        relay_route: &RelayRoute,
        head: &Head,
        body: &[u8],
        now: f64,
    ) -> RelayProgress {
        if head.epoch != relay_route.epoch {
            return RelayProgress::Unexpected;
        }
        let is_first = self.leader_replied_at.is_none();
        match head.kind {
            RELAYED => {
                let Some(relayed) = Relayed::read(head, body) else {
                    return RelayProgress::Unexpected;
                };
                let token = Token { offset: relayed.offset, window_end: relayed.window_end };
                if self.token.is_some_and(|known| known.offset != token.offset) {
                    return RelayProgress::Unexpected;
                }
                self.token = Some(token);
                self.leader_replied_at = self.leader_replied_at.or(Some(now));
                self.write_times = Some((relayed.write_p99_us, relayed.lost_permille));
            }
            STORED if body.len() == 16 + 8 && head.offset < OFFSET_MAX => {
                let mut fields = Fields(body);
                let (entry_id, unit): ([u8; 16], u64) = (fields.array(), fields.u64());
                let token = *self
                    .token
                    .get_or_insert(Token { offset: head.offset, window_end: head.offset + 1 });
                if (entry_id, head.offset) != (self.entry.id, token.offset) {
                    return RelayProgress::Unexpected;
                }
                if !self.stored.contains(&unit) {
                    self.stored.push(unit);
                }
            }
            _ => return RelayProgress::Unexpected,
        }
        match self.token {
            Some(token) if self.is_complete(relay_route, token.offset) => RelayProgress::Stored,
            _ if is_first && self.leader_replied_at.is_some() => RelayProgress::Sent,
            _ => RelayProgress::Pending,
        }
    }

    /// Rule `stored-by-all`: by all units of the token's own layout.
    fn is_complete(&self, relay_route: &RelayRoute, offset: u64) -> bool {
        let chain = &relay_route.chains[(offset % relay_route.chains.len() as u64) as usize];
        chain.iter().all(|unit| self.stored.contains(unit))
    }
}
