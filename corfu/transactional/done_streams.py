"""The row of a done table that keeps processing exactly once when a group's streams change.

A slot's row means that the slot's records up to a position are processed, which is true only of the
streams that its writer has read. A member with other streams therefore first moves the slots' rows
into this row. So does a deposed member, which makes the order of their commits irrelevant. No I/O.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import NamedTuple

from msgspec import msgpack

from corfu.types import Position

STREAMS_KEY = b"V"

_Slots = tuple[tuple[int, Position], ...]


class DoneStreams(NamedTuple):
    """The streams to which the slots' rows apply, and the earlier rows by stream and slot."""

    streams: frozenset[str]
    earlier: Mapping[str, Mapping[int, Position]]

    def switched(self, streams: Iterable[str], rows: Mapping[int, Position]) -> DoneStreams:
        """Return the row for other streams, which includes the present rows of the slots."""
        earlier = dict(self.earlier)
        for name in self.streams:
            old = earlier.get(name, {})
            earlier[name] = {**old, **{s: max(at, old.get(s, at)) for s, at in rows.items()}}
        return DoneStreams(frozenset(streams), earlier)

    def covers(self, stream: str, slot: int, position: Position) -> bool:
        """Return True if a record was processed before the last change."""
        last = self.earlier.get(stream, {}).get(slot)
        return last is not None and position <= last

    def encode(self) -> bytes:
        """Return the row's value. Streams with equal positions share them."""
        names: dict[_Slots, list[str]] = {}
        for name, slots in sorted(self.earlier.items()):
            names.setdefault(tuple(sorted(slots.items())), []).append(name)
        return msgpack.encode((sorted(self.streams), list(names.items())))


@lru_cache(maxsize=16)
def decode_done_streams(value: bytes) -> DoneStreams:
    """The inverse of `DoneStreams.encode`. Every transaction of a member reads the same value."""
    streams, shared = msgpack.decode(
        value, type=tuple[frozenset[str], list[tuple[_Slots, list[str]]]]
    )
    earlier: dict[str, Mapping[int, Position]] = {}
    for slots, names in shared:
        positions = dict(slots)
        earlier |= dict.fromkeys(names, positions)
    return DoneStreams(streams, earlier)
