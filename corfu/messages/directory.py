"""What is asked of the sequencer's directory: streams, retention, and copies of all of it."""

from __future__ import annotations

import re

from msgspec import Struct

from corfu.keys import Role
from corfu.messages.kinds import numbered
from corfu.messages.sequencer import SequencerMessage
from corfu.types import Incarnation, Offset, Slot, StreamId, UnitId

STREAMS_MAX = 10_000
GROUPS_MAX = 10_000
SLOT_RANGES_MAX = 50_000

NAMES_PER_MESSAGE_MAX = 200
"""So many of the longest names leave in one burst."""

MEASURE_OFFSETS = 8192
"""A `Measure` lies within one block of so many offsets."""

DIRECTORY_VERSION = 1
"""Of the commands that change the directory."""

_NAME = re.compile(r"[A-Za-z0-9._-]{1,249}")


def name_problem(name: str, what: str = "stream") -> str | None:
    """Return why a stream, or a group, cannot have this name; None if it can."""
    if _NAME.fullmatch(name) and name not in (".", ".."):
        return None
    shown = name if len(name) <= 40 else f"{name[:40]}..."
    return f"a {what} cannot be named {shown!r}: use 1 to 249 letters, digits, '.', '_' or '-'"


@numbered(130, Role.READER)
class GetDirectory(SequencerMessage, frozen=True):
    """Anybody to any replica: do you know the directory? One that does not says nothing."""


@numbered(131, reply=True)
class DirectoryIs(SequencerMessage, frozen=True):
    """The replica knows the commands of `version`; `is_open`: it has applied the first of them."""

    incarnation: Incarnation
    version: int
    is_open: bool


@numbered(132, Role.ADMIN)
class GetImage(SequencerMessage, frozen=True):
    """To a replica that has offered its state and directory as of `slot`: the bytes from `at` on.

    Not answered once it has offered a later one.
    """

    slot: Slot
    at: int


@numbered(133, reply=True)
class ImagePart(SequencerMessage, frozen=True):
    """Some bytes, from `at` on, of an image of `total` bytes."""

    at: int
    total: int
    data: bytes


@numbered(134, Role.READER)
class FindStreams(SequencerMessage, frozen=True):
    """Client to leader: the ids of these streams; `create`: make those that do not exist."""

    names: tuple[str, ...]
    create: bool


@numbered(135, Role.READER)
class ListStreams(SequencerMessage, frozen=True):
    """Client to leader: the streams in the order in which they were made, but the first `skip`."""

    skip: int


class NamedStream(Struct, frozen=True):
    """A stream's name, and the id by which entries name it."""

    name: str
    id: StreamId


@numbered(136, reply=True)
class StreamsAre(SequencerMessage, frozen=True):
    """Leader to client: the streams asked for, of `total` in all.

    One that is left out does not exist: if it was to be made, then because there are too many.
    In a cluster with gateways every answer to `FindStreams` also names `COMMANDS_STREAM`: so clients
    ask for shapes only where there can be any, and never of a leader that is too old to answer.
    """

    streams: tuple[NamedStream, ...]
    total: int


class Retention(Struct, frozen=True):
    """What is older than `time_s` goes, and what lies beyond the newest `size_bytes`; 0: no bound.

    `revision` counts how often it was set.
    """

    revision: int
    time_s: int
    size_bytes: int

    @property
    def trims(self) -> bool:
        """Whether it has a bound."""
        return bool(self.time_s or self.size_bytes)


@numbered(137, Role.READER)
class GetRetention(SequencerMessage, frozen=True):
    """Tool to leader: what the retention does now, or what `trial` would do in its place.

    Without `measure` no unit is asked: all sizes are 0, and the mark is that by time.
    """

    trial: Retention | None
    measure: bool


@numbered(138, Role.ADMIN)
class SetRetention(SequencerMessage, frozen=True):
    """Tool to leader: the next revision of the retention; any other is rejected."""

    retention: Retention


@numbered(139, reply=True)
class RetentionIs(SequencerMessage, frozen=True):
    """Leader to tool: by `retention` the offsets `[trim_mark, mark)` are to go.

    Sizes, and the age of the oldest entry, are lower bounds. `unmeasured` are the units of chains
    that did not tell their part.
    """

    retention: Retention
    trim_mark: Offset
    mark: Offset
    held_bytes: int
    trimmable_bytes: int
    oldest_s: int
    unmeasured: tuple[UnitId, ...]


@numbered(140, Role.SERVER)
class Measure(SequencerMessage, frozen=True):
    """Leader to unit, in any epoch: the size of what chain `chain` of `chains` has in a range.

    What of `[start, end)` lies beyond the block of `start` is not counted.
    """

    start: Offset
    end: Offset
    chains: int
    chain: int


@numbered(141, reply=True)
class Measured(SequencerMessage, frozen=True):
    """Unit to leader: those entries have at least so many bytes."""

    size_bytes: int
