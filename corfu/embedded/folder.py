"""The data folder of an embedded log: its identity, its formatting, its recovery.

Works the `Disk` port, before the log serves; may be cut short at any call and started again.
"""

from __future__ import annotations

import errno
import struct
from collections.abc import Callable, Mapping
from typing import NamedTuple

import xxhash

from corfu.embedded.names import read_names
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
from corfu.ports import Disk
from corfu.types import ClusterId, Incarnation, Offset

LOCK_NAME = "lock"
IDENTITY_NAME = "identity"

OWNER_KIND = 3
"""In the journal's identity: 1 is a storage unit, 2 a replica, 3 an embedded log."""

_IDENTITY = struct.Struct(">8sHB5x8s16sQ")
_MAGIC = b"CORFULOG"
_VERSION = 2
"""Version 1 had other records, which are still read; see `LocalReplayer`."""

_FORMATTING, _FORMATTED = 0, 1

_COMMIT_BYTES = 16 << 20
"""So much is written again at once, of what has to be."""


class IdentityFile(NamedTuple):
    """What an identity file says."""

    identity: JournalIdentity
    state: int
    version: int


def open_store(
    disk: Disk, path: str, settings: JournalSettings, entropy: Callable[[int], bytes]
) -> LocalStore:
    """Return the store in a folder, formatted if the folder is empty; all of it durable.

    Args:
        disk: The folder.
        path: Its name, for errors.
        settings: Sizes of the journal.
        entropy: Random bytes, for the identity of a new folder.

    Raises:
        UsageError: The folder holds other files.
        CorruptionError: The identity fails its digest, or the journal cannot be used.
        OSError: From the disk.
    """
    names = [name for name in disk.names() if name != LOCK_NAME]
    if IDENTITY_NAME not in names:
        unexpected = [name for name in names if not name.endswith(".tmp")]
        if unexpected:
            raise UsageError(f"{path} is no log's folder: it holds {unexpected[0]!r}")
        return _format(disk, path, settings, _new_identity(entropy))
    folder = _read_identity(disk, path)
    if folder.state == _FORMATTING:
        # It was cut short, so nothing in it was ever acknowledged: again from the start.
        for name in names:
            if journal_serial(name) is not None or spare_number(name) is not None:
                disk.remove(name)
        return _format(disk, path, settings, folder.identity)
    streams = read_names(disk, path)
    try:
        store = _recover(disk, settings, folder)
    except JournalError as error:
        raise CorruptionError(path, str(error)) from error
    store.streams = streams
    return store


def _format(
    disk: Disk, path: str, settings: JournalSettings, identity: JournalIdentity
) -> LocalStore:
    _write_identity(disk, identity, _FORMATTING)
    replayer = LocalReplayer(disk, identity, native())
    try:
        journal = create(disk, identity, settings, replayer.opening, native())
    except JournalError as error:
        raise CorruptionError(path, str(error)) from error
    # Only now: a folder that says it is formatted and has no journal has lost it.
    _write_identity(disk, identity, _FORMATTED)
    return replayer.local_store(Recovered(journal, (), journal.doubt, (), clean=True))


def _recover(disk: Disk, settings: JournalSettings, folder: IdentityFile) -> LocalStore:
    identity = folder.identity
    replayer = LocalReplayer(disk, identity, native())
    is_marked = folder.version == _VERSION

    def opening() -> list[JournalRecord]:
        nonlocal is_marked
        if not is_marked:
            # The last moment before there are records that an older program would misread. Not
            # earlier: a folder that cannot be used stays as it is.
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
    store = replayer.local_store(recovered)
    journal = store.journal
    if not store.has_state_room():
        # What was written again took the last spare, and a crash the others.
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
    """Write entries again that lie too far behind in a journal file of version 1.

    Once for each folder that has such files, and as often as that is cut short.
    """
    journal, waiting = store.journal, 0
    for offset in sorted(unindexable):
        place = unindexable[offset]
        if offset < store.trim_mark or store.holds(offset):
            continue
        try:
            entry = journal.parse(place, disk.read(*journal.locate(place))).body
        except DamagedRecordError:
            # Since it was recovered: there is no other copy.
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
    """Say in the identity file of an older folder that it is of this version now."""
    try:
        _write_identity(disk, identity, _FORMATTED)
    except OSError as error:
        if error.errno != errno.ENOSPC:
            raise
        # With a full disk a log must open, too, or nothing could ever be trimmed. So in place: the
        # file lies in one sector, which a disk writes whole or not at all.
        disk.write(IDENTITY_NAME, 0, _encode_identity(identity, _FORMATTED))
        disk.sync(IDENTITY_NAME)


def _encode_identity(identity: JournalIdentity, state: int) -> bytes:
    fields = _IDENTITY.pack(_MAGIC, _VERSION, state, identity.cluster, identity.incarnation, 0)[:-8]
    return fields + struct.pack(">Q", xxhash.xxh3_64_intdigest(fields))


def _read_identity(disk: Disk, path: str) -> IdentityFile:
    name = f"{path}/{IDENTITY_NAME}"
    data = disk.read(IDENTITY_NAME, 0, _IDENTITY.size + 1)
    if len(data) != _IDENTITY.size:
        raise CorruptionError(name, f"{len(data)} bytes where {_IDENTITY.size} are wanted")
    magic, version, state, cluster, incarnation, digest = _IDENTITY.unpack(data)
    if magic != _MAGIC or digest != xxhash.xxh3_64_intdigest(data[:-8]):
        raise CorruptionError(name, "its digest is wrong")
    if not 1 <= version <= _VERSION:
        known = f"this program knows up to {_VERSION}"
        raise CorruptionError(name, f"format version {version}; {known}")
    identity = JournalIdentity(ClusterId(cluster), OWNER_KIND, 0, Incarnation(incarnation))
    return IdentityFile(identity, state, version)
