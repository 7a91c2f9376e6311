"""What the leader remembers of the conditional appends of one epoch. No I/O.

Python fallback for the fast path's `conditions.rs` and `plain_marks.rs`.
"""

from __future__ import annotations

import struct
from collections.abc import Collection, Iterable
from itertools import repeat

from corfu.formats.conditions import DROP_MARKER_KEY, PLAIN_READ_TAG, Condition, stream_hashes
from corfu.formats.token_streams import TokenStreams
from corfu.messages import (
    CONDITION_HASHES_MAX,
    TOKEN_STREAMS_MAX,
    GetStreamToken,
    GetStreamTokenIf,
    GetToken,
    GetTokenIf,
)
from corfu.types import Offset, RequestId, StreamId

_HASHES_PER_S, _HASHES_BURST, _HASHES_PER_REQUEST = 500_000, 50_000, 30
"""While plain tokens are requested too, conditions get about a tenth of the leader's time."""

_PLAIN_RECENT_S = 1.0

_REFUSED_MAX = 4096
"""The number of refused requests at which `ReleasedStreams` forgets them."""

_NAMED = GetStreamToken, GetStreamTokenIf


def is_well_formed(request: GetTokenIf) -> bool:
    """Return True if a request's counts agree with each other and with the limits."""
    count, rest = divmod(len(request.hashes), 8)
    return request.count == 1 and not rest and request.reads <= count <= CONDITION_HASHES_MAX


def named_streams(request: GetToken) -> TokenStreams:
    """Return the streams whose records a request's tokens may hold."""
    if not isinstance(request, _NAMED):
        return None
    return request.streams if len(request.streams) <= TOKEN_STREAMS_MAX else None


def is_drop_marker(request: GetToken) -> bool:
    """Return True if a request is only for the marker that precedes the drop of a table."""
    streams = named_streams(request)
    if not (streams and isinstance(request, GetTokenIf) and request.count == 1):
        return False
    return request.hashes == Condition.always({streams[0]: [DROP_MARKER_KEY]}).hashes


def plain_writes(request: GetToken) -> TokenStreams:
    """Return those streams of a well-formed request whose written keys it does not list."""
    streams = named_streams(request)
    if not (streams and isinstance(request, GetTokenIf)):
        return streams
    count = len(request.hashes) // 8 - request.reads
    writes = set(struct.unpack_from(f">{count}Q", request.hashes, 8 * request.reads))
    # Rule `write-marks-stream`: the keys of a stream come with its first hash.
    return tuple([each for each in streams if stream_hashes(each)[0] not in writes])


class PlainMarks:
    """For each stream, the offset after the last token that may have written any of its keys.

    They are kept apart from `WriteMarks`, so that plain tokens need no hashing, and never raise the
    floor of tables. That floor also covers the plain tokens of earlier epochs.
    """

    def __init__(self, streams_max: int) -> None:
        self._streams_max = streams_max
        self._of_stream: dict[StreamId, Offset] = {}
        self._of_all = Offset(0)
        self.guarded: dict[int, StreamId] = {}
        """The guarded streams that have plain writers, by both of their hashes."""

    def mark(self, streams: TokenStreams, end: Offset) -> None:
        """Record tokens that end at `end`."""
        if streams is None:
            # Rule `unnamed-token-marks-all`.
            self._of_all = end
            return
        for each in streams:
            self._of_stream[each] = end
        if len(self._of_stream) > self._streams_max:
            self._of_stream, self._of_all = {}, end

    def streams_read(self, reads: Iterable[int]) -> list[StreamId]:
        """Return the streams whose plain tokens conflict with these reads."""
        return [
            self.guarded.get(each, StreamId(each & 0xFFFF_FFFF))
            for each in reads
            if each >> 32 == PLAIN_READ_TAG or each in self.guarded
        ]

    def snapshot_needed(self, reads: Iterable[int]) -> Offset:
        """Return the lowest snapshot that no plain token for one of `reads` has followed."""
        marks = [self._of_stream.get(each, Offset(0)) for each in self.streams_read(reads)]
        return max(self._of_all, *marks) if marks else Offset(0)


class WriteMarks:
    """For each written hash, the offset after the last token that was granted for it.

    There are two generations of hashes. Below the *floor*, writes may have been forgotten: it
    begins at the epoch's first offset, and rises above each dropped generation (rule
    `floor-covers-forgotten`).
    """

    def __init__(self, first: Offset, generation_size: int) -> None:
        self._floor = self._old_until = first
        self._size = generation_size
        self._new: dict[int, Offset] = {}
        self._old: dict[int, Offset] = {}

    def snapshot_needed(self, request: GetTokenIf) -> Offset:
        """Return the lowest snapshot at which the request's reads are certainly unchanged."""
        if not request.reads:
            return Offset(0)
        reads = struct.unpack_from(f">{request.reads}Q", request.hashes)
        older = map(self._old.get, reads, repeat(self._floor))
        return max(map(self._new.get, reads, older))

    def get(self, hashes: Iterable[int]) -> list[Offset]:
        """Return for each hash the lowest snapshot at which it is certainly unchanged."""
        return [self._new.get(each, self._old.get(each, self._floor)) for each in hashes]

    def mark(self, request: GetTokenIf, offset: Offset, locked: Collection[int]) -> None:
        """Record the writes of a request that was granted `offset`.

        The marks of `locked` outlast their generation (rule `locks-keep-marks`).
        """
        count, after = len(request.hashes) // 8 - request.reads, Offset(offset + 1)
        writes = struct.unpack_from(f">{count}Q", request.hashes, 8 * request.reads)
        self._new.update(zip(writes, repeat(after)))
        if len(self._new) >= self._size:
            self._new.update(zip(locked, self.get(locked), strict=True))
            self._floor, self._old_until = self._old_until, after
            self._new, self._old = {}, self._new


class ReleasedStreams:
    """The streams of the rules `released-id-is-refused` and `copy-has-one-writer`."""

    def __init__(self) -> None:
        self.ids: set[StreamId] = set()
        self._refused: dict[RequestId, StreamId] = {}
        """The stream of each refused request, which a client may also send without its streams."""

    def find(self, request: RequestId, streams: TokenStreams) -> StreamId | None:
        """Return a released stream that a request names, or named when it was last sent."""
        if streams is None:
            return self._refused.get(request)
        stream = next(filter(self.ids.__contains__, streams), None)
        if stream is not None:
            if len(self._refused) >= _REFUSED_MAX:
                self._refused.clear()
            self._refused[request] = stream
        return stream


def counts_as_plain(request: GetTokenIf) -> bool:
    """Return True if the budget treats a request as a plain one (rule `one-hash-is-plain`)."""
    return len(request.hashes) // 8 <= 1


class ConditionBudget:
    """Limits the hashes that are checked per second, but only while plain tokens are granted."""

    def __init__(self) -> None:
        self._left = float(_HASHES_BURST)
        self._counted_at = self._plain_at = -_PLAIN_RECENT_S
        self._plain_tokens = 0

    def admits(self, request: GetTokenIf, plain_tokens: int, now: float) -> bool:
        """Deduct a request, given how many plain tokens were granted so far, if it fits."""
        if plain_tokens != self._plain_tokens:
            self._plain_tokens, self._plain_at = plain_tokens, now
        self._left = min(_HASHES_BURST, self._left + (now - self._counted_at) * _HASHES_PER_S)
        self._counted_at = now
        cost = _HASHES_PER_REQUEST + len(request.hashes) // 8
        if cost > self._left and now - self._plain_at < _PLAIN_RECENT_S:
            return False
        self._left = max(0.0, self._left - cost)
        return True
