"""Messages about the sequencer's directory: streams, retention and snapshot transfer."""

from __future__ import annotations

import re

from msgspec import Struct

from corfu.keys import Role
from corfu.messages.kinds import numbered
from corfu.messages.sequencer import SequencerMessage
from corfu.types import Incarnation, Offset, ReplicaId, Slot, StreamId, UnitId

STREAMS_MAX = 10_000
GROUPS_MAX = 10_000
SLOT_RANGES_MAX = 50_000

NAMES_PER_MESSAGE_MAX = 200
"""This many names of maximum length fit in one burst."""

RESERVED_IDS_MAX = 2_000

LAST_ID_COUNTERS = {"sequencer": "last_replica_id", "storage": "last_unit_id"}
"""A replica's counters for the highest id that each role has used or reserved."""

MEASURE_OFFSETS = 8192
"""A `Measure` covers at most one aligned block of this many offsets."""

NAME_LENGTH_MAX = 249
_NAME = re.compile(rf"[A-Za-z0-9._-]{{1,{NAME_LENGTH_MAX}}}")


def name_problem(name: str, what: str = "stream") -> str | None:
    """Return why `name` is not a valid stream or group name, or None if it is valid."""
    if _NAME.fullmatch(name) and name not in (".", ".."):
        return None
    shown = name if len(name) <= 40 else f"{name[:40]}..."
    return f"a {what} cannot be named {shown!r}: use 1 to 249 letters, digits, '.', '_' or '-'"


@numbered(130, Role.READER)
class GetDirectory(SequencerMessage, frozen=True):
    """To any replica: report its version. A replica of release 0.1 does not reply."""


@numbered(131, reply=True)
class DirectoryIs(SequencerMessage, frozen=True):
    """Reply to `GetDirectory`: the replica supports the directory commands of `version`.

    `is_open` is True once it has applied the first of them.
    """

    incarnation: Incarnation
    version: int
    is_open: bool


@numbered(116, Role.ADMIN)
class EnableFeatures(SequencerMessage, frozen=True):
    """To the leader: enable the features of its release, which prevent a downgrade.

    The reply is `DirectoryIs`, or `Rejected(BUSY)` until they are enabled.
    """


@numbered(132, Role.ADMIN)
class GetImage(SequencerMessage, frozen=True):
    """To a replica: fetch part of its snapshot image as of `slot`, starting at byte `at`.

    The image holds the state and the directory. The replica does not reply once it has offered a
    later image.
    """

    slot: Slot
    at: int


@numbered(133, reply=True)
class ImagePart(SequencerMessage, frozen=True):
    """Reply to `GetImage`: the bytes starting at `at`, of an image of `total` bytes."""

    at: int
    total: int
    data: bytes


@numbered(134, Role.READER)
class FindStreams(SequencerMessage, frozen=True):
    """Client to leader: look up the ids of streams.

    With `create`, create missing ones, and make all of them permanent: see `RemoveStreams`.
    """

    names: tuple[str, ...]
    create: bool


@numbered(135, Role.READER)
class ListStreams(SequencerMessage, frozen=True):
    """Client to leader: list the streams in creation order, omitting the first `skip`."""

    skip: int


class NamedStream(Struct, frozen=True):
    """A stream's name, and the id by which entries refer to it."""

    name: str
    id: StreamId


@numbered(136, reply=True)
class StreamsAre(SequencerMessage, frozen=True):
    """Leader to client: the requested streams, and the `total` number of streams.

    An omitted stream does not exist. If it was to be created, the stream limit has been reached. In
    a cluster with gateways, every reply to `FindStreams` also lists `COMMANDS_STREAM`. Clients
    therefore request shapes only if there can be any.
    """

    streams: tuple[NamedStream, ...]
    total: int


class Retention(Struct, frozen=True):
    """The retention policy: trim entries older than `time_s`, or beyond the newest `size_bytes`.

    0 means no limit. `revision` counts how often the policy has been set.
    """

    revision: int
    time_s: int
    size_bytes: int

    @property
    def trims(self) -> bool:
        """True if the policy has a time or size limit."""
        return bool(self.time_s or self.size_bytes)


@numbered(137, Role.READER)
class GetRetention(SequencerMessage, frozen=True):
    """Tool to leader: report the effect of the current retention policy, or of `trial`.

    Without `measure`, no unit is queried: all sizes are 0, and the mark reflects only the time
    limit.
    """

    trial: Retention | None
    measure: bool


@numbered(138, Role.ADMIN)
class SetRetention(SequencerMessage, frozen=True):
    """Tool to leader: set the retention policy. Rejected unless it has the next revision."""

    retention: Retention


@numbered(139, reply=True)
class RetentionIs(SequencerMessage, frozen=True):
    """Leader to tool: under `retention`, the offsets `[trim_mark, mark)` are to be trimmed.

    The sizes and the age of the oldest entry are lower bounds. `unmeasured` lists the units of
    chains that did not report their size.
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
    """Leader to unit, in any epoch: measure the entries of one chain in `[start, end)`.

    The chain has the index `chain` among `chains`. Offsets beyond the block that contains `start`
    are not counted.
    """

    start: Offset
    end: Offset
    chains: int
    chain: int


@numbered(141, reply=True)
class Measured(SequencerMessage, frozen=True):
    """Reply to `Measure`: a lower bound on the size of the entries."""

    size_bytes: int


@numbered(371, Role.ADMIN)
class ReserveServerIds(SequencerMessage, frozen=True):
    """Tool to leader: reserve ids for new servers, if all are above the `LAST_ID_COUNTERS`.

    The reply is a `DirectoryIs`. It needs `ClusterFeature.RELEASE_0_6`.
    """

    replicas: tuple[ReplicaId, ...]
    units: tuple[UnitId, ...]
