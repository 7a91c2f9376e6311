"""Directory data for Kafka gateways: their consumer group, stream shapes, and cells.

A *shape* is a stream's partitioning and compaction setting. A *cell* is a small, versioned value.
No I/O. Every command tolerates being applied late or twice. The encodings are in
docs/internals/formats.md.
"""

from __future__ import annotations

import struct
from typing import ClassVar

from msgspec.structs import replace

from corfu.cluster.features import ClusterFeature
from corfu.cluster.trim_holds import POINTER_CELL, TOPICS_CELL
from corfu.keys import Role
from corfu.messages import (
    CELL_BYTES_MAX,
    COMMANDS_STREAM,
    EXTENDED_LEVEL,
    GATEWAYS_GROUP,
    PARTITIONS_MAX,
    RETENTION_IS_SET,
    TENANTS_LEVEL,
    Cell,
    KeyHash,
    Shape,
    ShapedStream,
    name_problem,
)
from corfu.messages.overloads import has_policies_stored
from corfu.types import Offset, Position, StreamId

from .directory import Directory, DirectoryCommand, Kind, OpenDirectory
from .groups import add_group
from .history_bounds import CreateStreamsAt
from .policies import disown_topics, manage_topics, protect_compacted
from .retention import retention_of

_SHAPE = struct.Struct("<HBQ")
_RESHAPED = b"reshaped"

ARCHIVE_LEVEL = 2
"""The lowest gateway level whose gateways can read the archive."""

OLD_FIRST_GATEWAY = (
    f"this cluster needs gateway level {EXTENDED_LEVEL}: upgrade corfu-log on all gateways"
)

OLD_GATEWAYS = (
    f"the archive needs gateway level {ARCHIVE_LEVEL}: upgrade corfu-log on all gateways, and then "
    "run `corfu gateway upgrade`"
)

GATEWAYS_WITHOUT_TENANTS = (
    f"tenants need gateway level {TENANTS_LEVEL}: upgrade corfu-log on all gateways, and then run "
    "`corfu gateway upgrade`"
)


class OpenGateways(OpenDirectory, frozen=True):
    """Command that enables gateways and creates their stream and group, even if limits are hit."""

    def apply(self, directory: Directory) -> str | None:
        """Create the gateways' stream and group if needed, and raise the version."""
        if directory.stream_id(COMMANDS_STREAM) is None:
            notes = StreamId(directory.new_id())
            directory.put_number(Kind.STREAM, COMMANDS_STREAM.encode(), notes)
            add_group(directory, GATEWAYS_GROUP, (notes,), Position(Offset(0), 0))
        return super().apply(directory)


class CreateMurmur2Streams(CreateStreamsAt, frozen=True):
    """`CreateStreamsAt` for streams that place their keys as Java's Kafka client does."""

    murmur2: ClassVar[bool] = True


def admits_murmur2_streams(directory: Directory) -> bool:
    """Return True if `CreateMurmur2Streams` may be proposed: rule `id-decides-placement`."""
    return directory.has_gateways and directory.is_enabled(ClusterFeature.RELEASE_0_7)


def shape_of(directory: Directory, name: str) -> Shape | None:
    """Return the shape of a stream; None if no gateway has set one."""
    row = directory.get(Kind.SHAPE, name.encode())
    if row is None:
        return None
    partitions, hash_, revision = _SHAPE.unpack(row)
    compacted = name.encode() in directory.entries(Kind.COMPACTED)
    return Shape(partitions, KeyHash(hash_), compacted, revision)


def reshaped(directory: Directory) -> int:
    """Return how often a stream was removed, or its partition count or key hash has changed."""
    return directory.number(Kind.OWN, _RESHAPED)


def count_reshapes(directory: Directory, changes: int) -> None:
    """Add to `reshaped`, which makes clients refresh their cached streams."""
    directory.put_number(Kind.OWN, _RESHAPED, reshaped(directory) + changes)


class ChangeShapes(DirectoryCommand, frozen=True):
    """Command for `ShapeStreams`: sets the shapes of several streams atomically."""

    streams: tuple[ShapedStream, ...]

    def problem(self) -> str | None:
        """Return why the command is invalid regardless of the directory; None if it is valid."""
        if not all(1 <= each.shape.partitions <= PARTITIONS_MAX for each in self.streams):
            return f"a stream has 1 to {PARTITIONS_MAX} partitions"
        return next(filter(None, (name_problem(each.name) for each in self.streams)), None)

    def apply(self, directory: Directory) -> str | None:
        """Store each shape that is at least as new as the stored one, creating its stream."""
        shapes, changes = {}, 0
        for each in self.streams:
            old, new = shape_of(directory, each.name), each.shape
            if old is None or old.revision <= new.revision:
                shapes[each.name] = new
                same = old is not None and (old.partitions, old.hash) == (new.partitions, new.hash)
                changes += not same and directory.stream_id(each.name) is not None
        # Rule `compacted-or-retention`.
        compacted = [name.encode() for name, shape in shapes.items() if shape.compacted]
        if compacted and retention_of(directory).trims and not directory.has_archive:
            return RETENTION_IS_SET
        created = [name.encode() for name in shapes if directory.stream_id(name) is None]
        if refusal := self.problem() or directory.add_streams(shapes):
            return refusal
        for name, shape in shapes.items():
            row = _SHAPE.pack(shape.partitions, shape.hash, shape.revision)
            directory.put(Kind.SHAPE, name.encode(), row)
            if shape.compacted:
                directory.put(Kind.COMPACTED, name.encode(), b"")
            else:
                directory.remove(Kind.COMPACTED, name.encode())
        count_reshapes(directory, changes)
        if directory.has_policies:
            manage_topics(directory, created)
        if directory.has_archive:
            protect_compacted(directory, compacted)
        return None


def cell_of(directory: Directory, name: str) -> Cell | None:
    """Return the cell of this name; None if there is none."""
    row = directory.get(Kind.CELL, name.encode())
    return None if row is None else Cell(name, int.from_bytes(row[:8], "little"), row[8:])


def is_old_pointer(cell: Cell, level: int = ARCHIVE_LEVEL) -> bool:
    """Return True for the checkpoint pointer of gateways below `level`."""
    return cell.name == POINTER_CELL and int.from_bytes(cell.value[:2]) < level


def is_old_first_pointer(directory: Directory, cell: Cell) -> bool:
    """Return True if a cluster's first gateway may skip appends: rule `extended-after-upgrade`."""
    is_first = cell_of(directory, POINTER_CELL) is None
    is_upgraded = directory.is_enabled(ClusterFeature.RELEASE_0_7)
    return is_first and is_upgraded and is_old_pointer(cell, EXTENDED_LEVEL)


def admits_old_gateways(directory: Directory) -> bool:
    """Return True if gateways that know no tenants can run: rule `no-way-around`.

    If no gateway has run yet, `ChangeCell` keeps an old one from becoming the first.
    """
    pointer = cell_of(directory, POINTER_CELL)
    return pointer is not None and is_old_pointer(pointer, TENANTS_LEVEL)


class ChangeCell(DirectoryCommand, frozen=True):
    """Command for `RaiseCell`: replaces a cell if the new one has a higher number."""

    cell: Cell

    def stored_name(self, directory: Directory) -> str:
        """Return the name under which the cell is stored."""
        is_alias = has_policies_stored(self.cell) and directory.is_enabled(
            ClusterFeature.RELEASE_0_5
        )
        return TOPICS_CELL if is_alias else self.cell.name

    def problem(self) -> str | None:
        """Return why the command is invalid regardless of the directory; None if it is valid."""
        if len(self.cell.value) > CELL_BYTES_MAX:
            return f"a cell holds at most {CELL_BYTES_MAX:,} bytes"
        return name_problem(self.cell.name, "cell")

    def apply(self, directory: Directory) -> str | None:
        """Store the cell, unless the stored one has the same or a higher number."""
        new = replace(self.cell, name=self.stored_name(directory))
        old = cell_of(directory, new.name)
        if refusal := self.problem() or directory.full(Kind.CELL, int(old is None)):
            return refusal
        if directory.has_archive and is_old_pointer(new):
            return OLD_GATEWAYS
        roles = (name[4] for name in directory.entries(Kind.KEY))
        if is_old_pointer(new, TENANTS_LEVEL) and Role.TENANT in roles:
            return GATEWAYS_WITHOUT_TENANTS
        if self.cell.name == TOPICS_CELL:
            # An older gateway has changed a retention, so an idle archive's policies may be wrong.
            disown_topics(directory)
        if old is None or old.number < new.number:
            row = new.number.to_bytes(8, "little") + new.value
            directory.put(Kind.CELL, new.name.encode(), row)
        return None
