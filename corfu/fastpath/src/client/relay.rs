//! The client's side of a relayed append, in which the entry travels with its token request and the
//! leader sends it to the units. Mirrors `corfu/client/appends/relay.py`, which also handles losses and
//! unexpected replies.

use std::net::SocketAddr;

use crate::client::append::Token;
use crate::client::packing::Entry;
use crate::link::data_messages::{STORED, read_stored};
use crate::link::frame::Head;
use crate::link::outbox::Outbox;
use crate::link::token_messages::{Condition, GetToken};
use crate::sequencer::relay::{RELAY_BYTES_MAX, RELAYED, RelayAppend, Relayed};

/// Maximum size of an entry that is relayed to save a round trip, or for whose reply a client polls.
pub const SMALL_ENTRY_BYTES_MAX: usize = 8 << 10;

/// Relaying stops after this many consecutive relays to which no unit replied, as in
/// `corfu/client/appends/relay.py`.
const SILENT_RELAYS_MAX: u8 = 2;

/// The limits of a stalling client, as in `corfu/client/appends/relay.py`.
const STALLING_BYTES_S: f64 = (1 << 20) as f64;
const STALLING_BURST_BYTES: f64 = STALLING_BYTES_S / 4.0;
const STALLING_ACK_S: f64 = 0.05;

/// Rate limit of a stalling client's relays. Entries above the limit count too, so that a bulk
/// producer relays nothing.
#[derive(Clone, Debug, Default)]
struct RelayBudget {
    used_bytes: f64,
    counted_at: f64,
}

impl RelayBudget {
    /// Counts an entry, and returns true if it is within the limit.
    fn admits(&mut self, size: usize, now: f64) -> bool {
        let used = (self.used_bytes - (now - self.counted_at) * STALLING_BYTES_S).max(0.0);
        self.used_bytes = (used + size as f64).min(2.0 * STALLING_BURST_BYTES);
        self.counted_at = now;
        self.used_bytes <= STALLING_BURST_BYTES
    }
}

/// The chains that relayed appends go to in one epoch, and the latency of their replies.
#[derive(Clone, Debug)]
pub struct RelayRoute {
    /// The epoch.
    pub epoch: u64,
    /// The unit ids of each chain of the open segment.
    pub chains: Vec<Vec<u64>>,
    /// The round-trip time to the farthest unit.
    pub max_rtt_s: f64,
    /// True if the client keeps stalling. It then relays concurrent and larger entries too.
    pub is_stalling: bool,
    /// True if the leader and all units are known to accept relayed appends.
    is_supported: bool,
    budget: RelayBudget,
    /// The smoothed delay between the leader's reply and the last unit's.
    delay_s: f64,
    /// The mean deviation of that delay.
    variance_s: f64,
    silent_relays: u8,
}

impl RelayRoute {
    /// Creates a route whose delay is initially estimated from `max_rtt_s`.
    pub fn new(
        epoch: u64,
        chains: Vec<Vec<u64>>,
        max_rtt_s: f64,
        is_supported: bool,
        is_stalling: bool,
    ) -> Self {
        let (delay_s, variance_s) = (max_rtt_s, max_rtt_s / 4.0);
        let budget = RelayBudget::default();
        Self {
            epoch,
            chains,
            max_rtt_s,
            is_stalling,
            is_supported,
            budget,
            delay_s,
            variance_s,
            silent_relays: 0,
        }
    }

    /// Returns true if entries may be relayed in this epoch.
    pub fn is_usable(&self, epoch: u64) -> bool {
        let gets_replies = self.is_stalling || self.silent_relays < SILENT_RELAYS_MAX;
        epoch == self.epoch && self.is_supported && gets_replies
    }

    /// Returns true if an entry is to be relayed. Call it once for each entry. `alone` is true if
    /// no other entry is in flight.
    pub fn admits<C>(&mut self, entry: &Entry<C>, alone: bool, now: f64) -> bool {
        if !self.is_stalling {
            return alone && entry.size() <= SMALL_ENTRY_BYTES_MAX;
        }
        let size = entry.size() + entry.condition.as_ref().map_or(0, |it| 8 * it.count());
        size <= RELAY_BYTES_MAX && self.budget.admits(size, now)
    }

    /// Returns how long to wait for the units' replies after the leader's.
    pub fn ack_timeout_s(&self) -> f64 {
        let timeout_s = self.delay_s + 4.0 * self.variance_s;
        if self.is_stalling { timeout_s.max(STALLING_ACK_S) } else { timeout_s }
    }

    /// Records the delay of the last unit's reply, smoothed as in RFC 6298, section 2.
    pub fn answered(&mut self, delay_s: f64) {
        self.silent_relays = 0;
        self.variance_s += ((delay_s - self.delay_s).abs() - self.variance_s) / 4.0;
        self.delay_s += (delay_s - self.delay_s) / 8.0;
    }

    /// Records that replies were missing. `any_ack` is true if at least one unit replied.
    pub fn timed_out(&mut self, any_ack: bool) {
        self.silent_relays = if any_ack { 0 } else { self.silent_relays.saturating_add(1) };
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
    /// True if the request is a `RelayAppendIf` even without a condition.
    pub is_stalling: bool,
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
    pub fn new(entry: Entry<C>, first: u64, is_stalling: bool) -> Self {
        Self {
            entry,
            first,
            is_stalling,
            token: None,
            leader_replied_at: None,
            write_times: None,
            stored: Vec::new(),
        }
    }

    /// Sends the entry to the leader, with its token request.
    pub fn send(&self, request: &GetToken, leader: SocketAddr, out: &mut Outbox) {
        let entry = &self.entry;
        let condition = entry.condition.as_ref().map(Condition::fields);
        let condition = condition.or(self.is_stalling.then(Default::default));
        RelayAppend::send(leader, request, self.first, &entry.id, condition, entry.pieces(), out);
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
            STORED => {
                let Some((entry_id, unit)) = read_stored(head, body) else {
                    return RelayProgress::Unexpected;
                };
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
