"""The identity file, which binds an archiver's folder to one cluster."""

from __future__ import annotations

import struct
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from corfu.errors import CorruptionError, UsageError
from corfu.journal.execute import execute_all
from corfu.journal.planner import replace_file
from corfu.ports import Disk
from corfu.types import ClusterId, Incarnation

IDENTITY_NAME = "identity"

_MAGIC, _VERSION = b"CORFUARV", 1
_FILE = struct.Struct("<8sHQ8s16s")
_BODY_AT = 18


class ArchiverIdentity(NamedTuple):
    """The cluster that a folder belongs to, and the folder's random id."""

    cluster: ClusterId
    id: Incarnation

    def encode(self) -> bytes:
        """Return the content of the identity file."""
        return _FILE.pack(_MAGIC, _VERSION, xxh3_64_intdigest(b"".join(self)), *self)


def write_identity(disk: Disk, identity: ArchiverIdentity) -> None:
    """Store the identity durably. This is all that a new folder needs."""
    execute_all(disk, replace_file(IDENTITY_NAME, identity.encode()))


def read_identity(disk: Disk) -> ArchiverIdentity | None:
    """Return a folder's identity; None if it has none.

    Raises:
        UsageError: The folder belongs to another kind of server, or to a later version.
        CorruptionError: The file is damaged.
    """
    if IDENTITY_NAME not in disk.names():
        return None
    data = disk.read(IDENTITY_NAME, 0, disk.size(IDENTITY_NAME))
    if not data.startswith(_MAGIC):
        raise UsageError("the folder belongs to another kind of server: give the archiver its own")
    if (version := int.from_bytes(data[8:10], "little")) != _VERSION:
        raise UsageError(f"the folder has format version {version}; this program knows {_VERSION}")
    if len(data) != _FILE.size or _FILE.unpack(data)[2] != xxh3_64_intdigest(data[_BODY_AT:]):
        raise CorruptionError(
            IDENTITY_NAME, "damaged: delete it, and the archiver writes a new one"
        )
    return ArchiverIdentity(*_FILE.unpack(data)[3:])
