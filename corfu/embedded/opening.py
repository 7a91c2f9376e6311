"""Opening an embedded log: the real folder, its lock, the threads that work on it."""

from __future__ import annotations

import asyncio
import errno
import fcntl
import os
import struct
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import xxhash

from corfu.compression import CodecName, Compression, EntryCodec, compression_of
from corfu.embedded.local_log import LocalLog
from corfu.embedded.names import read_names
from corfu.embedded.store import LocalReplayer, LocalStore
from corfu.entry import new_client_id
from corfu.errors import CorruptionError, UnavailableError, UsageError
from corfu.fastpath import native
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
from corfu.log import close_with_loop
from corfu.ports import Disk
from corfu.runtime.disk import FileDisk, ThreadDiskWorker, execute_all
from corfu.runtime.opening import Dictionary, Opening, Trace, Tracing, dictionaries_of, trace_of
from corfu.runtime.program import LeftOpen, OwnLoop, process_id, say_opened, until_loop_ends
from corfu.storage_units.index import FILE_BYTES_MAX
from corfu.types import ClusterId, Incarnation, Offset

# The data folder of an embedded log: its identity, its formatting, its recovery.
#
# Works the `Disk` port, before the log serves; may be cut short at any call and started again.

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


class Folder(NamedTuple):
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
        strange = [name for name in names if not name.endswith(".tmp")]
        if strange:
            raise UsageError(f"{path} is no log's folder: it holds {strange[0]!r}")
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


def _recover(disk: Disk, settings: JournalSettings, folder: Folder) -> LocalStore:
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
    store.note_state()
    if recovered.doubt:
        journal.doubt_settled()
    _commit(disk, store)
    _write_beyond_again(disk, store, replayer.beyond)
    store.free()
    return store


def _write_beyond_again(disk: Disk, store: LocalStore, beyond: Mapping[Offset, Location]) -> None:
    """Write entries again that lie too far behind in a journal file of version 1.

    Once for each folder that has such files, and as often as that is cut short.
    """
    journal, waiting = store.journal, 0
    for offset in sorted(beyond):
        place = beyond[offset]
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
        store.put_again(offset, entry)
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


def _read_identity(disk: Disk, path: str) -> Folder:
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
    return Folder(identity, state, version)


_FILE_BYTES_MIN = 4 << 20
"""The largest entry and the opening of a journal file fit well into one."""

_SPARES = 2
"""One for the entries to go on in, one kept so that a trim can be noted on a full disk."""


class OpeningLocal(Opening[LocalLog]):
    """A log being opened: `async with local(...) as log`, or `log = await local(...)`."""

    call = "corfu.local"

    def __init__(
        self, path: Path, settings: JournalSettings, codec: EntryCodec, trace: Trace | None
    ) -> None:
        self._path = path
        self._settings = settings
        self._codec = codec
        self._trace = trace

    async def _open(self) -> LocalLog:
        loop = asyncio.get_running_loop()
        lock, disk, store = await asyncio.to_thread(_open_folder, self._path, self._settings)
        log: LocalLog | None = None

        def broke(error: OSError) -> None:
            assert log is not None
            log.broke(error)

        worker = ThreadDiskWorker(disk, loop.call_soon_threadsafe, broke)

        async def ends() -> None:
            if log is not None:
                await close_with_loop(log)

        lifetime = until_loop_ends(ends)

        def release() -> None:
            left_open.closed()
            worker.close()
            disk.close()
            os.close(lock)

        log = LocalLog(
            store,
            worker,
            loop=loop,
            client_id=new_client_id(os.urandom),
            pid=process_id,
            here=OwnLoop(),
            wall_us=lambda: time.time_ns() // 1000,
            on_close=release,
            codec=self._codec,
        )
        left_open = LeftOpen(lambda: log.appending)
        log.lifetime = lifetime
        await anext(lifetime)
        say_opened(log.client_id, f"the log in {self._path}")
        if self._trace is not None:
            self._trace(log, str(self._path))
        return log


def local(
    path: str | os.PathLike[str],
    *,
    file_bytes: int = 32 << 20,
    compression: CodecName | Compression | None = None,
    dictionary: Dictionary | Sequence[Dictionary] | None = None,
    tracing: Tracing = False,
) -> OpeningLocal:
    """Open the embedded log in a folder, for this process alone; make it if it is not there.

    The same API as a cluster's log, without a cluster: an append returns when it is durable in
    the folder. It is as safe as that one disk.

    Args:
        path: The folder.
        file_bytes: Length of a journal file, 128 MiB at most, also if more is asked for; a trim
            frees space by whole files.
        compression: See `corfu.connect`.
        dictionary: See `corfu.connect`.
        tracing: See `corfu.connect`.

    Raises:
        UsageError: `file_bytes` is too small; a library for `compression` or `tracing` is missing,
            or a dictionary is none. From awaiting: another process has the log open, or the
            folder holds something else.
        CorruptionError: From awaiting: the folder's files do not belong together.
        UnavailableError: From awaiting: the folder cannot be read or written.
    """
    if not isinstance(path, str | os.PathLike):
        raise UsageError(f"a folder is given as text or a path, not as {type(path).__name__}")
    if not isinstance(file_bytes, int) or file_bytes < _FILE_BYTES_MIN or file_bytes % 4096:
        raise UsageError(f"file_bytes must be a multiple of 4096, at least {_FILE_BYTES_MIN}")
    chosen = compression_of(Compression(), compression, dictionaries_of(dictionary))
    settings = JournalSettings(min(file_bytes, FILE_BYTES_MAX), _SPARES)
    return OpeningLocal(Path(path), settings, EntryCodec(chosen, native()), trace_of(tracing))


def _open_folder(path: Path, settings: JournalSettings) -> tuple[int, FileDisk, LocalStore]:
    """Lock and recover the folder; returns the lock's descriptor, the disk and the store."""
    try:
        _make_folder(path)
        lock = os.open(path / LOCK_NAME, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o640)
    except OSError as error:
        raise UnavailableError(f"{path}: {error.strerror}") from error
    try:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise UsageError(f"{path} is open in another process, or twice in this one") from None
        disk = FileDisk(path)
        try:
            return lock, disk, open_store(disk, str(path), settings, os.urandom)
        except BaseException:
            disk.close()
            raise
    except OSError as error:
        os.close(lock)
        raise UnavailableError(f"{path}: {error.strerror}") from error
    except BaseException:
        os.close(lock)
        raise


def _make_folder(path: Path) -> None:
    """Make the folder and those above it; that they are there is durable."""
    missing = [folder for folder in (path, *path.parents) if not folder.exists()]
    for folder in reversed(missing):
        folder.mkdir(exist_ok=True)
        above = os.open(folder.parent, os.O_RDONLY | os.O_DIRECTORY)
        try:
            os.fsync(above)
        finally:
            os.close(above)
