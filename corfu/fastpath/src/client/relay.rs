//! The client's side of a relayed append, in which the entry travels with its token request and the
//! leader sends it to the units. Mirrors `corfu/client/appends/relay.py`, which also handles losses and
//! unexpected replies.

use crate::client::append::Token;
use crate::client::packing::Entry;
use crate::link::data_messages::{OFFSET_MAX, STORED};
use crate::link::frame::{Fields, Head};
use crate::sequencer::relay::{RELAYED, Relayed};

/// Maximum size of a relayed entry. The client writes larger ones itself (`corfu/client/appends/write.py`).
const ENTRY_BYTES_MAX: usize = 8 << 10;

/// Relaying stops after this many consecutive relays to which no unit replied, as in
/// `corfu/client/appends/relay.py`.
const SILENT_RELAYS_MAX: u8 = 2;

/// The chains that relayed appends go to in one epoch, and the latency of their replies.
#[derive(Clone, Debug)]
pub struct RelayRoute {
    /// The epoch.
    pub epoch: u64,
    /// The unit ids of each chain of the open segment.
    pub chains: Vec<Vec<u64>>,
    /// The round-trip time to the farthest unit.
    pub max_rtt_s: f64,
    /// The smoothed delay between the leader's reply and the last unit's.
    delay_s: f64,
    /// The mean deviation of that delay.
    variance_s: f64,
    silent_relays: u8,
}

impl RelayRoute {
    /// Creates a route whose delay is initially estimated from `max_rtt_s`.
    pub fn new(epoch: u64, chains: Vec<Vec<u64>>, max_rtt_s: f64) -> Self {
        let (delay_s, variance_s) = (max_rtt_s, max_rtt_s / 4.0);
        Self { epoch, chains, max_rtt_s, delay_s, variance_s, silent_relays: 0 }
    }

    /// Returns true if an entry of this size may be relayed in this epoch.
    pub fn accepts(&self, epoch: u64, size: usize) -> bool {
        epoch == self.epoch && size <= ENTRY_BYTES_MAX && self.silent_relays < SILENT_RELAYS_MAX
    }

    /// Returns how long to wait for the units' replies after the leader's.
    pub fn ack_timeout_s(&self) -> f64 {
        self.delay_s + 4.0 * self.variance_s
    }

    /// Records the delay of the last unit's reply, smoothed as in RFC 6298, section 2.
    pub fn answered(&mut self, delay_s: f64) {
        self.silent_relays = 0;
        self.variance_s += ((delay_s - self.delay_s).abs() - self.variance_s) / 4.0;
        self.delay_s += (delay_s - self.delay_s) / 8.0;
    }

    /// Records that replies were missing. `any_ack` is true if at least one unit replied.
    pub fn timed_out(&mut self, any_ack: bool) {
        self.silent_relays = if any_ack { 0 } else { self.silent_relays + 1 };
        // The reply was lost or late. Cap the margin at one round trip, or every loss would raise
        // it.
        self.variance_s = (2.0 * self.variance_s).min(self.max_rtt_s / 4.0);
    }
}

/// The state of a relayed append after a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RelayProgress {
    /// More replies are needed.
    Pending,
    /// The leader has just replied, so the units' replies should follow.
    Sent,
    /// All units of the chain have the entry on disk.
    Stored,
    /// The reply was unexpected.
    Unexpected,
}

/// A relayed entry in flight, and the replies received so far.
#[derive(Debug)]
pub struct PendingRelay<C> {
    /// The entry.
    pub entry: Entry<C>,
    /// The lowest offset that the entry may be assigned.
    pub first: u64,
    /// The token, once any reply has named it.
    pub token: Option<Token>,
    /// When the leader's reply arrived.
    pub leader_replied_at: Option<f64>,
    /// The leader's write statistics: p99 latency in microseconds, and lost tokens per thousand.
    pub write_times: Option<(u64, u64)>,
    /// The ids of the units that have the entry on disk.
    pub stored: Vec<u64>,
}

impl<C> PendingRelay<C> {
    /// Creates the state for an entry that has not been sent yet.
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

    /// Processes a reply from the leader or a unit. A reply from another epoch is unexpected.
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

    /// Returns true if all units of the chain in the token's layout have the entry: rule
    /// `stored-by-all`.
    fn is_complete(&self, relay_route: &RelayRoute, offset: u64) -> bool {
        let chain = &relay_route.chains[(offset % relay_route.chains.len() as u64) as usize];
        chain.iter().all(|unit| self.stored.contains(unit))
    }
}
