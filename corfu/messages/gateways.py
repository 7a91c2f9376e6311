"""What Kafka gateways keep in the directory, and ask of the leader. The numbers are 190 to 209.

A replica below `GATEWAYS_VERSION` answers none of these.
"""

from __future__ import annotations

import enum

from msgspec import Struct

from corfu.keys import KeyName, Role, ScramHash
from corfu.messages.directory import NamedStream, name_problem
from corfu.messages.groups import GROUP_SLOTS
from corfu.messages.kinds import numbered
from corfu.messages.sequencer import SequencerMessage

GATEWAYS_VERSION = 3
"""Of the directory's commands, once they include those for gateways."""

COMMANDS_STREAM = "kafka:notes"
GATEWAYS_GROUP = "kafka:gateways"

PARTITIONS_MAX = GROUP_SLOTS
SHAPES_PER_COMMAND_MAX = 50
CELLS_MAX = 64
CELL_BYTES_MAX = 4096

RETENTION_IS_SET = (
    "a compacted topic must keep its records, and this log has a retention: "
    "see `corfu retention off`"
)


def is_internal(name: str) -> bool:
    """Tell if this names a stream or group of the gateways; users cannot give such a name."""
    return name.startswith("kafka:") and name_problem(name.replace(":", ".", 1)) is None


class KeyHash(enum.IntEnum):
    """How writers get from a key to its partition. NATIVE: by its slot, as in any stream."""

    NATIVE = 0
    MURMUR2 = 1
    CRC32 = 2


class Shape(Struct, frozen=True):
    """What a gateway has said of a stream. No shape replaces one of a higher `revision`."""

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
    """Gateway to leader: give streams these shapes, and make those that do not exist.

    Even without any it opens the directory to gateways.
    """

    streams: tuple[ShapedStream, ...]


@numbered(191, Role.READER)
class GetShapes(SequencerMessage, frozen=True):
    """Client to leader: the shapes of these streams."""

    names: tuple[str, ...]


@numbered(192, reply=True)
class ShapesAre(SequencerMessage, frozen=True):
    """Leader to client: those of the streams that exist, and the shapes of those that have one.

    `reshaped` rises whenever an existing stream gets other partitions or another hash.
    """

    streams: tuple[NamedStream, ...]
    shapes: tuple[ShapedStream, ...]
    reshaped: int


class Cell(Struct, frozen=True):
    """A few bytes of the gateways that no trim takes away, under a number that only rises."""

    name: str
    number: int
    value: bytes


@numbered(193, Role.WRITER)
class RaiseCell(SequencerMessage, frozen=True):
    """Gateway to leader: store this cell, if it is new or has a higher number."""

    cell: Cell


@numbered(194, Role.READER)
class GetCells(SequencerMessage, frozen=True):
    """Gateway or tool to leader: all cells."""


@numbered(195, reply=True)
class CellsAre(SequencerMessage, frozen=True):
    """Leader to gateway: the cells asked about, as they are now."""

    cells: tuple[Cell, ...]


@numbered(196, Role.WRITER)
class GetLogins(SequencerMessage, frozen=True):
    """Gateway to leader: what checks the text of the key that people call `label`."""

    label: str
    hash: ScramHash


class Login(Struct, frozen=True):
    """A key that is not revoked, and `ScramHash.verifiers` of its text."""

    name: KeyName
    stored_key: bytes
    server_key: bytes


@numbered(197, reply=True)
class LoginsAre(SequencerMessage, frozen=True):
    """Leader to gateway: up to one for each cluster key, as of this `KeyRules.revision`.

    None if the request came without a key.
    """

    revision: int
    salt: bytes
    logins: tuple[Login, ...]
