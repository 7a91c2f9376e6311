"""Hides the records of internal streams and tables from scans of the whole log. No I/O.

An entry with only such records is dropped. One that also has others, such as the output of
`Member.process`, is only marked, because encoding its labels again would slow the scan down.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterator, Sequence, Set

from msgspec.structs import asdict

from corfu.errors import WireError
from corfu.formats.compression import EntryCodec
from corfu.formats.labels import (
    NO_STREAM,
    listed_streams,
    summary_of,
    unlisted_runs,
    unlisted_streams,
)
from corfu.formats.large import is_part
from corfu.formats.value import Value
from corfu.types import State, StreamId

RunLookup = Callable[[Callable[[float], Awaitable[None]]], Coroutine[object, object, None]]
"""Calls a lookup of streams with a deadline. It repeats a failed one for a reader that follows."""


class PartlyInternalValue(Value, frozen=True, gc=False):
    """An entry of which readers of the whole log get only the records of the `visible` streams."""

    visible: frozenset[StreamId] = frozenset()

    def visible_ranges(self, codec: EntryCodec) -> Iterator[range]:
        """Yield the indexes of the visible records, in as few ranges as possible."""
        if (runs := summary_of(self.headers).runs) is None:
            columns = codec.columns(self.headers)
            assert isinstance(columns, bytes), "its streams were decoded before"
            runs = unlisted_runs(columns)
        start = end = 0
        for stream, count in runs:
            if stream not in self.visible:
                yield range(start, end)
                start = end + count
            end += count
        yield range(start, end)


def streams_of(value: Value, codec: EntryCodec) -> Set[StreamId]:
    """Return the streams of an entry. The set is empty if its labels cannot be decoded here."""
    if not (headers := value.headers):
        return frozenset()
    if listed := listed_streams(headers):
        return set(listed)
    try:
        summary_of(headers)  # `columns` needs a valid summary
        columns = codec.columns(headers)
        return unlisted_streams(columns) if isinstance(columns, bytes) else frozenset()
    except WireError:
        # The records of an entry stay readable even if its labels are from a later version.
        return frozenset()


def label_streams(values: Sequence[Value], codec: EntryCodec) -> Collection[StreamId] | None:
    """Return the streams of all these entries, or None if each must be examined.

    The result is None for a part of a large append, and with the fast path for unusual labels too.
    """
    if codec.native is not None:
        labels = [bytes(each.headers) for each in values if each.headers]
        found: list[StreamId] | None = codec.native.label_streams(labels)
        return found
    streams: set[StreamId] = set()
    for value in values:
        if not (headers := value.headers):
            continue
        listed = listed_streams(headers)
        if listed == (NO_STREAM,) and is_part(headers):
            return None
        streams.update(listed or streams_of(value, codec))
    return streams


def without_streams(value: Value, streams: Set[StreamId], internal: Set[StreamId]) -> Value | None:
    """Hide the internal ones of an entry's streams. Return None if no other remains."""
    if internal.isdisjoint(streams):
        return value
    visible = frozenset([each for each in streams if each not in internal])
    if not visible:
        return None
    try:
        summary_of(value.headers)
    except WireError:
        # Malformed runs do not show which records to hide.
        return value
    return PartlyInternalValue(**asdict(value), visible=visible)


def visible_streams(value: Value) -> frozenset[StreamId] | None:
    """Return the streams that a marked entry shows; None for any other value."""
    return value.visible if isinstance(value, PartlyInternalValue) else None


def marked_like(main: Value, joined: Value) -> Value:
    """Return a joined large append that hides the same streams as its main entry."""
    if (visible := visible_streams(main)) is None or joined.state is not State.DATA:
        return joined
    fields = asdict(joined)
    fields["visible"] = visible
    return PartlyInternalValue(**fields)
