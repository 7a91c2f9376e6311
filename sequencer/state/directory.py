"""The directory: what the replicas agree on beside their state, as named bytes of several kinds.

Pure. The state is small and replaced by each command; this may have megabytes, so commands change
it in place, and each change adjusts its digest. It is empty until `OpenDirectory` is applied, which
replicas of the first release cannot do (docs/protocol.md, "The directory").
"""

from __future__ import annotations

import enum
import struct
from collections.abc import Iterable, Mapping

from msgspec import Struct
from xxhash import xxh3_64_intdigest

from corfu.errors import LimitError, WireError
from corfu.messages import (
    CELLS_MAX,
    GATEWAYS_VERSION,
    GROUPS_MAX,
    SLOT_RANGES_MAX,
    STREAMS_MAX,
    is_internal,
    name_problem,
)
from corfu.types import Slot, StreamId


class Kind(enum.IntEnum):
    """What a row of the directory is about; on disk for ever."""

    OWN = 0
    STREAM = 1
    GROUP = 2
    RANGES = 3
    RETENTION = 4
    KEY = 5
    KEY_RULES = 6
    KEY_ORDER = 7
    SHAPE = 8
    COMPACTED = 9
    CELL = 10


KEYS_VERSION = 2
"""Of the commands, once they include those about keys."""

_LIMITS = {
    Kind.STREAM: ("streams", STREAMS_MAX),
    Kind.GROUP: ("groups", GROUPS_MAX),
    Kind.RANGES: ("runs", SLOT_RANGES_MAX),
    Kind.CELL: ("cells", CELLS_MAX),
}

_INTERNAL_STREAMS = 8

_ROW = struct.Struct("<BHI")
"""Before each row's name and value: its kind and their lengths."""

_OPENED_AT, _LAST_ID = b"opened", b"id"


class Directory:
    """Values by kind and name. Equal commands leave equal rows, in equal order."""

    def __init__(self) -> None:
        self._values: dict[int, dict[bytes, bytes]] = {}
        self._rows: dict[tuple[int, bytes], bytes] = {}
        """The same, packed: a leader writes all of them out without keeping tokens waiting."""
        self.digest = 0
        """The xor of xxh3_64 of each packed row."""

    def get(self, kind: Kind, name: bytes) -> bytes | None:
        """Return a value; None if there is none of this name."""
        return self.entries(kind).get(name)

    def entries(self, kind: Kind) -> Mapping[bytes, bytes]:
        """Return the values of a kind by name, oldest name first; good until the next change."""
        return self._values.get(kind, {})

    def put(self, kind: int, name: bytes, value: bytes) -> None:
        """Add a value, or replace the one of this name."""
        row = _ROW.pack(kind, len(name), len(value)) + name + value
        before = self._rows.get((kind, name))
        self.digest ^= xxh3_64_intdigest(row) ^ (xxh3_64_intdigest(before) if before else 0)
        self._rows[kind, name] = row
        self._values.setdefault(kind, {})[name] = value

    def remove(self, kind: Kind, name: bytes) -> None:
        """Remove a value, if there is one of this name."""
        row = self._rows.pop((kind, name), None)
        if row is not None:
            self.digest ^= xxh3_64_intdigest(row)
            del self._values[kind][name]

    def number(self, kind: Kind, name: bytes) -> int:
        """Return a value that is a u64; 0 if there is none."""
        return int.from_bytes(self.get(kind, name) or b"", "little")

    def put_number(self, kind: Kind, name: bytes, number: int) -> None:
        """Put a value that is a u64."""
        self.put(kind, name, number.to_bytes(8, "little"))

    def full(self, kind: Kind, more: int = 1, spare: int = 0) -> str | None:
        """Return the error's text if there is no room for so many more of a kind."""
        what, most = _LIMITS[kind]
        lacks_room = more and len(self.entries(kind)) + more > most + spare
        return str(LimitError(what, most)) if lacks_room else None

    def new_id(self) -> int:
        """Return an id that no stream and no group has had."""
        id_ = self.number(Kind.OWN, _LAST_ID) + 1
        self.put_number(Kind.OWN, _LAST_ID, id_)
        return id_

    def stream_id(self, name: str) -> StreamId | None:
        """Return the id of a stream; None if there is none of this name."""
        return StreamId(self.number(Kind.STREAM, name.encode())) or None

    @property
    def opened_at(self) -> Slot:
        """The slot of its first command, and later of each further opening; 0 before that."""
        return Slot(self.number(Kind.OWN, _OPENED_AT))

    @property
    def version(self) -> int:
        """Which commands every replica must know."""
        return self.number(Kind.OWN, b"version")

    @property
    def is_open(self) -> bool:
        """Tell if its commands may be proposed."""
        return bool(self.opened_at)

    @property
    def has_gateways(self) -> bool:
        """Tell if the commands for gateways may be proposed."""
        return self.version >= GATEWAYS_VERSION

    def names_problem(self, names: Iterable[str]) -> str | None:
        """Return why no stream can have one of these names; None if all are good."""
        of_users = (name for name in names if not (is_internal(name) and self.has_gateways))
        return next(filter(None, map(name_problem, of_users)), None)

    def execute(self, slot: Slot, command: DirectoryCommand) -> str | None:
        """Apply the command chosen at `slot`; returns why it is refused, None if it is not."""
        if not self.is_open or (
            isinstance(command, OpenDirectory) and self.version < command.version
        ):
            self.put_number(Kind.OWN, _OPENED_AT, slot)
        return command.apply(self)

    def pack(self) -> bytes:
        """Return all rows, one after the other."""
        return b"".join(self._rows.values())

    @classmethod
    def unpack(cls, data: bytes) -> Directory:
        """Return what was packed, kinds of later versions included; raises WireError."""
        directory, at = cls(), 0
        while at < len(data):
            name_at = at + _ROW.size
            if name_at > len(data):
                raise WireError("the directory ends within a row")
            kind, name_bytes, value_bytes = _ROW.unpack_from(data, at)
            value_at = name_at + name_bytes
            at = value_at + value_bytes
            if at > len(data):
                raise WireError("the directory ends within a row")
            directory.put(kind, data[name_at:value_at], data[value_at:at])
        return directory


class DirectoryCommand(Struct, frozen=True):
    """A command that changes the directory and not the state; `state.KINDS` has its number."""

    def apply(self, directory: Directory) -> str | None:
        """Change the directory; or change nothing, and return why not. Never raises."""
        raise NotImplementedError


class OpenDirectory(DirectoryCommand, frozen=True):
    """Every replica has shown that it knows the commands of `version`."""

    version: int

    def apply(self, directory: Directory) -> str | None:
        """See `DirectoryCommand`."""
        if self.version > directory.version:
            directory.put_number(Kind.OWN, b"version", self.version)
        return None


class OpenKeys(OpenDirectory, frozen=True):
    """A second opening: from here on, versions without keys stay out as the first ones did."""


class CreateStreams(DirectoryCommand, frozen=True):
    """Give an id to each of these names that has none: to all of them, or to none."""

    names: tuple[str, ...]

    def apply(self, directory: Directory) -> str | None:
        """See `DirectoryCommand`."""
        new = [name for name in dict.fromkeys(self.names) if directory.stream_id(name) is None]
        # A directory that users have filled still has room for the streams of gateways.
        spare = _INTERNAL_STREAMS if all(map(is_internal, new)) else 0
        refusal = directory.names_problem(new) or directory.full(Kind.STREAM, len(new), spare)
        if refusal is None:
            for name in new:
                directory.put_number(Kind.STREAM, name.encode(), directory.new_id())
        return refusal
