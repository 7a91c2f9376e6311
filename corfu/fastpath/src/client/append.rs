//! What a client does when nothing is odd: pack what is queued, get a token for each entry, write it
//! to the head of its chain, hear from the tail unit that it stands. The twin of
//! `corfu/client/append.py`, `tokens.py` and `write.py` as far as that goes.
//!
//! Nothing is ever sent twice here. What is not answered in time, or oddly, is handed over whole to
//! the procedures in Python, which go on from there.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;

use crate::client::packing::{Call, Entry, Packed, Queue};
use crate::client::relay::{PendingRelay, RelayProgress, RelayRoute};
use crate::client::write_statistics::WriteStatistics;
use crate::link::data_messages::{STORED, WRITE, WRITTEN};
use crate::link::frame::{Head, Request};
use crate::link::handler::{FastPathHandler, Message};
use crate::link::outbox::Outbox;
use crate::link::peer::{LinkSettings, Peer};
use crate::link::token_messages::{GRANT, GetToken, Grant};
use crate::sequencer::relay::{RELAYED, RelayAppend};

const OFFSET_MAX: u64 = (1 << 63) - 1;

/// So many full entries leave together, at least, while a program goes on submitting: each turn of
/// the event loop costs as much as some records.
const READY_ENTRIES: usize = 4;

/// After so many lone records in a row the next one is taken for one more of them.
const SINGLE_RECORDS_MIN: u8 = 3;

/// A Write is waited for once more for each so many bytes: shorter ones may have measured the trip.
const INTERVAL_BYTES: usize = 256 << 10;

/// What of `ClientSettings` counts here.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// One entry without verdict at a time.
    pub ordered: bool,
    /// An entry is closed at this size.
    pub entry_bytes_target: usize,
    /// Most entries in flight.
    pub entries_in_flight_max: usize,
    /// No entry is made while so many bytes of them are in flight.
    pub bytes_in_flight_max: usize,
    /// Most entries that share a request for tokens.
    pub tokens_per_request_max: usize,
    /// How long a lone record waits for company when nothing is in flight.
    pub linger_s: f64,
    /// The longest that queued records wait for an entry in flight to end and make room.
    pub gather_s: f64,
    /// Bytes of records, queued and in flight, from which on a program waits.
    pub queue_bytes_max: usize,
}

/// What is known of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct View {
    /// The epoch.
    pub epoch: u64,
    /// Who grants tokens; None, and nothing new is begun: not known.
    pub leader: Option<SocketAddr>,
    /// Where the open segment begins.
    pub start: u64,
    /// The head of each of its chains, at least one.
    pub heads: Vec<SocketAddr>,
}

/// The right to write one entry at one offset, in one epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Token {
    /// The offset.
    pub offset: u64,
    /// The end of the window it came from.
    pub window_end: u64,
}

/// An entry that stands in the log.
#[derive(Debug, PartialEq)]
pub struct Appended<C> {
    /// Where.
    pub offset: u64,
    /// How many bytes its records have.
    pub bytes: usize,
    /// Its calls, in order.
    pub calls: Vec<Packed<C>>,
}

/// Entries that Python is to go on with: those of one request, or one that nothing was asked for.
#[derive(Debug, PartialEq)]
pub struct Handover<C> {
    /// The epoch of the request, and of the token.
    pub epoch: u64,
    /// The request that is under way. With a token it is a Write: then the entry may be in the log.
    pub request: Option<u64>,
    /// The token; None: the request, if any, is for one for each entry.
    pub token: Option<Token>,
    /// If an entry left with the request for its token: the first offset that it may have got, and
    /// whether a unit has answered. Then it may be in the log.
    pub relayed: Option<(u64, bool)>,
    /// The entries, in order.
    pub entries: Vec<Entry<C>>,
}

/// What an entry waits for.
#[derive(Debug)]
enum Step<C> {
    /// A token for each of these, and the numbers that their Writes will have.
    Token(Vec<(u64, Entry<C>)>),
    /// The answer to its Write, which goes to the head of its chain. `granted_at` is when it got its
    /// token.
    Write { to: SocketAddr, token: Token, granted_at: f64, entry: Entry<C> },
    /// To hear that it stands: it goes to the leader, which sends it on.
    Relay(PendingRelay<C>),
}

impl<C> Step<C> {
    /// Returns when the first of its calls is given up.
    fn expires_at(&self) -> f64 {
        match self {
            Step::Token(entries) => {
                entries.iter().map(|(_, entry)| entry.deadline()).fold(f64::INFINITY, f64::min)
            }
            Step::Write { entry, .. } | Step::Relay(PendingRelay { entry, .. }) => entry.deadline(),
        }
    }

    /// Returns how many bytes count for the window of its peer.
    fn size(&self) -> usize {
        match self {
            Step::Token(_) | Step::Relay(_) => 0,
            Step::Write { entry, .. } => entry.size(),
        }
    }
}

/// A request.
#[derive(Debug)]
struct PendingRequest<C> {
    epoch: u64,
    /// Its place among those that have left to this peer; 0: it waits for the window.
    number: u64,
    sent_at: f64,
    /// When it is looked at if it has no answer.
    due: f64,
    step: Step<C>,
}

/// The head of one or more chains, and the Writes that wait for its window to have room.
#[derive(Debug)]
struct Unit {
    address: SocketAddr,
    peer: Peer,
    waiting: VecDeque<u64>,
}

/// The plain path of one client's appends; `C` is whoever waits for a call's verdict.
#[derive(Debug)]
pub struct Client<C> {
    /// Calls that are in no entry yet.
    pub queue: Queue<C>,
    /// Whether earlier calls wait for their tokens in Python: no entry is made, for it could pass them.
    pub is_behind: bool,
    /// Entries and their bytes that Python has in flight: both share the same bounds.
    pub python_load: (usize, usize),
    /// How long writes take.
    pub statistics: WriteStatistics,
    /// How a small entry goes to the leader with the question for its offset; None: it does not pay.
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
    unsent: Vec<GetToken>,
    /// A unit's window has room again, and Writes may wait for that.
    freed: bool,
    entries: usize,
    bytes: usize,
    /// So many entries in a row had one record, and left when nothing was in flight.
    single_records: u8,
    /// No request is due earlier.
    due: f64,
    write_times: (u64, u64),
    /// No offset below it will be granted any more.
    tail: u64,
    /// The last entry that has gone by `relay_route`: late answers to it are nobody's.
    relayed: u64,
    appended: Vec<Appended<C>>,
    handed_over: Vec<Handover<C>>,
    calls_handed_over: VecDeque<Call<C>>,
}

impl<C> Client<C> {
    /// Makes one with nothing queued, whose requests will begin with `session`.
    pub fn new(settings: Settings, link: LinkSettings, session: [u8; 16]) -> Self {
        Self {
            queue: Queue::new(settings.ordered),
            is_behind: false,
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
            relayed: 0,
            appended: Vec::new(),
            handed_over: Vec::new(),
            calls_handed_over: VecDeque::new(),
        }
    }

    /// Makes one with the same settings, which knows nothing.
    pub fn fresh(&self) -> Self {
        Self::new(self.settings, self.link, self.session)
    }

    /// Returns how many entries are in flight, and their bytes.
    pub fn in_flight(&self) -> (usize, usize) {
        (self.entries, self.bytes)
    }

    /// Returns how long what is queued waits for company.
    pub fn batch_delay_s(&self) -> f64 {
        if self.queue.packed() >= self.settings.entry_bytes_target {
            0.0
        } else if self.entries + self.python_load.0 > 0 {
            self.settings.gather_s
        } else {
            self.settings.linger_s
        }
    }

    /// Tells whether what is queued need not wait for the end of the turn, in which others might
    /// join it: the program appends one record after the other.
    pub fn is_alone(&self) -> bool {
        let idle = self.entries + self.python_load.0 == 0;
        idle && self.single_records >= SINGLE_RECORDS_MIN
            && self.queue.calls() == 1
            && self.settings.linger_s <= 0.0
    }

    /// Tells whether a program may go on submitting: few bytes have no verdict yet, and no full
    /// entries are ready to leave that could.
    pub fn accepts_more(&self) -> bool {
        let unsettled = self.queue.packed() + self.bytes + self.python_load.1;
        let ready = self.queue.packed() / self.settings.entry_bytes_target;
        unsettled < self.settings.queue_bytes_max && (ready < READY_ENTRIES || !self.has_room())
    }

    /// Returns what the leader said last of all writers: 99 % of writes take no longer than so many
    /// microseconds, and so many of 1,000 tokens are lost.
    pub fn write_times(&self) -> (u64, u64) {
        self.write_times
    }

    /// Takes what is known of the cluster now. In another epoch old tokens are Python's (rule
    /// `token-in-its-epoch`); what has left before may still be answered.
    pub fn update_cluster(&mut self, view: Option<View>) {
        let epoch = |view: &Option<View>| view.as_ref().map(|view| view.epoch);
        if epoch(&view) != epoch(&self.view) {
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
                    self.units.push(Unit { address: *address, peer, waiting: VecDeque::new() });
                }
            }
        }
        if let Some(leader) = view.as_ref().and_then(|view| view.leader) {
            self.leader.set_address(leader);
        }
        self.view = view;
    }

    /// Takes ids for entries, and numbers for requests: all that are left from before are dropped.
    ///
    /// Two of an entry's requests have a number each.
    pub fn refill(&mut self, ids: Vec<[u8; 16]>, requests: std::ops::Range<u64>) {
        self.ids = ids;
        self.requests = requests;
    }

    /// Drops the numbers that are left. The leader forgets its answers below the oldest request that
    /// a client says it has under way, so none may be used once Python has taken a later one.
    pub fn drop_requests(&mut self) {
        self.requests = 0..0;
    }

    /// Returns the first request for tokens under way.
    pub fn oldest(&self) -> Option<u64> {
        let mut requests_in_flight = self.requests_in_flight.iter();
        requests_in_flight
            .find(|(_, pending)| !matches!(pending.step, Step::Write { .. }))
            .map(|(request, _)| *request)
    }

    /// Tells whether a small entry that is alone goes to the leader now.
    pub fn relays(&self) -> bool {
        let (relay_route, view) = (self.relay_route.as_ref(), self.view.as_ref());
        relay_route.zip(view).is_some_and(|(relay_route, view)| relay_route.accepts(view.epoch, 0))
    }

    /// Tells whether the leader is known to be near.
    pub fn is_near(&self) -> bool {
        !self.leader.is_far()
    }

    /// Notes that offsets below this one were granted.
    pub fn observe_tail(&mut self, tail: u64) {
        self.tail = self.tail.max(tail);
    }

    /// Takes a complete entry, past the queue: `pump` is to follow at once.
    pub fn put_entry(&mut self, entry: Entry<C>) {
        self.entries += 1;
        self.bytes += entry.size();
        self.complete.push(entry);
    }

    /// Makes entries of all that may leave now, and asks for a token for each; `release` lets the
    /// requests leave. `oldest` is the first request for tokens that Python has under way.
    ///
    /// Returns false if ids ran out before: take more, and call it again.
    pub fn pump(&mut self, now: f64, timestamp_us: u64, oldest: Option<u64>) -> bool {
        if self.requests.end - self.requests.start < 2 * self.complete.len() as u64 {
            return false;
        }
        let done = self.make_entries(timestamp_us);
        self.request_tokens(now, oldest);
        done
    }

    /// Tells whether `release` has something to let leave: requests for tokens, or Writes that waited
    /// for others which were handed over.
    pub fn has_unsent(&self) -> bool {
        !self.unsent.is_empty()
            || self.freed && self.units.iter().any(|unit| !unit.waiting.is_empty())
    }

    fn make_entries(&mut self, timestamp_us: u64) -> bool {
        while !self.is_behind && self.knows_leader() && !self.queue.is_empty() && self.has_room() {
            // A request for its token, and one to write it.
            let needed = 2 * (self.complete.len() as u64 + 1);
            if self.requests.end - self.requests.start < needed {
                return false;
            }
            let Some(id) = self.ids.pop() else { return false };
            let calls = self.queue.take(self.settings.entry_bytes_target);
            let single_records =
                self.entries == 0 && calls.len() == 1 && calls[0].records.count() == 1;
            self.single_records =
                if single_records { self.single_records.saturating_add(1) } else { 0 };
            self.put_entry(Entry::new(calls, id, timestamp_us));
        }
        true
    }

    fn request_tokens(&mut self, now: f64, python_oldest: Option<u64>) {
        let Some(View { epoch, .. }) = self.view else { return };
        let alone = self.entries + self.python_load.0 == 1;
        let mut complete = std::mem::take(&mut self.complete).into_iter().peekable();
        while complete.peek().is_some() {
            let entries = complete.by_ref().take(self.settings.tokens_per_request_max);
            let request = take_one(&mut self.requests);
            let mut entries: Vec<_> =
                entries.map(|entry| (take_one(&mut self.requests), entry)).collect();
            let oldest = [self.oldest(), python_oldest, Some(request)].into_iter().flatten().min();
            let (write_p99_us, used) = self.statistics.take();
            // No token is lost here: what is filled before it is written, Python finds out.
            self.unsent.push(GetToken {
                request: Request { client: self.session, sequence: request },
                epoch,
                count: entries.len() as u64,
                oldest: oldest.unwrap_or(request),
                write_p99_us,
                tokens_lost: 0,
                tokens_used: used,
            });
            let number = self.leader.on_send(0);
            let relay_route = self.relay_route.as_ref().filter(|_| alone);
            let step = match entries.pop() {
                Some((_, entry))
                    if relay_route
                        .is_some_and(|relay_route| relay_route.accepts(epoch, entry.size())) =>
                {
                    Step::Relay(PendingRelay::new(entry, self.tail))
                }
                last => {
                    entries.extend(last);
                    Step::Token(entries)
                }
            };
            let due = step.expires_at().min(now + self.leader.interval());
            self.due = self.due.min(due);
            self.requests_in_flight
                .insert(request, PendingRequest { epoch, number, sent_at: now, due, step });
        }
    }

    /// Returns when `tick` has something to do; None: never.
    pub fn deadline(&self) -> Option<f64> {
        let due = self.due.min(self.queue.deadline());
        due.is_finite().then_some(due)
    }

    /// Hands over what had no answer in time, and the queue if a call in it is to be given up.
    pub fn tick(&mut self, now: f64) {
        if self.queue.is_due(now) {
            self.hand_over_calls();
        }
        if self.due > now {
            return;
        }
        let mut due = Vec::new();
        self.due = f64::INFINITY;
        for (request, pending) in &mut self.requests_in_flight {
            if pending.due <= now {
                let expires_at = pending.step.expires_at();
                match peer_of(&mut self.leader, &mut self.units, &pending.step) {
                    Some(peer) if expires_at > now && peer.is_behind(pending.number, now) => {
                        pending.due = expires_at.min(now + peer.interval());
                    }
                    _ => {
                        due.push(*request);
                        continue;
                    }
                }
            }
            self.due = self.due.min(pending.due);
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

    /// Hands over what is queued.
    pub fn hand_over_calls(&mut self) {
        self.calls_handed_over.append(&mut self.queue.take_all());
    }

    /// Hands over all that is queued and in flight.
    pub fn hand_over_all(&mut self) {
        self.hand_over_entries();
        self.hand_over_calls();
    }

    /// Returns the entries that were appended since the last call.
    pub fn take_appended(&mut self) -> Vec<Appended<C>> {
        std::mem::take(&mut self.appended)
    }

    /// Tells whether `take_appended` has something.
    pub fn has_appended(&self) -> bool {
        !self.appended.is_empty()
    }

    /// Tells whether `take_handed_over` has something.
    pub fn has_handed_over(&self) -> bool {
        !(self.handed_over.is_empty() && self.calls_handed_over.is_empty())
    }

    /// Returns what Python is to go on with: entries, and queued calls that come after them.
    pub fn take_handed_over(&mut self) -> (Vec<Handover<C>>, VecDeque<Call<C>>) {
        (std::mem::take(&mut self.handed_over), std::mem::take(&mut self.calls_handed_over))
    }

    fn knows_leader(&self) -> bool {
        self.view.as_ref().is_some_and(|view| view.leader.is_some())
    }

    fn has_room(&self) -> bool {
        let entries = self.entries + self.python_load.0;
        entries == 0
            || !self.settings.ordered
                && entries < self.settings.entries_in_flight_max
                && self.bytes + self.python_load.1 < self.settings.bytes_in_flight_max
    }

    /// Writes each entry at its offset, or hands over those that got none: a chain may take no
    /// appends, and all if the answer is not what was asked for.
    fn on_grant(&mut self, grant: &Grant, now: f64, out: &mut Outbox) {
        let request = grant.request.sequence;
        let Some(pending) = self.requests_in_flight.remove(&request) else { return };
        let mut entries = match pending.step {
            Step::Token(entries)
                if grant.epoch == pending.epoch
                    && (1..=entries.len() as u64).contains(&grant.count)
                    && grant.offset + grant.count <= OFFSET_MAX =>
            {
                entries
            }
            step => return self.hand_over(request, PendingRequest { step, ..pending }),
        };
        self.leader.answered(pending.number, 0, pending.sent_at, now);
        self.write_times = (grant.write_p99_us, grant.lost_permille);
        let without: Vec<_> = entries.drain(grant.count as usize..).map(|(_, each)| each).collect();
        if !without.is_empty() {
            self.hand_over_unsent(pending.epoch, None, without);
        }
        for (offset, (request, entry)) in (grant.offset..).zip(entries) {
            let token = Token { offset, window_end: grant.window_end };
            let Some(unit) = self.head_of(pending.epoch, offset) else {
                self.hand_over_unsent(pending.epoch, Some(token), vec![entry]);
                continue;
            };
            let to = self.units[unit].address;
            let step = Step::Write { to, token, granted_at: now, entry };
            let due = step.expires_at();
            self.due = self.due.min(due);
            self.requests_in_flight
                .insert(request, PendingRequest { number: 0, sent_at: now, due, step, ..pending });
            self.units[unit].waiting.push_back(request);
            self.send_writes(unit, now, out);
        }
    }

    /// Returns the head of an offset's chain, among `units`; None if the token is not good now.
    fn head_of(&self, epoch: u64, offset: u64) -> Option<usize> {
        let view = self.view.as_ref().filter(|view| view.epoch == epoch && view.start <= offset)?;
        // The chain is that of the absolute offset, as in `Segment.chain_of`.
        let head = view.heads[(offset % view.heads.len() as u64) as usize];
        self.units.iter().position(|unit| unit.address == head)
    }

    /// Lets leave what the window of a unit has room for.
    fn send_writes(&mut self, unit: usize, now: f64, out: &mut Outbox) {
        let Unit { peer, waiting, .. } = &mut self.units[unit];
        while let Some(sequence) = waiting.front().copied() {
            // If it is not there, it was handed over meanwhile.
            if let Some(pending) = self.requests_in_flight.get_mut(&sequence) {
                let Step::Write { to, token, entry, .. } = &pending.step else { return };
                if !peer.fits(entry.size()) {
                    return;
                }
                let request = Request { client: self.session, sequence };
                let (epoch, offset) = (pending.epoch, token.offset);
                let head = Head { kind: WRITE, request, epoch, offset, ..Head::default() };
                let [entry_head, lengths, data] = entry.parts();
                let window_end = token.window_end.to_be_bytes();
                out.send(*to, &head, &[&entry.id, &window_end, entry_head, lengths, data]);
                pending.number = peer.on_send(entry.size());
                let intervals = (1 + entry.size() / INTERVAL_BYTES) as f64;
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

    /// Notes that an entry stands on every unit of its chain.
    fn on_written(&mut self, request: u64, now: f64, out: &mut Outbox) {
        let Some(pending) = self.requests_in_flight.remove(&request) else { return };
        let Step::Write { to, token, granted_at, entry } = pending.step else { return };
        self.entries -= 1;
        self.bytes -= entry.size();
        if let Some(unit) = self.units.iter().position(|unit| unit.address == to) {
            let peer = &mut self.units[unit].peer;
            peer.answered(pending.number, entry.size(), pending.sent_at, now);
            self.send_writes(unit, now, out);
        }
        self.statistics.add(now - granted_at);
        self.mark_appended(token.offset, entry);
    }

    fn mark_appended(&mut self, offset: u64, entry: Entry<C>) {
        self.observe_tail(offset + 1);
        let bytes = entry.records.bytes();
        self.appended.push(Appended { offset, bytes, calls: entry.calls });
    }

    /// Takes an answer to an entry that went to the leader, from that or a unit.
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
                self.mark_appended(token.expect("a stored entry has a token").offset, entry);
            }
            RelayProgress::Unexpected => match Grant::read(head, message.body) {
                Some(grant) if no_leader_reply && relay.stored.is_empty() => {
                    self.not_relayed(request, &grant, now);
                }
                _ => self.give_up(request),
            },
        }
    }

    /// Hands over an entry that the leader has not sent on, and never will, with its token.
    fn not_relayed(&mut self, request: u64, grant: &Grant, now: f64) {
        let Some(pending) = self.requests_in_flight.remove(&request) else { return };
        let Step::Relay(PendingRelay { entry, .. }) = pending.step else { return };
        self.leader.answered(pending.number, 0, pending.sent_at, now);
        self.observe_tail(grant.offset + 1);
        let token = Token { offset: grant.offset, window_end: grant.window_end };
        self.hand_over_unsent(pending.epoch, Some(token), vec![entry]);
    }

    /// Tells whether a message only says more of an entry that went to the leader, and stands.
    fn is_late(&self, head: &Head) -> bool {
        head.request == Request { client: self.session, sequence: self.relayed }
            && matches!(head.kind, RELAYED | STORED)
    }

    /// Hands over a request: it was answered oddly, or not in time, or may not leave any more.
    ///
    /// Of an odd answer nothing is kept: Python asks again, and judges the answer that it gets.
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
            Step::Relay(PendingRelay { entry, first, token, stored, .. }) => {
                let any_ack = !stored.is_empty();
                if let Some(relay_route) = &mut self.relay_route {
                    relay_route.timed_out(any_ack);
                }
                (token, Some((first, any_ack)), vec![entry])
            }
        };
        let request = has_left.then_some(request);
        self.push_handover(Handover { epoch: pending.epoch, request, token, relayed, entries });
    }

    /// Hands over entries of which nothing has left.
    fn hand_over_unsent(&mut self, epoch: u64, token: Option<Token>, entries: Vec<Entry<C>>) {
        self.push_handover(Handover { epoch, request: None, token, relayed: None, entries });
    }

    fn push_handover(&mut self, handed_over: Handover<C>) {
        self.entries -= handed_over.entries.len();
        self.bytes -= handed_over.entries.iter().map(Entry::size).sum::<usize>();
        self.handed_over.push(handed_over);
        if self.settings.ordered {
            // What was called later waits for its verdict, and Python knows that first.
            self.hand_over_calls();
        }
    }

    /// Hands over all that is in flight.
    fn hand_over_entries(&mut self) {
        for (request, pending) in std::mem::take(&mut self.requests_in_flight) {
            self.hand_over(request, pending);
        }
        let epoch = self.view.as_ref().map_or(0, |view| view.epoch);
        for entry in std::mem::take(&mut self.complete) {
            self.hand_over_unsent(epoch, None, vec![entry]);
        }
        self.unsent.clear();
        self.due = f64::INFINITY;
    }
}

impl<C> FastPathHandler for Client<C> {
    fn handle(&mut self, message: &Message<'_>, now: f64, out: &mut Outbox) -> bool {
        let head = message.head;
        let request = head.request.sequence;
        let Some(pending) =
            self.requests_in_flight.get(&request).filter(|_| head.request.client == self.session)
        else {
            return self.is_late(head);
        };
        match (&pending.step, head.kind) {
            (Step::Token(_), GRANT) => {
                let Some(grant) = Grant::read(head, message.body) else { return false };
                self.on_grant(&grant, now, out);
            }
            (Step::Write { token, entry, .. }, WRITTEN) => {
                if message.body.len() != entry.id.len() || head.offset > OFFSET_MAX {
                    return false;
                }
                if (head.epoch, head.offset) == (pending.epoch, token.offset)
                    && message.body == entry.id
                {
                    self.on_written(request, now, out);
                } else {
                    self.give_up(request);
                }
            }
            (Step::Relay(_), _) => self.on_relay_reply(message, now),
            _ => self.give_up(request),
        }
        if self.freed {
            self.send_all_writes(now, out);
        }
        true
    }

    fn lost(&mut self, request: &Request, size: usize, now: f64) {
        let pending = self.requests_in_flight.get_mut(&request.sequence);
        let Some(pending) = pending.filter(|_| request.client == self.session) else { return };
        if let Some(peer) = peer_of(&mut self.leader, &mut self.units, &pending.step) {
            peer.on_nack(size, now);
            // The answer needs what was missing, and cannot come before.
            pending.sent_at = now;
            pending.due = pending.step.expires_at().min(now + peer.interval());
            self.due = self.due.min(pending.due);
        }
    }

    fn release(&mut self, now: f64, out: &mut Outbox) {
        if let Some(leader) = self.view.as_ref().and_then(|view| view.leader) {
            for request in self.unsent.drain(..) {
                match self
                    .requests_in_flight
                    .get(&request.request.sequence)
                    .map(|pending| &pending.step)
                {
                    Some(Step::Relay(PendingRelay { entry, first, .. })) => {
                        RelayAppend::send(leader, &request, *first, &entry.id, entry.parts(), out);
                    }
                    _ => request.send(leader, out),
                }
            }
        }
        self.send_all_writes(now, out);
    }
}

/// Returns what is known of the peer that takes this step.
fn peer_of<'a, C>(
    leader: &'a mut Peer,
    units: &'a mut [Unit],
    step: &Step<C>,
) -> Option<&'a mut Peer> {
    match step {
        Step::Token(_) => Some(leader),
        // Once the leader has answered, units are waited for.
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
        View { epoch, leader: Some(address(1)), start: 0, heads: vec![address(10), address(11)] }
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
            client.refill((1..100).map(|number| [number; 16]).collect(), 1..200);
            Self { client, out: Outbox::new([0; 8], 60_000), now: 10.0 }
        }

        fn put(&mut self, caller: char, size: usize) {
            let mut records = Records::default();
            records.push(&vec![b'r'; size], None);
            self.client.queue.put(Call { caller, deadline: 40.0, collecting: false, records });
        }

        /// Makes entries of what may leave, and returns all that has left since the last time.
        fn pump(&mut self) -> Vec<SentRequest> {
            assert!(self.client.pump(self.now, 7, None));
            self.client.release(self.now, &mut self.out);
            self.sent()
        }

        fn sent(&mut self) -> Vec<SentRequest> {
            let mut asked = Vec::new();
            for datagram in self.out.take() {
                let mut rest = &datagram.data[..];
                while !rest.is_empty() {
                    let (Frame { head, payload, .. }, after) = frame::take(rest).unwrap();
                    asked.push(SentRequest {
                        to: datagram.to.port(),
                        head,
                        body: payload.to_vec(),
                    });
                    rest = after;
                }
            }
            asked
        }

        fn take(&mut self, answer: &Answer) -> bool {
            let message = Message { head: &answer.head, body: &answer.body, sender: address(12) };
            self.client.handle(&message, self.now, &mut self.out)
        }

        fn appended(&mut self) -> Vec<(u64, String)> {
            let appended = self.client.take_appended().into_iter();
            appended
                .map(|each| (each.offset, each.calls.iter().map(|call| call.caller).collect()))
                .collect()
        }

        /// What was handed over: the request's number, whether there is a token, and the callers;
        /// then the callers that were queued.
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
    fn entry_gets_a_token_is_written_to_the_head_and_completes() {
        let mut world = World::new(SETTINGS);
        world.put('a', 3);
        world.put('b', 4);
        let asked = world.pump();
        assert_eq!((asked.len(), asked[0].to, asked[0].head.kind), (1, 1, 64));
        assert_eq!(asked[0].body, [1, 1, 0, 0, 0].map(u64::to_be_bytes).concat());
        world.now += 0.001;
        assert!(world.take(&asked[0].grant(7)));
        let writes = world.sent();
        let write = &writes[0];
        assert_eq!((writes.len(), write.to, write.head.kind, write.head.offset), (1, 11, WRITE, 7));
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
        // An answer that comes twice is nobody's.
        assert!(!world.take(&write.written()) && !world.take(&asked[0].grant(7)));
    }

    #[test]
    fn sequential_appends_skip_batching_until_calls_overlap() {
        let mut world = World::new(SETTINGS);
        let mut append = |callers: &str| {
            for caller in callers.chars() {
                world.put(caller, 3);
            }
            let alone = world.client.is_alone();
            let asked = world.pump();
            assert!(world.take(&asked[0].grant(7)));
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
        let asked = world.pump();
        let counts: Vec<_> = asked.iter().map(|each| each.body[7]).collect();
        assert_eq!(counts, [3, 3, 2]);
        // The first request is the oldest of all that follow.
        assert!(asked.iter().all(|each| each.body[15] == asked[0].head.request.sequence as u8));
        assert_eq!(world.client.in_flight().0, 8);
        world.take(&asked[1].grant(20));
        for write in world.sent() {
            world.take(&write.written());
        }
        let mut appended = world.appended();
        appended.sort();
        assert_eq!(appended, [(20, "d".into()), (21, "e".into()), (22, "f".into())]);
        world.client.python_load = (2, 1800);
        assert_eq!(world.pump()[0].body[7], 1);
    }

    #[test]
    fn writes_wait_for_the_window_of_their_head() {
        let mut world = World::new(Settings { entry_bytes_target: 60_000, ..SETTINGS });
        for caller in 'a'..='f' {
            world.put(caller, 40_000);
        }
        // The limit on bytes is 100,000: 3 entries.
        let asked = world.pump();
        world.client.settings.bytes_in_flight_max = 1_000_000;
        let more = world.pump();
        world.take(&asked[0].grant(0));
        world.take(&more[0].grant(3));
        let writes = world.sent();
        let offsets =
            |writes: &[SentRequest]| writes.iter().map(|e| e.head.offset).collect::<Vec<_>>();
        assert_eq!(offsets(&writes), [0, 1, 2, 3]);
        world.take(&writes[2].written());
        assert_eq!(offsets(&world.sent()), [4]);
        assert_eq!(world.appended(), [(2, "c".into())]);
    }

    #[test]
    fn blocked_write_is_sent_when_earlier_writes_are_handed_over() {
        for unexpected in [false, true] {
            let mut world = World::new(Settings { entry_bytes_target: 60_000, ..SETTINGS });
            world.client.settings.bytes_in_flight_max = 1_000_000;
            for caller in 'a'..='f' {
                world.put(caller, 40_000);
            }
            let asked = world.pump();
            world.take(&asked[0].grant(0));
            world.take(&asked[1].grant(3));
            let writes = world.sent();
            assert_eq!(writes.len(), 4);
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
            assert_eq!(world.handed_over().0.len(), 4);
            assert_eq!(world.sent().len(), 2);
            assert!(!world.client.has_unsent());
        }
    }

    #[test]
    fn timed_out_entries_are_handed_over_with_their_request() {
        let mut world = World::new(SETTINGS);
        world.put('a', 900);
        world.put('b', 900);
        let asked = world.pump();
        world.put('c', 900);
        let later = world.pump();
        world.take(&later[0].grant(4));
        let write = world.sent().remove(0);
        let deadline = world.client.deadline().unwrap();
        assert!((deadline - 10.1).abs() < 1e-9);
        world.client.tick(deadline - 0.001);
        assert!(!world.client.has_handed_over());
        world.client.tick(deadline);
        let requests = [&asked[0], &write].map(|each| Some(each.head.request.sequence));
        let expected = [(requests[0], false, "ab".into()), (requests[1], true, "c".into())];
        assert_eq!(world.handed_over(), (expected.to_vec(), String::new()));
        assert_eq!((world.client.in_flight(), world.client.deadline()), ((0, 0), None));
        // What comes now is for Python.
        assert!(!world.take(&write.written()) && !world.take(&asked[0].grant(1)));
    }

    #[test]
    fn write_is_not_handed_over_while_the_chain_works_on_earlier_ones() {
        let mut world = World::new(SETTINGS);
        world.put('a', 900);
        world.put('b', 900);
        world.put('c', 900);
        let asked = world.pump();
        world.take(&asked[0].grant(0));
        let writes = world.sent();
        world.now += 0.09;
        world.take(&writes.iter().find(|each| each.head.offset == 0).unwrap().written());
        world.client.tick(world.now + 0.02);
        // Offset 1 belongs to the other chain.
        let (handed_over, _) = world.handed_over();
        assert_eq!(handed_over.iter().map(|each| &each.2[..]).collect::<Vec<_>>(), ["b"]);
        world.client.tick(world.now + 3.0);
        assert_eq!(world.handed_over().0[0].2, "c");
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
            let asked = world.pump();
            let grant = asked[0].grant(7);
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
            let asked = world.pump();
            world.take(&asked[0].grant(7));
            let written = world.sent()[0].written();
            assert!(!world.take(&change(&written, |answer| answer.body.truncate(15))));
            assert!(!world.client.has_handed_over());
            assert!(world.take(&change(&written, step)));
            assert_eq!(world.handed_over().0, [(Some(2), true, "a".into())]);
            assert!(world.appended().is_empty());
        }
    }

    #[test]
    fn entries_that_got_no_token_are_handed_over_and_the_others_written() {
        let mut world = World::new(SETTINGS);
        for caller in 'a'..='c' {
            world.put(caller, 900);
        }
        let asked = world.pump();
        let mut grant = asked[0].grant(7);
        grant.body[7] = 1;
        assert!(world.take(&grant));
        let writes = world.sent();
        assert_eq!((writes.len(), writes[0].head.offset), (1, 7));
        assert_eq!(world.handed_over().0, [(None, false, "bc".into())]);
        assert_eq!(world.client.in_flight().0, 1);
        assert!(world.take(&writes[0].written()));
        assert_eq!(world.appended(), [(7, "a".into())]);
    }

    #[test]
    fn old_tokens_are_not_used_in_a_new_epoch() {
        let mut world = World::new(SETTINGS);
        for caller in 'a'..='i' {
            world.put(caller, 900);
        }
        let asked = world.pump();
        world.take(&asked[0].grant(0));
        let writes = world.sent();
        assert_eq!(writes.len(), 3);
        let heads = vec![address(11), address(12)];
        world.client.update_cluster(Some(View { heads, ..view(2) }));
        assert!(!world.client.has_handed_over());
        // What has left may have been written before the epoch ended.
        world.take(&writes[0].written());
        assert_eq!(world.appended().len(), 1);
        // Rule `token-in-its-epoch`: Python has it filled.
        world.take(&asked[1].grant(3));
        assert!(world.sent().is_empty());
        let expected = ["d", "e", "f"].map(|callers| (None, true, callers.into()));
        assert_eq!(world.handed_over().0, expected);
        let asked = world.pump();
        assert_eq!(asked[0].head.epoch, 2);
        world.take(&asked[0].grant(100));
        assert_eq!(world.sent()[0].to, 11);
        for view in [Some(View { leader: None, ..view(2) }), None] {
            world.client.update_cluster(view);
            world.put('j', 1);
            assert!(world.pump().is_empty());
        }
    }

    #[test]
    fn write_that_waits_for_the_window_is_handed_over_with_its_epoch() {
        let mut world = World::new(Settings { entry_bytes_target: 60_000, ..SETTINGS });
        for caller in ['a', 'b'] {
            world.put(caller, 55_000);
        }
        world.client.update_cluster(Some(View { heads: vec![address(10)], ..view(1) }));
        let asked = world.pump();
        world.take(&asked[0].grant(0));
        assert_eq!(world.sent().len(), 1);
        world.client.update_cluster(Some(view(2)));
        assert_eq!(world.handed_over().0, [(None, true, "b".into())]);
    }

    #[test]
    fn ordered_has_one_entry_in_flight_and_hands_over_the_queue_with_it() {
        let mut world = World::new(Settings { ordered: true, ..SETTINGS });
        for caller in 'a'..='c' {
            world.put(caller, 900);
        }
        assert_eq!(world.pump()[0].body[7], 1);
        assert!(world.pump().is_empty());
        world.client.tick(20.0);
        let (entries, queued) = world.handed_over();
        assert_eq!((&entries[0].2[..], &queued[..]), ("a", "bc"));
        world.client.python_load = (1, 900);
        world.put('d', 1);
        assert!(world.pump().is_empty());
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
        assert!(!world.client.pump(10.0, 0, None) && !world.client.has_unsent());
        world.client.refill(vec![[1; 16]], 300..302);
        assert!(world.client.pump(10.0, 0, None) && world.client.has_unsent());
        world.put('b', 1);
        assert!(!world.client.pump(10.0, 0, None));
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
        // They cannot leave: there is nothing to wait for.
        world.client.python_load = (8, 0);
        assert!(world.client.accepts_more());
        world.client.python_load = (8, 1000);
        assert!(!world.client.accepts_more());
    }
}
