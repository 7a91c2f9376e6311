"""Index of recent entries, and of waiting readers, by stream.

Entries and readers are indexed under keys: their stream ids, and the two special keys below. An
entry and a reader share a key if the entry may contain a record of one of the reader's streams.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import islice

from corfu.formats.filters import Filter, streams_in
from corfu.types import Offset, RequestId, StreamId

from .index import OffsetIndex
from .postings import PostingBuffer
from .terms import filter_terms

_UNKNOWN_STREAMS = 2**32
"""Key of the entries whose header does not list their streams."""

_ANY_STREAM = _UNKNOWN_STREAMS + 1
"""Key of all entries that contain stream records."""

_EVICT_DIVISOR = 64
"""When the index is full, the number of entries to evict is their count divided by this."""

_TOKENS_MAX = 4096
"""The most open offsets whose streams are kept. Beyond that, all are forgotten."""


def _reader_keys(only: Filter) -> tuple[int, ...]:
    return (*only.streams, _UNKNOWN_STREAMS) if only.streams else (_ANY_STREAM,)


class RecentStreams:
    """Index of recent entries and waiting readers by stream.

    It finds the entries that match a filter, and the readers that an entry should wake, without
    scanning the others. It is not updated after an entry is stored, so an indexed entry may be
    tentative, damaged or deleted.
    """

    def __init__(self, start: Offset, keys_max: int) -> None:
        self.start = start
        """Every stream entry at or above this offset is indexed."""
        self._keys_free = keys_max
        self._entries: dict[Offset, tuple[tuple[int, ...], int]] = {}
        self._offsets: dict[int, list[Offset]] = {}
        self._watches: dict[RequestId, tuple[Filter, Offset | None]] = {}
        self._by_key: dict[int, dict[RequestId, int]] = {}
        self._by_offset: list[tuple[Offset, RequestId]] = []
        self._woken: set[RequestId] = set()
        self._tokens: dict[Offset, list[StreamId]] = {}
        self._postings: PostingBuffer | None = None

    def attach(self, postings: PostingBuffer) -> None:
        """Pass each entry to the stream index's buffer too, and wake readers by record key."""
        self._postings = postings

    def put(self, offset: Offset, entry: bytes) -> None:
        """Index an entry that is being stored, evicting the lowest offsets if necessary."""
        if self._postings is not None:
            self._postings.put(offset, entry)
        streams, slots = streams_in(entry)[:2]
        if not slots or offset < self.start:
            return
        # A replacement entry keeps the old entry's keys too; false positives are harmless.
        keys, before = self._entries.get(offset, ((), 0))
        more = [key for key in (*(streams or (_UNKNOWN_STREAMS,)), _ANY_STREAM) if key not in keys]
        self._entries[offset] = (*keys, *more), slots | before
        for key in more:
            insort(self._offsets.setdefault(key, []), offset)
        self._keys_free -= len(more)
        while self._keys_free < 0:
            self._evict_oldest()

    def matching(self, only: Filter, start: Offset, end: Offset, most: int) -> list[Offset]:
        """Return the first `most` offsets in `[start, end)` whose entries match a filter."""
        found: set[Offset] = set()
        for key in _reader_keys(only):
            passing = (
                o for o in self._offsets_of(key, start, end) if self._entries[o][1] & only.slots
            )
            found.update(islice(passing, most))
        return sorted(found)[:most]

    def put_token(self, offset: Offset, streams: Sequence[StreamId]) -> None:
        """Record the streams that the token of an open offset names."""
        if len(self._tokens) >= _TOKENS_MAX:
            self._tokens.clear()
        self._tokens[offset] = list(streams)

    def token_streams(self, offset: Offset) -> list[StreamId] | None:
        """Return the streams of an offset's token, or None if they are not known."""
        return self._tokens.get(offset)

    def forget_tokens_below(self, end: Offset) -> None:
        """Forget the tokens of the offsets below `end`."""
        self._tokens = {at: streams for at, streams in self._tokens.items() if at >= end}

    def may_pass(self, only: Filter, offset: Offset) -> bool:
        """Rule `pass-only-named`: return True if an offset's token cannot match a filter."""
        streams = self._tokens.get(offset)
        return streams is not None and not only.wants_token(streams)

    def passable_until(
        self, index: OffsetIndex, only: Filter, start: int, end: int, step: int
    ) -> Offset:
        """Like `index.stored_until`, but continue after the offsets that the filter may pass."""
        at = index.stored_until(start, end, step)
        while at < end and self.may_pass(only, at):
            at = index.stored_until(at + step, end, step)
        return at

    def watch(self, request: RequestId, only: Filter, offset: Offset | None) -> None:
        """Register a request to be woken by matching entries, and by any value at `offset`."""
        self.unwatch(request)
        self._watches[request] = only, offset
        for key in _reader_keys(only):
            self._by_key.setdefault(key, {})[request] = only.slots
        if offset is not None:
            insort(self._by_offset, (offset, request))

    def filter_of(self, request: RequestId) -> Filter:
        """Return the filter of a registered request."""
        return self._watches[request][0]

    def unwatch(self, request: RequestId) -> None:
        """Unregister a request, if it is registered."""
        if request not in self._watches:
            return
        only, offset = self._watches.pop(request)
        self._woken.discard(request)
        for key in _reader_keys(only):
            del self._by_key[key][request]
            if not self._by_key[key]:
                del self._by_key[key]
        if offset is not None:
            del self._by_offset[bisect_left(self._by_offset, (offset, request))]

    def wake(self, start: Offset, end: Offset) -> None:
        """Wake the requests that are waiting for the new values in `[start, end)`."""
        first, last = (bisect_left(self._by_offset, (edge,)) for edge in (start, end))
        self._woken.update(request for _, request in self._by_offset[first:last])
        for offset in self._offsets_of(_ANY_STREAM, start, end):
            keys, slots = self._entries[offset]
            for key in keys:
                for request, wanted in self._by_key.get(key, {}).items():
                    if wanted & slots and self._may_have_key(self._watches[request][0], offset):
                        self._woken.add(request)

    def _may_have_key(self, only: Filter, offset: Offset) -> bool:
        postings = self._postings
        if not only.keys or postings is None or offset < postings.start:
            return True
        return postings.last(filter_terms(only), offset, offset + 1) is not None

    def take_woken(self) -> list[RequestId]:
        """Return the requests that were woken since the last call, in ascending order."""
        woken, self._woken = self._woken, set()
        return sorted(woken)

    def _offsets_of(self, key: int, start: Offset, end: Offset) -> Iterable[Offset]:
        offsets = self._offsets.get(key, [])
        indexes = range(bisect_left(offsets, start), bisect_left(offsets, end))
        return map(offsets.__getitem__, indexes)

    def _evict_oldest(self) -> None:
        oldest = self._offsets[_ANY_STREAM][: 1 + len(self._entries) // _EVICT_DIVISOR]
        self.start = Offset(oldest[-1] + 1)
        counts = Counter(key for offset in oldest for key in self._entries.pop(offset)[0])
        self._keys_free += counts.total()
        for key, count in counts.items():
            del self._offsets[key][:count]
            if not self._offsets[key]:
                del self._offsets[key]
