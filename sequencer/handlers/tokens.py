"""Tokens: which offsets are granted to whom, from a window that Paxos has chosen.

Pure. `Grants` keeps what was granted, and the rate; `TokenHandler` decides who has to wait or is
rejected, and when more has to be reserved. One desk serves one epoch in the one process that
activated it; it lives in memory only, so a restarted process can never grant from it. Source:
CORFU, NSDI 2012, section 3.4 (the sequencer); the window makes its counter safe to lose.
"""

from __future__ import annotations

import math
from collections import OrderedDict, deque
from typing import TYPE_CHECKING

from msgspec import Struct, field

from corfu.config import WINDOW_OFFSETS_MAX
from corfu.layout import Layout
from corfu.messages import (
    RELAY_OFFSETS_MAX,
    Deliver,
    GetTail,
    GetToken,
    Grant,
    Rejected,
    Rejection,
    RelayAppend,
    Relayed,
)
from corfu.sequencer.settings import STEADY_S, TOKENS_PER_REQUEST_MAX, SequencerSettings
from corfu.sequencer.units.planner import NO_OUTAGE
from corfu.types import Address, Epoch, Incarnation, Offset, RequestId

if TYPE_CHECKING:
    from corfu.fastpath._native import FastPathHandler


# When offsets were granted, roughly: samples of the tail, from which the age of a hole follows.
#
# Pure; the twin of `corfu/fastpath/src/sequencer/grant_times.rs`. Bounded: when there are too many, they stay at
# twice the distance in time. A leader closes what is a second old, so there are many only while a
# chain cannot be reached; how old its holes are then matters less to the millisecond.

SAMPLES_MAX = 256
"""Most samples kept, and told in one answer."""

_APART_S = 0.01


class GrantTimes:
    """Samples of one leader's tail, ascending in tail and in time."""

    def __init__(self) -> None:
        self._samples: list[tuple[float, Offset]] = []
        self._apart_s = _APART_S

    def record(self, tail: Offset, now: float) -> None:
        """Note the tail before a grant: what lies at or above it is granted from now on."""
        samples = self._samples
        if samples:
            at, last = samples[-1]
            # The earlier of two samples that are close is kept: ages are rather too high.
            if tail <= last or now - at < self._apart_s:
                return
        samples.append((now, tail))
        if len(samples) > SAMPLES_MAX:
            self._thin()

    def _thin(self) -> None:
        """Keep at most half of the samples, evenly apart in time."""
        while len(self._samples) > SAMPLES_MAX // 2:
            self._apart_s *= 2
            # The first one stays: all below it is older than this leader can tell.
            kept = self._samples[:1]
            for sample in self._samples[1:]:
                if sample[0] - kept[-1][0] >= self._apart_s:
                    kept.append(sample)
            self._samples = kept

    def forget_below(self, closed_until: Offset) -> None:
        """Forget what tells only of offsets that are closed."""
        samples = self._samples
        needed = 0
        while needed + 1 < len(samples) and samples[needed + 1][1] <= closed_until:
            needed += 1
        del samples[:needed]
        if len(samples) <= SAMPLES_MAX // 4:
            self._apart_s = max(_APART_S, self._apart_s / 2)

    def samples(self, now: float) -> list[tuple[Offset, int]]:
        """Return the samples: each tail, and how many milliseconds ago it was that."""
        return [(tail, max(0, round((now - at) * 1000))) for at, tail in self._samples]


# What clients report of their writes. Pure; the twin of `corfu/fastpath/src/sequencer/write_reports.rs`.

_KEPT_S = 10.0
_SLOW_MAX = 256
_USED_HALVED_AT = 20_000


class MedianWriteLatency:
    """How long the writes of a client take in the middle, as each says every few seconds."""

    def __init__(self) -> None:
        self._reports: deque[tuple[float, int]] = deque(maxlen=_SLOW_MAX)

    def add(self, write_p50_us: int, now: float) -> None:
        """Take what a client says of its newest writes."""
        self._reports.append((now, write_p50_us))

    def usual_us(self, now: float) -> int:
        """Return the median over all that clients said in the last seconds; 0: nothing."""
        lately = sorted(p50_us for at, p50_us in self._reports if now - at <= _KEPT_S)
        return lately[len(lately) // 2] if lately else 0


class WriteReports:
    """What clients report of their writes: how slow, and how many tokens ended as junk."""

    def __init__(self) -> None:
        # Falling: what is followed by something slower can never be the slowest again.
        self._slow: deque[tuple[float, int]] = deque(maxlen=_SLOW_MAX)
        self._used = 0
        self._lost = 0

    def add(self, write_p99_us: int, tokens_lost: int, tokens_used: int, now: float) -> None:
        """Take the report that a token request carries."""
        slow = self._slow
        if write_p99_us:
            while slow and slow[-1][1] <= write_p99_us:
                slow.pop()
            slow.append((now, write_p99_us))
        if tokens_used:
            self._used += tokens_used
            self._lost += min(tokens_lost, tokens_used)
        if self._used > _USED_HALVED_AT:
            self._used //= 2
            self._lost //= 2

    def p99_us(self, now: float) -> int:
        """Return the slowest p99 that was reported in the last seconds: a reader waits for all."""
        while self._slow and now - self._slow[0][0] > _KEPT_S:
            self._slow.popleft()
        return self._slow[0][1] if self._slow else 0

    def lost_permille(self) -> int:
        """Return how many of a thousand tokens were lost to junk, of the last ten thousand."""
        return 1000 * self._lost // self._used if self._used else 0


# What was granted in one epoch, and to whom: the part of the token desk that each request needs.
#
# Pure; the twin of `corfu/fastpath/src/sequencer/grants.rs`, which also answers plain requests by itself.
# `_native` and this module have the same four classes, so that either can be used as a module.

_RATE_WEIGHT = 0.3
_RATE_PERIOD_S = 0.1


GrantFields = tuple[Offset, int, Offset, int, int]
"""What a Grant says, but for whom and in which epoch: offset, count, window end, p99, permille."""


class _Client(Struct):
    """The answers kept for one client, ascending; requests below `floor` are too old."""

    floor: int = 0
    answers: dict[int, GrantFields] = field(default_factory=dict)

    def keep(self, sequence: int, granted: GrantFields) -> None:
        answers = self.answers
        is_last = not answers or next(reversed(answers)) < sequence
        answers[sequence] = granted
        # Given out of turn, as happens to who waited for a window.
        if not is_last:
            self.answers = dict(sorted(answers.items()))

    def prune(self, floor: int) -> None:
        self.floor = max(self.floor, floor)
        answers = self.answers
        while answers and (first := next(iter(answers))) < self.floor:
            del answers[first]


class _Rate:
    """How many offsets a second are granted of late."""

    def __init__(self) -> None:
        self.offsets_s = 0.0
        self._counted = 0
        self._since: float | None = None

    def count(self, granted: int, now: float) -> None:
        if self._since is None:
            self._since = now
        self._counted += granted
        passed = now - self._since
        if passed >= _RATE_PERIOD_S:
            self.offsets_s += _RATE_WEIGHT * (self._counted / passed - self.offsets_s)
            self._counted, self._since = 0, now


class Grants:
    """Each offset is granted once, in ascending order; each request has one answer.

    Attributes:
        epoch: The only epoch in which these grants are good.
        next: The first offset not yet granted.
        window_end: Nothing at or above it is granted.
        reserving: A longer window is on its way.
        window_min: No window is to be shorter, however low the rate.
    """

    def __init__(
        self,
        epoch: Epoch,
        first: Offset,
        window_end: Offset,
        settings: SequencerSettings,
        reports: WriteReports,
        times: GrantTimes,
    ) -> None:
        self.epoch = epoch
        self.next = first
        self.window_end = window_end
        self.reserving = False
        self.window_min = settings.window_offsets_min
        self._settings = settings
        self._reports = reports
        self._times = times
        self._clients: OrderedDict[Incarnation, _Client] = OrderedDict()
        self._rate = _Rate()

    def handler(self) -> FastPathHandler | None:
        """Always None: only the compiled twin has a role."""
        return None

    def enable_relay(self, relay_state: RelayState, chains: list[list[Address]]) -> None:
        """Do nothing: only the role of the compiled twin sends entries on."""

    def cached_grant(self, request: RequestId) -> GrantFields | None:
        """Return what a request was answered, as long as that is kept."""
        return self._client(request.client).answers.get(request.sequence)

    def is_forgotten(self, request: RequestId) -> bool:
        """Tell whether a request is so old that its answer, if there was one, is not kept."""
        return request.sequence < self._client(request.client).floor

    def record_request(self, request: GetToken, now: float) -> None:
        """Take what a new request says of its client's writes and of the answers it still needs."""
        self._reports.add(request.write_p99_us, request.tokens_lost, request.tokens_used, now)
        client, sequence = request.request
        self._client(client).prune(min(request.oldest, sequence))

    def has_room(self, count: int) -> bool:
        """Tell whether the window has so many offsets left."""
        return self.next + count <= self.window_end

    def grant(self, request: RequestId, count: int, now: float) -> GrantFields:
        """Grant the next offsets, for which there must be room."""
        assert self.has_room(count)
        first = self.next
        self._times.record(first, now)
        self.next = Offset(first + count)
        self._rate.count(count, now)
        reports = self._reports
        granted = (first, count, self.window_end, reports.p99_us(now), reports.lost_permille())
        self._keep(request, granted)
        return granted

    def skip(self, count: int, now: float) -> None:
        """Grant the next offsets to nobody, ever; there must be room for them."""
        assert self.has_room(count)
        self._times.record(self.next, now)
        self.next = Offset(self.next + count)
        self._rate.count(count, now)

    def window(self, now: float) -> int:
        """Return how many offsets a window should have, at the rate of late."""
        self._rate.count(0, now)
        rate = self._rate.offsets_s
        steady = min(int(rate * STEADY_S), self._settings.window_offsets_steady)
        size = max(self.window_min, int(rate * self._settings.window_s), steady)
        return min(size, WINDOW_OFFSETS_MAX // 2)

    def _keep(self, request: RequestId, granted: GrantFields) -> None:
        client = self._client(request.client)
        client.keep(request.sequence, granted)
        if len(client.answers) > self._settings.answers_max:
            client.prune(next(iter(client.answers)) + 1)

    def _client(self, incarnation: Incarnation) -> _Client:
        client = self._clients.get(incarnation)
        if client is None:
            client = self._clients[incarnation] = _Client()
            # A client forgotten here may be granted twice for one request. The second grant has
            # offsets of its own: it is a hole, never two owners of one offset.
            if len(self._clients) > self._settings.clients_max:
                self._clients.popitem(last=False)
        else:
            self._clients.move_to_end(incarnation)
        return client


__all__ = ["GrantFields", "GrantTimes", "Grants", "RelayState", "WriteReports"]


class TokenReply(Struct, frozen=True):
    """A reply that is due, and to whom."""

    to: Address
    message: Grant | Rejected | Relayed | Deliver


class TokenHandler:
    """Grants each offset of the window once, in ascending order.

    While chains take no appends their offsets are passed over: nobody gets them, in this epoch or
    later. They stay unwritten until the leader fills them with junk.
    """

    def __init__(self, grants: Grants, settings: SequencerSettings) -> None:
        """Make a desk for the epoch and the window of `grants`, which it alone uses."""
        self.grants = grants
        self.epoch: Epoch = grants.epoch
        """The epoch it grants in."""
        self._first = grants.next
        self._passed_over = 0
        self._fast_handler = grants.handler()
        self._settings = settings
        self._waiting: OrderedDict[RequestId, tuple[GetToken, Address, float]] = OrderedDict()
        self._wanted = 0
        self._ran_out = False
        self.outage = NO_OUTAGE
        """Which chains take no appends."""

    @property
    def next(self) -> Offset:
        """The first offset not yet granted."""
        return self.grants.next

    @property
    def issued(self) -> int:
        """How many offsets somebody got."""
        return self.next - self._first - self._passed_over

    @property
    def window_end(self) -> Offset:
        """Nothing at or above it is granted."""
        return self.grants.window_end

    def active_handler(self) -> FastPathHandler | None:
        """Return what answers plain requests by itself; None: all have to be asked here."""
        return None if self._waiting or self.outage.chains else self._fast_handler

    def handle(
        self, request: GetToken, sender: Address, now: float, *, paused: bool
    ) -> list[TokenReply]:
        """Take a request; returns the answers that are due, perhaps none yet.

        Args:
            request: What is asked.
            sender: Who asks.
            now: The time.
            paused: A new layout is pending: nothing is granted, the request waits.
        """
        if not 1 <= request.count <= TOKENS_PER_REQUEST_MAX:
            return [self._reject(request, sender, Rejection.MALFORMED, "count")]
        # A token is good in its own epoch only.
        if request.epoch != self.epoch:
            return [self._reject(request, sender, Rejection.WRONG_EPOCH, "")]
        grants = self.grants
        known = grants.cached_grant(request.request)
        if known is not None:
            return [self._answer(request, sender, known)]
        if grants.is_forgotten(request.request):
            # A second grant would be a hole that nobody fills; so would the first, for one that
            # waits still while its client has given it up.
            waiting = self._waiting.pop(request.request, None)
            if waiting is not None:
                self._wanted -= waiting[0].count
            return [self._reject(request, sender, Rejection.TOO_OLD, "")]
        if request.request in self._waiting:
            return []
        if self.outage.is_total and not paused:
            return [self._reject_for_outage(request, sender)]
        grants.record_request(request, now)
        if not self._waiting and not paused and self._has_room(request.count):
            return [self._grant(request, sender, now)]
        if len(self._waiting) >= self._settings.waiting_max:
            return [self._reject(request, sender, Rejection.BUSY, "too many wait")]
        # The window ran out while the next one was still being chosen.
        self._ran_out = self._ran_out or (grants.reserving and not paused)
        self._waiting[request.request] = (request, sender, now + self._settings.waiting_s)
        self._wanted += request.count
        return [] if paused else self.serve(now)

    def serve(self, now: float) -> list[TokenReply]:
        """Grant to who waits, in the order they came, while the window lasts."""
        answers: list[TokenReply] = []
        while self._waiting:
            request, sender, until = next(iter(self._waiting.values()))
            if now > until:
                answers.append(self._reject(request, sender, Rejection.BUSY, "no window in time"))
            elif self.outage.is_total:
                answers.append(self._reject_for_outage(request, sender))
            elif self._has_room(request.count):
                answers.append(self._grant(request, sender, now))
            else:
                break
            self._waiting.popitem(last=False)
            self._wanted -= request.count
        return answers

    @property
    def deadline(self) -> float | None:
        """When the first who waits is told to come back."""
        return next(iter(self._waiting.values()))[2] if self._waiting else None

    def reserve(self, now: float) -> Offset | None:
        """Return the window end to be chosen next, None if enough is left or one is under way.

        Ahead of need: at half a window, so that no client waits for the reserve.
        """
        grants = self.grants
        if grants.reserving:
            return None
        # What is passed over before the next grant is no room for it.
        size = grants.window(now) + self.outage.chain_count
        left = grants.window_end - grants.next
        if left - self._wanted > size // 2:
            return None
        grants.reserving = True
        if self._ran_out:
            # The rate is only what the window let through: it says nothing of what is wanted, and
            # windows would stay as short as they are.
            size = min(2 * size, WINDOW_OFFSETS_MAX // 2)
            grants.window_min = size
        else:
            shorter = grants.window_min - grants.window_min // 8
            grants.window_min = max(self._settings.window_offsets_min, shorter)
        self._ran_out = False
        wanted = grants.next + self._wanted + size
        return Offset(max(grants.window_end, min(wanted, grants.window_end + WINDOW_OFFSETS_MAX)))

    def reserved(self, until: Offset | None, now: float) -> list[TokenReply]:
        """Note how a reserve ended: applied with success up to `until`, or None."""
        self.grants.reserving = False
        # Only the applied result counts: a reserve that was chosen after an intent is rejected
        # by the state machine, and its offsets belong to the next epoch.
        if until is None:
            return []
        self.grants.window_end = max(self.grants.window_end, until)
        return self.serve(now)

    def stop(self) -> None:
        """Grant no more; who waits goes on waiting."""
        self.grants.window_end = self.grants.next

    def close(self) -> list[Address]:
        """Drop all who wait; the desk grants no more."""
        self.stop()
        waiting = [sender for _, sender, _ in self._waiting.values()]
        self._waiting.clear()
        return waiting

    def waiting(self) -> list[tuple[GetToken, Address]]:
        """Return who waits."""
        return [(request, sender) for request, sender, _ in self._waiting.values()]

    def _has_room(self, count: int) -> bool:
        return self.grants.has_room(self.outage.next_range(self.next, count).end - self.next)

    def _grant(self, request: GetToken, sender: Address, now: float) -> TokenReply:
        offsets = self.outage.next_range(self.next, request.count)
        if offsets.start > self.next:
            self._passed_over += offsets.start - self.next
            self.grants.skip(offsets.start - self.next, now)
        # Fewer than were asked for, if a chain that takes none comes between: who gets them asks
        # again for the others.
        granted = self.grants.grant(request.request, offsets.end - offsets.start, now)
        return self._answer(request, sender, granted)

    def _answer(self, request: GetToken, sender: Address, granted: GrantFields) -> TokenReply:
        return TokenReply(sender, Grant(request.request, self.epoch, *granted))

    def _reject_for_outage(self, request: GetToken, sender: Address) -> TokenReply:
        units = ", ".join(map(str, self.outage.missing))
        text = f"no chain takes appends; units that do not answer: {units}"
        return self._reject(request, sender, Rejection.NO_CHAINS, text)

    def _reject(
        self, request: GetToken, sender: Address, reason: Rejection, detail: str
    ) -> TokenReply:
        return TokenReply(sender, Rejected(request.request, self.epoch, reason, detail))


# Who waits to hear a confirmed tail, and for which round of heartbeats.


class WaitingTail(Struct, frozen=True):
    """One request, answered once `round` has confirmed the leader."""

    request: RequestId
    sender: Address
    round: int


class WaitingTails:
    """The requests for a confirmed tail that are not answered yet; at most `most`."""

    def __init__(self, most: int) -> None:
        self._most = most
        self._waiting: dict[RequestId, WaitingTail] = {}

    def __bool__(self) -> bool:
        return bool(self._waiting)

    def add(self, request: RequestId, sender: Address, current_round: int) -> bool:
        """Let a request wait for the round after the current one; False: too many wait."""
        if request in self._waiting:
            # Sent again: the round that it waits for is later than the first copy, which is
            # enough.
            return True
        if len(self._waiting) >= self._most:
            return False
        # A round begun before the request came proves nothing: a successor may have been
        # activated, and have completed appends, between that round and the request.
        self._waiting[request] = WaitingTail(request, sender, current_round + 1)
        return True

    def confirmed(self, round_: int) -> list[WaitingTail]:
        """Return who waits no more now that `round_` has confirmed the leader, and forget them."""
        ready = [waiting for waiting in self._waiting.values() if waiting.round <= round_]
        for waiting in ready:
            del self._waiting[waiting.request]
        return ready

    def clear(self) -> list[WaitingTail]:
        """Return all who wait, and forget them."""
        waiting = list(self._waiting.values())
        self._waiting.clear()
        return waiting


# Who looks for a leader while there is none: told as soon as there is one, and not asked to come
# again and again, which would also be in the way of those who elect it.

LEADER_WAIT_S = 0.25
"""So long a request waits for a leader: a client asks another replica after 0.4 s."""


class LeaderWaiter(Struct, frozen=True):
    """A question for the leader, and who asked it."""

    message: GetToken | RelayAppend | GetTail
    sender: Address
    until: float


class LeaderWaiters:
    """Who waits for a leader; at most `most`."""

    def __init__(self, most: int) -> None:
        self._most = most
        self._waiting: dict[RequestId, LeaderWaiter] = {}

    @property
    def deadline(self) -> float | None:
        """When the first one is to be told that there is none; None: nobody waits."""
        return next((waiter.until for waiter in self._waiting.values()), None)

    def add(self, message: GetToken | RelayAppend | GetTail, sender: Address, now: float) -> bool:
        """Let somebody wait; False: too many do."""
        if message.request in self._waiting:
            return True
        if len(self._waiting) >= self._most:
            return False
        self._waiting[message.request] = LeaderWaiter(message, sender, now + LEADER_WAIT_S)
        return True

    def take(self, now: float = math.inf) -> list[LeaderWaiter]:
        """Return those who have waited long enough by `now`, and forget them; without it, all."""
        ready = [waiter for waiter in self._waiting.values() if waiter.until <= now]
        for waiter in ready:
            del self._waiting[waiter.message.request]
        return ready


# Carried entries: a leader grants an offset, and sends the entry on in its client's name.
#
# That saves a client half a round trip, and costs a leader several times what a token does: so it
# does it for small entries only, and for few.
#
# Rule `relayed-once`: an entry leaves with the first answer to its question, or never. So what was
# answered is kept for each client as long as the epoch lasts; who finds no room any more is only
# granted tokens. A client uses the id of a `RelayAppend` for nothing else.

_CLIENTS_MAX = 1 << 16

_BYTES_S = 8 << 20
"""So many bytes a second leave here in clients' names. A leader that did more would become the
place through which all entries go."""

_BURST_BYTES = _BYTES_S // 8

RelayedFields = tuple[Offset, Offset, int, int]
"""What a Carried says, but for whom and in which epoch: offset, window end, p99, permille."""


class RelayState:
    """What was sent on for whom, and how much more may be, in one epoch.

    The twin of `corfu/fastpath/src/sequencer/relay.rs`.
    """

    def __init__(self, now: float) -> None:
        self._last: dict[Incarnation, tuple[int, RelayedFields | None]] = {}
        self._bytes_left = float(_BURST_BYTES)
        self._counted_at = now

    def last(self, client: Incarnation) -> tuple[int, RelayedFields | None] | None:
        """Return a client's newest request, and what it was answered if the entry was sent on.

        Else it was not, and never will be.
        """
        return self._last.get(client)

    def has_room(self, client: Incarnation) -> bool:
        """Tell whether a client's newest request can be noted."""
        return len(self._last) < _CLIENTS_MAX or client in self._last

    def record(self, request: RequestId, relayed: RelayedFields | None) -> None:
        """Note a client's newest request."""
        self._last[request.client] = request.sequence, relayed

    def try_consume(self, size: int, now: float) -> bool:
        """Tell whether so many bytes may leave now, and count them."""
        earned = (now - self._counted_at) * _BYTES_S
        self._bytes_left = min(_BURST_BYTES, self._bytes_left + earned)
        self._counted_at = now
        if size > self._bytes_left:
            return False
        self._bytes_left -= size
        return True


_REQUEST_BYTES = 120
_ANSWER_BYTES = 100
"""What a request has beside its entry, at least, and what its client gets of the leader and of each
unit, at most. All of that is no more than three times what came in the client's name (rule
`three-times-at-most`)."""


class RelayHandler:
    """Takes entries with the question for their offset. One serves one epoch, beside its desk."""

    def __init__(
        self, token_handler: TokenHandler, layout: Layout, relay_state: RelayState
    ) -> None:
        """Make one that grants what `token_handler` does, in the epoch of `layout`."""
        self._token_handler = token_handler
        self._layout = layout
        self._carries = relay_state
        chains = [
            [layout.unit(id_).address for id_ in chain] for chain in layout.open_segment.chains
        ]
        token_handler.grants.enable_relay(relay_state, chains)

    def handle(
        self, message: RelayAppend, sender: Address, now: float, *, paused: bool
    ) -> list[TokenReply]:
        """Take a request; return what is to be sent, perhaps nothing yet.

        Args:
            message: What is asked.
            sender: Who asks.
            now: The time.
            paused: As for `TokenHandler.handle`.
        """
        relay_state, request = self._carries, message.request
        last = relay_state.last(request.client)
        if last is not None and request.sequence < last[0]:
            # Its client waits for it no more.
            return []
        is_first = last is None or request.sequence > last[0]
        if last is not None and not is_first and last[1] is not None:
            return [TokenReply(sender, Relayed(request, self._token_handler.epoch, *last[1]))]
        may_relay = is_first and relay_state.has_room(request.client)
        if may_relay:
            # From now on it leaves with this very answer, or never.
            relay_state.record(request, None)
        reports = (message.oldest, message.write_p99_us, message.tokens_lost, message.tokens_used)
        asked = GetToken(request, message.epoch, 1, *reports)
        answers = self._token_handler.handle(asked, sender, now, paused=paused)
        grant = answers[0].message if answers else None
        if not (may_relay and isinstance(grant, Grant)):
            return answers
        chain = self._layout.chain_of(grant.offset)
        if not (
            message.offset <= grant.offset < message.offset + RELAY_OFFSETS_MAX
            and (1 + len(chain)) * _ANSWER_BYTES <= 3 * (_REQUEST_BYTES + len(message.entry))
            and relay_state.try_consume(len(chain) * len(message.entry), now)
        ):
            return answers
        relayed = grant.offset, grant.window_end, grant.write_p99_us, grant.lost_permille
        relay_state.record(request, relayed)
        entry = Deliver(
            request,
            grant.epoch,
            grant.offset,
            message.entry_id,
            grant.window_end,
            sender,
            message.entry,
        )
        # The entry first: what the client waits for longest is the answer of the last unit.
        return [
            *(TokenReply(unit.address, entry) for unit in chain),
            TokenReply(sender, Relayed(request, grant.epoch, *relayed)),
        ]
