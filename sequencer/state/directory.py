"""The directory: a replicated key-value store for streams, groups, keys and retention.

No I/O. `ReplicaState` is small, and each command replaces it. The directory may hold megabytes, so
commands change it in place and update its digest incrementally. It is empty until `OpenDirectory`
is applied, which replicas of release 0.1 cannot do (see "The directory" in
docs/internals/rules-consumers.md).
"""

from __future__ import annotations

import enum
import struct
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import dropwhile
from typing import ClassVar

from msgspec import Struct
from xxhash import xxh3_64_intdigest

from corfu.cluster.features import ClusterFeature
from corfu.errors import LimitError, WireError
from corfu.formats.key_placement import id_after
from corfu.messages import (
    CELLS_MAX,
    GROUPS_MAX,
    GUARDED_MAX,
    HIDDEN_STREAMS_MAX,
    INTERNAL_STREAMS,
    SLOT_RANGES_MAX,
    STREAMS_MAX,
    guarded_refusal,
    is_internal,
    name_problem,
)
from corfu.types import Slot, StreamId


class Kind(enum.IntEnum):
    """The namespace of a directory row. The numbers are stored on disk and must never change."""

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
    PERMANENT = 11
    ARCHIVE = 12
    POLICY = 13
    ACCEPTED = 14
    MAPPING = 15
    GUARDED = 16
    RULE = 17
    KEY_SETTINGS = 18
    DROPPED = 19
    GATEWAY_STREAM = 20
    HIDDEN_GUARDED = 21
    NEW_TOPIC = 25
    ERASURE = 27
    INPUTS = 30
    LETTERS = 31
    PLAIN_WRITERS = 35
    HISTORY = 36
    REMOVED_INTERNAL = 40
    DELETED_TOPIC = 41
    COPY = 45
    CHANGE_OUTCOME = 50
    CHANGE_SUBJECT = 51
    MIRROR_HOLD = 55
    SUBSCRIPTION_HOLD = 56
    GROUP_KEY = 61
    SERVICE = 65


_LIMITS = {
    Kind.STREAM: ("streams", STREAMS_MAX),
    Kind.GROUP: ("groups", GROUPS_MAX),
    Kind.RANGES: ("runs", SLOT_RANGES_MAX),
    Kind.CELL: ("cells", CELLS_MAX),
    Kind.GUARDED: ("guarded streams", GUARDED_MAX),
}

_INTERNAL_STREAMS = 8

_ROW = struct.Struct("<BHI")
"""The header of a packed row: its kind, and the lengths of its name and value."""

_OPENED_AT, _LAST_ID = b"opened", b"id"

HASH_CHAIN = b"hash-chain"
"""The row with the hash of all applied slots; see `Learner`."""

EXEMPT_STREAMS = b"exempt"
"""The row with the number of streams that do not count towards the limit; see `StartRemoval`."""

RESTORED_STREAMS = b"restored"
"""The row with the number of further such streams; see `restore_gateway_streams`."""

ARCHIVE_CONFIG, IDLE_CONFIG = b"config", b"idle"
STREAMS_REVISION, HIDDEN_STREAMS = b"revision", b"hidden"
"""Rows of `Kind.ARCHIVE`: the revision of the streams' states, and the count of hidden streams."""


class Directory:
    """Byte values by kind and name. The same commands produce the same rows in the same order."""

    def __init__(self) -> None:
        self._values: dict[int, dict[bytes, bytes]] = {}
        self._rows: dict[tuple[int, bytes], bytes] = {}
        """The same rows, packed, so that a leader can write them out without delaying tokens."""
        self.digest = 0
        """The XOR of the xxh3_64 hashes of all packed rows."""
        self.renames = 0
        """The number of rows that this object has renamed. It is not stored."""

    def get(self, kind: Kind, name: bytes) -> bytes | None:
        """Return the value of a name; None if there is none."""
        return self.entries(kind).get(name)

    def entries(self, kind: Kind) -> Mapping[bytes, bytes]:
        """Return all values of a kind by name, oldest first. Valid until the next change."""
        return self._values.get(kind, {})

    def newest_first(self, kind: Kind) -> Iterator[bytes]:
        """Return the values of a kind, in the reverse order of `entries`."""
        return reversed(self._values.get(kind, {}).values())

    def put(self, kind: int, name: bytes, value: bytes) -> None:
        """Add or replace the value of a name."""
        row = _ROW.pack(kind, len(name), len(value)) + name + value
        before = self._rows.get((kind, name))
        self.digest ^= xxh3_64_intdigest(row) ^ (xxh3_64_intdigest(before) if before else 0)
        self._rows[kind, name] = row
        self._values.setdefault(kind, {})[name] = value

    def remove(self, kind: Kind, name: bytes) -> None:
        """Remove the value of a name, if it exists."""
        row = self._rows.pop((kind, name), None)
        if row is not None:
            self.digest ^= xxh3_64_intdigest(row)
            del self._values[kind][name]

    def rename(self, kind: Kind, old: bytes, new: bytes) -> None:
        """Give a row an unused name, if it exists. It keeps its place among those of its kind."""
        if (value := self.get(kind, old)) is None:
            return
        later = list(dropwhile(old.__ne__, values := self._values[kind]))[1:]
        self.renames += 1
        self.remove(kind, old)
        self.put(kind, new, value)
        for name in later:
            values[name], self._rows[kind, name] = values.pop(name), self._rows.pop((kind, name))

    def number(self, kind: Kind, name: bytes) -> int:
        """Return the value of a name as a u64; 0 if there is none."""
        return int.from_bytes(self.get(kind, name) or b"", "little")

    def put_number(self, kind: Kind, name: bytes, number: int) -> None:
        """Store a u64 as the value of a name."""
        self.put(kind, name, number.to_bytes(8, "little"))

    def count(self, kind: Kind) -> int:
        """Return how many rows count towards a kind's limit. Those of deleted streams do not."""
        count = len(self.entries(kind))
        if kind is Kind.STREAM:
            count -= self.number(Kind.OWN, EXEMPT_STREAMS) + self.number(Kind.OWN, RESTORED_STREAMS)
            count -= min(HIDDEN_STREAMS_MAX, self.number(Kind.ARCHIVE, HIDDEN_STREAMS))
            # Older replicas count the gateways' own streams too, and all must refuse alike.
            if self.is_enabled(ClusterFeature.RELEASE_0_5):
                count -= sum([self.stream_id(name) is not None for name in INTERNAL_STREAMS])
        elif kind is Kind.GUARDED:
            count -= min(HIDDEN_STREAMS_MAX, len(self.entries(Kind.HIDDEN_GUARDED)))
        return count

    def full(self, kind: Kind, more: int = 1, spare: int = 0) -> str | None:
        """Return an error text if `more` further rows would exceed the kind's limit; else None."""
        what, most = _LIMITS[kind]
        lacks_room = more and self.count(kind) + more > most + spare
        return str(LimitError(what, most)) if lacks_room else None

    @property
    def last_id(self) -> int:
        """The highest id that a stream or group has ever had."""
        return self.number(Kind.OWN, _LAST_ID)

    def new_id(self, *, murmur2: bool = False) -> int:
        """Allocate an id that no stream or group has ever had. See `is_murmur2_id`."""
        id_ = id_after(self.last_id, murmur2=murmur2)
        self.put_number(Kind.OWN, _LAST_ID, id_)
        return id_

    def stream_id(self, name: str) -> StreamId | None:
        """Return the id of a stream; None if it does not exist."""
        return StreamId(self.number(Kind.STREAM, name.encode())) or None

    def stream_names(self, ids: Iterable[StreamId]) -> dict[StreamId, str]:
        """Return the names of those plain and guarded streams that exist."""
        wanted = {id_.to_bytes(8, "little"): id_ for id_ in ids}
        return {
            wanted[row[:8]]: name.decode()
            for kind in ((Kind.STREAM, Kind.GUARDED) if wanted else ())
            for name, row in self.entries(kind).items()
            if row[:8] in wanted
        }

    def has_streams(self, ids: Iterable[StreamId]) -> bool:
        """Return True if plain or guarded streams with all these ids exist."""
        missing = {id_.to_bytes(8, "little") for id_ in ids} - {*self.entries(Kind.STREAM).values()}
        return not missing or missing <= {row[:8] for row in self.entries(Kind.GUARDED).values()}

    @property
    def opened_at(self) -> Slot:
        """The slot that opened the directory, or last raised its version; 0 if not open."""
        return Slot(self.number(Kind.OWN, _OPENED_AT))

    @property
    def version(self) -> int:
        """The version of the newest enabled feature that has no row. See `required_version`."""
        return self.number(Kind.OWN, b"version")

    @property
    def is_open(self) -> bool:
        """Whether directory commands may be proposed."""
        return bool(self.opened_at)

    @property
    def has_gateways(self) -> bool:
        """Whether a Kafka gateway has run, so that the commands for gateways may be proposed."""
        return self.is_enabled(ClusterFeature.GATEWAYS)

    @property
    def has_removal(self) -> bool:
        """Whether streams may be removed."""
        return self.is_enabled(ClusterFeature.REMOVAL)

    def is_enabled(self, feature: ClusterFeature) -> bool:
        """Return True if the commands of a feature may be proposed."""
        if feature.row is not None:
            return feature.row in self._rows
        return (
            self.is_open if feature is ClusterFeature.DIRECTORY else self.version >= feature.version
        )

    def enable(self, feature: ClusterFeature) -> None:
        """Write the row of a feature that has one."""
        assert feature.row is not None
        self.put(*feature.row, b"")

    @property
    def has_archive(self) -> bool:
        """Whether the archive is on. It is never turned off."""
        return self.get(Kind.ARCHIVE, ARCHIVE_CONFIG) is not None

    @property
    def has_idle_archive(self) -> bool:
        """Whether the archive is off, and the leader turns it on when it is needed."""
        return self.get(Kind.ARCHIVE, IDLE_CONFIG) is not None

    @property
    def has_policies(self) -> bool:
        """Whether gateways store the policies of their streams: the archive is on or idle."""
        return self.has_archive or self.has_idle_archive

    @property
    def is_removing(self) -> bool:
        """Whether `StartRemoval` has been applied."""
        return self.get(Kind.OWN, EXEMPT_STREAMS) is not None

    def is_permanent(self, name: str) -> bool:
        """Return True if a stream is recorded as one that outlives its Kafka topic."""
        return name.encode() in self.entries(Kind.PERMANENT)

    def add_streams(self, names: Iterable[str], *, murmur2: bool = False) -> str | None:
        """Assign an id to each name that has none, or change nothing and return the reason."""
        new = [name for name in dict.fromkeys(names) if self.stream_id(name) is None]
        # The gateways' streams still fit when users have filled the directory.
        spare = _INTERNAL_STREAMS if all(map(is_internal, new)) else 0
        refusal = self.names_problem(new) or self.full(Kind.STREAM, len(new), spare)
        if refusal is None:
            for name in new:
                self.put_number(Kind.STREAM, name.encode(), self.new_id(murmur2=murmur2))
        return refusal

    def names_problem(self, names: Sequence[str]) -> str | None:
        """Return why one of these cannot be the name of a plain stream; None if all can."""
        if guarded := [name for name in names if name.encode() in self.entries(Kind.GUARDED)]:
            return guarded_refusal(guarded[0])
        of_users = (name for name in names if not (is_internal(name) and self.has_gateways))
        return next(filter(None, map(name_problem, of_users)), None)

    def execute(self, slot: Slot, command: DirectoryCommand) -> str | None:
        """Apply the command chosen at `slot`; return why it is rejected, or None."""
        if not self.is_open or (
            isinstance(command, OpenDirectory) and self.version < command.version
        ):
            self.put_number(Kind.OWN, _OPENED_AT, slot)
        return command.apply(self)

    def pack(self) -> bytes:
        """Return all packed rows, concatenated."""
        return b"".join(self._rows.values())

    @classmethod
    def unpack(cls, data: bytes) -> Directory:
        """Decode packed rows, keeping kinds from later versions. Raises WireError."""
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


def required_version(directory: Directory) -> int:
    """Return the version that every replica must support; 0 if no feature is enabled."""
    return max((each.version for each in ClusterFeature if directory.is_enabled(each)), default=0)


class DirectoryCommand(Struct, frozen=True):
    """A command that changes the directory, not the state. `model.KINDS` gives its number."""

    def apply(self, directory: Directory) -> str | None:
        """Change the directory, or leave it unchanged and return the reason. Never raises."""
        raise NotImplementedError


class OpenDirectory(DirectoryCommand, frozen=True):
    """Command that enables the commands of `version`, once every replica supports them."""

    version: int

    def apply(self, directory: Directory) -> str | None:
        """Raise the directory's version."""
        if self.version > directory.version:
            directory.put_number(Kind.OWN, b"version", self.version)
        return None


class OpenKeys(OpenDirectory, frozen=True):
    """Command that enables keys, and locks out versions that do not support them."""


class OpenFeature(OpenDirectory, frozen=True):
    """Base of the commands that enable a feature with a row.

    They leave `Directory.version` as it is, because that also indicates whether a gateway has run.
    """

    feature: ClassVar[ClusterFeature]

    def apply(self, directory: Directory) -> str | None:
        """Record that the feature's commands may be proposed."""
        directory.enable(self.feature)
        return None


class CreateStreams(DirectoryCommand, frozen=True):
    """Command that assigns an id to each name that has none, and makes the streams permanent."""

    names: tuple[str, ...]
    murmur2: ClassVar[bool] = False

    def apply(self, directory: Directory) -> str | None:
        """Create the missing streams, unless a name is invalid or the directory is full."""
        refusal = directory.add_streams(self.names, murmur2=self.murmur2)
        if refusal is None and directory.has_removal:
            for name in self.names:
                directory.put(Kind.PERMANENT, name.encode(), b"")
        return refusal
