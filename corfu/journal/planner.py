"""The journal planner: assigns each record its location and plans the disk operations.

`Journal` does no I/O. The caller executes its operations strictly in order and reports when they
are durable. One batch is in flight at a time, and the next is written only after the previous one
is synced. A batch header on disk therefore proves that everything before it, in this file and all
earlier ones, was synced. It serves as a *mark* at no extra cost.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Sequence
from itertools import accumulate
from types import ModuleType

from corfu.journal.files import LARGE_COMMIT_BYTES, JournalStart, LiveFile, Releases, Spares
from corfu.journal.format import (
    BATCH_HEADER_BYTES,
    COMPACT_VERSION,
    KIND_OWN_MIN,
    SECTOR_BYTES,
    VERSION_NAME,
    DamagedRecordError,
    FileHeader,
    JournalFullError,
    JournalIdentity,
    JournalRecord,
    JournalSettings,
    Location,
    Origin,
    RecordHeader,
    align_sector,
    body_of,
    decode_record_header,
    encode_file_header,
    file_seed,
    journal_name,
    record_bytes,
)
from corfu.journal.live import LiveFiles
from corfu.journal.state import (
    COMPACT_KINDS,
    FULL_KINDS,
    RUN_ENDS,
    InDoubtTail,
    JournalState,
    encode_doubt,
    encode_state,
    state_bytes,
)
from corfu.journal.tail import JournalTail
from corfu.ports import Allocate, DiskOperation, Rename, Sync, SyncFolder, WriteAt

_FULL_STATE_FILES_MAX = 256
"""A journal with more live files writes compact state records. Every release reads full ones."""

_NEW_RUNS_MAX = 4
"""Most runs that releases add between two compact state records, whose space is reserved."""


def replace_file(name: str, *pieces: bytes) -> tuple[DiskOperation, ...]:
    """Return the operations that replace a file atomically and durably.

    After a crash between them, the file is either unchanged or holds exactly the joined pieces.
    """
    temporary = f"{name}.tmp"
    positions = accumulate(map(len, pieces), initial=0)
    return (
        Allocate(temporary, 0),
        *(WriteAt(temporary, at, piece) for piece, at in zip(pieces, positions, strict=False)),
        Sync(temporary),
        Rename(temporary, name),
        SyncFolder(),
    )


OpeningRecords = Callable[[], Sequence[JournalRecord]]
"""Returns the owner's current state as records, to be written at the start of a new file."""


class Journal:
    """Plans the writing of records to journal files. Created by `create` or `recover`.

    Call `append` for some records, then `cut`, execute the returned operations in order, and call
    `committed`. Only then are the records durable. Records appended meanwhile wait for the next
    cut. If an operation fails, the process must exit, because its effect is unknown.

    The class is not thread-safe. `native` is the fast-path module, or None.
    """

    def __init__(
        self,
        identity: JournalIdentity,
        settings: JournalSettings,
        opening: OpeningRecords,
        start: JournalStart,
        native: ModuleType | None = None,
    ) -> None:
        self.tail: JournalTail = JournalTail() if native is None else native.JournalTail()
        """The write buffer of the current file. The fast path appends to it too."""
        self._identity = identity
        self._settings = settings
        self._opening = opening
        self._live = LiveFiles(start.live)
        self._stated_runs = len(self._live.runs)
        self._is_compact = start.has_version_file
        self._spares = Spares(settings, start.spares, start.next_spare, self.version_wanted)
        # For the caller that allocates spares; see `Spares`.
        self.spare_pool = self._spares
        self.spare_wanted = self._spares.wanted
        self.spare_failed = self._spares.failed
        self._releases = Releases()
        self._serial = 0
        """Equals `tail.serial`, and can be read while the fast path uses `tail`."""
        self._next_serial = start.next_serial
        self._doubt = start.doubt
        self._doubt_serials = start.doubt_serials
        self._pinned_releases: list[int] = []
        self._deferred_releases: OrderedDict[int, None] = OrderedDict()

        self._recovering = True
        self._head_bytes = 0
        self._commits_before = 0
        self._unmarked = False
        self._rotation_operations: list[DiskOperation] = []

        self._closing: list[int] = []
        self._closing_in_commit: list[int] = []
        self._finished: list[int] = []
        self._purge_commits = 0
        """The value of `commits_done` at which the removals of a purge so far are durable."""

    # Appending and committing.

    def append(self, record: JournalRecord) -> Location:
        """Add a record to the next cut and return its final location.

        This may start a new journal file. It then calls `opening`, whose records are committed
        together with this one.

        Raises:
            ValueError: The record is too large for any journal file.
            JournalFullError: A new file is needed but there is no spare. Nothing was appended.
        """
        assert record.kind < KIND_OWN_MIN or self._recovering
        needed = record_bytes(len(record.body))
        tail = self.tail
        if not tail.fits(needed):
            self._begin(needed)
        return Location(tail.serial, tail.put(record), needed)

    def record_bytes_max(self) -> int:
        """Return the largest allowed `record_bytes`, given the current opening records."""
        head = SECTOR_BYTES + BATCH_HEADER_BYTES + self._head_bytes
        return self._settings.file_bytes - head - self._margin()

    def fits(self, size: int, *, reserve: bool) -> bool:
        """Return True if a record of `size` bytes can be appended.

        Args:
            size: The record's size on disk; see `record_bytes`.
            reserve: Whether the last spare file may be used.
        """
        if self.tail.fits(size) and (reserve or self._spares.names):
            # The common case.
            return True
        return size <= self.room(reserve=reserve) and size <= self.record_bytes_max()

    def room(self, *, reserve: bool) -> int:
        """Return how many bytes of records can be appended without allocating another spare.

        A single record fits if its `record_bytes` exceeds neither this nor `record_bytes_max()`.

        Args:
            reserve: Whether the last spare file may be used.
        """
        usable = len(self._spares) - (0 if reserve else 1)
        if usable < 0:
            # Recovery used the last spare, so the rest of the current file is now the reserve.
            return 0
        return max(0, self.tail.limit - self.tail.end) + usable * self.record_bytes_max()

    @property
    def dirty(self) -> bool:
        """Whether a record or a file release is waiting for the next cut."""
        return self.tail.count > 0 or (self._releases.stale and self._state_fits())

    @property
    def needs_cut(self) -> bool:
        """Whether a file release is waiting, for which the fast path starts no commit."""
        return self._releases.stale

    @property
    def committing(self) -> bool:
        """Whether a cut or mark is in flight."""
        return self.tail.commits_begun > self.tail.commits_done

    @property
    def commits_begun(self) -> int:
        """Number of cuts and marks started. A record appended now belongs to the next one."""
        return self.tail.commits_begun

    @property
    def commits_done(self) -> int:
        """Number of durable commits. It exceeds n once records appended at n are durable."""
        return self.tail.commits_done

    @property
    def commits_needed(self) -> int:
        """The value of `commits_done` at which all appends and releases so far are durable."""
        # In this order, the result holds even if a data-path thread begins a commit meanwhile.
        begun = self.tail.commits_begun
        return begun + 1 if self.dirty else self.tail.commits_needed

    @property
    def allows_fast_commit(self) -> bool:
        """Whether the next cut is only the batch in `tail`, with a mark already pending.

        The fast path, which shares `tail`, may then write that batch without calling `cut`.
        """
        releases = self._releases
        rotating = self._rotation_operations or self._closing or self._closing_in_commit
        return self._unmarked and not (rotating or releases.stale or releases.pending)

    def cut(self) -> tuple[DiskOperation, ...]:
        """Return the operations that make everything appended so far durable.

        Execute them in order, then call `committed()`. The result is empty if there is nothing to
        do or another commit is in flight; do not call `committed()` then.
        """
        tail = self.tail
        if tail.commits_begun > tail.commits_done:
            return ()
        if self._releases.stale and self._state_fits():
            self._append_state()
        if not tail.count:
            return ()
        operations = [*self._rotation_operations, *self._take_batch()]
        if self._releases.pending:
            operations += self._free()
        self._rotation_operations = []
        self._unmarked = True
        self._begin_commit()
        return tuple(operations)

    def committed(self) -> None:
        """Record that all operations of the last cut or mark have completed."""
        self.tail.end_commit()
        if self._releases.pending:
            self._releases.committed()
        self._finished += self._closing_in_commit
        self._closing_in_commit = []
        while self._deferred_releases and self._may_add_run():
            self.release(next(iter(self._deferred_releases)))

    # Marks.

    @property
    def mark_wanted(self) -> bool:
        """Whether the journal is idle and a mark would shorten recovery or free files."""
        if self.tail.commits_begun > self.tail.commits_done or self.dirty:
            return False
        frees = bool(self._releases.pending) and self._releases.due
        return frees or (self._unmarked and self._mark_fits())

    def mark(self, *, clean: bool = False) -> tuple[DiskOperation, ...]:
        """Return the operations that write an empty batch as a mark. Then call `committed()`.

        The result is empty if there is nothing to do or the file is full; do not call `committed()`
        then. A mark is never required: without it, the next recovery just has more to rewrite.

        Args:
            clean: Record that this is the last write before a clean shutdown.
        """
        assert not self.committing
        assert not self.tail.count
        operations: list[DiskOperation] = []
        if (self._unmarked or clean) and self._mark_fits():
            operations += self._take_batch(clean=clean)
            self._unmarked = False
        operations += self._free()
        if operations:
            self._begin_commit()
        return tuple(operations)

    # Files.

    @property
    def serial(self) -> int:
        """Serial of the current file."""
        return self._serial

    @property
    def first_unfinished(self) -> int:
        """Serial of the oldest file that a commit may still write."""
        return min(self._closing_in_commit or self._closing, default=self._serial)

    @property
    def live(self) -> tuple[int, ...]:
        """Serials of the finished files that are not released, ascending."""
        return tuple(sorted(self._live.files))

    @property
    def file_count(self) -> int:
        """Number of files in use: those in `live`, and the current one."""
        return len(self._live.files) + 1

    def is_live(self, serial: int) -> bool:
        """Return True if `serial` is in `live`."""
        return serial in self._live.files

    @property
    def has_finished(self) -> bool:
        """True if `drain_finished` would return any file."""
        return bool(self._finished)

    def drain_finished(self) -> list[int]:
        """Return the serials of the files that became finished and durable since the last call."""
        finished, self._finished = self._finished, []
        return finished

    def release(self, serial: int) -> None:
        """Release a finished file whose records are no longer needed.

        The next cut records the release, and the cut or mark after that turns the file into a spare
        or removes it. A file with doubt records is kept until the doubt is settled. Releases
        that split many runs of serials are spread over several cuts.

        Raises:
            ValueError: No finished live file has that serial.
        """
        if serial not in self._live.files:
            raise ValueError(f"serial {serial} is not a finished live file")
        if self._pinned(serial):
            if serial not in self._pinned_releases:
                self._pinned_releases.append(serial)
            return
        if not self._may_add_run():
            self._deferred_releases[serial] = None
            return
        self._deferred_releases.pop(serial, None)
        self._releases.add(serial, self._live.remove(serial).file_bytes)
        self._set_limit()

    @property
    def freed_files(self) -> int:
        """Number of released files removed or turned into spares since the start."""
        return self._releases.freed_files

    @property
    def freed_bytes(self) -> int:
        """Total size of those files."""
        return self._releases.freed_bytes

    @property
    def freeing(self) -> bool:
        """Whether any released file has not been freed yet."""
        return bool(self._releases.pending)

    @property
    def spares(self) -> int:
        """Number of spare files that are ready."""
        return len(self._spares)

    @property
    def spare_refused(self) -> OSError | None:
        """The error of the last spare allocation, or None if it succeeded."""
        return self._spares.refused

    def spare_ready(self) -> None:
        """Record that the operations of `spare_wanted` have completed."""
        self._spares.ready()
        if self._spares.writes_version:
            self.version_ready()

    def version_wanted(self) -> tuple[DiskOperation, ...]:
        """Return the operations that write the version file, if it is time for compact records."""
        # Full records reserve 64 bytes per live file, and may take a quarter of a small file.
        files_max = min(_FULL_STATE_FILES_MAX, self._settings.file_bytes // 256)
        if self._is_compact or len(self._live.files) <= files_max:
            return ()
        header = self._file_header(0, Origin.ROTATED)
        return replace_file(VERSION_NAME, encode_file_header(header, COMPACT_VERSION))

    def version_ready(self) -> None:
        """Record that the version file is durable."""
        self._is_compact = True
        self._stated_runs = len(self._live.runs)
        if self.tail.serial:
            self._set_limit()

    # Purges. A recycled file keeps old records beyond the position that was written last.

    def begin_purge(self) -> None:
        """Begin to replace every file that may hold a record appended so far. A restart ends this.

        Call `advance_purge` until it returns True, and then release the files in `live`.
        """
        self._spares.replaces_recycled = True

    def advance_purge(self) -> bool:
        """Return True if a purge now continues in an unused file, which needs a cut.

        That waits until enough new spares are allocated, so that no append is refused.
        """
        spares = self._spares
        if not spares.replaces_recycled or len(spares.unused) < self._settings.spares_wanted:
            return False
        self._rotation_operations += spares.remove_recycled()
        self._begin(0)
        spares.recycles_from = self.tail.serial
        return True

    @property
    def is_purged(self) -> bool:
        """Whether all files that were used before the last `begin_purge` are durably removed."""
        oldest = min([self.tail.serial, *self._live.files, *self._releases.pending])
        is_replaced = (
            0 < self._spares.recycles_from <= oldest and not self._spares.replaces_recycled
        )
        return is_replaced and self.tail.commits_done >= self._purge_commits

    # Records in doubt.

    @property
    def doubt(self) -> InDoubtTail:
        """The records that recovery found in doubt and that have not been settled."""
        return self._doubt

    def doubt_settled(self) -> None:
        """Clear the doubt. Until the next cut is durable, a restart reports it again."""
        self._doubt = InDoubtTail()
        self._doubt_serials = None
        self._releases.stale = True
        pinned, self._pinned_releases = self._pinned_releases, []
        for serial in pinned:
            self.release(serial)

    def widen_doubt(self) -> None:
        """Replace the doubt by one about unidentified records, which pins no file.

        One state record makes both this and the releases of the pinned files durable.
        """
        self.doubt_settled()
        self._doubt = InDoubtTail(unknown=True)

    # Reading records.

    def locate(self, place: Location) -> tuple[str, int, int]:
        """Return (file name, position, length) of the bytes that `parse` needs."""
        return journal_name(place.serial), place.position, place.length

    def parse(self, place: Location, data: bytes) -> JournalRecord:
        """Return the record in the bytes read from `locate(place)`.

        Raises:
            DamagedRecordError: A digest fails, the data is too short, or the file was released.
        """
        header, body = self.parse_prefix(place.serial, place.position, memoryview(data))
        if record_bytes(header.body_bytes) != place.length:
            raise DamagedRecordError(journal_name(place.serial), place.position, header)
        return JournalRecord(
            header.kind, header.flags, header.offset, header.epoch, header.entry_id, bytes(body)
        )

    def parse_prefix(
        self, serial: int, position: int, data: memoryview
    ) -> tuple[RecordHeader, memoryview]:
        """Return the verified header and body of the record at the start of `data`.

        `data` was read at `position` in the file with that serial.

        Raises:
            DamagedRecordError: A digest fails, the data is too short, or the file was released.
        """
        seed = self.seed_of(serial)
        header = None if seed is None else decode_record_header(data, 0, position, seed)
        body = None if header is None else body_of(data, 0, header)
        if header is None or body is None:
            raise DamagedRecordError(journal_name(serial), position, header)
        return header, body

    # For recovery only.

    def keep_doubt(self, header: RecordHeader) -> None:
        """Append a doubt record for `header`, one of the records in doubt at the start."""
        place = self.append(encode_doubt(header))
        first, _ = self._doubt_serials or (place.serial, 0)
        self._doubt_serials = (first, place.serial)

    def finish_recovery(self) -> None:
        """Append the opening records and the state record that completes the recovery.

        All opening records go into one file, so that a later recovery finds the owner's whole state
        in the newest file.

        Raises:
            ValueError: The opening records do not fit in a journal file.
            JournalFullError: See `append`.
        """
        assert self._recovering
        opening = list(self._opening())
        state = self._state_bytes_max()
        needed = sum(record_bytes(len(record.body)) for record in opening) + state
        if not self.tail.fits(needed):
            self._begin(needed)
        self._head_bytes = needed + state
        for record in opening:
            self._put(record, opening=True)
        self._put_state(is_copy=False)
        self._recovering = False

    def continue_file(self, serial: int, seed: int, position: int) -> None:
        """Complete the recovery in an existing file, whose next batch is a mark at `position`.

        That file already has the opening records, so this needs no disk space.
        """
        assert self._recovering
        assert not self.tail.serial
        opening = sum(record_bytes(len(record.body)) for record in self._opening())
        self._head_bytes = opening + 2 * self._state_bytes_max()
        self._serial = serial
        self.tail.begin(serial, seed, b"")
        self.tail.position = position
        self._set_limit()
        self._recovering = False
        self._unmarked = True
        assert self._mark_fits()

    def repeat_mark(self) -> tuple[DiskOperation, ...]:
        """Like `mark`, but write one even if the last batch is a mark."""
        assert self._mark_fits()
        self._unmarked = True
        return self.mark()

    def recovered_from(self, serial: int, *, empty: bool) -> None:
        """Mark the last file read by recovery as finished, or release it if it is empty.

        Only a later commit frees it. Until the new file holds a second batch, one bad byte there
        makes the next recovery fall back on the old file.
        """
        if empty:
            self.release(serial)
        else:
            self._finished.append(serial)

    def add_spare(self, name: str) -> None:
        """Add a spare file that has the right size and a durable name."""
        self._spares.add(name)

    # Helpers.

    def _free(self) -> list[DiskOperation]:
        if any(serial < self._spares.recycles_from for serial in self._releases.pending):
            self._purge_commits = self.tail.commits_begun + 1
        return self._releases.free(self._settings, self._spares)

    def _begin_commit(self) -> None:
        self.tail.begin_commit()
        if self._releases.pending:
            self._releases.committing()
        self._closing_in_commit, self._closing = self._closing, []

    def _put(self, record: JournalRecord, *, opening: bool) -> None:
        """Add a record to the current file, in which it is known to fit."""
        self.tail.put(record, opening=opening)
        assert self.tail.end <= self._settings.file_bytes

    def _take_batch(self, *, clean: bool = False) -> list[DiskOperation]:
        """Return the operations that write and sync the waiting batch."""
        name = journal_name(self.tail.serial)
        position, data = self.tail.take(clean=clean)
        return [WriteAt(name, position, data), Sync(name)]

    def _margin(self) -> int:
        """Return the bytes reserved at the end of each file for two state records and two marks.

        Without them a full journal could not record a release, and so could never free space.
        """
        state = self._state_bytes_max()
        return align_sector(BATCH_HEADER_BYTES + 2 * state) + 2 * SECTOR_BYTES

    def _set_limit(self) -> None:
        """Update the tail's limit. Call this whenever the number of live files changes."""
        self.tail.limit = max(0, self._settings.file_bytes - self._margin())

    def _begin(self, needed: int) -> None:
        """Start a new file with room for `needed` more bytes."""
        opening = [] if self._recovering else list(self._opening())
        state = self._state_bytes_max()
        head = 2 * state + sum(record_bytes(len(record.body)) for record in opening)
        first = SECTOR_BYTES + BATCH_HEADER_BYTES + head
        if first + needed + self._margin() > self._settings.file_bytes:
            raise ValueError(
                f"{needed} bytes do not fit a journal file of {self._settings.file_bytes}"
            )
        if not self._spares:
            raise JournalFullError("no spare journal file")
        if self.tail.serial:
            self._close_current()
        self._head_bytes = head
        self._begin_file(self._spares.take())
        self._put_state(is_copy=True)
        for record in opening:
            self._put(record, opening=True)
        if not self._recovering:
            self._put_state(is_copy=False)
        self._releases.stated()

    def _close_current(self) -> None:
        tail = self.tail
        if tail.count:
            self._rotation_operations += self._take_batch()
        commits = tail.commits_begun + 1 - self._commits_before
        self._spares.written = tail.position < commits * LARGE_COMMIT_BYTES
        self._live.add(tail.serial, LiveFile(tail.position, tail.seed, self._settings.file_bytes))
        self._closing.append(tail.serial)

    def _file_header(self, serial: int, origin: Origin) -> FileHeader:
        return FileHeader(
            self._identity.owner_kind,
            self._identity.owner_id,
            self._identity.cluster,
            self._identity.incarnation,
            serial,
            origin,
            self._settings.file_bytes,
        )

    def _begin_file(self, spare: str) -> None:
        origin = Origin.RECOVERED if self._recovering else Origin.ROTATED
        serial = self._serial = self._next_serial
        self._next_serial += 1
        header = self._file_header(serial, origin)
        # The name is durable before the first byte with this serial is written. Even after a power
        # cut, the highest name in the folder thus bounds the serials used, so none is reused.
        rename = Rename(spare, journal_name(serial), self._settings.file_bytes)
        self._rotation_operations += [rename, SyncFolder()]
        self._commits_before = self.tail.commits_begun
        seed = file_seed(self._identity.incarnation, serial, origin)
        self.tail.begin(serial, seed, encode_file_header(header))
        self._set_limit()

    def _put_state(self, *, is_copy: bool) -> None:
        runs = self._live.runs
        ends = self._live.ends(compact=self._is_compact)
        state = JournalState(runs, ends, self._doubt.unknown, self._doubt_serials)
        copy_kind, kind = COMPACT_KINDS if self._is_compact else FULL_KINDS
        self._put(encode_state(state, copy_kind if is_copy else kind), opening=False)
        self._stated_runs = len(runs)
        self._set_limit()

    def _state_bytes_max(self, new_files: int = 1) -> int:
        """Return a bound on the next state record's size, whichever files are released first."""
        files = len(self._live.files) + new_files
        runs = files
        if self._is_compact:
            runs = min(files, self._stated_runs + _NEW_RUNS_MAX + new_files)
        return record_bytes(state_bytes(runs, min(files, RUN_ENDS * runs)))

    def _may_add_run(self) -> bool:
        return not self._is_compact or len(self._live.runs) < self._stated_runs + _NEW_RUNS_MAX

    def _state_fits(self) -> bool:
        return bool(self._spares) or self._state_fits_here()

    def _state_fits_here(self) -> bool:
        state = self._state_bytes_max(new_files=0)
        # Keep a sector free for the mark that allows the released files to be freed.
        return align_sector(self.tail.end + 2 * state) + SECTOR_BYTES <= self._settings.file_bytes

    def _append_state(self) -> None:
        if not self._state_fits_here():
            self._begin(0)
            return
        self._put_state(is_copy=True)
        self._put_state(is_copy=False)
        self._releases.stated()

    def _mark_fits(self) -> bool:
        return self.tail.position + SECTOR_BYTES <= self._settings.file_bytes

    def _pinned(self, serial: int) -> bool:
        if self._doubt_serials is None:
            return False
        first, last = self._doubt_serials
        return first <= serial <= last

    def seed_of(self, serial: int) -> int | None:
        """Return the seed of a file's digests, or None if the file was released."""
        if serial == self.tail.serial:
            return self.tail.seed
        file = self._live.files.get(serial)
        return None if file is None else file.seed
