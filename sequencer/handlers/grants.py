"""The leader's record of the offsets that it has granted and the appends that it has relayed.

No I/O. This module is the Python fallback for the fast path's classes of the same names.
"""

from __future__ import annotations

import struct
from collections import OrderedDict, deque
from contextlib import nullcontext
from typing import TYPE_CHECKING

from msgspec import Struct, field

from corfu.config import WINDOW_OFFSETS_MAX
from corfu.formats.conditions import RowHashes
from corfu.formats.token_streams import (
    TokenStreams,
)
from corfu.messages import GetToken, GetTokenIf
from corfu.sequencer.settings import STEADY_S, SequencerSettings
from corfu.types import Address, Epoch, Incarnation, Offset, RequestId, StreamId

from .conditions import ConditionBudget, PlainMarks, ReleasedStreams, WriteMarks, counts_as_plain
from .open_tokens import OpenGrant, OpenTokens
from .tail_history import TailHistory

if TYPE_CHECKING:
    from corfu.fastpath._native import FastPathHandler

ConcurrentSection = nullcontext
"""The fallback has no second thread that a use of this state could pause."""


# Approximate grant times: samples of the tail, from which the age of a hole is estimated.
#
# Python fallback for the fast path's `grant_times.rs`. When there are too many samples, their
# spacing doubles. A leader closes offsets after a second, so samples pile up only while a chain is
# unreachable, when millisecond precision matters little.

SAMPLES_MAX = 256
"""Maximum number of samples kept, and sent in one reply."""

_APART_S = 0.01


class GrantTimes:
    """Samples of one leader's tail, ascending in both offset and time."""

    def __init__(self) -> None:
        self._samples: list[tuple[float, Offset]] = []
        self._apart_s = _APART_S
        self.history = TailHistory()
        """The tail after each grant. Unlike the samples, it also covers closed offsets."""

    def record(self, tail: Offset, now: float) -> None:
        """Sample the tail before a grant: offsets at or above it are granted from `now` on."""
        samples = self._samples
        if samples:
            at, last = samples[-1]
            # Of two close samples keep the earlier one, so that ages are overestimated.
            if tail <= last or now - at < self._apart_s:
                return
        samples.append((now, tail))
        if len(samples) > SAMPLES_MAX:
            self._thin()

    def _thin(self) -> None:
        """Keep at most half of the samples, evenly spaced in time."""
        while len(self._samples) > SAMPLES_MAX // 2:
            self._apart_s *= 2
            # Keep the first sample: all offsets below it are older than this leader can know.
            kept = self._samples[:1]
            for sample in self._samples[1:]:
                if sample[0] - kept[-1][0] >= self._apart_s:
                    kept.append(sample)
            self._samples = kept

    def forget_below(self, closed_until: Offset) -> None:
        """Drop the samples that cover only closed offsets."""
        samples = self._samples
        needed = 0
        while needed + 1 < len(samples) and samples[needed + 1][1] <= closed_until:
            needed += 1
        del samples[:needed]
        if len(samples) <= SAMPLES_MAX // 4:
            self._apart_s = max(_APART_S, self._apart_s / 2)

    def samples(self, now: float) -> list[tuple[Offset, int]]:
        """Return each sampled tail with its age in milliseconds."""
        return [(tail, max(0, round((now - at) * 1000))) for at, tail in self._samples]

    def past_tails(self) -> list[tuple[float, Offset]]:
        """Return the samples of `history`."""
        return list(self.history.samples)


# Write statistics reported by clients. `WriteReports` is the Python fallback for the fast path's
# `write_reports.rs`.

_KEPT_S = 10.0
_SLOW_MAX = 256
_USED_HALVED_AT = 20_000


class MedianWriteLatency:
    """The median write latencies that clients report every few seconds."""

    def __init__(self) -> None:
        self._reports: deque[tuple[float, int]] = deque(maxlen=_SLOW_MAX)

    def add(self, write_p50_us: int, now: float) -> None:
        """Record a client's median latency of its recent writes."""
        self._reports.append((now, write_p50_us))

    def usual_us(self, now: float) -> int:
        """Return the median of the last seconds' reports; 0 if there are none."""
        lately = sorted(p50_us for at, p50_us in self._reports if now - at <= _KEPT_S)
        return lately[len(lately) // 2] if lately else 0


class WriteReports:
    """Clients' reports of their p99 write latency, and of tokens that ended as junk."""

    def __init__(self) -> None:
        # Descending: a report followed by a slower one can never be the maximum again.
        self._slow: deque[tuple[float, int]] = deque(maxlen=_SLOW_MAX)
        self._used = 0
        self._lost = 0

    def add(self, write_p99_us: int, tokens_lost: int, tokens_used: int, now: float) -> None:
        """Record the report that a token request carries."""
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
        """Return the highest p99 of the last seconds, since a reader waits for all writers."""
        while self._slow and now - self._slow[0][0] > _KEPT_S:
            self._slow.popleft()
        return self._slow[0][1] if self._slow else 0

    def lost_permille(self) -> int:
        """Return the tokens lost to junk per thousand, over about the last ten thousand."""
        return 1000 * self._lost // self._used if self._used else 0


# The grants of one epoch: the part of the token handler that every request needs.
#
# Python fallback for the fast path's `grants.rs`, which also answers common requests without
# Python. `_native` and this module define the same four classes, so either module can be used.

_RATE_WEIGHT = 0.3
_RATE_PERIOD_S = 0.1


GrantFields = tuple[Offset, int, Offset, int, int]
"""The fields of a Grant after request and epoch: offset, count, window end, p99, permille."""


class _Client(Struct):
    """The cached grants of one client, ascending. Requests below `floor` are too old."""

    floor: int = 0
    answers: dict[int, GrantFields] = field(default_factory=dict)

    def keep(self, sequence: int, granted: GrantFields) -> None:
        answers = self.answers
        is_last = not answers or next(reversed(answers)) < sequence
        answers[sequence] = granted
        # Granted out of order, which happens to requests that waited for a window.
        if not is_last:
            self.answers = dict(sorted(answers.items()))

    def prune(self, floor: int) -> None:
        self.floor = max(self.floor, floor)
        answers = self.answers
        while answers and (first := next(iter(answers))) < self.floor:
            del answers[first]


class _Rate:
    """A moving average of the offsets granted per second."""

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
    """Grants each offset once, in ascending order, and caches one grant per request.

    It also owns the write marks of conditional appends, so the fast path and `TokenHandler` check
    and update the same marks.

    Attributes:
        epoch: The only epoch in which these grants are valid.
        next: The first offset not yet granted.
        window_end: No offset at or above it is granted.
        reserving: Whether an extension of the window is being proposed.
        window_min: The minimum window size, however low the rate is.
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
        self._open = OpenTokens()
        self._marks = WriteMarks(first, settings.written_hashes_max)
        self._plain = PlainMarks(settings.written_hashes_max)
        self._budget = ConditionBudget()
        self._locked: set[int] = set()
        self._dropped: set[int] = set()
        self._released = ReleasedStreams()
        self._granted = self._granted_conditionally = 0

    def handler(self) -> FastPathHandler | None:
        """Return None, since only the Rust implementation has a fast-path handler."""
        return None

    def enable_relay(self, relay_state: RelayState, chains: list[list[Address]]) -> None:
        """Do nothing, since only the Rust implementation relays entries by itself."""

    def cached_grant(self, request: RequestId) -> GrantFields | None:
        """Return the cached grant of a request; None if there is none."""
        return self._client(request.client).answers.get(request.sequence)

    def is_forgotten(self, request: RequestId) -> bool:
        """Return True if a request is so old that its grant, if any, is no longer cached."""
        return request.sequence < self._client(request.client).floor

    def record_request(self, request: GetToken, now: float) -> None:
        """Record a new request's write statistics, and drop grants its client no longer needs."""
        self._reports.add(request.write_p99_us, request.tokens_lost, request.tokens_used, now)
        client, sequence = request.request
        self._client(client).prune(min(request.oldest, sequence))

    def has_room(self, count: int) -> bool:
        """Return True if the window has `count` offsets left."""
        return self.next + count <= self.window_end

    def grant(
        self, request: RequestId, count: int, streams: TokenStreams, sender: Address, now: float
    ) -> GrantFields:
        """Grant the next `count` offsets, which the window must have room for."""
        assert self.has_room(count)
        first = self.next
        self._times.record(first, now)
        self.next = Offset(first + count)
        self._times.history.record(self.next, now)
        self._open.add((first, self.next, streams, request.client, sender, now))
        self._granted += count
        self._rate.count(count, now)
        reports = self._reports
        granted = (first, count, self.window_end, reports.p99_us(now), reports.lost_permille())
        self._keep(request, granted)
        return granted

    def open_tokens(self, start: Offset, most: int) -> list[OpenGrant]:
        """Return the first `most` remembered grants that end above `start`."""
        return self._open.from_offset(start, most)

    def forget_below(self, closed_until: Offset) -> None:
        """Forget the streams and clients of closed offsets."""
        self._open.forget_below(closed_until)

    def watch_locked(self, added: list[int], removed: list[int]) -> None:
        """Change the hashes of locked rows. The fast path leaves their writes to Python."""
        self._locked.update(added)
        self._locked.difference_update(removed)

    def watch_paused(self, added: list[StreamId], removed: list[StreamId]) -> None:
        """Do nothing. The fast path leaves the plain writes of paused streams to Python."""

    def add_guarded(self, stream: StreamId, hashes: list[int]) -> None:
        """Make the reads of these hashes conflict with the plain tokens of a guarded stream."""
        self._plain.guarded.update(dict.fromkeys(hashes, stream))

    def streams_read(self, reads: list[int]) -> list[StreamId]:
        """Return the streams whose plain tokens conflict with these reads."""
        return self._plain.streams_read(reads)

    def mark_plain(self, streams: TokenStreams, end: Offset) -> None:
        """Record that the tokens that end at `end` may write any key of these streams."""
        self._plain.mark(streams, end)

    def watch_dropped(self, added: list[int]) -> None:
        """Add hashes of dropped tables. The fast path leaves their requests to Python."""
        self._dropped.update(added)

    def watch_released(self, streams: list[StreamId]) -> None:
        """Set the released streams and protected copies, whose requests Python must handle."""
        self._released.ids = set(streams)

    def find_released(self, request: RequestId, streams: TokenStreams) -> StreamId | None:
        """See `ReleasedStreams.find`."""
        return self._released.find(request, streams)

    def is_watched(self, request: GetTokenIf) -> bool:
        """Return True if a well-formed request writes a locked row, or uses a dropped table."""
        if not (self._locked or self._dropped):
            return False
        reads, writes = RowHashes.decode(request.reads, request.hashes)
        return not (self._locked.isdisjoint(writes) and self._dropped.isdisjoint(reads | writes))

    def admits(self, request: GetTokenIf, now: float) -> bool:
        """Deduct a well-formed request from the budget; return False if it does not fit."""
        plain_tokens = self._granted - self._granted_conditionally
        return counts_as_plain(request) or self._budget.admits(request, plain_tokens, now)

    def snapshot_needed(self, request: GetTokenIf) -> Offset:
        """Return the lowest snapshot at which the request's reads are certainly unchanged."""
        reads = struct.unpack_from(f">{request.reads}Q", request.hashes)
        return max(self._marks.snapshot_needed(request), self._plain.snapshot_needed(reads))

    def write_marks(self, hashes: list[int]) -> list[Offset]:
        """Return for each hash the lowest snapshot at which it is certainly unchanged."""
        marks = zip(hashes, self._marks.get(hashes), strict=True)
        return [max(mark, self._plain.snapshot_needed((each,))) for each, mark in marks]

    def mark(self, request: GetTokenIf, offset: Offset) -> None:
        """Record the writes of a request. The caller must grant `offset` to it next."""
        self._marks.mark(request, offset, self._locked)
        self._granted_conditionally += not counts_as_plain(request)

    def skip(self, count: int, now: float) -> None:
        """Skip the next `count` offsets permanently. The window must have room for them."""
        assert self.has_room(count)
        self._times.record(self.next, now)
        self.next = Offset(self.next + count)
        self._times.history.record(self.next, now)
        self._rate.count(count, now)

    def window(self, now: float) -> int:
        """Return the desired window size at the recent grant rate."""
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
            # An evicted client may be granted twice for one request. The second grant has its own
            # offsets, so the result is a hole, never two owners of one offset.
            if len(self._clients) > self._settings.clients_max:
                self._clients.popitem(last=False)
        else:
            self._clients.move_to_end(incarnation)
        return client


_CLIENTS_MAX = 1 << 16

_CLIENT_REPLIES_MAX, _REPLIES_MAX = 4096, 1 << 18
"""Most cached relay replies of one client, and of all. Each client may have one anyway."""

_BYTES_S = 8 << 20
"""Maximum bytes relayed per second, so that the leader does not become a data bottleneck."""

_BURST_BYTES = _BYTES_S // 8

RelayedFields = tuple[Offset, Offset, int, int]
"""The fields of a Relayed after request and epoch: offset, window end, p99, permille."""


class _ClientRelays(Struct):
    """The relay requests of one client, by sequence number.

    Attributes:
        floor: The client no longer waits for lower requests.
        last_unrecorded: The highest request for which there was no room. An unknown request up to
            it may have been answered, and is therefore not relayed.
        replies: The known requests, with the reply if the entry was relayed.
    """

    floor: int = 0
    last_unrecorded: int = -1
    replies: dict[int, RelayedFields | None] = field(default_factory=dict)


class RelayState:
    """The recent relay requests of each client, and the relay rate limit, in one epoch.

    Python fallback for the fast path's `relay.rs`.
    """

    def __init__(self, now: float) -> None:
        self._clients: dict[Incarnation, _ClientRelays] = {}
        self._replies = 0
        self._bytes_left = float(_BURST_BYTES)
        self._counted_at = now

    def is_forgotten(self, request: RequestId) -> bool:
        """Return True if the client no longer waits for this request."""
        client = self._clients.get(request.client)
        return client is not None and request.sequence < client.floor

    def relayed(self, request: RequestId) -> RelayedFields | None:
        """Return the reply to a request whose entry was relayed."""
        client = self._clients.get(request.client)
        return None if client is None else client.replies.get(request.sequence)

    def begin(self, request: RequestId, oldest: int) -> bool:
        """Record a request, and drop the client's replies below `oldest`.

        Returns True, at most once for each request, if its entry may be relayed.
        """
        if len(self._clients) >= _CLIENTS_MAX and request.client not in self._clients:
            return False
        client = self._clients.setdefault(request.client, _ClientRelays())
        replies, sequence = client.replies, request.sequence
        if (floor := min(oldest, sequence)) > client.floor:
            client.floor = floor
            for each in [each for each in replies if each < floor]:
                del replies[each]
                self._replies -= 1
        if sequence in replies or sequence <= client.last_unrecorded:
            return False
        if replies and (len(replies) >= _CLIENT_REPLIES_MAX or self._replies >= _REPLIES_MAX):
            client.last_unrecorded = sequence
            return False
        replies[sequence] = None
        self._replies += 1
        return True

    def record(self, request: RequestId, relayed: RelayedFields) -> None:
        """Record the reply to a request that `begin` has admitted, unless it is forgotten."""
        replies = self._clients[request.client].replies
        if request.sequence in replies:
            replies[request.sequence] = relayed

    def try_consume(self, size: int, now: float) -> bool:
        """Deduct `size` bytes from the rate limit; return False if they are not available."""
        earned = (now - self._counted_at) * _BYTES_S
        self._bytes_left = min(_BURST_BYTES, self._bytes_left + earned)
        self._counted_at = now
        if size > self._bytes_left:
            return False
        self._bytes_left -= size
        return True
