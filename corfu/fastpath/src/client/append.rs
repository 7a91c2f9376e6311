//! The client's fast path for appends: pack queued records into entries, get a token for each,
//! write it to the head of its chain, and wait for the tail unit's `Written`. Mirrors the common
//! case of `append.py`, `tokens.py`, `order.py` and `write.py` in `corfu/client/appends/`.
//!
//! This module never resends a request. After a timeout or an unexpected reply, it hands the entry
//! over to Python, which continues from the same state. Queued calls stay here meanwhile, so the
//! next entry takes the fast path again.
//!
//! Rule `every-token-checked`: a conditional entry has a token request of its own. It gets at
//! most one token here, and Python requests any further one.

use std::collections::{BTreeMap, VecDeque};
use std::iter::{from_fn, once};
use std::net::SocketAddr;

use crate::client::order::Order;
use crate::client::packing::{Call, Entry, Packed, Queue, Streams};
use crate::client::relay::{PendingRelay, RelayProgress, RelayRoute};
use crate::client::unused::{GATHER_S_MAX, Granted, UnusedOffsets};
use crate::client::write_statistics::WriteStatistics;
use crate::link::data_messages::{
    READ_DELAYED, STORED, WRITE, WRITTEN, read_delayed, read_written,
};
use crate::link::frame::{Head, Request};
use crate::link::gather::Piece;
use crate::link::handler::{FastPathHandler, Message};
use crate::link::outbox::{BURST_BYTES_MAX, Outbox};
use crate::link::peer::{LinkSettings, Peer};
use crate::link::token_messages::{
    GRANT, GetToken, Grant, MAY_HAVE_CHANGED, MayHaveChanged, TokenRequest,
};
use crate::sequencer::grants::TOKENS_PER_REQUEST_MAX;
use crate::sequencer::relay::RELAYED;
use crate::token_streams::union_of;

const OFFSET_MAX: u64 = (1 << 63) - 1;

/// While a program keeps submitting, at least this many full entries are sent together, because
/// each iteration of the event loop costs as much as several records.
const READY_ENTRIES: usize = 4;

/// The most bytes that the label columns need for each record, besides its key and headers.
const LABEL_WIDTH_MAX: usize = 18;

/// Entries in flight may fill a head's congestion window this many times. Further entries would
/// hold their tokens for so long on a slow link that their offsets are filled as holes.
const WINDOWS_IN_FLIGHT: usize = 2;

/// A call that needs a transfer shares an entry of up to this size, and of up to half a window,
/// with the next calls. Each entry has a fixed cost in the client, the leader and every unit.
const LONG_ENTRY_BYTES: usize = 512 << 10;

/// After this many consecutive single-record entries, the next record is sent without batching.
const SINGLE_RECORDS_MIN: u8 = 3;

/// A write gets one extra timeout interval for each multiple of this by which it exceeds the
/// writes with which the round trip was measured.
const INTERVAL_BYTES: usize = 256 << 10;

/// The fields of `ClientSettings` that the fast path uses.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// True if calls of different streams keep their order too.
    pub ordered: bool,
    /// The size at which an entry is complete.
    pub entry_bytes_target: usize,
    /// Maximum number of entries in flight.
    pub entries_in_flight_max: usize,
    /// No new entry is created while this many bytes are in flight.
    pub bytes_in_flight_max: usize,
    /// Maximum number of entries that share a token request.
    pub tokens_per_request_max: usize,
    /// How long a record waits for more records when nothing is in flight.
    pub linger_s: f64,
    /// Maximum time that queued records wait for an entry in flight to complete.
    pub gather_s: f64,
    /// The bytes of queued and in-flight records at which a program must wait.
    pub queue_bytes_max: usize,
}

/// The client's view of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct View {
    /// The epoch.
    pub epoch: u64,
    /// The leader's address, if it is known.
    pub leader: Option<SocketAddr>,
    /// The first offset of the open segment.
    pub start: u64,
    /// The head unit of each chain of the open segment. Never empty.
    pub heads: Vec<SocketAddr>,
}

/// The right to write one entry at one offset, in one epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Token {
    /// The offset.
    pub offset: u64,
    /// The end of the window from which the token was granted.
    pub window_end: u64,
}

/// An entry that was appended successfully.
#[derive(Debug, PartialEq)]
pub struct Appended<C> {
    /// The entry's offset.
    pub offset: u64,
    /// The total size of its records.
    pub bytes: usize,
    /// The calls that it contains, in order.
    pub calls: Vec<Packed<C>>,
}

/// Entries that Python must continue with: those of one request, or some with no request in flight.
#[derive(Debug, PartialEq)]
pub struct Handover<C> {
    /// The epoch of the request and of the token.
    pub epoch: u64,
    /// The sequence number of the request in flight. With a token the request is a `Write`, so the
    /// entry may already be in the log.
    pub request: Option<u64>,
    /// The token. If it is None, any request in flight asks for `stride` tokens per entry.
    pub token: Option<Token>,
    /// See `PendingRequest::stride`.
    pub stride: u64,
    /// For a relayed entry, the lowest offset that it may have been assigned, whether any unit has
    /// replied, and `PendingRelay::is_stalling`. The entry may already be in the log.
    pub relayed: Option<(u64, bool, bool)>,
    /// For a conditional entry that the leader has refused, the `until` of its `MayHaveChanged`.
    pub refused_until: Option<u64>,
    /// The entries, in order.
    pub entries: Vec<Entry<C>>,
}

impl<C> Handover<C> {
    /// Returns the handover of entries that have no request in flight.
    fn unsent(epoch: u64, token: Option<Token>, entries: Vec<Entry<C>>) -> Self {
        Self { epoch, request: None, token, stride: 1, relayed: None, refused_until: None, entries }
    }
}

/// The reply that a request is waiting for.
#[derive(Debug)]
enum Step<C> {
    /// A grant for these entries. Each comes with the sequence number of its future `Write`.
    Token(Vec<(u64, Entry<C>)>),
    /// The reply to a `Write` to the head of a chain. `granted_at` is when the token arrived.
    Write { to: SocketAddr, token: Token, granted_at: f64, entry: Entry<C> },
    /// The replies of the leader and the units to a relayed append.
    Relay(PendingRelay<C>),
}

impl<C> Step<C> {
    /// Returns the earliest deadline of the calls in this step.
    fn expires_at(&self) -> f64 {
        match self {
            Step::Token(entries) => {
                entries.iter().map(|(_, entry)| entry.deadline()).fold(f64::INFINITY, f64::min)
            }
            Step::Write { entry, .. } | Step::Relay(PendingRelay { entry, .. }) => entry.deadline(),
        }
    }

    /// Returns true if this step waits for the leader to check a condition.
    fn awaits_check(&self) -> bool {
        match self {
            Step::Token(entries) => entries[0].1.condition.is_some(),
            Step::Relay(relay) => relay.entry.condition.is_some() && relay.token.is_none(),
            Step::Write { .. } => false,
        }
    }

    /// Returns the bytes that count against the peer's congestion window.
    fn size(&self) -> usize {
        match self {
            Step::Token(_) | Step::Relay(_) => 0,
            Step::Write { entry, .. } => entry.size(),
        }
    }
}

/// A request that has no reply yet.
#[derive(Debug)]
struct PendingRequest<C> {
    epoch: u64,
    /// The peer's send number for this request; 0 while it waits for room in the window.
    number: u64,
    sent_at: f64,
    /// When to check this request for a timeout.
    due: f64,
    /// The tokens requested for each entry: one of every chain, or just one.
    stride: u64,
    /// Until when a unit has said that this write may wait for its predecessor; 0 if none has.
    waits_until: f64,
    /// True if an earlier entry was unfinished when this write was last delayed or due.
    was_behind: bool,
    step: Step<C>,
}

impl<C> PendingRequest<C> {
    fn new(epoch: u64, step: Step<C>, sent_at: f64, due: f64) -> Self {
        Self {
            epoch,
            number: 0,
            sent_at,
            due,
            stride: 1,
            waits_until: 0.0,
            was_behind: false,
            step,
        }
    }
}

/// The head unit of one or more chains, and the writes that wait for room in its window.
#[derive(Debug)]
struct Unit {
    address: SocketAddr,
    peer: Peer,
    waiting: VecDeque<u64>,
    /// The mean size of its answered writes, smoothed like their round-trip time.
    measured_bytes: usize,
}

/// The fast path for one client's appends. `C` identifies the caller that waits for a result.
#[derive(Debug)]
pub struct Client<C> {
    /// Calls that are not in an entry yet.
    pub queue: Queue<C>,
    /// True while Python has earlier calls that were not placed here. No entry is created then,
    /// because it could overtake them.
    pub is_behind: bool,
    /// The order of the entries from the queue.
    pub order: Order,
    /// The Fills of the offsets that those entries leave unused.
    pub unused: UnusedOffsets,
    /// The entries and bytes that Python has in flight. They count against the same limits.
    pub python_load: (usize, usize),
    /// Write latency statistics.
    pub statistics: WriteStatistics,
    /// The route for relaying small entries; None unless a unit is distant or the client stalls.
    pub relay_route: Option<RelayRoute>,
    settings: Settings,
    link: LinkSettings,
    session: [u8; 16],
    requests: std::ops::Range<u64>,
    ids: Vec<[u8; 16]>,
    view: Option<View>,
    leader: Peer,
    units: Vec<Unit>,
    complete: Vec<Entry<C>>,
    requests_in_flight: BTreeMap<u64, PendingRequest<C>>,
    /// Token requests for `release` to send. Each has a copy of its condition, because its entry may
    /// be handed over first, and a plain request with that id would leave an unchecked grant in the
    /// leader's cache.
    unsent: Vec<TokenRequest<Vec<u8>>>,
    /// True if a unit's window has gained room that waiting writes may use.
    freed: bool,
    entries: usize,
    bytes: usize,
    /// The number of consecutive single-record entries that were sent with nothing else in flight.
    single_records: u8,
    /// A lower bound for the `due` time of all requests.
    due: f64,
    write_times: (u64, u64),
    /// A lower bound for the log's tail: no lower offset will be granted again.
    tail: u64,
    /// A time at which the log's tail was not above `tail`.
    tail_seen_at: f64,
    /// The age of the known tail up to which entries are relayed (rule `relay-from-recent-tail`).
    pub tail_age_s_max: f64,
    /// The sequence number of the last completed relay. Late replies to it are ignored.
    relayed: u64,
    appended: Vec<Appended<C>>,
    handed_over: Vec<Handover<C>>,
    calls_handed_over: VecDeque<Call<C>>,
}

impl<C> Client<C> {
    /// Creates an idle client whose request ids start with `session`.
    pub fn new(settings: Settings, link: LinkSettings, session: [u8; 16]) -> Self {
        Self {
            queue: Queue::new(settings.ordered),
            is_behind: false,
            order: Order::default(),
            unused: UnusedOffsets::default(),
            python_load: (0, 0),
            statistics: WriteStatistics::default(),
            relay_route: None,
            settings,
            link,
            session,
            requests: 0..0,
            ids: Vec::new(),
            view: None,
            leader: Peer::new(link),
            units: Vec::new(),
            complete: Vec::new(),
            requests_in_flight: BTreeMap::new(),
            unsent: Vec::new(),
            freed: false,
            entries: 0,
            bytes: 0,
            single_records: 0,
            due: f64::INFINITY,
            write_times: (0, 0),
            tail: 0,
            tail_seen_at: f64::NEG_INFINITY,
            tail_age_s_max: 0.0,
            relayed: 0,
            appended: Vec::new(),
            handed_over: Vec::new(),
            calls_handed_over: VecDeque::new(),
        }
    }

    /// Returns a new, idle client with the same settings.
    pub fn fresh(&self) -> Self {
        Self::new(self.settings, self.link, self.session)
    }

    /// Returns the number of entries in flight and their total size.
    pub fn in_flight(&self) -> (usize, usize) {
        (self.entries, self.bytes)
    }

    /// Returns how long queued records should wait for more records to batch with.
    pub fn batch_delay_s(&self) -> f64 {
        if self.queue.packed() >= self.settings.entry_bytes_target {
            0.0
        } else if self.entries + self.python_load.0 > 0 {
            self.settings.gather_s
        } else {
            self.settings.linger_s
        }
    }

    /// Returns true if the queued record should be sent at once rather than at the end of the event
    /// loop iteration, because the program appends one record at a time.
    pub fn is_alone(&self) -> bool {
        let idle = self.entries + self.python_load.0 == 0;
        idle && self.single_records >= SINGLE_RECORDS_MIN
            && self.queue.calls() == 1
            && self.settings.linger_s <= 0.0
    }

    /// Returns true if nothing is pending, and the next entry would be written at once, to a chain.
    pub fn is_idle_and_direct(&self) -> bool {
        let has_calls = self.entries + self.python_load.0 > 0 || !self.queue.is_empty();
        let is_idle =
            !has_calls && !self.is_behind && !self.needs_python() && self.unused.is_empty();
        is_idle
            && self.knows_leader()
            && self.relay_route.is_none()
            && self.settings.linger_s <= 0.0
    }

    /// Returns the number of entries that can be sent before `refill` must be called.
    pub fn spare_entries(&self) -> usize {
        self.ids.len().min((self.requests.end - self.requests.start) as usize / 2)
    }

    /// Returns true if a program may keep submitting without yielding: the queue is below its
    /// limit, and too few full entries are ready to be sent. Calls queued in Python count against
    /// that limit too, so Python decides while `is_behind`.
    pub fn accepts_more(&self) -> bool {
        let unsettled = self.queue.packed() + self.bytes + self.python_load.1;
        let ready = self.queue.packed() / self.settings.entry_bytes_target;
        !self.is_behind
            && unsettled < self.settings.queue_bytes_max
            && (ready < READY_ENTRIES || !self.has_room())
    }

    /// Returns true if several entries could be sent now, and the last of them has no room for
    /// another record that takes `record_bytes`.
    ///
    /// `window_calls` is the number of calls whose results the program still holds. A third of them
    /// are sent together, so that the program and the cluster still work at the same time.
    #[inline]
    pub fn has_full_entries(&self, record_bytes: usize, window_calls: usize) -> bool {
        let target = self.settings.entry_bytes_target;
        let entries = (window_calls / 3).clamp(2, 2 * READY_ENTRIES);
        self.queue.packed() > (entries - 1) * target
            && self.queue.last_entry_bytes() + record_bytes + LABEL_WIDTH_MAX > target
            && !self.is_behind
            && self.has_room()
    }

    /// Returns the leader's latest statistics over all writers: the p99 write latency in
    /// microseconds, and the lost tokens per thousand.
    pub fn write_times(&self) -> (u64, u64) {
        self.write_times
    }

    /// Updates the view of the cluster. On an epoch change, unsent writes are handed over with
    /// their tokens (rule `token-in-its-epoch`). Requests already sent may still get replies.
    pub fn update_cluster(&mut self, view: Option<View>) {
        let epoch = |view: &Option<View>| view.as_ref().map(|view| view.epoch);
        let heads = |view: &Option<View>| view.as_ref().map(|view| view.heads.clone());
        // A head's address changes within an epoch if its host name gets a new one.
        if epoch(&view) != epoch(&self.view) || heads(&view) != heads(&self.view) {
            self.unused.hand_over_gathered();
            for unit in 0..self.units.len() {
                for request in std::mem::take(&mut self.units[unit].waiting) {
                    self.give_up(request);
                }
            }
            let heads = view.iter().flat_map(|view| &view.heads);
            self.units.retain(|unit| {
                !unit.peer.is_idle() || heads.clone().any(|head| *head == unit.address)
            });
            for address in heads {
                if !self.units.iter().any(|unit| unit.address == *address) {
                    let mut peer = Peer::new(self.link);
                    peer.set_address(*address);
                    self.units.push(Unit {
                        address: *address,
                        peer,
                        waiting: VecDeque::new(),
                        measured_bytes: 0,
                    });
                }
            }
        }
        if let Some(leader) = view.as_ref().and_then(|view| view.leader) {
            self.leader.set_address(leader);
        }
        self.view = view;
    }

    /// Replaces the supply of entry ids and request sequence numbers.
    ///
    /// Each entry needs two sequence numbers: one for its token request and one for its write.
    pub fn refill(&mut self, ids: Vec<[u8; 16]>, requests: std::ops::Range<u64>) {
        self.ids = ids;
        self.requests = requests;
    }

    /// Discards the unused sequence numbers. The leader drops its cached grants below the oldest
    /// request that a client reports as in flight, so none may be used after Python has used a
    /// later one.
    pub fn drop_requests(&mut self) {
        self.requests = 0..0;
    }

    /// Returns the sequence number of the oldest token request in flight.
    pub fn oldest(&self) -> Option<u64> {
        let mut requests_in_flight = self.requests_in_flight.iter();
        requests_in_flight
            .find(|(_, pending)| !matches!(pending.step, Step::Write { .. }))
            .map(|(request, _)| *request)
    }

    /// Returns true if the leader is known to be near.
    pub fn is_near(&self) -> bool {
        !self.leader.is_far()
    }

    /// Records that all offsets below `tail` have been granted, and no others before `seen_at`.
    pub fn observe_tail(&mut self, tail: u64, seen_at: f64) {
        self.tail_seen_at = self.tail_seen_at.max(seen_at);
        self.tail = self.tail.max(tail);
    }

    /// Adds a complete entry. The caller must call `request_tokens` next.
    pub fn put_entry(&mut self, entry: Entry<C>) {
        self.entries += 1;
        self.bytes += entry.size();
        self.complete.push(entry);
    }

    /// Returns true if `refill` must be called before `pack` or `request_tokens`.
    pub fn needs_refill(&self) -> bool {
        // Each entry needs one sequence number for its token request and one for its write.
        let next = usize::from(!self.queue.is_empty());
        let needed = 2 * (self.complete.len() + next) as u64;
        self.ids.len() < next || self.requests.end - self.requests.start < needed
    }

    /// Packs the next queued calls into an entry, if the limits allow one. The caller may compress
    /// it, and must then pass it to `put_entry`.
    pub fn pack(&mut self, timestamp_us: u64, streams: Streams<'_>) -> Option<Entry<C>> {
        // Python finds the leader, and one entry is enough to make it search.
        let is_searching = self.view.is_some() && !self.knows_leader() && !self.complete.is_empty();
        // What was handed over is earlier than the queue, and Python has not reported it yet.
        if self.is_behind || self.has_handed_over() || is_searching {
            return None;
        }
        if !self.has_room() || self.needs_refill() {
            return None;
        }
        let bytes_target = match self.queue.first_packed() {
            0..=BURST_BYTES_MAX => self.settings.entry_bytes_target,
            _ => self.settings.entry_bytes_target.max(self.long_entry_bytes()),
        };
        let calls = self.queue.take(bytes_target, streams);
        if calls.is_empty() {
            self.calls_handed_over.extend(self.queue.take_placeholder());
            return None;
        }
        let single = self.entries == 0 && calls.len() == 1 && calls[0].records.count() == 1;
        self.single_records = if single { self.single_records.saturating_add(1) } else { 0 };
        let id = self.ids.pop().expect("no refill is needed");
        let mut entry = Entry::new(calls, id, timestamp_us, streams);
        entry.serial = self.order.add();
        Some(entry)
    }

    /// Returns true if `release` has something to send: token requests, Fills, or writes that were
    /// blocked by writes that have since been handed over.
    pub fn has_unsent(&self) -> bool {
        !self.unsent.is_empty()
            || self.unused.gathered.is_some()
            || self.freed && self.units.iter().any(|unit| !unit.waiting.is_empty())
    }

    /// Prepares the token requests of the complete entries, which `release` sends. Without a known
    /// leader, it hands the entries over. `python_oldest` is Python's oldest token request in flight.
    pub fn request_tokens(&mut self, now: f64, python_oldest: Option<u64>) {
        let Some(View { epoch, leader: Some(_), .. }) = self.view else {
            return self.hand_over_complete();
        };
        let alone = self.entries + self.python_load.0 == 1;
        let is_recent = now - self.tail_seen_at <= self.tail_age_s_max;
        if let ([entry], Some(route)) = (&self.complete[..], &mut self.relay_route)
            && !(is_recent && route.is_usable(epoch))
            && route.epoch == epoch
            && !route.is_stalling
            && route.admits(entry, alone, now)
        {
            // The entry cannot be relayed, and Python's fan-out write is faster than a chain write.
            return self.hand_over_complete();
        }
        let mut relay_route = self.relay_route.take_if(|route| is_recent && route.is_usable(epoch));
        let is_stalling = relay_route.as_ref().is_some_and(|route| route.is_stalling);
        let is_overlapping = self.order.unfinished() > 1;
        let mut complete = std::mem::take(&mut self.complete)
            .into_iter()
            .map(|entry| {
                let is_admitted =
                    relay_route.as_mut().is_some_and(|it| it.admits(&entry, alone, now));
                (is_admitted && !(entry.serial > 0 && is_overlapping), entry)
            })
            .peekable();
        while let Some((is_relayed, first)) = complete.next() {
            let condition = first.condition.clone();
            let is_queued = first.serial > 0;
            // Rule `one-chain-at-a-time`.
            let chooses_chain =
                is_queued && first.serial == self.order.first_serial && self.chains() > 1;
            let is_shared = condition.is_none() && !is_relayed && !chooses_chain;
            let stride =
                if is_queued && is_overlapping && !chooses_chain { self.chains() } else { 1 };
            let entries_max =
                self.settings.tokens_per_request_max.min(TOKENS_PER_REQUEST_MAX as usize / stride);
            self.order.is_relaying |= is_queued && is_relayed;
            let others = from_fn(|| {
                complete.next_if(|(is_relayed, next)| {
                    let is_alike = next.condition.is_none() && (next.serial > 0) == is_queued;
                    is_shared && !is_relayed && is_alike
                })
            });
            let others = others.map(|(_, entry)| entry);
            let entries = once(first).chain(others).take(entries_max);
            let request = take_one(&mut self.requests);
            let mut entries: Vec<_> =
                entries.map(|entry| (take_one(&mut self.requests), entry)).collect();
            let oldest = [self.oldest(), python_oldest, Some(request)].into_iter().flatten().min();
            let (write_p99_us, used) = self.statistics.take();
            // The fast path reports no lost tokens. Python detects offsets that were filled first.
            let token_request = GetToken {
                request: Request { client: self.session, sequence: request },
                epoch,
                count: (entries.len() * stride) as u64,
                oldest: oldest.unwrap_or(request),
                write_p99_us,
                tokens_lost: 0,
                tokens_used: used,
            };
            // Rule `token-names-streams`.
            let streams = union_of(entries.iter().map(|(_, entry)| &entry.streams));
            self.unsent.push((token_request, condition, streams));
            let number = self.leader.on_send(0);
            let step = match entries.pop_if(|_| is_relayed) {
                Some((_, entry)) => Step::Relay(PendingRelay::new(entry, self.tail, is_stalling)),
                None => Step::Token(entries),
            };
            let due = step.expires_at().min(now + self.leader.interval());
            self.due = self.due.min(due);
            let pending = PendingRequest::new(epoch, step, now, due);
            self.requests_in_flight
                .insert(request, PendingRequest { number, stride: stride as u64, ..pending });
        }
        if relay_route.is_some() {
            self.relay_route = relay_route;
        }
    }

    /// Returns when `tick` must be called next, or None if nothing is pending.
    pub fn deadline(&self) -> Option<f64> {
        let due = self.due.min(self.queue.deadline());
        due.is_finite().then_some(due)
    }

    /// Hands over the requests that timed out, and the queue up to the last call that has expired.
    pub fn tick(&mut self, now: f64) {
        self.calls_handed_over.extend(self.queue.take_expired(now));
        if self.due > now {
            return;
        }
        let mut due = Vec::new();
        self.due = self.unused.tick(now);
        // Writes are numbered in the order of their entries, and Python's are usually earlier.
        let mut follows_unfinished = self.order.is_python_writing;
        for (request, pending) in &mut self.requests_in_flight {
            let may_wait = follows_unfinished || pending.was_behind;
            let is_waiting = may_wait && pending.waits_until > now;
            if pending.due <= now {
                let expires_at = pending.step.expires_at();
                pending.was_behind = follows_unfinished;
                match peer_of(&mut self.leader, &mut self.units, &pending.step) {
                    Some(peer)
                        if expires_at > now
                            && (is_waiting || peer.is_behind(pending.number, now)) =>
                    {
                        pending.due = expires_at.min(now + peer.interval());
                    }
                    _ => due.push(*request),
                }
            }
            if due.last() != Some(request) {
                self.due = self.due.min(pending.due);
            }
            follows_unfinished |=
                matches!(&pending.step, Step::Write { entry, .. } if entry.serial > 0);
        }
        for request in due {
            let pending = &self.requests_in_flight[&request];
            let peer = peer_of(&mut self.leader, &mut self.units, &pending.step);
            if let Some(peer) = peer.filter(|_| pending.number > 0) {
                peer.timed_out(pending.step.size(), now);
            }
            self.give_up(request);
        }
    }

    /// Hands over all queued calls.
    pub fn hand_over_calls(&mut self) {
        self.calls_handed_over.append(&mut self.queue.take_all());
    }

    /// Hands over the token request of a cancelled call, so that Python leaves the call out of its
    /// entry (rule `abandoned-takes-no-token`). An entry that already has its token continues.
    pub fn hand_over_cancelled(&mut self, matches: impl Fn(&C) -> bool) {
        let has_call = |entry: &Entry<C>| entry.calls.iter().any(|call| matches(&call.caller));
        let found = self.requests_in_flight.iter().find(|(_, pending)| match &pending.step {
            Step::Token(entries) => entries.iter().any(|(_, entry)| has_call(entry)),
            Step::Relay(relay) => relay.token.is_none() && has_call(&relay.entry),
            Step::Write { .. } => false,
        });
        if let Some((&request, _)) = found {
            // A cancellation must not count as a timeout of the relay route.
            let relay_route = self.relay_route.take();
            self.give_up(request);
            self.relay_route = relay_route;
        }
    }

    /// Hands over everything that is queued or in flight.
    pub fn hand_over_all(&mut self) {
        self.hand_over_entries();
        self.hand_over_calls();
    }

    /// Returns the entries that were appended since the last call.
    pub fn take_appended(&mut self) -> Vec<Appended<C>> {
        std::mem::take(&mut self.appended)
    }

    /// Returns true if `take_handed_over` would return anything.
    pub fn has_handed_over(&self) -> bool {
        !(self.handed_over.is_empty() && self.calls_handed_over.is_empty())
    }

    /// Returns the callers of all unfinished calls that have not bypassed the queue.
    pub fn callers(&self) -> impl Iterator<Item = &C> {
        let in_flight = self.requests_in_flight.values().flat_map(|pending| {
            let (several, one) = match &pending.step {
                Step::Token(entries) => (&entries[..], None),
                Step::Write { entry, .. } | Step::Relay(PendingRelay { entry, .. }) => {
                    (&[][..], Some(entry))
                }
            };
            several.iter().map(|(_, entry)| entry).chain(one)
        });
        let calls = in_flight.filter(|entry| entry.serial > 0).flat_map(|entry| &entry.calls);
        calls.map(|call| &call.caller).chain(self.queue.callers())
    }

    /// Returns the number of entries from the queue that `take_handed_over` would return.
    pub fn queued_handovers(&self) -> usize {
        let entries = self.handed_over.iter().flat_map(|each| &each.entries);
        entries.filter(|entry| entry.serial > 0).count()
    }

    /// Returns true if Python must take over entries, calls or Fills.
    pub fn has_work_for_python(&self) -> bool {
        self.has_handed_over() || !self.unused.handed_over.is_empty()
    }

    /// Returns the work for Python to continue: entries, and the queued calls that follow them.
    pub fn take_handed_over(&mut self) -> (Vec<Handover<C>>, VecDeque<Call<C>>) {
        (std::mem::take(&mut self.handed_over), std::mem::take(&mut self.calls_handed_over))
    }

    fn knows_leader(&self) -> bool {
        self.view.as_ref().is_some_and(|view| view.leader.is_some())
    }

    fn chains(&self) -> usize {
        self.view.as_ref().map_or(1, |view| view.heads.len())
    }

    fn has_room(&self) -> bool {
        let entries = self.entries + self.python_load.0;
        entries == 0
            || self.order.has_room(self.chains())
                && entries < self.settings.entries_in_flight_max
                && self.bytes + self.python_load.1 < self.settings.bytes_in_flight_max
                && self.bytes + self.python_transfer_bytes()
                    < WINDOWS_IN_FLIGHT * self.window_bytes()
    }

    /// Returns the bytes of Python's entries if they are long. Their transfers delay later ones.
    fn python_transfer_bytes(&self) -> usize {
        let (entries, bytes) = self.python_load;
        if bytes > entries * BURST_BYTES_MAX { bytes } else { 0 }
    }

    fn long_entry_bytes(&self) -> usize {
        let smallest = self.units.iter().map(|unit| unit.peer.window()).min();
        LONG_ENTRY_BYTES.min(smallest.unwrap_or_default() / 2)
    }

    /// Returns the largest congestion window of a head. Without a known head, one initial window.
    fn window_bytes(&self) -> usize {
        let largest = self.units.iter().map(|unit| unit.peer.window()).max();
        largest.unwrap_or(self.link.window_bytes_initial)
    }

    /// Returns the offset of a request's first entry, or None if its grant is unusual: too short,
    /// because a chain accepts no appends, of an old epoch, or out of order.
    fn first_offset(&self, pending: &PendingRequest<C>, grant: &Grant) -> Option<u64> {
        let Step::Token(entries) = &pending.step else { return None };
        let view = self.view.as_ref()?;
        let is_complete = grant.count == entries.len() as u64 * pending.stride;
        let is_current = grant.epoch == pending.epoch && grant.epoch == view.epoch;
        let is_valid = view.start <= grant.offset && grant.offset + grant.count <= OFFSET_MAX;
        if !(is_complete && is_current && is_valid) {
            return None;
        }
        match entries[0].1.serial {
            0 => Some(grant.offset),
            serial => self.order.first_offset(serial, grant.epoch, grant.offset, pending.stride),
        }
    }

    /// Writes each entry at its granted offset, and fills the grant's other offsets. After an
    /// unusual grant, Python repeats the request, and gets the same grant from the leader.
    fn on_grant(&mut self, grant: &Grant, now: f64, out: &mut Outbox) {
        let request = grant.request.sequence;
        let Some(pending) = self.requests_in_flight.remove(&request) else { return };
        let Some(first) = self.first_offset(&pending, grant) else {
            let is_old = self.view.as_ref().is_some_and(|view| view.epoch > pending.epoch);
            if is_old && grant.epoch == pending.epoch && grant.count <= TOKENS_PER_REQUEST_MAX {
                // The leader of the new epoch does not know this grant.
                let offsets = grant.offset..OFFSET_MAX.min(grant.offset + grant.count);
                self.unused.handed_over.extend(offsets.map(|offset| offset..offset + 1));
            }
            self.hand_over(request, pending);
            return self.hand_over_token_requests();
        };
        let PendingRequest { epoch, stride, step: Step::Token(entries), .. } = pending else {
            unreachable!("`first_offset` has checked the step");
        };
        let end = grant.offset + grant.count;
        self.leader.answered(pending.number, 0, pending.sent_at, now);
        self.observe_tail(end, pending.sent_at);
        self.write_times = (grant.write_p99_us, grant.lost_permille);
        if stride > 1 {
            let range = grant.offset..end;
            let until = now + self.leader.round_trip_s().unwrap_or_default().min(GATHER_S_MAX);
            let granted = Granted { range, used: first, chains: stride, until };
            let earlier = self.unused.gather(granted);
            self.fill_unused(earlier, now, out);
        }
        for (offset, (request, mut entry)) in (first..end).step_by(stride as usize).zip(entries) {
            if entry.serial > 0 {
                self.order.place(&mut entry, epoch, offset);
            }
            let (unit, token) =
                (self.head_of(offset), Token { offset, window_end: grant.window_end });
            let step = Step::Write { to: self.units[unit].address, token, granted_at: now, entry };
            let due = step.expires_at();
            self.due = self.due.min(due);
            self.requests_in_flight.insert(request, PendingRequest::new(epoch, step, now, due));
            self.units[unit].waiting.push_back(request);
            self.send_writes(unit, now, out);
        }
        self.fill_gathered(now, out);
    }

    /// Fills the gathered unused offsets, unless they can wait for a further grant.
    fn fill_gathered(&mut self, now: f64, out: &mut Outbox) {
        let Some(due) = self.unused.gathered.as_ref().map(Granted::due) else { return };
        if due > now && self.oldest().is_some() {
            self.due = self.due.min(due);
        } else {
            let gathered = self.unused.gathered.take();
            self.fill_unused(gathered, now, out);
        }
    }

    fn fill_unused(&mut self, granted: Option<Granted>, now: f64, out: &mut Outbox) {
        let (Some(granted), Some(view)) = (granted, &self.view) else { return };
        let (epoch, due) =
            (view.epoch, now + self.units[self.head_of(granted.used)].peer.interval());
        for range in granted.unused() {
            let head = self.units[self.head_of(range.start)].address;
            self.unused.fill((self.session, epoch), head, range, due, out);
        }
        self.due = self.due.min(due);
    }

    /// Hands over the token requests of the queue's entries. An earlier one was probably lost, and
    /// the later ones cannot be used before it.
    fn hand_over_token_requests(&mut self) {
        let requests = self.requests_in_flight.iter().filter_map(|(request, pending)| {
            matches!(&pending.step, Step::Token(entries) if entries[0].1.serial > 0)
                .then_some(*request)
        });
        for request in requests.collect::<Vec<_>>() {
            self.give_up(request);
        }
    }

    /// Hands over a conditional entry that the leader has refused. Python then reads the log.
    fn on_may_have_changed(&mut self, request: u64, until: u64, now: f64) {
        let Some(pending) = self.requests_in_flight.remove(&request) else { return };
        let entries = match pending.step {
            Step::Token(entries) => entries.into_iter().map(|(_, entry)| entry).collect(),
            Step::Relay(relay) => vec![relay.entry],
            Step::Write { .. } => return,
        };
        self.leader.answered(pending.number, 0, pending.sent_at, now);
        let unsent = Handover::unsent(pending.epoch, None, entries);
        self.push_handover(Handover { refused_until: Some(until), ..unsent });
    }

    /// Returns the index in `units` of the head of an offset's chain in the open segment.
    fn head_of(&self, offset: u64) -> usize {
        let heads = &self.view.as_ref().expect("a grant is used only with a view").heads;
        // The absolute offset selects the chain, as in `Segment.chain_of`.
        let head = heads[(offset % heads.len() as u64) as usize];
        self.units.iter().position(|unit| unit.address == head).expect("every head has a unit")
    }

    /// Sends a unit's waiting writes while its window has room.
    fn send_writes(&mut self, unit: usize, now: f64, out: &mut Outbox) {
        let Unit { peer, waiting, measured_bytes, .. } = &mut self.units[unit];
        while let Some(sequence) = waiting.front().copied() {
            // A missing request has been handed over in the meantime.
            if let Some(pending) = self.requests_in_flight.get_mut(&sequence) {
                let Step::Write { to, token, entry, .. } = &pending.step else { return };
                // A long entry may exceed the window, because its transfer has one of its own.
                if !peer.fits(entry.size().min(BURST_BYTES_MAX)) {
                    return;
                }
                let request = Request { client: self.session, sequence };
                let (epoch, offset) = (pending.epoch, token.offset);
                let head = Head { kind: WRITE, request, epoch, offset, ..Head::default() };
                let window_end = token.window_end.to_be_bytes();
                let fixed: [Piece<'_>; 2] = [entry.id[..].into(), window_end[..].into()];
                let pieces: Vec<_> = fixed.into_iter().chain(entry.pieces()).collect();
                out.send_pieces(*to, &head, &pieces);
                pending.number = peer.on_send(entry.size());
                let excess = entry.size().saturating_sub(*measured_bytes);
                let intervals = (1 + excess / INTERVAL_BYTES) as f64;
                pending.sent_at = now;
                pending.due = pending.due.min(now + peer.interval() * intervals);
                self.due = self.due.min(pending.due);
            }
            waiting.pop_front();
        }
    }

    fn send_all_writes(&mut self, now: f64, out: &mut Outbox) {
        self.freed = false;
        for unit in 0..self.units.len() {
            self.send_writes(unit, now, out);
        }
    }

    /// Completes an entry that is stored on every unit of its chain.
    fn on_written(&mut self, request: u64, now: f64, out: &mut Outbox) {
        let Some(pending) = self.requests_in_flight.remove(&request) else { return };
        let Step::Write { to, token, granted_at, entry } = pending.step else { return };
        self.entries -= 1;
        self.bytes -= entry.size();
        if let Some(unit) = self.units.iter().position(|unit| unit.address == to) {
            let Unit { peer, measured_bytes, .. } = &mut self.units[unit];
            *measured_bytes = match *measured_bytes {
                0 => entry.size(),
                mean => (7 * mean + entry.size()) / 8,
            };
            if pending.waits_until > 0.0 {
                peer.answered_late(pending.number, entry.size(), now);
            } else {
                peer.answered(pending.number, entry.size(), pending.sent_at, now);
            }
            self.send_writes(unit, now, out);
        }
        self.statistics.add(now - granted_at);
        self.mark_appended(token.offset, entry);
    }

    /// Records that a write waits for its predecessor at a unit: rule `waiting-write-is-reported`.
    fn on_delayed(&mut self, request: u64, wait_s: f64, now: f64) {
        let Some(pending) = self.requests_in_flight.get_mut(&request) else { return };
        (pending.waits_until, pending.was_behind) = (now + wait_s, true);
        if let Some(peer) = peer_of(&mut self.leader, &mut self.units, &pending.step) {
            peer.on_arrived(pending.number);
        }
    }

    fn mark_appended(&mut self, offset: u64, entry: Entry<C>) {
        if entry.serial > 0 {
            self.order.on_appended(entry.serial, offset);
        }
        let bytes = entry.record_bytes;
        self.appended.push(Appended { offset, bytes, calls: entry.calls });
    }

    /// Processes a reply to a relayed append, from the leader or a unit.
    fn on_relay_reply(&mut self, message: &Message<'_>, now: f64) {
        let (head, request) = (message.head, message.head.request.sequence);
        let Some(pending) = self.requests_in_flight.get_mut(&request) else { return };
        let (Step::Relay(relay), Some(relay_route)) = (&mut pending.step, &mut self.relay_route)
        else {
            return self.give_up(request);
        };
        let no_leader_reply = relay.leader_replied_at.is_none();
        let progress = relay.on_reply(relay_route, head, message.body, now);
        if no_leader_reply && relay.leader_replied_at.is_some() {
            self.leader.answered(pending.number, 0, pending.sent_at, now);
        }
        match progress {
            RelayProgress::Pending => (),
            RelayProgress::Sent => {
                pending.due = relay.entry.deadline().min(now + relay_route.ack_timeout_s());
                self.due = self.due.min(pending.due);
            }
            RelayProgress::Stored => {
                let Some(PendingRequest { sent_at, step: Step::Relay(relay), .. }) =
                    self.requests_in_flight.remove(&request)
                else {
                    return;
                };
                if let Some(leader_replied_at) = relay.leader_replied_at {
                    relay_route.answered(now - leader_replied_at);
                }
                let PendingRelay { entry, token, write_times, .. } = relay;
                self.relayed = request;
                self.write_times = write_times.unwrap_or(self.write_times);
                self.statistics.add(now - sent_at);
                self.entries -= 1;
                self.bytes -= entry.size();
                let offset = token.expect("a stored entry has a token").offset;
                self.observe_tail(offset + 1, sent_at);
                self.mark_appended(offset, entry);
            }
            RelayProgress::Unexpected => match Grant::read(head, message.body) {
                Some(grant) if no_leader_reply && relay.stored.is_empty() => {
                    self.not_relayed(request, &grant, now);
                }
                _ => self.give_up(request),
            },
        }
    }

    /// Hands over, with its token, an entry that the leader did not relay and never will.
    fn not_relayed(&mut self, request: u64, grant: &Grant, now: f64) {
        let Some(pending) = self.requests_in_flight.remove(&request) else { return };
        let Step::Relay(PendingRelay { entry, .. }) = pending.step else { return };
        self.leader.answered(pending.number, 0, pending.sent_at, now);
        self.observe_tail(grant.offset + 1, pending.sent_at);
        let token = Token { offset: grant.offset, window_end: grant.window_end };
        self.hand_over_unsent(pending.epoch, Some(token), vec![entry]);
    }

    /// Returns true if the message is a late reply to the last completed relay.
    fn is_late(&self, head: &Head) -> bool {
        head.request == Request { client: self.session, sequence: self.relayed }
            && matches!(head.kind, RELAYED | STORED)
    }

    /// Hands over a request that got an unexpected reply, timed out, or may no longer be sent.
    ///
    /// An unexpected reply is discarded. Python repeats the request and evaluates the new reply.
    fn give_up(&mut self, request: u64) {
        if let Some(pending) = self.requests_in_flight.remove(&request) {
            self.hand_over(request, pending);
        }
    }

    fn hand_over(&mut self, request: u64, pending: PendingRequest<C>) {
        let has_left = pending.number > 0;
        let peer = peer_of(&mut self.leader, &mut self.units, &pending.step);
        if let Some(peer) = peer.filter(|_| has_left) {
            peer.on_abandon(pending.step.size());
            self.freed = true;
        }
        let (token, relayed, entries) = match pending.step {
            Step::Token(entries) => {
                (None, None, entries.into_iter().map(|(_, entry)| entry).collect())
            }
            Step::Write { token, entry, .. } => (Some(token), None, vec![entry]),
            Step::Relay(PendingRelay { entry, first, is_stalling, token, stored, .. }) => {
                let any_ack = !stored.is_empty();
                if let Some(relay_route) = &mut self.relay_route {
                    relay_route.timed_out(any_ack);
                }
                (token, Some((first, any_ack, is_stalling)), vec![entry])
            }
        };
        let request = has_left.then_some(request);
        let unsent = Handover::unsent(pending.epoch, token, entries);
        self.push_handover(Handover { request, stride: pending.stride, relayed, ..unsent });
    }

    /// Hands over entries that have no request in flight.
    fn hand_over_unsent(&mut self, epoch: u64, token: Option<Token>, entries: Vec<Entry<C>>) {
        self.push_handover(Handover::unsent(epoch, token, entries));
    }

    fn push_handover(&mut self, handed_over: Handover<C>) {
        self.entries -= handed_over.entries.len();
        self.order.in_flight -= handed_over.entries.iter().filter(|each| each.serial > 0).count();
        self.bytes -= handed_over.entries.iter().map(Entry::size).sum::<usize>();
        self.handed_over.push(handed_over);
    }

    /// Hands over all entries in flight.
    pub fn hand_over_entries(&mut self) {
        for (request, pending) in std::mem::take(&mut self.requests_in_flight) {
            self.hand_over(request, pending);
        }
        self.hand_over_complete();
        self.unsent.clear();
        self.unused.hand_over_gathered();
        self.due = self.unused.tick(f64::INFINITY);
    }

    /// Hands over the entries whose tokens have not been requested.
    fn hand_over_complete(&mut self) {
        let epoch = self.view.as_ref().map_or(0, |view| view.epoch);
        for entry in std::mem::take(&mut self.complete) {
            self.hand_over_unsent(epoch, None, vec![entry]);
        }
    }
}

impl<C> FastPathHandler for Client<C> {
    fn handle(&mut self, message: &Message<'_>, now: f64, out: &mut Outbox) -> bool {
        let head = message.head;
        let request = head.request.sequence;
        let Some(pending) =
            self.requests_in_flight.get(&request).filter(|_| head.request.client == self.session)
        else {
            let is_own = head.request.client == self.session;
            return is_own && self.unused.on_reply(head) || self.is_late(head);
        };
        match (&pending.step, head.kind) {
            (Step::Token(_), GRANT) => {
                let Some(grant) = Grant::read(head, message.body) else { return false };
                self.on_grant(&grant, now, out);
            }
            (step, MAY_HAVE_CHANGED) if step.awaits_check() => {
                let Some(refusal) = MayHaveChanged::read(head, message.body) else { return false };
                self.on_may_have_changed(request, refusal.until, now);
            }
            (Step::Write { token, entry, .. }, WRITTEN) => {
                let Some(entry_id) = read_written(head, message.body) else { return false };
                if (head.epoch, head.offset, entry_id) == (pending.epoch, token.offset, entry.id) {
                    self.on_written(request, now, out);
                } else {
                    self.give_up(request);
                }
            }
            (Step::Write { .. }, READ_DELAYED) => {
                let Some(wait_ms) = read_delayed(head, message.body) else { return false };
                self.on_delayed(request, f64::from(wait_ms) / 1000.0, now);
            }
            (Step::Relay(_), _) => self.on_relay_reply(message, now),
            _ => self.give_up(request),
        }
        if self.freed {
            self.send_all_writes(now, out);
        }
        true
    }

    fn needs_python(&self) -> bool {
        !self.appended.is_empty() || self.has_work_for_python()
    }

    fn lost(&mut self, request: &Request, size: usize, now: f64) {
        let pending = self.requests_in_flight.get_mut(&request.sequence);
        let Some(pending) = pending.filter(|_| request.client == self.session) else { return };
        if let Some(peer) = peer_of(&mut self.leader, &mut self.units, &pending.step) {
            peer.on_nack(size, now);
            // The reply cannot arrive before the retransmitted fragments do, so restart the timer.
            pending.sent_at = now;
            pending.due = pending.step.expires_at().min(now + peer.interval());
            self.due = self.due.min(pending.due);
        }
    }

    fn transferred(&mut self, request: &Request, duration_s: f64, now: f64) {
        let pending = self.requests_in_flight.get_mut(&request.sequence);
        let Some(pending) = pending.filter(|_| request.client == self.session) else { return };
        if let Some(peer) = peer_of(&mut self.leader, &mut self.units, &pending.step) {
            // Allow for the same transfer at each further unit of the chain.
            let due = pending.due.max(now + peer.interval().max(4.0 * duration_s));
            pending.due = pending.step.expires_at().min(due);
        }
    }

    fn release(&mut self, now: f64, out: &mut Outbox) {
        if let Some(leader) = self.view.as_ref().and_then(|view| view.leader) {
            for (request, condition, streams) in self.unsent.drain(..) {
                let pending = self.requests_in_flight.get(&request.request.sequence);
                if let Some(Step::Relay(relay)) = pending.map(|it| &it.step) {
                    relay.send(&request, leader, out);
                    continue;
                }
                request.send(condition.as_ref(), streams.as_deref(), leader, out);
            }
        }
        self.send_all_writes(now, out);
        self.fill_gathered(now, out);
    }
}

/// Returns the peer whose reply this step is waiting for.
fn peer_of<'a, C>(
    leader: &'a mut Peer,
    units: &'a mut [Unit],
    step: &Step<C>,
) -> Option<&'a mut Peer> {
    match step {
        Step::Token(_) => Some(leader),
        // After the leader's reply, only the units' replies are outstanding.
        Step::Relay(relay) => relay.leader_replied_at.is_none().then_some(leader),
        Step::Write { to, .. } => {
            units.iter_mut().find(|unit| unit.address == *to).map(|unit| &mut unit.peer)
        }
    }
}

fn take_one(requests: &mut std::ops::Range<u64>) -> u64 {
    requests.next().expect("an entry is made only if there are numbers for its requests")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::packing::Records;
    use crate::client::packing::tests::known;
    use crate::entry_ids::predecessor_of;
    use crate::link::data_messages::{FILL, FILLED};
    use crate::link::frame::{self, Frame};
    use crate::link::peer::tests::SETTINGS as LINK;

    const SESSION: [u8; 16] = [5; 16];
    const SETTINGS: Settings = Settings {
        ordered: false,
        entry_bytes_target: 1000,
        entries_in_flight_max: 8,
        bytes_in_flight_max: 100_000,
        tokens_per_request_max: 3,
        linger_s: 0.0,
        gather_s: 0.005,
        queue_bytes_max: 5000,
    };

    fn address(port: u16) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], port))
    }

    fn view(epoch: u64) -> View {
        View { epoch, leader: Some(address(1)), start: 0, heads: vec![address(10)] }
    }

    /// A request as a server sees it.
    #[derive(Clone, Debug)]
    struct SentRequest {
        to: u16,
        head: Head,
        body: Vec<u8>,
    }

    impl SentRequest {
        fn answer(&self, kind: u8, offset: u64, body: Vec<u8>) -> Answer {
            Answer { head: Head { kind, offset, ..self.head }, body }
        }

        fn grant(&self, offset: u64) -> Answer {
            let count = u64::from_be_bytes(self.body[..8].try_into().unwrap());
            self.answer(GRANT, offset, [count, 500, 77, 3].map(u64::to_be_bytes).concat())
        }

        fn written(&self) -> Answer {
            self.answer(WRITTEN, self.head.offset, self.body[..16].to_vec())
        }
    }

    #[derive(Clone, Debug)]
    struct Answer {
        head: Head,
        body: Vec<u8>,
    }

    struct World {
        client: Client<char>,
        out: Outbox,
        now: f64,
    }

    impl World {
        fn new(settings: Settings) -> Self {
            let mut client = Client::new(settings, LINK, SESSION);
            client.update_cluster(Some(view(1)));
            client.order.is_pipelined = true;
            client.refill((1..100).map(|number| [number; 16]).collect(), 1..200);
            Self { client, out: Outbox::new([0; 8], 60_000), now: 10.0 }
        }

        fn put(&mut self, caller: char, size: usize) {
            let mut records = Records::default();
            records.push(&vec![b'r'; size], None);
            self.client.queue.put(Call { caller, deadline: 40.0, collecting: false, records });
        }

        /// Pumps the client, and returns the requests sent since the last call.
        fn pump(&mut self) -> Vec<SentRequest> {
            while let Some(entry) = self.client.pack(7, &mut known) {
                self.client.put_entry(entry);
            }
            self.client.request_tokens(self.now, None);
            self.client.release(self.now, &mut self.out);
            self.sent()
        }

        fn sent(&mut self) -> Vec<SentRequest> {
            let mut sent_requests = Vec::new();
            for datagram in self.out.take() {
                let data = datagram.to_vec();
                let mut rest = &data[..];
                while !rest.is_empty() {
                    let (Frame { head, payload, .. }, after) = frame::take(rest).unwrap();
                    sent_requests.push(SentRequest {
                        to: datagram.to.port(),
                        head,
                        body: payload.to_vec(),
                    });
                    rest = after;
                }
            }
            sent_requests
        }

        fn take(&mut self, answer: &Answer) -> bool {
            let message = Message::new(&answer.head, &answer.body, address(12));
            self.client.handle(&message, self.now, &mut self.out)
        }

        fn appended(&mut self) -> Vec<(u64, String)> {
            let appended = self.client.take_appended().into_iter();
            appended
                .map(|each| (each.offset, each.calls.iter().map(|call| call.caller).collect()))
                .collect()
        }

        /// Returns each handover as (sequence number, has a token, callers), and the queued
        /// callers.
        fn handed_over(&mut self) -> (Vec<(Option<u64>, bool, String)>, String) {
            let (entries, calls) = self.client.take_handed_over();
            let callers = |entries: &[Entry<char>]| {
                entries.iter().flat_map(|entry| &entry.calls).map(|call| call.caller).collect()
            };
            let entries = entries.iter();
            (
                entries
                    .map(|each| (each.request, each.token.is_some(), callers(&each.entries)))
                    .collect(),
                calls.iter().map(|call| call.caller).collect(),
            )
        }
    }

    #[test]
    fn program_with_a_larger_window_sends_more_entries_together() {
        for (window_calls, entries) in [(0, 2), (8, 2), (14, 4), (1000, 8)] {
            let mut world = World::new(SETTINGS);
            for _ in 0..entries {
                assert!(!world.client.has_full_entries(100, window_calls));
                world.put('a', 950);
            }
            assert!(world.client.has_full_entries(100, window_calls));
        }
    }

    #[test]
    fn entry_gets_a_token_is_written_to_the_head_and_completes() {
        let mut world = World::new(SETTINGS);
        world.put('a', 3);
        world.put('b', 4);
        let sent_requests = world.pump();
        assert_eq!(
            (sent_requests.len(), sent_requests[0].to, sent_requests[0].head.kind),
            (1, 1, 125)
        );
        let (fields, streams) = sent_requests[0].body.split_at(40);
        assert_eq!(fields, [1, 1, 0, 0, 0].map(u64::to_be_bytes).concat());
        assert_eq!(streams, [0, 0]);
        world.now += 0.001;
        assert!(world.take(&sent_requests[0].grant(7)));
        let writes = world.sent();
        let write = &writes[0];
        assert_eq!((writes.len(), write.to, write.head.kind, write.head.offset), (1, 10, WRITE, 7));
        assert_eq!(write.body[16..24], 500_u64.to_be_bytes());
        assert_eq!(write.body.len(), 24 + 20 + 8 + 7);
        assert!(world.appended().is_empty());
        world.now += 0.002;
        assert!(world.take(&write.written()));
        let appended = world.client.take_appended();
        assert_eq!((appended.len(), appended[0].offset), (1, 7));
        assert_eq!(world.client.statistics.take(), (2000, 1));
        assert_eq!(world.client.in_flight(), (0, 0));
        assert_eq!(world.client.write_times(), (77, 3));
        // A duplicate reply is declined.
        assert!(!world.take(&write.written()) && !world.take(&sent_requests[0].grant(7)));
    }

    #[test]
    fn sequential_appends_skip_batching_until_calls_overlap() {
        let mut world = World::new(SETTINGS);
        let mut append = |callers: &str| {
            for caller in callers.chars() {
                world.put(caller, 3);
            }
            let alone = world.client.is_alone();
            let sent_requests = world.pump();
            assert!(world.take(&sent_requests[0].grant(world.client.tail)));
            assert!(!world.client.is_alone());
            let writes = world.sent();
            assert!(world.take(&writes[0].written()));
            alone
        };
        let found = ["a", "a", "a", "a", "ab", "a", "a", "a", "a"].map(&mut append);
        assert_eq!(found, [false, false, false, true, false, false, false, false, true]);
    }

    #[test]
    fn full_entries_share_token_requests_and_entries_in_flight_are_bounded() {
        let mut world = World::new(SETTINGS);
        for caller in 'a'..='k' {
            world.put(caller, 900);
        }
        let sent_requests = world.pump();
        let counts: Vec<_> = sent_requests.iter().map(|each| each.body[7]).collect();
        assert_eq!(counts, [3, 3, 2]);
        // Every request names the first one as the oldest.
        assert!(
            sent_requests
                .iter()
                .all(|each| each.body[15] == sent_requests[0].head.request.sequence as u8)
        );
        assert_eq!(world.client.in_flight().0, 8);
        world.take(&sent_requests[0].grant(20));
        for write in world.sent() {
            world.take(&write.written());
        }
        let mut appended = world.appended();
        appended.sort();
        assert_eq!(appended, [(20, "a".into()), (21, "b".into()), (22, "c".into())]);
        world.client.python_load = (2, 1800);
        assert_eq!(world.pump()[0].body[7], 1);
    }

    #[test]
    fn writes_wait_for_the_window_of_their_head() {
        let mut world = World::new(Settings { entry_bytes_target: 60_000, ..SETTINGS });
        for caller in 'a'..='d' {
            world.put(caller, 40_000);
        }
        // The limit of 100,000 bytes admits 3 entries.
        let sent_requests = world.pump();
        world.client.settings.bytes_in_flight_max = 1_000_000;
        let more = world.pump();
        world.take(&sent_requests[0].grant(0));
        world.take(&more[0].grant(3));
        let writes = world.sent();
        let offsets =
            |writes: &[SentRequest]| writes.iter().map(|e| e.head.offset).collect::<Vec<_>>();
        assert_eq!(offsets(&writes), [0, 1]);
        world.take(&writes[0].written());
        // The reply has also widened the window.
        assert_eq!(offsets(&world.sent()), [2, 3]);
        assert_eq!(world.appended(), [(0, "a".into())]);
    }

    #[test]
    fn entries_take_no_tokens_beyond_twice_the_windows() {
        let mut world = World::new(Settings { entry_bytes_target: 60_000, ..SETTINGS });
        world.client.settings.bytes_in_flight_max = 1_000_000;
        for caller in 'a'..='h' {
            world.put(caller, 59_000);
        }
        world.pump();
        // The head has a window of 100,000 bytes.
        assert_eq!((world.client.in_flight().0, world.client.queue.calls()), (4, 4));
    }

    #[test]
    fn blocked_write_is_sent_when_earlier_writes_are_handed_over() {
        for unexpected in [false, true] {
            let mut world = World::new(Settings { entry_bytes_target: 60_000, ..SETTINGS });
            world.client.settings.bytes_in_flight_max = 1_000_000;
            for caller in 'a'..='d' {
                world.put(caller, 40_000);
            }
            let sent_requests = world.pump();
            world.take(&sent_requests[0].grant(0));
            world.take(&sent_requests[1].grant(3));
            let writes = world.sent();
            assert_eq!(writes.len(), 2);
            if unexpected {
                for write in &writes {
                    assert!(world.take(&write.answer(12, 0, Vec::new())));
                }
            } else {
                assert!(!world.client.has_unsent());
                world.now = world.client.deadline().unwrap();
                world.client.tick(world.now);
                assert!(world.client.has_unsent());
                world.client.release(world.now, &mut world.out);
            }
            assert_eq!(world.handed_over().0.len(), 2);
            assert_eq!(world.sent().len(), 2);
            assert!(!world.client.has_unsent());
        }
    }

    #[test]
    fn timed_out_entries_are_handed_over_with_their_request() {
        let mut world = World::new(SETTINGS);
        world.put('a', 900);
        let earlier = world.pump();
        world.take(&earlier[0].grant(4));
        let write = world.sent().remove(0);
        world.put('b', 900);
        world.put('c', 900);
        let sent_requests = world.pump();
        world.client.tick(world.client.deadline().unwrap() - 0.001);
        assert!(!world.client.has_handed_over());
        world.client.tick(10.1);
        let requests = [&sent_requests[0], &write].map(|each| Some(each.head.request.sequence));
        let expected = [(requests[1], true, "a".into()), (requests[0], false, "bc".into())];
        assert_eq!(world.handed_over(), (expected.to_vec(), String::new()));
        assert_eq!((world.client.in_flight(), world.client.deadline()), ((0, 0), None));
        // Late replies now go to Python.
        assert!(!world.take(&write.written()) && !world.take(&sent_requests[0].grant(1)));
    }

    #[test]
    fn write_is_not_handed_over_while_the_chain_works_on_earlier_ones() {
        let mut world = World::new(SETTINGS);
        world.put('a', 900);
        world.put('b', 900);
        world.put('c', 900);
        let sent_requests = world.pump();
        world.take(&sent_requests[0].grant(0));
        let writes = world.sent();
        world.now += 0.09;
        world.take(&writes.iter().find(|each| each.head.offset == 0).unwrap().written());
        world.client.tick(world.now + 0.02);
        assert!(!world.client.has_handed_over());
        world.client.tick(world.now + 3.0);
        assert_eq!(world.handed_over().0.len(), 2);
    }

    #[test]
    fn write_that_waits_for_its_predecessor_times_out_only_after_that() {
        let mut world = World::new(SETTINGS);
        world.put('a', 900);
        world.put('b', 900);
        let sent_requests = world.pump();
        world.take(&sent_requests[0].grant(0));
        let writes = world.sent();
        assert!(world.take(&writes[1].answer(READ_DELAYED, 1, 5000_u32.to_be_bytes().to_vec())));
        let next_timeout = |world: &mut World| {
            world.client.tick(world.client.deadline().unwrap());
            world.handed_over().0.into_iter().map(|each| each.2).collect::<String>()
        };
        assert_eq!(next_timeout(&mut world), "a");
        world.client.order.is_python_writing = true;
        assert_eq!([(); 3].map(|()| next_timeout(&mut world)), ["", "", ""]);
        world.client.order.is_python_writing = false;
        assert_eq!([(); 2].map(|()| next_timeout(&mut world)), ["", "b"]);
    }

    #[test]
    fn unexpected_replies_hand_over_and_malformed_ones_change_nothing() {
        let change = |answer: &Answer, step: fn(&mut Answer)| {
            let mut changed = answer.clone();
            step(&mut changed);
            changed
        };
        for step in [
            |answer: &mut Answer| answer.head.kind = 12,
            |answer: &mut Answer| answer.head.epoch = 2,
            |answer: &mut Answer| answer.head.offset = OFFSET_MAX,
            |answer: &mut Answer| answer.body[7] = 2,
        ] {
            let mut world = World::new(SETTINGS);
            world.put('a', 3);
            let sent_requests = world.pump();
            let grant = sent_requests[0].grant(7);
            assert!(!world.take(&change(&grant, |answer| answer.body.truncate(31))));
            assert!(!world.take(&change(&grant, |answer| answer.body[8] = 255)));
            assert!(!world.take(&change(&grant, |answer| answer.head.request.client[0] = 1)));
            assert!(!world.client.has_handed_over());
            assert!(world.take(&change(&grant, step)));
            assert_eq!(world.handed_over().0, [(Some(1), false, "a".into())]);
            assert!(world.sent().is_empty());
        }
        for step in [
            |answer: &mut Answer| answer.head.kind = 13,
            |answer: &mut Answer| answer.head.epoch = 2,
            |answer: &mut Answer| answer.head.offset = 9,
            |answer: &mut Answer| answer.body[0] ^= 1,
        ] {
            let mut world = World::new(SETTINGS);
            world.put('a', 3);
            let sent_requests = world.pump();
            world.take(&sent_requests[0].grant(7));
            let written = world.sent()[0].written();
            assert!(!world.take(&change(&written, |answer| answer.body.truncate(15))));
            assert!(!world.client.has_handed_over());
            assert!(world.take(&change(&written, step)));
            assert_eq!(world.handed_over().0, [(Some(2), true, "a".into())]);
            assert!(world.appended().is_empty());
        }
    }

    #[test]
    fn short_grant_is_left_to_python() {
        let mut world = World::new(SETTINGS);
        for caller in 'a'..='c' {
            world.put(caller, 900);
        }
        let sent_requests = world.pump();
        let mut grant = sent_requests[0].grant(7);
        grant.body[7] = 1;
        assert!(world.take(&grant) && world.sent().is_empty());
        assert_eq!(world.handed_over().0, [(Some(1), false, "abc".into())]);
    }

    #[test]
    fn grant_that_is_out_of_order_is_left_to_python() {
        for is_reply_early in [false, true] {
            let mut world = World::new(SETTINGS);
            for caller in 'a'..='d' {
                world.put(caller, 900);
            }
            let sent_requests = world.pump();
            if !is_reply_early {
                world.take(&sent_requests[0].grant(10));
                world.sent();
            }
            assert!(world.take(&sent_requests[1].grant(9)) && world.sent().is_empty());
            let callers: Vec<_> = world.handed_over().0.into_iter().map(|each| each.2).collect();
            assert_eq!(callers, if is_reply_early { &["d", "abc"][..] } else { &["d"] });
        }
    }

    #[test]
    fn entries_use_one_chain_and_the_offsets_of_the_others_are_filled() {
        let mut world = World::new(SETTINGS);
        let heads = vec![address(10), address(11), address(12)];
        world.client.update_cluster(Some(View { heads, ..view(1) }));
        world.put('a', 900);
        world.put('b', 900);
        world.put('c', 900);
        let sent_requests = world.pump();
        world.take(&sent_requests[0].grant(28));
        world.take(&sent_requests[1].grant(30));
        let sent = world.sent();
        let mut found: Vec<_> = sent.iter().map(|e| (e.head.offset, e.to, e.head.kind)).collect();
        found.sort();
        let writes = [28, 31, 34].map(|offset| (offset, 11, WRITE));
        assert_eq!(found, [writes[0], (30, 10, FILL), writes[1], (32, 12, FILL), writes[2]]);
        let at = |offset| sent.iter().find(|each| each.head.offset == offset).unwrap();
        let named = |offset| predecessor_of(at(offset).body[..16].try_into().unwrap(), offset);
        assert_eq!([28, 31, 34].map(named), [None, Some(28), Some(31)]);
        assert!(world.take(&at(30).answer(FILLED, 30, Vec::new())));
        world.client.tick(20.0);
        assert_eq!(world.client.unused.handed_over.pop(), Some(32..36));
        assert!(world.client.unused.handed_over.is_empty());
    }

    #[test]
    fn consecutive_grants_share_a_fill_for_a_short_time() {
        for is_second_late in [false, true] {
            let mut world = World::new(SETTINGS);
            let heads = vec![address(10), address(11)];
            world.client.update_cluster(Some(View { heads, ..view(1) }));
            for caller in 'a'..='e' {
                world.put(caller, 900);
            }
            let sent_requests = world.pump();
            world.now += 0.01;
            world.take(&sent_requests[0].grant(1));
            world.take(&sent_requests[1].grant(2));
            if is_second_late {
                world.now = world.client.deadline().unwrap();
                world.client.tick(world.now);
                world.client.release(world.now, &mut world.out);
            }
            world.take(&sent_requests[2].grant(8));
            let fills = world.sent().into_iter().filter(|each| each.head.kind == FILL);
            let fills: Vec<_> = fills.map(|each| (each.head.offset, each.body[7])).collect();
            assert_eq!(fills, if is_second_late { &[(2, 8), (8, 10)][..] } else { &[(2, 10)] });
        }
    }

    #[test]
    fn old_tokens_are_not_used_in_a_new_epoch() {
        let mut world = World::new(SETTINGS);
        for caller in 'a'..='i' {
            world.put(caller, 900);
        }
        let sent_requests = world.pump();
        world.take(&sent_requests[0].grant(0));
        let writes = world.sent();
        assert_eq!(writes.len(), 3);
        let heads = vec![address(11), address(12)];
        world.client.update_cluster(Some(View { heads, ..view(2) }));
        assert!(!world.client.has_handed_over());
        // A write that was already sent may have succeeded before the epoch ended.
        world.take(&writes[0].written());
        assert_eq!(world.appended().len(), 1);
        // Rule `token-in-its-epoch`: Python fills these offsets.
        world.take(&sent_requests[1].grant(3));
        assert!(world.sent().is_empty());
        let expected = [(Some(5), false, "def".into()), (Some(9), false, "gh".into())];
        assert_eq!(world.handed_over().0, expected);
        assert_eq!(world.client.unused.handed_over, [3..4, 4..5, 5..6]);
        world.client.hand_over_entries();
        world.handed_over();
        let sent_requests = world.pump();
        assert_eq!(sent_requests[0].head.epoch, 2);
        world.take(&sent_requests[0].grant(100));
        assert_eq!(world.sent()[0].to, 11);
    }

    #[test]
    fn without_a_leader_one_entry_is_handed_over_and_the_queue_stays() {
        let mut world = World::new(SETTINGS);
        world.client.update_cluster(Some(View { leader: None, ..view(1) }));
        for caller in 'a'..='c' {
            world.put(caller, 900);
        }
        assert!(world.pump().is_empty() && world.pump().is_empty());
        assert_eq!(world.handed_over(), (vec![(None, false, "a".into())], String::new()));
        world.client.update_cluster(Some(view(1)));
        assert_eq!(world.pump()[0].body[7], 2);
    }

    #[test]
    fn placeholder_is_handed_over_in_its_turn_and_alone() {
        let mut world = World::new(SETTINGS);
        world.put('a', 3);
        let records = Records::placeholder(5000);
        world.client.queue.put(Call { caller: 'b', deadline: 40.0, collecting: false, records });
        world.put('c', 3);
        assert_eq!(world.pump()[0].body[7], 1);
        assert!(world.pump().is_empty());
        assert_eq!(world.handed_over(), (vec![], "b".into()));
        assert_eq!(world.client.queue.packed(), 7);
    }

    #[test]
    fn entry_too_long_for_a_burst_is_a_transfer() {
        let mut world = World::new(SETTINGS);
        world.put('a', BURST_BYTES_MAX);
        world.put('b', 3);
        let sent_requests = world.pump();
        world.take(&sent_requests[0].grant(0));
        assert_eq!(world.sent()[0].head.offset, 1);
        assert!(world.out.transfers.is_ready() && !world.client.has_handed_over());
    }

    #[test]
    fn long_write_gets_extra_time_only_until_such_writes_were_measured() {
        let mut world = World::new(SETTINGS);
        for (offset, intervals) in [(0, 3.0), (2, 1.0)] {
            world.put('a', 2 * INTERVAL_BYTES);
            let sent_requests = world.pump();
            world.take(&sent_requests[0].grant(offset));
            let (&request, write) = world.client.requests_in_flight.first_key_value().unwrap();
            assert_eq!(write.due, world.now + intervals * world.client.units[0].peer.interval());
            world.client.on_written(request, world.now, &mut world.out);
        }
    }

    #[test]
    fn write_that_waits_for_the_window_is_handed_over_with_its_epoch() {
        let mut world = World::new(Settings { entry_bytes_target: 60_000, ..SETTINGS });
        for caller in ['a', 'b'] {
            world.put(caller, 55_000);
        }
        let sent_requests = world.pump();
        world.take(&sent_requests[0].grant(0));
        assert_eq!(world.sent().len(), 1);
        world.client.update_cluster(Some(view(2)));
        assert_eq!(world.handed_over().0, [(None, true, "b".into())]);
    }

    #[test]
    fn old_units_get_one_entry_at_a_time_and_the_queue_stays_after_a_handover() {
        let mut world = World::new(SETTINGS);
        world.client.order.is_pipelined = false;
        for caller in 'a'..='c' {
            world.put(caller, 900);
        }
        assert_eq!(world.pump()[0].body[7], 1);
        assert!(world.pump().is_empty());
        world.client.tick(20.0);
        assert!(world.pump().is_empty());
        let (entries, queued) = world.handed_over();
        assert_eq!((&entries[0].2[..], &queued[..]), ("a", ""));
        world.client.is_behind = true;
        assert!(world.pump().is_empty());
        world.client.is_behind = false;
        assert_eq!(world.pump()[0].body[7], 1);
    }

    #[test]
    fn expired_calls_are_handed_over() {
        let mut world = World::new(Settings { entries_in_flight_max: 1, ..SETTINGS });
        let mut records = Records::default();
        records.push(b"1", None);
        world.client.queue.put(Call { caller: 'a', deadline: 10.05, collecting: false, records });
        world.pump();
        world.put('b', 1);
        assert_eq!(world.client.deadline(), Some(10.05));
        world.client.tick(10.05);
        assert_eq!(world.handed_over(), (vec![(Some(1), false, "a".into())], String::new()));
        assert_eq!(world.client.deadline(), Some(40.0));
        world.client.tick(40.0);
        assert_eq!(world.handed_over(), (vec![], "b".into()));
    }

    #[test]
    fn no_entry_is_made_without_ids() {
        let mut world = World::new(SETTINGS);
        world.put('a', 1);
        world.client.drop_requests();
        assert!(world.pump().is_empty() && world.client.needs_refill());
        world.client.refill(vec![[1; 16]], 300..302);
        assert_eq!(world.pump().len(), 1);
        world.put('b', 1);
        assert!(world.pump().is_empty() && world.client.needs_refill());
        world.client.hand_over_all();
        assert_eq!(world.handed_over(), (vec![(Some(300), false, "a".into())], "b".into()));
    }

    #[test]
    fn records_are_batched_while_entries_are_in_flight() {
        let mut world = World::new(SETTINGS);
        world.put('a', 1);
        assert_eq!(world.client.batch_delay_s(), 0.0);
        world.pump();
        world.put('b', 1);
        assert_eq!(world.client.batch_delay_s(), 0.005);
        world.put('c', 1000);
        assert_eq!(world.client.batch_delay_s(), 0.0);
    }

    #[test]
    fn submits_are_accepted_until_full_entries_are_ready_or_the_queue_is_full() {
        let mut world = World::new(SETTINGS);
        world.put('a', 3900);
        assert!(world.client.accepts_more());
        world.put('b', 100);
        assert!(!world.client.accepts_more());
        // The entries cannot be sent anyway, so yielding would not help.
        world.client.python_load = (8, 0);
        assert!(world.client.accepts_more());
        world.client.python_load = (8, 1000);
        assert!(!world.client.accepts_more());
    }
}
