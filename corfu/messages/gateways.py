"""Messages about the metadata that gateways keep in the directory, numbered 190 to 209."""

from __future__ import annotations

import enum

from msgspec import Struct

from corfu.keys import KeyName, Role
from corfu.messages.directory import NamedStream, name_problem
from corfu.messages.groups import GROUP_SLOTS
from corfu.messages.kinds import numbered
from corfu.messages.sequencer import SequencerMessage
from corfu.messages.transactions import KINESIS_PREFIX, PULSAR_PREFIX

COMMANDS_STREAM = "kafka:notes"
CHECKPOINTS_STREAM = "kafka:checkpoints"
PENDING_STREAM = "kafka:pending"
INTERNAL_STREAMS = (COMMANDS_STREAM, CHECKPOINTS_STREAM, PENDING_STREAM)
"""The streams that gateways keep for themselves. Readers of the whole log skip them."""

GATEWAYS_GROUP = "kafka:gateways"
PULSAR_GROUP = "pulsar:gateways"
GATEWAY_GROUPS = (GATEWAYS_GROUP, PULSAR_GROUP)
"""The groups through which gateways share hash slots. They consume nothing."""

EXTENDED_LEVEL = 4
"""The lowest gateway level whose gateways count extended large appends."""

PULSAR_CATALOG = f"{PULSAR_PREFIX}topics"
"""The table of Pulsar's topics. Creating it also creates `PULSAR_GROUP`."""

KINESIS_CATALOG = f"{KINESIS_PREFIX}streams"

CACHE_LEASE_S = 2.0
"""A gateway serves no cached record later than this after its deletion has finished."""

PARTITIONS_MAX = GROUP_SLOTS
SHAPES_PER_COMMAND_MAX = 50
CELLS_MAX = 64
CELL_BYTES_MAX = 4096

RETENTION_IS_SET = (
    "a compacted topic must keep its records, and this log has a retention: "
    "see `corfu retention off`"
)


def is_internal(name: str) -> bool:
    """Return True for the name of a gateway's own stream or group, which users cannot create."""
    return name.startswith("kafka:") and name_problem(name.replace(":", ".", 1)) is None


class KeyHash(enum.IntEnum):
    """The hash that maps a record key to its partition. NATIVE uses the key's hash slot."""

    NATIVE = 0
    MURMUR2 = 1
    CRC32 = 2


class Shape(Struct, frozen=True):
    """A stream's partitioning and compaction settings, as set by a gateway.

    A shape never replaces one with a higher `revision`.
    """

    partitions: int
    hash: KeyHash
    compacted: bool
    revision: int


class ShapedStream(Struct, frozen=True):
    """A stream's name and its shape."""

    name: str
    shape: Shape


@numbered(190, Role.WRITER)
class ShapeStreams(SequencerMessage, frozen=True):
    """Gateway to leader: set the shapes of streams, and create the streams if necessary.

    Also carries `EnableGateways`.
    """

    streams: tuple[ShapedStream, ...]


@numbered(191, Role.READER)
class GetShapes(SequencerMessage, frozen=True):
    """Client to leader: carries `LookUpShapes`. It is refused in any other form."""

    names: tuple[str, ...]


@numbered(192, reply=True)
class ShapesAre(SequencerMessage, frozen=True):
    """Leader to client: the requested streams that exist, and the shapes of those with one.

    `reshaped` increases whenever an existing stream's partition count or hash changes, and
    whenever a stream is removed.
    """

    streams: tuple[NamedStream, ...]
    shapes: tuple[ShapedStream, ...]
    reshaped: int


class Cell(Struct, frozen=True):
    """A small named value that gateways store safe from trims. Its `number` only increases."""

    name: str
    number: int
    value: bytes


@numbered(193, Role.WRITER)
class RaiseCell(SequencerMessage, frozen=True):
    """Gateway to leader: store this cell if it is new or has a higher number."""

    cell: Cell


@numbered(118, Role.ADMIN)
class RaiseArchiveCell(RaiseCell, frozen=True):
    """Admin to leader: like `RaiseCell`, but it needs the archive, and does not enable gateways."""


@numbered(194, Role.READER)
class GetCells(SequencerMessage, frozen=True):
    """Gateway or tool to leader: return all cells."""


@numbered(195, reply=True)
class CellsAre(SequencerMessage, frozen=True):
    """Leader to gateway: the current values of the requested cells."""

    cells: tuple[Cell, ...]


class Login(Struct, frozen=True):
    """An unrevoked access key, and the `ScramHash.verifiers` of its text."""

    name: KeyName
    stored_key: bytes
    server_key: bytes


@numbered(204, Role.WRITER)
class RemoveStreams(SequencerMessage, frozen=True):
    """Gateway to leader: remove the streams of deleted topics, except those in native use.

    The reply is a `StreamsAre` with the streams that have these names afterwards.
    Also carries `EnableRemoval`.
    """

    streams: tuple[NamedStream, ...]
