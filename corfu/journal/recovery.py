"""Starts a journal in an empty folder (`create`) or from existing files (`recover`).

This code calls the `Disk` directly, because it runs before the process serves requests. It can be
interrupted at any call, repeatedly: a recovery changes no valid data until its last sync is done,
and anything it leaves behind before that is ignored.

Data that is read may exist only in the page cache. Everything before a mark was synced when the
mark was written. The rest, which is the last batch, is rewritten to a new file and synced there.
Syncing the old file would not do, because after a failed sync the kernel may treat lost pages as
clean. If spares are short and the old file is intact, the batch is rewritten in place instead, and
that file is continued. If it cannot be continued, all of it is copied to the last spare, and it
becomes the spare. A start on a full disk thus uses up no file.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Mapping
from functools import partial
from types import ModuleType
from typing import TypeVar

from msgspec import Struct

from corfu.journal.execute import execute_all
from corfu.journal.files import JournalStart, LiveFile
from corfu.journal.folder import (
    READ_BYTES,
    FileOnDisk,
    JournalFolder,
    body_in,
    is_incomplete_recovery,
)
from corfu.journal.format import (
    KIND_OWN_MIN,
    SECTOR_BYTES,
    JournalError,
    JournalFullError,
    JournalIdentity,
    JournalLostError,
    JournalRecord,
    JournalSettings,
    Location,
    Origin,
    RecordHeader,
    journal_name,
    record_bytes,
)
from corfu.journal.planner import Journal, OpeningRecords
from corfu.journal.scan import FoundRecord, ScannedBatch, scan_file
from corfu.journal.state import (
    KIND_DOUBT,
    STATE_KINDS,
    InDoubtTail,
    JournalState,
    decode_doubt,
    decode_state,
    runs_of,
    state_bytes,
)
from corfu.journal.tail import JournalTail
from corfu.ports import Disk
from corfu.types import Incarnation

T = TypeVar("T")

Replay = Callable[[Location, RecordHeader, bytes], None]
"""Receives each recovered record, oldest first: its final location, header and body."""

_MARKS_AFTER_COPY = READ_BYTES // SECTOR_BYTES + 1
"""The marks after the copy of a whole file. If one bad block could destroy all of them and the end
of the copy, that file would look like an incomplete recovery, and be ignored."""


class Damage(Struct, frozen=True):
    """A damaged record. Before a mark, it was once durable. `header` is None if unreadable."""

    file: str
    position: int
    header: RecordHeader | None


class Recovered(Struct, frozen=True):
    """The result of recovery: the journal and the problems found.

    Attributes:
        journal: Ready for appending.
        damage: Reported by every recovery while the file is live and not skipped.
        doubt: Reported by every recovery until `Journal.doubt_settled` is durable.
        torn: The part of `doubt` that this recovery found, with locations.
        missing: Serials of files that were never freed but do not exist. Release them once their
            contents are restored.
        clean: Whether the last write was the mark of a clean shutdown.
    """

    journal: Journal
    damage: tuple[Damage, ...]
    doubt: InDoubtTail
    missing: tuple[int, ...]
    clean: bool
    torn: tuple[Damage, ...] = ()


def create(
    disk: Disk,
    identity: JournalIdentity,
    settings: JournalSettings,
    opening: OpeningRecords,
    native: ModuleType | None = None,
) -> Journal:
    """Format a folder: durably create the first journal file and the spares.

    Leftovers of an interrupted `create` are removed.

    Raises:
        JournalError: The folder already holds a journal.
        OSError: A disk operation failed, for example with ENOSPC.
    """
    folder = JournalFolder(disk, identity, settings)
    if folder.find_newest() is not None:
        raise JournalError("the folder holds a journal already")
    next_serial = max(folder.files, default=0) + 1
    # Remove the files instead of recycling them. With no valid file left, a later `create` may
    # reuse a serial, and it must not find old data that verifies under it.
    for name in [*folder.files.values(), *folder.spares]:
        disk.remove(name)
    disk.sync_folder()
    start = JournalStart(next_serial, {}, (), folder.next_spare)
    journal = Journal(identity, settings, opening, start, native)
    allocate_spares(disk, journal)
    journal.finish_recovery()
    execute_all(disk, journal.cut())
    journal.committed()
    # With a second batch, the file stays valid even if the first batch gets damaged.
    execute_all(disk, journal.mark())
    journal.committed()
    allocate_spares(disk, journal)
    disk.sync_folder()
    return journal


def allocate_spares(disk: Disk, journal: Journal) -> None:
    """Allocate all wanted spares now. Stops at the first OSError and raises it."""
    while _allocate_spare(disk, journal):
        pass


def _allocate_spare(disk: Disk, journal: Journal) -> bool:
    operations = journal.spare_wanted()
    if operations is None:
        return False
    try:
        execute_all(disk, operations)
    except OSError as error:
        journal.spare_failed(error)
        raise
    journal.spare_ready()
    return True


def recover(
    disk: Disk,
    identity: JournalIdentity,
    settings: JournalSettings,
    *,
    replay: Replay,
    opening: OpeningRecords,
    skip: Callable[[int], bool] = lambda serial: False,
    clip: Callable[[RecordHeader, int], RecordHeader] = lambda header, bound: header,
    native: ModuleType | None = None,
    has_lost_writes: bool = False,
) -> Recovered:
    """Recover every valid record, durably and exactly once.

    All intact committed records are replayed. So are the intact records of the last batch, which
    may not have been committed but are from now on. Other records are reported in `damage` or
    `doubt`.

    Args:
        disk: The folder.
        identity: The expected owner.
        settings: Sizes of new files. Existing files keep their size.
        replay: Called for each record, oldest first. Opening records are replayed once per file,
            with a location that must not be kept.
        opening: Called once, after all calls of `replay`.
        skip: Returns True if the owner has an index of the finished file with that serial and does
            not need its records. Not called if the start of the newest file is damaged, because the
            owner's state must then come from older files too.
        clip: Cuts a record of an earlier incarnation, which starts below that incarnation's bound,
            down to the part below the bound.
        native: The fast-path module, or None.
        has_lost_writes: Whether a power cut has hit a journal whose syncs were skipped. A spare may
            then hold batches of the next serial, which a rotation would make valid again. The next
            file is therefore begun by recovery, which gives it another seed.

    Raises:
        JournalLostError: There is no valid journal file.
        CutFileError: The newest journal file is truncated. No valid data was changed.
        ForeignFileError: A file belongs to another cluster, owner or unknown incarnation.
        OSError: A disk operation failed. Recover again in a new process.
    """
    recovery = _Recovery(disk, identity, settings, replay, opening, skip, clip, native)
    return recovery.run(needs_new_file=has_lost_writes)


class _Recovery:
    def __init__(
        self,
        disk: Disk,
        identity: JournalIdentity,
        settings: JournalSettings,
        replay: Replay,
        opening: OpeningRecords,
        skip: Callable[[int], bool],
        clip: Callable[[RecordHeader, int], RecordHeader],
        native: ModuleType | None,
    ) -> None:
        self._disk = disk
        self._identity = identity
        self._settings = settings
        self._replay = replay
        self._opening = opening
        self._skip = skip
        self._clip = clip
        self._native = native
        self._folder = JournalFolder(disk, identity, settings)
        self._bounds: Mapping[Incarnation, int | None] = identity.bounds()
        self._live: dict[int, LiveFile] = {}
        self._damage: list[Damage] = []
        self._missing: list[int] = []
        self._torn: list[Damage] = []
        self._in_doubt: list[RecordHeader] = []
        self._doubt_unknown = False
        self._doubt_serials: tuple[int, int] | None = None

    def run(self, *, needs_new_file: bool) -> Recovered:
        newest = self._folder.find_newest()
        if newest is None:
            raise JournalLostError("no journal file counts although the folder was formatted")
        base, batches = newest
        highest = max(self._folder.files)
        state = self._newest_state(base, batches)
        replaced = [
            each for each in self._folder.files if each != highest and each not in state.ends
        ]
        if replaced and highest == base.serial and self._is_interrupted_copy(base, batches):
            self._finish_copy(base, batches[0], replaced)
            return self.run(needs_new_file=needs_new_file)
        self._doubt_unknown = state.doubt_unknown
        self._doubt_serials = state.doubt_serials
        may_skip = batches[0].whole
        for serial in sorted(state.ends):
            self._replay_finished(serial, state.ends[serial], may_skip=may_skip)

        # No recovery uses the files above `base`, so they can be freed at once. The highest stays
        # until a higher name is durable, or its serial could be reused. Files below must wait,
        # because the record that released them may be only in the page cache.
        above = [serial for serial in self._folder.files if base.serial < serial < highest]
        self._folder.spares += self._folder.free(above)
        # A spare whose allocation was interrupted may have its length only in the page cache.
        # Journal files must be synced at full length before they are named, so that a shorter one
        # is known to be truncated.
        for spare in self._folder.spares:
            self._disk.sync(spare)
        is_short = len(self._folder.spares) < self._settings.spares_wanted
        needs_new_file |= highest > base.serial
        continues = is_short and not needs_new_file and self._may_continue(base, batches)
        if highest > base.serial:
            self._reuse_unfinished(highest)
        if not continues and self._is_last_spare() and self._may_replace(base, batches):
            journal = self._replace_file(base, batches, highest)
        else:
            for scanned in batches[:-1]:
                self._replay_marked(base, scanned)
            if continues:
                journal = self._continue_file(base, batches[-1])
            else:
                journal = self._rewrite_last_batch(base, batches[-1], highest)
        used = {*self._live, journal.serial}
        dead = [serial for serial in self._folder.files if serial not in used]
        spares = self._folder.free(dead)
        self._disk.sync_folder()
        for spare in spares:
            journal.add_spare(spare)
        if base.serial in self._live:
            journal.recovered_from(base.serial, empty=batches[-1].start == SECTOR_BYTES)
        clean = batches[-1].framed and batches[-1].clean
        return Recovered(
            journal,
            tuple(self._damage),
            journal.doubt,
            tuple(self._missing),
            clean,
            tuple(self._torn),
        )

    def _newest_state(self, base: FileOnDisk, batches: list[ScannedBatch]) -> JournalState:
        """Return the newest intact state, with the files between it and `base` added as live.

        The state is usually in `base`. It is not if a crash interrupted the rotation to that file,
        in which case whatever `base` holds was written after the previous file was synced.
        """
        state = _last_state(base, batches)
        below: dict[int, int | None] = {}
        for serial in sorted(self._folder.files, reverse=True):
            if state is not None:
                break
            if serial >= base.serial:
                continue
            file = self._folder.open(serial)
            found = [] if file is None else scan_file(file.data, file.seed, None)
            if file is None or not found or is_incomplete_recovery(file, found):
                continue
            below[serial] = None
            state = _last_state(file, found)
        if state is None:
            # There is no record of what was freed, so every existing file is live.
            return JournalState(runs_of(below), below)
        # Serials are consecutive, so any gap is a missing file. At worst it was an unfinished
        # recovery, but that false alarm takes two damaged state records.
        for serial in range(min(below, default=base.serial), base.serial):
            if serial not in self._folder.files:
                below[serial] = None
        ends = self._folder.ends_of(state) | below
        return JournalState(runs_of(ends), ends, state.doubt_unknown, state.doubt_serials)

    def _replay_finished(self, serial: int, end: int | None, *, may_skip: bool) -> None:
        if end == SECTOR_BYTES:
            # An earlier recovery rewrote all of this file.
            return
        if serial not in self._folder.files:
            self._missing.append(serial)
            self._live[serial] = LiveFile(end, 0, 0)
            return
        skipped = may_skip and end is not None and self._skip(serial)
        if skipped and not self._holds_doubt(serial):
            header = self._folder.header_of(serial)
            if header is not None:
                self._live[serial] = LiveFile(end, header.seed, header.file_bytes)
                return
        name = self._folder.files[serial]
        file = self._folder.open(serial)
        if file is None:
            self._live[serial] = LiveFile(end, 0, self._disk.size(name))
            if not skipped:
                self._damage.append(Damage(name, 0, None))
            return
        self._live[serial] = LiveFile(end, file.seed, len(file.data))
        for scanned in scan_file(file.data, file.seed, end):
            self._replay_marked(file, scanned, doubt_only=skipped)

    def _replay_marked(
        self, file: FileOnDisk, scanned: ScannedBatch, *, doubt_only: bool = False
    ) -> None:
        """Replay a batch that precedes a mark. Anything bad in it is reported as damage."""
        name = journal_name(file.serial)
        for record in scanned.records:
            header = record.header
            if header.kind >= KIND_OWN_MIN:
                self._take_own(file, record)
            elif doubt_only or not self._counts(file, header):
                continue
            elif record.sound:
                place = Location(file.serial, record.position, record.length)
                self._replay(place, self._clipped(file, header), body_in(file, record))
            else:
                self._damage.append(Damage(name, record.position, header))
        if not doubt_only:
            self._damage += [Damage(name, position, None) for position in scanned.gaps]

    def _take_own(self, file: FileOnDisk, record: FoundRecord) -> None:
        if record.header.kind != KIND_DOUBT or not self._holds_doubt(file.serial):
            return
        if record.sound:
            self._in_doubt.append(decode_doubt(record.header, body_in(file, record)))
        else:
            self._doubt_unknown = True

    def _may_continue(self, base: FileOnDisk, batches: list[ScannedBatch]) -> bool:
        """Return True if a file is intact, is like a new one would be, and has room for a mark."""
        is_intact = not base.unreadable and all(each.whole for each in batches)
        is_own = base.incarnation == self._identity.incarnation
        has_room = _mark_position(batches[-1]) + SECTOR_BYTES <= len(base.data)
        return is_intact and is_own and has_room and len(base.data) == self._settings.file_bytes

    def _continue_file(self, base: FileOnDisk, last: ScannedBatch) -> Journal:
        """Make the last batch durable where it is, and write a mark after it.

        An interrupted write cannot damage the batch, because no byte of it changes. If that batch
        is itself a mark, it is replaced: one sector is written atomically.
        """
        if last.records:
            name = journal_name(base.serial)
            # The file's header is written together with the first batch.
            start = 0 if last.start == SECTOR_BYTES else last.start
            self._disk.write(name, start, base.data[start : last.end])
            self._disk.sync(name)
            self._replay_marked(base, last)
        journal = self._new_journal(base.serial + 1)
        journal.continue_file(base.serial, base.seed, _mark_position(last))
        execute_all(self._disk, journal.mark())
        journal.committed()
        return journal

    def _new_journal(self, next_serial: int) -> Journal:
        start = JournalStart(
            next_serial,
            self._live,
            self._folder.spares,
            self._folder.next_spare,
            InDoubtTail(tuple(self._in_doubt), self._doubt_unknown),
            self._doubt_serials,
            self._folder.has_version_file,
        )
        return Journal(self._identity, self._settings, self._opening, start, self._native)

    def _reuse_unfinished(self, serial: int) -> None:
        """Make the highest file, in which nothing is valid, the first that is taken as a spare.

        It keeps its name until it gets a higher one. An interrupted start thus uses up no file.
        """
        if self._disk.size(self._folder.files[serial]) == self._settings.file_bytes:
            self._folder.spares.insert(0, self._folder.files.pop(serial))

    def _is_last_spare(self) -> bool:
        """Return True if there is one spare, and the owner may lack the space for another."""
        if len(self._folder.spares) != 1:
            return False
        # Rule `space-in-order`: a unit leaves up to an eighth of its disk free.
        return self._disk.free_bytes() < self._disk.total_bytes() // 8 + self._settings.file_bytes

    def _may_replace(self, base: FileOnDisk, batches: list[ScannedBatch]) -> bool:
        """Return True if a copy of the file would hide no damage, and fits in one new file."""
        if base.unreadable or not all(each.whole for each in batches[:-1]):
            return False
        files = len(self._live) + 1
        size = sum(record.length for each in batches for record in each.records)
        size += 4 * record_bytes(state_bytes(files, files)) + _MARKS_AFTER_COPY * SECTOR_BYTES
        # The rest is for headers, and for opening records that have grown.
        return size <= 7 * self._settings.file_bytes // 8

    def _replace_file(self, base: FileOnDisk, batches: list[ScannedBatch], highest: int) -> Journal:
        """Copy all records to a new file whose state omits `base`, which may then be freed."""
        journal = self._copy_batches(base, batches, highest)
        for _ in range(_MARKS_AFTER_COPY):
            execute_all(self._disk, journal.repeat_mark())
            journal.committed()
        return journal

    def _is_interrupted_copy(self, base: FileOnDisk, batches: list[ScannedBatch]) -> bool:
        """Return True if a recovery has written the last spare, and only its marks follow."""
        if self._folder.spares or base.origin is not Origin.RECOVERED or base.unreadable:
            return False
        has_room = batches[0].end + _MARKS_AFTER_COPY * SECTOR_BYTES <= len(base.data)
        is_unused = not any(each.records or each.clean for each in batches[1:])
        return has_room and is_unused and all(each.whole for each in batches)

    def _finish_copy(self, base: FileOnDisk, copy: ScannedBatch, replaced: list[int]) -> None:
        """Make a copy and all its marks durable, and free its original for this start."""
        name, marks = journal_name(base.serial), JournalTail()
        self._disk.write(name, 0, base.data[: copy.end])
        self._disk.sync(name)
        self._disk.sync_folder()
        marks.begin(base.serial, base.seed, b"")
        marks.position = copy.end
        for _ in range(_MARKS_AFTER_COPY):
            self._disk.write(name, *marks.take())
            self._disk.sync(name)
        self._folder.spares += self._folder.free(replaced)
        self._disk.sync_folder()

    def _rewrite_last_batch(self, base: FileOnDisk, last: ScannedBatch, highest: int) -> Journal:
        """Finish `base` before its last batch, and copy that batch to a new file."""
        self._live[base.serial] = LiveFile(last.start, base.seed, len(base.data))
        return self._copy_batches(base, [last], highest)

    def _copy_batches(self, base: FileOnDisk, batches: list[ScannedBatch], highest: int) -> Journal:
        """Write the last batches of `base` and the doubt records to a new file, and sync it.

        The state record at the very end makes the new file valid.
        """
        kept = len(self._in_doubt)
        for scanned in batches:
            self._find_doubt(base, scanned)
        journal = self._new_journal(max([highest, *self._live]) + 1)
        self._write_version(journal)
        for record in (record for each in batches for record in each.records):
            header = record.header
            if record.sound and header.kind < KIND_OWN_MIN and self._counts(base, header):
                self._keep(journal, base, record)
        for header in self._in_doubt[kept:]:
            self._with_room(journal, partial(journal.keep_doubt, header))
        self._with_room(journal, journal.finish_recovery)
        execute_all(self._disk, journal.cut())
        journal.committed()
        return journal

    def _write_version(self, journal: Journal) -> None:
        """Write the version file if it is wanted. On a full disk, state records stay full."""
        if operations := journal.version_wanted():
            try:
                execute_all(self._disk, operations)
            except OSError as error:
                if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                    raise
            else:
                journal.version_ready()

    def _find_doubt(self, base: FileOnDisk, last: ScannedBatch) -> None:
        """Collect the records in doubt: everything bad in the batch that no mark follows."""
        name = journal_name(base.serial)
        for record in last.records:
            header = record.header
            if header.kind >= KIND_OWN_MIN:
                self._take_own(base, record)
            elif not record.sound and not header.opening and self._counts(base, header):
                self._in_doubt.append(header)
                self._torn.append(Damage(name, record.position, header))
        beyond = any(position + READ_BYTES > last.start for position in base.unreadable)
        # If the batch header is bad, the number of records is unknown.
        if last.gaps or not last.framed or beyond:
            self._doubt_unknown = True
            self._torn.append(Damage(name, min(last.gaps, default=last.start), None))

    def _keep(self, journal: Journal, base: FileOnDisk, record: FoundRecord) -> None:
        header = self._clipped(base, record.header)
        body = body_in(base, record)
        place = Location(base.serial, record.position, record.length)
        if not header.opening:
            # Opening records are only replayed. The owner supplies new ones afterwards.
            copied = JournalRecord(
                header.kind, header.flags, header.offset, header.epoch, header.entry_id, body
            )
            place = self._with_room(journal, partial(journal.append, copied))
        self._replay(place, header, body)

    def _with_room(self, journal: Journal, step: Callable[[], T]) -> T:
        """Run an append, and allocate a file for it only if no spare is left.

        A full disk still has one spare, which is usually enough. A process must be able to start on
        a full disk, or nothing could ever be trimmed.
        """
        try:
            return step()
        except JournalFullError:
            _allocate_spare(self._disk, journal)
            return step()

    def _holds_doubt(self, serial: int) -> bool:
        if self._doubt_serials is None:
            return False
        first, last = self._doubt_serials
        return first <= serial <= last

    def _clipped(self, file: FileOnDisk, header: RecordHeader) -> RecordHeader:
        bound = self._bounds[file.incarnation]
        return header if bound is None else self._clip(header, bound)

    def _counts(self, file: FileOnDisk, header: RecordHeader) -> bool:
        """Return whether a record is below the bound of the incarnation that wrote it."""
        bound = self._bounds[file.incarnation]
        if bound is None or header.kind not in self._settings.offset_kinds:
            return True
        return header.offset < bound


def _mark_position(last: ScannedBatch) -> int:
    """Return the position of the mark with which a file is continued."""
    return last.end if last.records else last.start


def _last_state(file: FileOnDisk, batches: list[ScannedBatch]) -> JournalState | None:
    for scanned in reversed(batches):
        for record in reversed(scanned.records):
            if record.sound and record.header.kind in STATE_KINDS:
                return decode_state(body_in(file, record), record.header.kind)
    return None
