//! The tokens granted in one epoch. The Python fallback is in `sequencer/handlers/grants.py`.
//!
//! As a fast-path handler, `Grants` answers the requests that `TokenHandler` would grant at once
//! and that do not make a new reservation necessary.

use std::collections::{BTreeMap, HashMap};
use std::iter::once;
use std::net::SocketAddr;

use crate::link::frame::Request;
use crate::link::handler::{FastPathHandler, Message};
use crate::link::outbox::Outbox;
use crate::link::token_messages::{Condition, GetToken, Grant};
use crate::planted::planted;
use crate::sequencer::conditions::{ConditionBudget, WatchedHashes, WriteMarks, counts_as_plain};
use crate::sequencer::grant_times::GrantTimes;
use crate::sequencer::open_tokens::{OpenGrant, OpenTokens};
use crate::sequencer::plain_marks::{PlainMarks, plain_writes};
use crate::sequencer::relay::{RelayAppend, Relayer};
use crate::sequencer::write_reports::WriteReports;
use crate::shared::{Pause, Shared};
use crate::token_streams::{TokenStreams, streams_of_entry};

/// Maximum number of tokens in one grant (`sequencer/settings.py`).
pub const TOKENS_PER_REQUEST_MAX: u64 = 4096;

/// Maximum size of a window reserved at once (`corfu/config.py`).
const WINDOW_OFFSETS_MAX: u64 = 1 << 20;

/// A window covers this many seconds of grants, up to `Settings::window_offsets_steady` offsets
/// (`sequencer/settings.py`).
const STEADY_S: f64 = 2.0;

const RATE_WEIGHT: f64 = 0.3;
const RATE_PERIOD_S: f64 = 0.1;

/// The cached grants of one client. Requests below `floor` are too old to be answered.
#[derive(Debug, Default)]
struct Client {
    floor: u64,
    answers: BTreeMap<u64, Grant>,
    /// The logical time of the client's last request: its key in `Clients::by_last_use`.
    last_used: u64,
}

impl Client {
    fn prune(&mut self, floor: u64) {
        self.floor = self.floor.max(floor);
        if planted("forgotten-request-granted") {
            self.answers.retain(|sequence, _| *sequence >= floor);
            self.floor = 0;
        }
        while let Some(first) = self.answers.first_entry()
            && *first.key() < self.floor
        {
            first.remove();
        }
    }
}

/// A least-recently-used cache of clients.
#[derive(Debug, Default)]
struct Clients {
    known: HashMap<[u8; 16], Client>,
    by_last_use: BTreeMap<u64, [u8; 16]>,
    last_used: u64,
}

impl Clients {
    /// Returns a client and marks it as most recently used. Adding one beyond `most` evicts the
    /// least recently used.
    fn get(&mut self, incarnation: [u8; 16], most: usize) -> &mut Client {
        if self.by_last_use.last_key_value().is_none_or(|(_, last)| *last != incarnation) {
            if let Some(client) = self.known.get(&incarnation) {
                self.by_last_use.remove(&client.last_used);
            } else if self.known.len() >= most
                // An evicted client may get two grants for one request. The second has its own
                // offsets, so it leaves a hole, but never gives one offset two owners.
                && let Some((_, first)) = self.by_last_use.pop_first()
            {
                self.known.remove(&first);
            }
            self.last_used += 1;
            self.by_last_use.insert(self.last_used, incarnation);
        }
        let client = self.known.entry(incarnation).or_default();
        client.last_used = self.last_used;
        client
    }
}

/// The smoothed grant rate in offsets per second.
#[derive(Clone, Copy, Debug, Default)]
struct Rate {
    offsets_s: f64,
    counted: u64,
    since: Option<f64>,
}

impl Rate {
    fn count(&mut self, granted: u64, now: f64) {
        let passed = now - *self.since.get_or_insert(now);
        self.counted += granted;
        if passed >= RATE_PERIOD_S {
            self.offsets_s += RATE_WEIGHT * (self.counted as f64 / passed - self.offsets_s);
            (self.counted, self.since) = (0, Some(now));
        }
    }
}

/// The fields of `SequencerSettings` that the fast path uses.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// A window covers at least this many seconds of grants.
    pub window_s: f64,
    /// The initial minimum size of a window.
    pub window_offsets_min: u64,
    /// The size up to which a window grows to cover `STEADY_S` seconds of grants.
    pub window_offsets_steady: u64,
    /// Maximum number of clients with cached grants.
    pub clients_max: usize,
    /// Maximum number of cached grants per client.
    pub answers_max: usize,
    /// The number of written hashes in one generation of `WriteMarks`.
    pub written_hashes_max: usize,
}

/// Grants each offset once, in ascending order. A repeated request gets the same grant.
#[derive(Debug)]
pub struct Grants {
    /// The only epoch in which these grants are valid.
    pub epoch: u64,
    /// The first offset not yet granted.
    pub next: u64,
    /// The end of the reserved window. No offset at or above it is granted.
    pub window_end: u64,
    /// True while a reservation that extends the window is in progress.
    pub reserving: bool,
    /// The minimum size of a window, regardless of the rate.
    pub window_min: u64,
    /// Relays entries along with their grants. If it is None, Python handles all relay requests.
    pub relayer: Option<Relayer>,
    /// The streams and clients of the recent grants.
    pub open: OpenTokens,
    settings: Settings,
    reports: Shared<WriteReports>,
    times: Shared<GrantTimes>,
    clients: Clients,
    rate: Rate,
    marks: WriteMarks,
    /// The marks of the writes whose keys are unknown.
    pub plain: PlainMarks,
    budget: ConditionBudget,
    /// The hashes whose requests Python must handle.
    pub watched: WatchedHashes,
    /// The number of offsets granted, and how many of them were conditional.
    granted: u64,
    granted_conditionally: u64,
}

impl Grants {
    /// Creates the state for an epoch whose first offset is `first`.
    pub fn new(
        epoch: u64,
        first: u64,
        window_end: u64,
        settings: Settings,
        reports: Shared<WriteReports>,
        times: Shared<GrantTimes>,
    ) -> Self {
        Self {
            epoch,
            next: first,
            window_end,
            reserving: false,
            window_min: settings.window_offsets_min,
            relayer: None,
            open: OpenTokens::default(),
            settings,
            reports,
            times,
            clients: Clients::default(),
            rate: Rate::default(),
            marks: WriteMarks::new(first, settings.written_hashes_max),
            plain: PlainMarks::new(settings.written_hashes_max),
            budget: ConditionBudget::default(),
            watched: WatchedHashes::default(),
            granted: 0,
            granted_conditionally: 0,
        }
    }

    /// Returns the grant for a request if it is still cached.
    pub fn cached_grant(&mut self, request: Request) -> Option<Grant> {
        self.client(request).answers.get(&request.sequence).copied()
    }

    /// Returns true if a request is so old that its grant, if it had one, has been dropped.
    pub fn is_forgotten(&mut self, request: Request) -> bool {
        request.sequence < self.client(request).floor
    }

    /// Records a new request's write statistics, and drops the grants that its client no longer
    /// needs.
    pub fn record_request(&mut self, token_request: &GetToken, now: f64) {
        self.reports.with(|reports| {
            reports.add(
                token_request.write_p99_us,
                token_request.tokens_lost,
                token_request.tokens_used,
                now,
            );
        });
        self.client(token_request.request)
            .prune(token_request.oldest.min(token_request.request.sequence));
    }

    /// Returns true if the window has `count` offsets left.
    pub fn has_room(&self, count: u64) -> bool {
        self.next.saturating_add(count) <= self.window_end || planted("granted-beyond-the-window")
    }

    /// Grants the next `count` offsets. The window must have room for them.
    pub fn grant(
        &mut self,
        request: Request,
        count: u64,
        streams: TokenStreams,
        address: SocketAddr,
        now: f64,
    ) -> Grant {
        assert!(self.has_room(count));
        let first = self.next;
        self.next = first + count - u64::from(planted("offset-granted-twice"));
        self.record_times(first, now);
        let (end, client) = (self.next, request.client);
        self.open.add(OpenGrant { start: first, end, streams, client, address, granted_at: now });
        self.granted += count;
        self.rate.count(count, now);
        let (write_p99_us, lost_permille) =
            self.reports.with(|reports| (reports.p99_us(now), reports.lost_permille()));
        let granted = Grant {
            request,
            epoch: self.epoch,
            offset: first,
            count,
            window_end: self.window_end,
            write_p99_us,
            lost_permille,
        };
        self.keep(granted);
        granted
    }

    /// Deducts a condition from the budget. Returns false if it does not fit.
    pub fn admits(&mut self, condition: &Condition<&[u8]>, now: f64) -> bool {
        let plain_tokens = self.granted - self.granted_conditionally;
        counts_as_plain(condition) || self.budget.admits(condition.count(), plain_tokens, now)
    }

    /// Returns the lowest snapshot at which a condition's reads are certainly unchanged.
    pub fn snapshot_needed(&self, condition: &Condition<&[u8]>) -> u64 {
        self.marks
            .snapshot_needed(condition.reads())
            .max(self.plain.snapshot_needed(condition.reads()))
    }

    /// Returns for each hash the lowest snapshot at which it is certainly unchanged.
    pub fn write_marks(&self, hashes: Vec<u64>) -> Vec<u64> {
        let mark =
            |it| self.marks.snapshot_needed(once(it)).max(self.plain.snapshot_needed(once(it)));
        hashes.into_iter().map(mark).collect()
    }

    /// Records the writes of a condition. The caller must grant `offset` to its request next.
    pub fn mark(&mut self, condition: &Condition<&[u8]>, offset: u64) {
        self.marks.mark(condition.writes(), offset, &self.watched.locked);
        self.granted_conditionally += u64::from(!counts_as_plain(condition));
    }

    /// Skips the next `count` offsets, which are never granted. The window must have room for them.
    pub fn skip(&mut self, count: u64, now: f64) {
        assert!(self.has_room(count));
        let first = self.next;
        self.next = first + count;
        self.record_times(first, now);
        self.rate.count(count, now);
    }

    /// Records that the tail has just moved up from `first`.
    fn record_times(&self, first: u64, now: f64) {
        self.times.with(|times| {
            times.record(first, now);
            times.history.record(self.next, now);
        });
    }

    /// Returns the window size that suits the recent grant rate.
    pub fn window(&mut self, now: f64) -> u64 {
        self.rate.count(0, now);
        self.window_at(self.rate)
    }

    fn window_at(&self, rate: Rate) -> u64 {
        let size = (rate.offsets_s * self.settings.window_s) as u64;
        let steady = self.settings.window_offsets_steady.min((rate.offsets_s * STEADY_S) as u64);
        size.max(self.window_min).max(steady).min(WINDOW_OFFSETS_MAX / 2)
    }

    fn keep(&mut self, granted: Grant) {
        if planted("answer-not-kept") {
            return;
        }
        let most = self.settings.answers_max;
        let client = self.client(granted.request);
        client.answers.insert(granted.request.sequence, granted);
        if client.answers.len() > most
            && let Some((&first, _)) = client.answers.first_key_value()
        {
            client.prune(first + 1);
        }
    }

    fn client(&mut self, request: Request) -> &mut Client {
        self.clients.get(request.client, self.settings.clients_max)
    }

    /// Returns true if granting `count` more offsets would make a new reservation necessary.
    fn needs_reservation(&self, count: u64, now: f64) -> bool {
        let mut rate = self.rate;
        rate.count(count, now);
        let left = self.window_end.saturating_sub(self.next + count);
        !self.reserving && left <= self.window_at(rate) / 2
    }
}

impl Grants {
    /// Marks all writes of the next `count` tokens, unless a stream is paused or released, or
    /// `check_and_mark` fails. This then changes nothing and returns false.
    fn try_mark(
        &mut self,
        request: Request,
        condition: Option<Condition<&[u8]>>,
        streams: &TokenStreams,
        count: u64,
        now: f64,
    ) -> bool {
        let unlisted = condition.map(|condition| plain_writes(&condition, streams));
        let plain = unlisted.as_ref().unwrap_or(streams);
        if self.watched.released.find(request, streams).is_some()
            || self.watched.has_paused(plain)
            || condition.is_some_and(|condition| !self.check_and_mark(&condition, now))
        {
            return false;
        }
        self.plain.mark(plain, self.next + count);
        true
    }

    /// Marks a condition's writes at the next offset, if it holds, fits in the budget and is not
    /// watched. Otherwise this changes nothing and returns false, and Python handles the request.
    fn check_and_mark(&mut self, condition: &Condition<&[u8]>, now: f64) -> bool {
        let holds = (self.snapshot_needed(condition)..=self.next).contains(&condition.snapshot);
        let budget = self.budget;
        if !(holds && self.admits(condition, now)) || self.watched.matches(condition) {
            self.budget = budget;
            return false;
        }
        if !planted("granted-without-marks") {
            self.mark(condition, self.next);
        }
        true
    }

    /// Handles a relayed append; see `RelayHandler` in `sequencer/handlers/relay.py`.
    fn handle_relay(
        &mut self,
        append: &RelayAppend<'_>,
        message: &Message<'_>,
        now: f64,
        out: &mut Outbox,
    ) -> bool {
        let request = append.token_request.request;
        let Some(relayer) =
            self.relayer.as_ref().filter(|_| append.token_request.epoch == self.epoch)
        else {
            return false;
        };
        if relayer.state.with(|state| state.is_forgotten(request)) {
            return true;
        }
        if let Some(relayed) = relayer.state.with(|state| state.relayed(request)) {
            relayed.send(message.sender, request, self.epoch, out);
            return true;
        }
        let client = self.clients.known.get(&request.client);
        let is_new = client.is_none_or(|client| {
            request.sequence >= client.floor && !client.answers.contains_key(&request.sequence)
        });
        let eligible = is_new && self.has_room(1) && !self.needs_reservation(1, now);
        if !eligible || !relayer.may_send(append, self.next, now) {
            return false;
        }
        let streams = streams_of_entry(append.entry);
        if !self.try_mark(request, append.condition, &streams, 1, now) {
            return false;
        }
        self.record_request(&append.token_request, now);
        let granted = self.grant(request, 1, streams, message.sender, now);
        if !self.reserving {
            self.rate.count(0, now);
        }
        let relayer = self.relayer.as_ref().expect("checked above");
        relayer.send(append, &granted, message, now, out);
        true
    }
}

impl FastPathHandler for Grants {
    fn has_kind(&self, kind: u8) -> bool {
        GetToken::KINDS.contains(&kind) || RelayAppend::KINDS.contains(&kind)
    }

    fn share_with_thread(&self, pause: &Pause) {
        self.reports.share_with_thread(Some(pause));
        self.times.share_with_thread(Some(pause));
        if let Some(relayer) = &self.relayer {
            relayer.state.share_with_thread(Some(pause));
        }
    }

    /// Answers a token request that needs no other action. The caller must ensure that no request
    /// is waiting in Python.
    fn handle(&mut self, message: &Message<'_>, now: f64, out: &mut Outbox) -> bool {
        if let Some(append) = RelayAppend::read(message.head, message.body) {
            return self.handle_relay(&append, message, now, out);
        }
        let Some((token_request, condition, streams)) = GetToken::read(message.head, message.body)
        else {
            return false;
        };
        if token_request.epoch != self.epoch
            || !(1..=TOKENS_PER_REQUEST_MAX).contains(&token_request.count)
        {
            return false;
        }
        let request = token_request.request;
        let client = self.clients.known.get(&request.client);
        let known = client.and_then(|client| client.answers.get(&request.sequence)).copied();
        let is_forgotten = client.is_some_and(|client| request.sequence < client.floor);
        let wanted = if known.is_some() { 0 } else { token_request.count };
        if (known.is_none() && is_forgotten)
            || !self.has_room(wanted)
            || self.needs_reservation(wanted, now)
        {
            return false;
        }
        let granted = match known {
            Some(known) => {
                self.client(request);
                known
            }
            None => {
                // Rule `checked-at-grant`: there is no cached grant, and nothing else can prevent
                // this one.
                if !self.try_mark(request, condition, &streams, token_request.count, now) {
                    return false;
                }
                self.record_request(&token_request, now);
                self.grant(request, token_request.count, streams, message.sender, now)
            }
        };
        // Update the rate, as `TokenHandler.reserve` does after each request.
        if !self.reserving {
            self.rate.count(0, now);
        }
        granted.send(message.sender, out);
        true
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::*;
    use crate::link::frame;

    const SETTINGS: Settings = Settings {
        window_s: 0.1,
        window_offsets_min: 8,
        window_offsets_steady: 0,
        clients_max: 2,
        answers_max: 4,
        written_hashes_max: 4,
    };

    fn grants(first: u64, window_end: u64) -> Grants {
        Grants::new(3, first, window_end, SETTINGS, Shared::default(), Shared::default())
    }

    fn get(client: u8, sequence: u64, count: u64) -> GetToken {
        let request = Request { client: [client; 16], sequence };
        GetToken { request, epoch: 3, count, ..GetToken::default() }
    }

    /// Handles a request and returns its grant, or None if the fast path declined it.
    fn ask(at: &mut Grants, token_request: GetToken, now: f64) -> Option<Grant> {
        let (peer, mut out) = (SocketAddr::from(([127, 0, 0, 1], 1)), Outbox::new([1; 8], 1200));
        token_request.send(None, None, peer, &mut out);
        let data = out.take().remove(0).to_vec();
        let frame = frame::take(&data).unwrap().0;
        let message = Message::new(&frame.head, frame.payload, peer);
        let before = format!("{at:?}");
        if !at.handle(&message, now, &mut out) {
            assert!(out.is_empty() && format!("{at:?}") == before, "refused, and yet changed");
            return None;
        }
        let data = out.take().remove(0).to_vec();
        let frame = frame::take(&data).unwrap().0;
        Grant::read(&frame.head, frame.payload)
    }

    #[test]
    fn each_offset_is_granted_once_and_a_repeated_request_gets_the_same() {
        let mut at = grants(10, 100);
        let found = [1, 2, 3].map(|n| ask(&mut at, get(1, n, n), 0.0).unwrap());
        assert_eq!(found.map(|grant| grant.offset), [10, 11, 13]);
        assert_eq!(ask(&mut at, get(1, 2, 2), 1.0), Some(found[1]));
        assert_eq!(at.next, 16);
    }

    #[test]
    fn unusual_requests_are_left_to_python() {
        let mut at = grants(10, 100);
        assert_eq!(ask(&mut at, GetToken { epoch: 2, ..get(1, 1, 1) }, 0.0), None);
        assert_eq!(ask(&mut at, get(1, 1, 0), 0.0), None);
        assert_eq!(ask(&mut at, get(1, 1, TOKENS_PER_REQUEST_MAX + 1), 0.0), None);
        assert!(ask(&mut at, GetToken { oldest: 5, ..get(1, 5, 1) }, 0.0).is_some());
        assert_eq!(ask(&mut at, get(1, 4, 1), 0.0), None, "too old");
    }

    #[test]
    fn half_a_window_falls_back_to_python_until_it_reserves() {
        let mut at = grants(0, 8);
        assert!(ask(&mut at, get(1, 1, 3), 0.0).is_some());
        assert_eq!(ask(&mut at, get(1, 2, 1), 0.0), None);
        at.reserving = true;
        assert!(ask(&mut at, get(1, 2, 5), 0.0).is_some());
        assert_eq!(ask(&mut at, get(1, 3, 1), 0.0), None, "nothing is left");
        assert_eq!(at.next, 8);
    }

    #[test]
    fn grants_are_cached_for_the_most_recent_clients() {
        let mut at = grants(0, 1000);
        for client in [1, 2, 1, 3] {
            assert!(ask(&mut at, get(client, 1, 1), 0.0).is_some());
        }
        assert_eq!(at.next, 3);
        let of =
            |at: &mut Grants, client| at.cached_grant(get(client, 1, 1).request).map(|g| g.offset);
        assert_eq!([of(&mut at, 1), of(&mut at, 3), of(&mut at, 2)], [Some(0), Some(2), None]);
        for sequence in 2..=6 {
            assert!(ask(&mut at, get(3, sequence, 1), 0.0).is_some());
        }
        assert!(at.is_forgotten(get(3, 2, 1).request) && !at.is_forgotten(get(3, 3, 1).request));
    }
}
