"""Writes a backup from the folders of units and from the archive, after all replicas were lost."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from corfu.archiver.files.file_tree import FileTree
from corfu.archiver.stores.store import ArchiveStore, BadFileError
from corfu.cluster.layout import join_ranges
from corfu.messages import CHECKPOINTS_STREAM, StoredFile
from corfu.sequencer.state.archive import ArchiveProgress, progress_of, store_progress
from corfu.sequencer.state.directory import Directory, Kind
from corfu.sequencer.state.machine import LOST_RANGES_MAX
from corfu.sequencer.state.marks import ARCHIVED, log_start_of
from corfu.sequencer.state.model import RESTORED_SLOT
from corfu.text.display import size_text
from corfu.tools.backup.directory import drop_keys, gateway_era
from corfu.tools.backup.files import (
    PREFIX,
    EntryFile,
    EntryRow,
    Index,
    RestorePoint,
    copy_of,
    encode_entries,
    encode_image,
    encode_index,
)
from corfu.tools.backup.listing import index_names
from corfu.tools.backup.rows import parts_of_row
from corfu.tools.backup.stores import SharedFolder
from corfu.types import Offset, Range

from .archive import FoundArchive, find_archive, read_any_copy, unexplained_trim
from .contents import LogContents
from .directory import DirectoryHints, DirectoryUpdate, FoundStream
from .servers import Progress, RecoveryError, ids_text
from .unit_folders import UnitFolders

_FILE_BYTES = 32 << 20
_ROW_COST_BYTES = 100


@dataclass(frozen=True)
class SalvageResult:
    """What a salvage has found. `offsets` begins with the archive, and `entries` are the units'.

    Attributes:
        may_revive: Whether a note names streams in which erased or deleted records may return.
    """

    offsets: Range
    entries: int
    archive_files: int
    lost: tuple[Range, ...]
    streams: list[FoundStream]
    notes: list[str]
    may_revive: bool


class Salvage:
    """One salvage. It only reads its sources, and writes the backup's index last."""

    def __init__(
        self,
        units: UnitFolders,
        target: ArchiveStore | None,
        progress: Progress,
        *,
        skips_lost: bool = False,
        warn: Callable[[str], None] = lambda _: None,
    ) -> None:
        """Without a `target`, this is a dry run. With `skips_lost`, LOST offsets become junk."""
        self._units, self._target, self._progress = units, target, progress
        self._skips_lost, self._warn = skips_lost, warn
        self._cluster = units.layout.cluster
        self._files: list[EntryFile] = []
        self._lost: list[Range] = []
        self._entries = 0

    async def run(
        self,
        known: Directory | None,
        archives: Sequence[ArchiveStore],
        hints: DirectoryHints,
        time_ms: int,
    ) -> SalvageResult:
        """Salvage the log, with an older directory if one is `known`.

        Raises:
            RecoveryError: The sources are incomplete, or the target has a backup or no room.
            StoreError: A store has failed.
        """
        if self._target is not None and index_names(await self._target.sizes(PREFIX)):
            raise RecoveryError("the target has a backup already: choose a new folder or prefix")
        directory = known or Directory()
        archive = await self._find_archive(directory, archives, hints)
        await self._check_room(archive)
        archived = Offset(0) if archive is None else archive.manifest.end
        log = self._units.offsets
        if log.end < (end := max(archived, log_start_of(directory, log.start))):
            log = Range(end, end)
        contents = LogContents(directory.stream_id(CHECKPOINTS_STREAM))
        await self._copy_entries(log, contents)
        archive_files = () if archive is None else await self._copy_archive(archive, contents)
        drop_keys(directory)
        update = DirectoryUpdate(directory, RESTORED_SLOT, log, hints)
        update.run(contents, archive, 1)
        may_revive = update.name_revived(archive, has_old_units=bool(self._units.missing_units()))
        image = await self._put(*encode_image(self._cluster, directory))
        log_start = log_start_of(directory, log.start)
        point = RestorePoint(
            time_ms, log.end, log.end, log_start, log.start, image,
            archive_files[-1] if archive_files else None, max(archived, log_start),
            gateway_era(directory), requires_keys=self._units.requires_keys,
            skipped=self._units.layout.skipped,
        )  # fmt: skip
        index = Index(self._cluster, 1, 1, (point,), tuple(self._files), archive_files)
        await self._put(*encode_index(index))
        notes = [*self._notes(has_directory=known is not None), *update.notes]
        counts = self._entries, len(archive_files[:-1])
        offsets, lost = Range(log_start, log.end), join_ranges(self._lost)
        return SalvageResult(offsets, *counts, lost, update.streams, notes, may_revive)

    async def _find_archive(
        self, directory: Directory, stores: Sequence[ArchiveStore], hints: DirectoryHints
    ) -> FoundArchive | None:
        if stores:
            committed = progress_of(directory).number
            return await find_archive(stores, self._cluster, committed=committed)
        if (start := self._units.offsets.start) and not hints.is_trimmed:
            raise unexplained_trim(start)
        if not directory.has_archive:
            return None
        # The restored cluster begins a new archive, with all that the units have.
        store_progress(directory, ArchiveProgress())
        directory.put_number(Kind.ARCHIVE, ARCHIVED, log_start_of(directory, start))
        return await find_archive((), self._cluster)

    async def _check_room(self, archive: FoundArchive | None) -> None:
        """Refuse a folder in which the archive's files do not fit. Warn if the entries may not."""
        if not isinstance(target := self._target, SharedFolder):
            return
        # The files of an interrupted salvage are replaced.
        room = target.free_bytes() + sum((await target.sizes(PREFIX)).values())
        archived = 0 if archive is None else sum(f.stored.size for f in archive.manifest.files)
        if (missing := archived + self._units.log_bytes - room) > 0:
            text = f"the backup's disk needs about {size_text(int(missing))} more free space"
            if archived > room and not self._skips_lost:
                raise RecoveryError(text)
            self._warn(text)

    async def _put(self, file: StoredFile, data: bytes) -> StoredFile:
        if self._target is not None:
            await self._target.put(file.name, data)
        # This lets Ctrl-C end a dry run too.
        await asyncio.sleep(0)
        return file

    async def _copy_entries(self, log: Range, contents: LogContents) -> None:
        rows: list[EntryRow] = []
        start, size = log.start, 0
        for row in self._units.rows(log.start):
            if size >= _FILE_BYTES:
                self._progress(f"reading entries: offset {row.offset:,} of {log.end:,}")
                await self._add_file(Range(start, row.offsets.start), rows)
                start, size, rows = row.offsets.start, 0, []
            if row.entry is None or self._lacks_parts(row, log.end):
                rows.append(row._replace(entry=None))
            else:
                rows.append(row)
                contents.add(row.offset, row.entry)
                self._entries += 1
            size += len(row.entry or b"") + _ROW_COST_BYTES
        if start < log.end:
            await self._add_file(Range(start, log.end), rows)

    def _lacks_parts(self, row: EntryRow, end: Offset) -> bool:
        """Return True for a large append with a lost part that will not read as LOST."""
        return any(
            part >= end or (self._skips_lost and self._units.entry_at(part) is None)
            for part in parts_of_row(row)
        )

    async def _add_file(self, offsets: Range, rows: list[EntryRow]) -> None:
        lost = join_ranges([row.offsets for row in rows if row.entry is None])
        self._lost += lost
        if self._skips_lost:
            rows, lost = [row for row in rows if row.entry is not None], ()
        elif len(self._lost) > LOST_RANGES_MAX:
            raise RecoveryError(
                f"more than {LOST_RANGES_MAX:,} separate ranges are LOST, which no cluster can "
                "record: give more folders, or add --skip-lost"
            )
        large = [(row.offset, Offset(max(at) + 1)) for row in rows if (at := parts_of_row(row))]
        stored = await self._put(*encode_entries(self._cluster, offsets.start, rows))
        self._files.append(EntryFile(stored, *offsets, tuple(large), lost))

    async def _copy_archive(
        self, archive: FoundArchive, contents: LogContents
    ) -> tuple[StoredFile, ...]:
        """Copy the data files, the erasure files and then the manifest, and return the copies."""
        if archive.file is None:
            return ()
        manifest, kept = archive.manifest, []
        for number, file in enumerate(manifest.files, 1):
            self._progress(f"reading the archive: file {number:,} of {len(manifest.files):,}")
            if not await self._copy_file(
                archive, file.stored, contents, "its records are left out"
            ):
                self._lost.append(Range(file.start, file.end))
                continue
            contents.entries.update(dict.fromkeys(await archive.streams_of(file), 0))
            kept.append(file)
        erasures = [
            each
            for each in manifest.erasures
            if await self._copy_file(archive, each, contents, "its erasures are left out")
        ]
        manifest = replace(manifest, files=FileTree(kept), erasures=tuple(erasures))
        own, data = manifest.stored(self._cluster)
        copies = map(copy_of, [*(file.stored for file in kept), *erasures])
        return *copies, await self._put(copy_of(own), data)

    async def _copy_file(
        self, archive: FoundArchive, file: StoredFile, contents: LogContents, loss: str
    ) -> bool:
        """Copy a file of the archive. Return False if it is lost, and that is accepted."""
        try:
            data = await read_any_copy(archive.stores, file)
        except BadFileError as error:
            if not self._skips_lost:
                remedy = "give the folders of all archivers, or add --skip-lost"
                raise RecoveryError(f"{error}: {remedy}") from error
            contents.bad_files.append(f"{error}: {loss}")
            return False
        await self._put(copy_of(file), data)
        return True

    def _notes(self, *, has_directory: bool) -> list[str]:
        notes = [
            f"no folder of the chain {ids_text(chain)} was given"
            for chain in self._units.missing_chains()
        ]
        notes += self._units.notes()
        if self._skips_lost and self._lost:
            notes.append(
                "readers will not notice the LOST offsets: tables may lack rows, and Kafka offsets "
                "after the last checkpoint may change"
            )
        if has_directory:
            notes.append(
                "groups and policies are those of the older directory: groups may get records "
                "again, and deleted records may reappear"
            )
        else:
            notes.append(
                "native groups, policies, rights and the names of streams that are no Kafka topics "
                "are lost, and deleted records may reappear. --directory takes them from any older "
                "backup or replica's folder"
            )
        return notes
