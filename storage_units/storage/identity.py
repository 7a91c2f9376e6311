"""The identity file, which binds a data folder to a cluster, a unit and an incarnation."""

from __future__ import annotations

import errno
import struct

from msgspec import Struct
from msgspec.structs import replace
from xxhash import xxh3_64_intdigest

from corfu.errors import CorfuError, CorruptionError, WireError
from corfu.formats import schema
from corfu.journal.execute import execute_all
from corfu.journal.format import SECTOR_BYTES, JournalIdentity
from corfu.journal.planner import replace_file
from corfu.ports import Disk, DiskOperation
from corfu.types import (
    ClusterId,
    Incarnation,
    Offset,
    SyncMode,
    UnitId,
)

from .reserve_file import allocate_reserve, release_operations

IDENTITY_NAME = "identity"
FORMAT_VERSION = 1
WITH_KEYS_VERSION = 2
"""Version of a folder with access key rules. Programs that would ignore them refuse to start."""
OWNER_KIND = 1
"""Distinguishes a unit's journal files from a replica's."""

_MAGIC = b"CORFUUNI"
_HEADER = struct.Struct("<8sHQ")


class FolderError(CorfuError):
    """The data folder cannot be used in its current state. Nothing was changed."""


class UnitRemovedError(FolderError):
    """The unit was removed from the cluster, and none of the folder's data is valid any more."""


class EarlierIncarnation(Struct, frozen=True):
    """An earlier incarnation of the unit. Its records remain valid for offsets below `bound`."""

    incarnation: Incarnation
    bound: Offset


class UnitIdentity(Struct, frozen=True):
    """Contents of the identity file: the cluster, unit and incarnation that own the folder.

    `boot_id` and `clean` matter only with `SyncMode.OS`. They record the machine boot during which
    the folder was last used, and whether the unit stopped cleanly, with all data synced.
    """

    cluster: ClusterId
    unit: UnitId
    incarnation: Incarnation
    earlier: tuple[EarlierIncarnation, ...]
    sync: SyncMode
    boot_id: str
    clean: bool

    def may_have_lost_data(self, boot_id: str) -> bool:
        """Return True if a machine failure may have lost data that the unit acknowledged.

        In sync mode `os`, acknowledged data may be only in the page cache, which survives a process
        kill but not a reboot.
        """
        return self.sync is SyncMode.OS and not self.clean and self.boot_id != boot_id

    def with_new_incarnation(self, incarnation: Incarnation, bound: Offset) -> UnitIdentity:
        """Return this identity with a new incarnation; the old one stays valid below `bound`.

        Records that the old incarnation inherited from earlier ones remain valid only below those
        incarnations' own bounds.
        """
        earlier = (*self.earlier, EarlierIncarnation(self.incarnation, bound))
        return replace(self, incarnation=incarnation, earlier=earlier)

    def journal_identity(self) -> JournalIdentity:
        """Return the identity to which the journal binds its files."""
        bounds = {each.incarnation: int(each.bound) for each in self.earlier}
        return JournalIdentity(self.cluster, OWNER_KIND, self.unit, self.incarnation, bounds)


def identity_version(disk: Disk) -> int:
    """Return the version of the identity file, which `read_identity` must have validated."""
    return int(_HEADER.unpack(disk.read(IDENTITY_NAME, 0, _HEADER.size))[1])


def identity_operations(
    identity: UnitIdentity, version: int = FORMAT_VERSION
) -> tuple[DiskOperation, ...]:
    """Return the disk operations that replace the identity file atomically and durably."""
    return replace_file(IDENTITY_NAME, _encode(identity, version))


def _encode(identity: UnitIdentity, version: int) -> bytes:
    body = schema.pack(identity)
    return _HEADER.pack(_MAGIC, version, xxh3_64_intdigest(body)) + body


def write_identity(disk: Disk, identity: UnitIdentity, version: int = FORMAT_VERSION) -> None:
    """Replace the identity file, atomically and durably.

    With `SyncMode.OS`, each start and stop does this, so it must work on a full disk too.
    """
    try:
        execute_all(disk, identity_operations(identity, version))
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT) or IDENTITY_NAME not in disk.names():
            raise
        # Overwriting needs no space. It is atomic only within one sector, and at the same length.
        data = _encode(identity, version)
        if len(data) != disk.size(IDENTITY_NAME) or len(data) > SECTOR_BYTES:
            execute_all(disk, release_operations(disk) + identity_operations(identity, version))
            allocate_reserve(disk)
            return
        disk.write(IDENTITY_NAME, 0, data)
        disk.sync(IDENTITY_NAME)
        # An earlier process may have ended between renaming this file and syncing the folder.
        disk.sync_folder()


def read_identity(disk: Disk) -> UnitIdentity:
    """Read and validate the identity file.

    Raises:
        FolderError: The folder is not formatted, or was formatted by a newer version.
        CorruptionError: The file is damaged.
    """
    if IDENTITY_NAME not in disk.names():
        # Never format automatically: a unit that lost its data would report EMPTY for offsets that
        # it had stored.
        raise FolderError("no storage unit was formatted in this folder")
    data = disk.read(IDENTITY_NAME, 0, disk.size(IDENTITY_NAME))
    if len(data) < _HEADER.size or not data.startswith(_MAGIC):
        raise CorruptionError(IDENTITY_NAME, "byte 0: not a storage unit's identity file")
    _, version, digest = _HEADER.unpack_from(data)
    if version not in (FORMAT_VERSION, WITH_KEYS_VERSION):
        raise FolderError(
            f"{IDENTITY_NAME}: byte 8: format version {version} is not supported; "
            f"this program reads versions up to {WITH_KEYS_VERSION}"
        )
    body = data[_HEADER.size :]
    if digest != xxh3_64_intdigest(body):
        raise CorruptionError(
            IDENTITY_NAME, f"damaged: bytes {_HEADER.size} to {len(data)} fail their digest"
        )
    try:
        return schema.unpack(UnitIdentity, body)
    except WireError as error:
        raise CorruptionError(IDENTITY_NAME, str(error)) from error
