"""Which entries a reader of streams wants. Pure; clients and storage units judge alike.

A filter is coarse: it sees only the plain part of an entry's headers (`corfu.labels`), and in doubt
it lets an entry pass. The reader picks the records.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from corfu.entry import ENTRY_HEAD_BYTES, FORMAT_VERSION, head_of, headers_of, records_at
from corfu.errors import WireError
from corfu.labels import SLOTS, summary_of
from corfu.types import StreamId

ALL_SLOTS = 2**64 - 1

_KEPT_BYTES_MAX = 1024
"""So few bytes of records are never left out: to send them costs nothing."""


class Filter(NamedTuple):
    """Streams, and a bit for each 16 neighbouring slots. No streams at all stand for any stream.

    With `whole`, only entries of those streams are needed whole: of others the head will do.
    """

    streams: frozenset[StreamId]
    slots: int = ALL_SLOTS
    whole: frozenset[StreamId] | None = None

    def overlaps(self, other: Filter) -> bool:
        """Tell whether a record may belong to both."""
        if not self.slots & other.slots:
            return False
        return not (self.streams and other.streams and self.streams.isdisjoint(other.streams))

    def wants(self, headers: bytes) -> bool:
        """Tell whether an entry with these headers may have a wanted record."""
        return self.overlaps(_filter_from_headers(headers))

    def strip_if_unneeded(self, entry: bytes) -> bytes:
        """Return an entry itself, or its head if that will do. Takes any bytes."""
        if self.whole is None or len(entry) <= records_at(entry) + _KEPT_BYTES_MAX:
            return entry
        streams = streams_in(entry).streams
        return head_of(entry) if streams and streams.isdisjoint(self.whole) else entry


_ANYTHING = Filter(frozenset())
_NOTHING = Filter(frozenset(), 0)


def slot_bits(slots: Iterable[int]) -> int:
    """Return the bits of a filter that lets these slots pass."""
    return sum({1 << (slot * 64 // SLOTS) for slot in slots})


def streams_in(entry: bytes) -> Filter:
    """Return the streams and slots that an entry may have records of. Takes any bytes."""
    if len(entry) <= ENTRY_HEAD_BYTES or entry[0] != FORMAT_VERSION:
        return _ANYTHING
    return _filter_from_headers(headers_of(entry))


def _filter_from_headers(headers: bytes) -> Filter:
    if not headers:
        return _NOTHING
    try:
        runs, slots = summary_of(headers)
    except WireError:
        # Perhaps of a later version: the reader is to meet it, and say so.
        return _ANYTHING
    return Filter(frozenset([stream for stream, _ in runs or ()]), slots)
