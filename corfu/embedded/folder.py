"""The data folder of an embedded log: its identity file, formatting and recovery.

This code calls the `Disk` port directly, before the log is in use. It can be interrupted at any
call and run again.
"""

from __future__ import annotations

import errno
import struct
from collections.abc import Callable, Mapping
from typing import NamedTuple

import xxhash

from corfu.embedded.disk_reserve import RESERVE_NAME
from corfu.embedded.group_file import read_groups
from corfu.embedded.manifest import (
    MANIFEST_NAME,
    SEGMENT_PREFIX,
    LocalManifest,
    encode_manifest,
    read_manifest,
)
from corfu.embedded.names import read_names
from corfu.embedded.segment import read_segment
from corfu.embedded.store import LocalReplayer, LocalStore
from corfu.errors import CorruptionError, UsageError
from corfu.fastpath import native
from corfu.journal.execute import execute_all
from corfu.journal.format import (
    DamagedRecordError,
    JournalError,
    JournalIdentity,
    JournalRecord,
    JournalSettings,
    Location,
    journal_serial,
    spare_number,
)
from corfu.journal.planner import replace_file
from corfu.journal.recovery import Recovered, allocate_spares, create, recover
from corfu.ports import Disk, DiskOperation
from corfu.types import ClusterId, Incarnation, Offset

LOCK_NAME = "lock"
IDENTITY_NAME = "identity"

OWNER_KIND = 3
"""Owner kind in the journal's identity: 1 is a storage unit, 2 a replica, 3 this log."""

_IDENTITY = struct.Struct(">8sHB5x8s16sQ")
_MAGIC = b"CORFULOG"
_VERSION = 2
"""Format version. Version 1 had different records, which `LocalReplayer` still reads."""

_MANIFEST_VERSION = 3
"""The version from the manifest's first change on. Older programs would serve deleted records."""

_FORMATTING, _FORMATTED = 0, 1

_COMMIT_BYTES = 16 << 20
"""Bytes per commit when recovery rewrites entries."""


class IdentityFile(NamedTuple):
    """Contents of the identity file."""

    identity: JournalIdentity
    state: int
    version: int


def open_store(
    disk: Disk, path: str, settings: JournalSettings, entropy: Callable[[int], bytes]
) -> LocalStore:
    """Return the folder's store, formatting the folder if it is empty. All data is durable.

    Args:
        disk: The folder.
        path: The folder's path, for error messages.
        settings: Journal file sizes.
        entropy: Returns random bytes for the identity of a new folder.

    Raises:
        UsageError: The folder holds unrelated files.
        CorruptionError: The identity file fails its digest, or the journal is unusable.
        OSError: A disk operation failed.
    """
    names = [name for name in disk.names() if name != LOCK_NAME]
    if IDENTITY_NAME not in names:
        unexpected = [name for name in names if not name.endswith(".tmp")]
        if unexpected:
            raise UsageError(
                f"{path} is not a log folder: it holds {unexpected[0]!r}; use an empty one"
            )
        return _format(disk, path, settings, _new_identity(entropy))
    folder = _read_identity(disk, path)
    if folder.state == _FORMATTING:
        # Formatting was interrupted, so nothing was ever acknowledged. Start again.
        for name in names:
            if journal_serial(name) is not None or spare_number(name) is not None:
                disk.remove(name)
        return _format(disk, path, settings, folder.identity)
    streams, groups = read_names(disk, path), read_groups(disk, path)
    has_manifest = folder.version == _MANIFEST_VERSION
    manifest = read_manifest(disk, path) if has_manifest else LocalManifest()
    _remove_unlisted(disk, manifest)
    try:
        store = _recover(disk, settings, folder)
    except JournalError as error:
        raise CorruptionError(path, str(error)) from error
    store.streams, store.groups = streams, groups
    store.manifest = manifest
    store.segments = [read_segment(disk, each) for each in manifest.segments]
    store.upgrade = () if has_manifest else _upgrade(folder.identity)
    store.cleans_by_default, store.has_reserve = MANIFEST_NAME in names, RESERVE_NAME in names
    for stream in [stream for stream, each in manifest.streams.items() if each.has_unreadable]:
        # This process may have the library or the dictionary that was missing.
        manifest.update(stream, compacted_until=0, has_unreadable=False)
    return store


def _remove_unlisted(disk: Disk, manifest: LocalManifest) -> None:
    """Remove the segments that were being written or replaced when the last process ended."""
    # That process may have ended between renaming the manifest and syncing the folder.
    disk.sync_folder()
    listed = {each.name for each in manifest.segments}
    for name in disk.names():
        if name.startswith(SEGMENT_PREFIX) and name not in listed:
            disk.remove(name)


def _empty_manifest() -> tuple[DiskOperation, ...]:
    return replace_file(MANIFEST_NAME, encode_manifest(LocalManifest()))


def _upgrade(identity: JournalIdentity) -> tuple[DiskOperation, ...]:
    """Return the operations for `_MANIFEST_VERSION`, in which a missing manifest is an error."""
    data = _encode_identity(identity, _FORMATTED, _MANIFEST_VERSION)
    return *_empty_manifest(), *replace_file(IDENTITY_NAME, data)


def _format(
    disk: Disk, path: str, settings: JournalSettings, identity: JournalIdentity
) -> LocalStore:
    _write_identity(disk, identity, _FORMATTING)
    replayer = LocalReplayer(disk, identity, native())
    try:
        journal = create(disk, identity, settings, replayer.opening, native())
    except JournalError as error:
        raise CorruptionError(path, str(error)) from error
    execute_all(disk, _empty_manifest())
    # Written last, so that a formatted folder without a journal is known to have lost it.
    _write_identity(disk, identity, _FORMATTED)
    recovered = Recovered(journal, (), journal.doubt, (), clean=True)
    store = replayer.local_store(recovered, settings.file_bytes)
    store.upgrade = _upgrade(identity)
    return store


def _recover(disk: Disk, settings: JournalSettings, folder: IdentityFile) -> LocalStore:
    identity = folder.identity
    replayer = LocalReplayer(disk, identity, native())
    is_marked = folder.version >= _VERSION

    def opening() -> list[JournalRecord]:
        nonlocal is_marked
        if not is_marked:
            # Upgrade the version just before writing records that an older program would misread.
            # Not earlier, so that a folder that fails recovery stays unchanged.
            _mark_version(disk, identity)
            is_marked = True
        return replayer.opening()

    recovered = recover(
        disk,
        identity,
        settings,
        replay=replayer.record,
        opening=opening,
        skip=replayer.skip,
        native=native(),
    )
    store = replayer.local_store(recovered, settings.file_bytes)
    journal = store.journal
    if not store.has_state_room():
        # Recovery's rewrite used the last spare, and a crash lost the others.
        allocate_spares(disk, journal)
    store.append_state()
    if recovered.doubt:
        journal.doubt_settled()
    _commit(disk, store)
    _rewrite_unindexable(disk, store, replayer.unindexable)
    store.free()
    return store


def _rewrite_unindexable(
    disk: Disk, store: LocalStore, unindexable: Mapping[Offset, Location]
) -> None:
    """Rewrite entries of a version 1 journal file that lie beyond the index's reach.

    This happens once for such a folder, and again if it is interrupted.
    """
    journal, waiting = store.journal, 0
    for offset in sorted(unindexable):
        place = unindexable[offset]
        if offset < store.trim_mark or store.holds(offset):
            continue
        try:
            entry = journal.parse(place, disk.read(*journal.locate(place))).body
        except DamagedRecordError:
            # Damaged since recovery read it, and there is no other copy.
            continue
        if waiting >= _COMMIT_BYTES or not journal.fits(place.length, reserve=False):
            _commit(disk, store)
            allocate_spares(disk, journal)
            waiting = 0
        store.rewrite(offset, entry)
        waiting += place.length
    if waiting:
        _commit(disk, store)


def _commit(disk: Disk, store: LocalStore) -> None:
    operations = store.journal.cut()
    if operations:
        execute_all(disk, operations)
        store.journal.committed()
    store.committed()


def _new_identity(entropy: Callable[[int], bytes]) -> JournalIdentity:
    return JournalIdentity(ClusterId(entropy(8)), OWNER_KIND, 0, Incarnation(entropy(16)))


def _write_identity(disk: Disk, identity: JournalIdentity, state: int) -> None:
    execute_all(disk, replace_file(IDENTITY_NAME, _encode_identity(identity, state)))


def _mark_version(disk: Disk, identity: JournalIdentity) -> None:
    """Upgrade the identity file of an older folder to the current version."""
    try:
        _write_identity(disk, identity, _FORMATTED)
    except OSError as error:
        if error.errno != errno.ENOSPC:
            raise
        # A log must open even on a full disk, or it could never be trimmed. Overwrite the file in
        # place: it fits in one sector, which a disk writes atomically.
        disk.write(IDENTITY_NAME, 0, _encode_identity(identity, _FORMATTED))
        disk.sync(IDENTITY_NAME)


def _encode_identity(identity: JournalIdentity, state: int, version: int = _VERSION) -> bytes:
    fields = _IDENTITY.pack(_MAGIC, version, state, identity.cluster, identity.incarnation, 0)[:-8]
    return fields + struct.pack(">Q", xxhash.xxh3_64_intdigest(fields))


def _read_identity(disk: Disk, path: str) -> IdentityFile:
    name = f"{path}/{IDENTITY_NAME}"
    data = disk.read(IDENTITY_NAME, 0, _IDENTITY.size + 1)
    if len(data) != _IDENTITY.size:
        raise CorruptionError(name, f"expected {_IDENTITY.size} bytes, found {len(data)}")
    magic, version, state, cluster, incarnation, digest = _IDENTITY.unpack(data)
    if magic != _MAGIC or digest != xxhash.xxh3_64_intdigest(data[:-8]):
        raise CorruptionError(name, "its digest is wrong")
    if not 1 <= version <= _MANIFEST_VERSION:
        known = f"this program knows up to {_MANIFEST_VERSION}"
        raise CorruptionError(name, f"format version {version}; {known}")
    identity = JournalIdentity(ClusterId(cluster), OWNER_KIND, 0, Incarnation(incarnation))
    return IdentityFile(identity, state, version)
