"""Entry filters for stream readers. Clients and storage units apply the same logic.

A filter is coarse. It sees only the uncompressed summary in an entry's headers
(`corfu.formats.labels`), and passes the entry when in doubt. The reader then selects the individual
records.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import NamedTuple

from corfu.errors import WireError
from corfu.formats.entry import (
    ENTRY_HEAD_BYTES,
    FORMAT_VERSION,
    head_of,
    headers_of,
    records_at,
)
from corfu.formats.labels import (
    SLOTS,
    only_stream_of,
    slot_groups_of,
    summary_of,
)
from corfu.formats.record_keys import key_hash
from corfu.formats.value import Value
from corfu.types import StreamId

ALL_SLOTS = 2**64 - 1

_KEPT_BYTES_MAX = 1024
"""Records up to this total size are never stripped, because sending them costs almost nothing."""


class Filter(NamedTuple):
    """A set of streams and hash slots. An empty `streams` matches every stream.

    `slots` has one bit for each 16 adjacent slots. If `whole` is set, only entries of those streams
    are needed in full, and the head is enough for others. With `lists_open`, a scan may
    yield an `OpenOffset` and continue, instead of waiting for the writer.

    `keys` has the `key_hash` of each wanted key, and is empty if any record is wanted. Only indexes
    use it: the methods here ignore it, and the reader compares the keys themselves.

    `choice` is an encoded `RecordChoice`, with which entries may arrive as partial entries. The
    members of a group then do not each receive the data of all others.
    """

    streams: frozenset[StreamId]
    slots: int = ALL_SLOTS
    whole: frozenset[StreamId] | None = None
    lists_open: bool = False
    keys: frozenset[int] = frozenset()
    choice: bytes = b""

    def overlaps(self, other: Filter) -> bool:
        """Return True if a record could match both filters."""
        if not self.slots & other.slots:
            return False
        return not (self.streams and other.streams and self.streams.isdisjoint(other.streams))

    def wants_token(self, streams: Collection[StreamId]) -> bool:
        """Return True if a token that names these streams may get a matching record."""
        return not self.streams.isdisjoint(streams) if self.streams else bool(streams)

    def wants(self, headers: bytes) -> bool:
        """Return True if an entry with these headers may contain a matching record."""
        if (
            (stream := only_stream_of(headers))
            and stream in self.streams
            and (self.slots == ALL_SLOTS or self.slots & slot_groups_of(headers))
        ):
            return True
        return self.overlaps(streams_of(headers))

    def strip_if_unneeded(self, entry: bytes) -> bytes:
        """Return the entry without the records that are not needed. Accepts malformed entries."""
        if self.whole is None or len(entry) <= records_at(entry) + _KEPT_BYTES_MAX:
            return entry
        streams = streams_in(entry).streams
        return head_of(entry) if streams and streams.isdisjoint(self.whole) else entry


class OpenOffset(Value, frozen=True, gc=False):
    """An EMPTY offset that will have records of no other than these streams.

    A scan yields it once, in offset order. Its final value needs another read.
    """

    streams: frozenset[StreamId] = frozenset()


def open_streams(value: Value) -> frozenset[StreamId]:
    """Return the streams of an open offset's token, or the empty set for a final value."""
    return value.streams if isinstance(value, OpenOffset) else frozenset()


_ANYTHING = Filter(frozenset())
_NOTHING = Filter(frozenset(), 0)


def key_filter(
    streams: Iterable[StreamId], keys: Iterable[bytes] | None, slots: int = ALL_SLOTS
) -> Filter:
    """Return the filter for some keys (None: all records) of some streams.

    The keys do not narrow the slots, because a gateway's producer may choose any slot for a key.
    """
    return Filter(frozenset(streams), slots, keys=frozenset(map(key_hash, keys or ())))


def slot_bits(slots: Iterable[int]) -> int:
    """Return the `Filter.slots` bits that match these slots."""
    return sum({1 << (slot * 64 // SLOTS) for slot in slots})


def streams_in(entry: bytes) -> Filter:
    """Return the streams and slots that an entry may contain. Accepts malformed entries."""
    if len(entry) <= ENTRY_HEAD_BYTES or entry[0] != FORMAT_VERSION:
        return _ANYTHING
    return streams_of(headers_of(entry))


def streams_of(headers: bytes) -> Filter:
    """Like `streams_in`, for the headers of an entry."""
    if not headers:
        return _NOTHING
    try:
        runs, slots = summary_of(headers)
    except WireError:
        # The entry may be from a newer version. Pass it, so that the reader reports the error.
        return _ANYTHING
    return Filter(frozenset([stream for stream, _ in runs or ()]), slots)
