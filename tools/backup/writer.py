"""Adds restore points to a backup. Asynchronous, using only the ports.

A point is made in this order: the directory, the tail, the entries up to the tail, the archive's
files, the directory again, and the index. A backup holds back no trim. If the cluster drops
something that the point needs, the attempt starts again, and keeps what it has copied. Repeated
attempts hold a lease on the archive's files.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from contextlib import aclosing, suppress
from itertools import chain
from typing import NamedTuple, NoReturn

from msgspec import Struct
from msgspec.structs import replace

from corfu.archiver.copies.copies import copies_at, read_file
from corfu.archiver.copies.damaged_copies import assemble_file
from corfu.archiver.files.manifest import DataFile, Manifest, is_placeholder
from corfu.archiver.files.manifest_loader import ManifestLoader
from corfu.archiver.stores.store import ArchiveStore, BadFileError, DiskFullError, StoreError
from corfu.archiver_connection import NO_ARCHIVER
from corfu.client.journal_usage import read_journal_usage
from corfu.client.log_client import LogClient
from corfu.client.services import report_run, report_text, reporting
from corfu.cluster.layout import join_ranges
from corfu.errors import CorfuError, UnavailableError, UsageError
from corfu.messages import ReportBackup, ServiceKind, ServiceReport, StoredFile
from corfu.ports import UnansweredError
from corfu.sequencer.state.archive import progress_of
from corfu.sequencer.state.directory import HASH_CHAIN, Kind
from corfu.sequencer.state.erasures import erasures_of
from corfu.sequencer.state.marks import log_start_of
from corfu.text.display import counted, size_text
from corfu.types import Address, ClusterId, Offset, Range, State
from corfu.version import installed_version

from .archive_reader import lost_offsets
from .catalog import Progress
from .cleanup import delete_expired, is_pruning_due, merge_small, pruning_interval, replaced_files
from .clock import clock_warning, point_time_ms
from .coverage import Coverage
from .directory import drop_keys, gateway_era, merge_later
from .file_lists import LIST_LENGTH_MIN, IndexEncoder
from .files import (
    NO_GATEWAYS,
    PREFIX,
    BackupFileError,
    EntryFile,
    EntryRow,
    Index,
    RestorePoint,
    copy_of,
    encode_entries,
    encode_image,
    read_checked,
    read_image,
)
from .gaps import stream_gaps
from .lease import ArchiveLease
from .listing import Listing, index_names, list_backup, list_indexes
from .newest_series import (
    NewestSeries,
    marker_name,
    read_marked_series,
    read_newest_series,
)
from .rows import parts_of_row
from .schedule import read_interval
from .snapshot import Snapshot, fetch_cluster_ms, fetch_requires_keys, fetch_snapshot
from .stores import SharedFolder

_ATTEMPTS_MAX = 10
_GAPS_MAX = 1000
"""Limits the size of an index. A restore finds the gaps of all streams in the directories."""
_RETRY_S = 5.0
_MAKE_ROOM_S = 300.0
_ARCHIVER_RETRY_S = 0.5
_REPORT_S = 1.0
_LISTING_SHARE = 50
"""A backup that follows spends one part in this many of its time looking for missing files."""
_TASK = "add a restore point"
_ROW_COST_BYTES = 100
"""The memory of a buffered row, beyond its entry. It counts towards the size of a file."""


class BackupSettings(Struct, frozen=True, kw_only=True):
    """The settings of a backup.

    Attributes:
        keep_s: Restore points are kept at least this long; None forever.
        timeout_s: The timeout of one request to the cluster.
        interval_s: The time between the restore points of `follow`.
        series_s: A new series begins after this time.
        file_bytes: The size of a full entry file.
        small_files_max: Beyond this many small entry files, a new series merges them.
        list_length_min: The minimum number of files in a list that indexes share.
        rechecks: Whether the first point lists the whole store, even if it continues a series.
            `follow` then repeats that as often as `_LISTING_SHARE` allows.
    """

    keep_s: int | None = None
    timeout_s: float = 10.0
    interval_s: float = 30.0
    series_s: float = 3600.0
    file_bytes: int = 32 << 20
    small_files_max: int = 1000
    list_length_min: int = LIST_LENGTH_MIN
    rechecks: bool = False


class _ChosenManifest(NamedTuple):
    """A manifest, with its file as the archive names it, and the content of that file."""

    file: StoredFile
    data: bytes
    manifest: Manifest


class _OvertakenError(UnavailableError):
    """The cluster has dropped or replaced something that the attempt needs."""


class BackupWriter:
    """Backs up one cluster into one store. Only one may run for a store at a time.

    Attributes:
        bytes_written: The size of all files that it has stored.
        cleanup_error: Why the store has refused a deletion in the current series, if it has.
    """

    def __init__(
        self,
        log: LogClient,
        store: ArchiveStore,
        settings: BackupSettings,
        *,
        wall: Callable[[], float],
        progress: Progress,
        warn: Callable[[str], None],
    ) -> None:
        """Create a writer for an open log with an admin's key. `wall` returns the Unix time."""
        self.bytes_written = 0
        self._log, self._store, self._settings = log, store, settings
        self._wall, self._show_progress, self._warn = wall, progress, warn
        self._cluster = ClusterId(bytes.fromhex(log.cluster))
        self._lease = ArchiveLease(log)
        self._manifests = ManifestLoader()
        self._listing = Listing({})
        self._index = Index(self._cluster, 0)
        self._encoder = IndexEncoder(self._cluster)
        self._coverage = Coverage(())
        self._pruning_interval = 1
        self._last: RestorePoint | None = None
        self.cleanup_error: StoreError | None = None
        self._must_list = settings.rechecks
        self._recheck_at = 0.0
        self._is_listed = False
        """Whether `_listing` comes from a listing of the whole store for this point."""
        self._has_checked_room = False
        self._make_room_at = 0.0
        self._is_current = False
        """Whether the last point succeeded, so that `_index` and `_listing` need no reading."""

    async def follow(self, url: str, on_point: Callable[[RestorePoint], None]) -> NoReturn:
        """Add restore points until cancelled, through outages of the cluster and of the store.

        From its first point on, the cluster expects this backup as a service with the name `url`.
        """
        endpoint, tasks, problem = self._log.endpoint, self._log.tasks, ""
        report = ServiceReport(
            ServiceKind.BACKUP, report_text(url), installed_version(), is_expected=False
        )
        async with reporting(self._log, lambda: report):
            while True:
                next_at = endpoint.now() + self._settings.interval_s
                tasks.progressed(_TASK)
                self._must_list |= self._settings.rechecks and endpoint.now() >= self._recheck_at
                try:
                    on_point(await self.add_point())
                    tasks.succeeded(_TASK)
                    report, problem = replace(report, is_expected=True), ""
                except (UnavailableError, StoreError) as error:
                    tasks.failed(_TASK, error)
                    if problem != str(error):
                        problem = str(error)
                        self._warn(f"the backup is falling behind, and keeps trying: {problem}")
                    next_at = endpoint.now() + _RETRY_S
                await endpoint.sleep(max(0.0, next_at - endpoint.now()))

    async def report_run(self, url: str) -> None:
        """After a single point, let the cluster expect more if a timer seems to add them."""
        try:
            interval_s = await read_interval(self._store, self._listing)
            report = ServiceReport(ServiceKind.BACKUP, report_text(url), installed_version())
            report = replace(report, is_expected=interval_s > 0, interval_s=interval_s)
            await report_run(self._log, report)
        except CorfuError as error:
            self._warn(f"the restore point is complete, but corfu status may not show it: {error}")

    def _progress(self, text: str) -> None:
        self._log.tasks.progressed(_TASK)
        self._show_progress(text)

    async def add_point(self) -> RestorePoint:
        """Back up everything that was acknowledged before this call.

        Raises:
            StoreError: The store has failed, or a file of the archive has no intact copy.
            UnavailableError: The cluster has not answered in time.
            UsageError: The store holds the backup of another cluster.
        """
        try:
            await self._open_series()
            point = await self._make_point()
        except DiskFullError:
            await self._make_room()
            raise
        if self._last is not None and (text := clock_warning(self._last, point)):
            self._warn(text)
        if point.cluster_ms is None and self._settings.keep_s is not None:
            self._warn("the leader has not reported its clock, so no restore point has aged")
        await self._report(point)
        await self._clean_up(point)
        self._is_current, self._must_list = True, False
        self._make_room_at = 0.0
        return point

    async def _make_room(self) -> None:
        """Delete the expired points, which otherwise happens only after a new one.

        Ages count from the newest point, so a second call deletes only what was copied since. That
        helps if the archive has replaced those files, and otherwise repeats their copy.
        """
        now = self._log.endpoint.now()
        if (keep_s := self._settings.keep_s) is not None and now >= self._make_room_at:
            self._must_list = True
            if index_names((listing := await list_backup(self._store)).named):
                await delete_expired(self._store, listing, keep_s)
            self._make_room_at = now + _MAKE_ROOM_S

    async def _clean_up(self, point: RestorePoint) -> None:
        """Delete what is no longer needed. After a refusal, only the next listing tries again."""
        if self.cleanup_error is not None and not self._is_listed:
            return
        store, listing, keep_s = self._store, self._listing, self._settings.keep_s
        try:
            for name in replaced_files(listing.named):
                await store.delete(name)
                listing.discard(name, listing.named[name])
            if self._is_listed and (
                self.cleanup_error is not None
                or await is_pruning_due(store, listing, keep_s, point.time_ms)
            ):
                self._progress("deleting the files that are no longer needed")
                await delete_expired(store, listing, keep_s)
            self.cleanup_error = None
        except StoreError as error:
            what = "replaced indexes" if keep_s is None else "expired points"
            self._warn(f"the restore point is complete, but {what} stay in the store: {error}")
            self.cleanup_error = error

    async def _read_newest(self) -> NewestSeries:
        """Return the newest series. The whole store is listed only if it cannot be continued."""
        is_current, self._is_current, found = self._is_current, False, None
        if not self._must_list:
            found = (
                self._own_series()
                if is_current
                else await read_marked_series(self._store, self._cluster)
            )
        is_before_pruning = is_current and (self._index.series + 1) % self._pruning_interval
        self._is_listed = False
        if found is None or not (is_before_pruning or self._can_continue(found)):
            self._progress("listing the backup")
            began = self._log.endpoint.now()
            found = await read_newest_series(self._store, await list_backup(self._store))
            self._recheck_at = began + _LISTING_SHARE * (self._log.endpoint.now() - began)
            self._is_listed = True
            self._pruning_interval = pruning_interval(len(index_names(found.listing.named)))
        return found

    def _own_series(self) -> NewestSeries:
        """Return the series of the last point. Files that it does not list may be deleted."""
        index, named = self._index, self._listing.named
        names = marker_name(index.series), *(each.name for each in index_names(named)[-1])
        # The marker is missing if that of a later series, which has no index, has replaced it.
        sizes = {name: named[name] for name in names if name in named}
        listing = Listing(sizes, filter(self._has, index.files()))
        return NewestSeries(listing, index, index.points[-1])

    def _can_continue(self, found: NewestSeries) -> bool:
        """Return True if the newest series is young, and later runs can rely on its index."""
        index = found.newest
        if index is None or found.problems or not all(map(found.listing.has, index.files())):
            return False
        points = index.points
        return not points or abs(self._wall() - points[0].time_ms / 1000) < self._settings.series_s

    async def _open_series(self) -> None:
        """Continue the newest series, or begin the next. A failed write may have changed it."""
        found = await self._read_newest()
        for problem in found.problems:
            self._warn(f"{problem}: run corfu backup verify")
        files = () if found.newest is None else found.newest.files()
        if missing := sum(not found.listing.has(file) for file in files):
            self._warn(
                f"the backup lacks {counted(missing, 'file')}. New restore points are complete, "
                "but earlier ones may not be: run corfu backup verify"
            )
        self._listing = found.listing
        self._last = found.last
        if (index := await self._next_index(found)) is not self._index:
            self._index = replace(index, lists=())
            self._encoder = IndexEncoder(self._cluster, self._settings.list_length_min)
            self._coverage = Coverage(index.entries)

    async def _next_index(self, found: NewestSeries) -> Index:
        """Return the index that the next point is added to. The store has all its files."""
        if not (names := index_names(found.listing.named)):
            return Index(self._cluster, 1)
        newest = names[-1][-1]
        if newest.cluster != self._cluster:
            raise UsageError(
                f"the URL holds the backup of cluster {newest.cluster.hex()}, not of "
                f"{self._log.cluster}: give each cluster a URL of its own, also after a restore"
            )
        index = found.newest or Index(self._cluster, 0)
        if self._can_continue(found):
            return index
        trim_mark = 0 if self._last is None else self._last.trim_mark
        needed = [file for file in index.entries if file.end > trim_mark and self._has(file.stored)]
        limits = self._settings.file_bytes, self._settings.small_files_max
        needed = await merge_small(self._store, self._cluster, needed, limits, self._warn)
        for file in needed:
            self._listing.add(file.stored.name, file.stored.size)
        return Index(self._cluster, newest.series + 1, entries=tuple(needed))

    async def _make_point(self) -> RestorePoint:
        for number in range(_ATTEMPTS_MAX - 1):
            with suppress(_OvertakenError):
                return await (self._leased_attempt() if number else self._attempt())
        return await self._leased_attempt()

    async def _leased_attempt(self) -> RestorePoint:
        async with self._lease.held():
            return await self._attempt()

    async def _attempt(self) -> RestorePoint:
        timeout_s, last = self._settings.timeout_s, self._last
        # This is no progress, because an attempt that is overtaken begins again here.
        self._show_progress("reading the directory")
        before = await fetch_snapshot(self._log, timeout_s)
        self._lease.limit_to(progress_of(before.directory).number)
        requested_ms = math.floor(self._wall() * 1000)
        end = Offset(await self._log.tail(timeout=timeout_s))
        time_ms = point_time_ms(math.ceil(self._wall() * 1000), last)
        cluster_ms = await fetch_cluster_ms(self._log)
        directory, trim_mark = before.directory, before.state.trim_mark
        # In the order in which a busy cluster drops them. Each commit deletes a manifest.
        chosen = await self._choose_manifest(before)
        await self._check_room(Range(trim_mark, end), chosen)
        await self._copy_entries(trim_mark, end)
        await self._copy_entries(end, self._coverage.parts_end(trim_mark, end))
        manifest, manifest_end = None, Offset(0)
        if chosen is not None:
            await self._copy_archive(chosen)
            manifest, manifest_end = copy_of(chosen.file), chosen.manifest.end
        later_state, later = await fetch_snapshot(self._log, timeout_s)
        if (era := gateway_era(directory)) != gateway_era(later):
            raise _OvertakenError("the gateways keep rebuilding their state")
        merge_later(directory, later, end)
        requires_keys = await fetch_requires_keys(self._log, later)
        drop_keys(directory)
        # The row changes with every slot, so each point would store the whole directory again.
        directory.remove(Kind.OWN, HASH_CHAIN)
        image, data = encode_image(self._cluster, directory)
        await self._put(image, data)
        log_start = log_start_of(directory, trim_mark)
        archived = max(manifest_end, log_start)
        # The gateways' checkpoint and trim limit rely on the entries up to the tail.
        earliest = max(archived, trim_mark) if era == NO_GATEWAYS else end
        missed_from = last.end if last is not None and last.end < log_start else None
        copied = trim_mark if last is None else self._coverage.whole_reach(last.end, end)
        evicted = Range(max(copied, log_start), trim_mark)
        gaps = stream_gaps(directory, evicted, None if chosen is None else chosen.manifest)
        point = RestorePoint(
            time_ms,
            end,
            earliest,
            log_start,
            trim_mark,
            image,
            manifest,
            archived,
            era,
            missed_from,
            tuple(sorted(gaps, key=lambda gap: gap.is_deleted)[:_GAPS_MAX]),
            cluster_ms,
            requires_keys,
            tuple(each for each in later_state.active.skipped if each.start < end),
            max(0, time_ms - requested_ms),
        )
        await self._check_store_is_unchanged()
        await self._commit(replace(self._index, points=(*self._index.points, point)))
        return point

    # The store.

    async def _check_room(self, offsets: Range, chosen: _ChosenManifest | None) -> None:
        """Refuse a first point whose archive files do not fit. Warn if its entries may not fit."""
        if self._has_checked_room or not isinstance(self._store, SharedFolder):
            return
        files = () if chosen is None else (file.stored for file in chosen.manifest.files)
        size = archived = sum(file.size for file in files if not self._has(copy_of(file)))
        if (gap := self._coverage.first_gap(*offsets)) is not None:
            layout = self._log.archive.cluster.layout
            usage = await read_journal_usage(self._log.endpoint, layout)
            uncopied = layout.count_unskipped(gap.start, offsets.end)
            size += usage.log_bytes * uncopied // max(1, layout.count_unskipped(*offsets))
        if missing := self._store.missing_bytes(size):
            text = f"the backup's disk needs about {size_text(missing)} more free space"
            if archived and self._store.missing_bytes(archived):
                raise DiskFullError(text)
            self._warn(text)
        self._has_checked_room = True

    def _has(self, file: StoredFile) -> bool:
        return self._listing.has(file)

    async def _put(self, file: StoredFile, data: bytes) -> None:
        if not self._has(file):
            await self._store.put(file.name, data)
            self._listing.add(file.name, file.size)
            self.bytes_written += file.size
            self._log.tasks.progressed(_TASK)

    async def _commit(self, index: Index) -> None:
        index = replace(index, version=index.version + 1)
        if (marker := marker_name(index.series)) not in self._listing.named:
            await self._store.put(marker, b"")
            self._listing.add(marker, 0)
        files = self._encoder.encode(index)
        for file, data in files:
            await self._put(file, data)
        self._index = replace(index, lists=(*index.lists, *(file for file, _ in files[:-1])))

    async def _check_store_is_unchanged(self) -> None:
        """Raise StoreError if a second backup runs, which may delete files that are not listed."""
        own = self._index.series
        series = range(own if self._index.points else own - 1, own + 2)
        # It deletes only after it has written an index.
        found = index_names(await list_indexes(self._store, self._cluster, series))
        known = (names for names in index_names(self._listing.named) if names[0].series in series)
        if [names[-1] for names in found] != [names[-1] for names in known]:
            raise StoreError("another program has changed the backup: run only one for each URL")

    async def _report(self, point: RestorePoint) -> None:
        endpoint = self._log.endpoint
        age_ms = max(0, int(self._wall() * 1000) - point.time_ms)

        async def tell(replica: Address) -> None:
            # A replica that is down shows no backup, or an earlier one.
            with suppress(UnansweredError):
                report = ReportBackup(endpoint.new_request(), point.end, age_ms)
                await endpoint.ask(replica, report, _REPORT_S)

        replicas = self._log.internals.backend.cluster.layout.replicas
        await asyncio.gather(*(tell(replica.address) for replica in replicas))

    # Entries.

    async def _copy_entries(self, start: Offset, end: Offset) -> None:
        """Copy the entries in `[start, end)` that the store lacks."""
        while (gap := self._coverage.first_gap(start, end)) is not None:
            await self._copy_gap(gap)

    async def _copy_gap(self, gap: Range) -> None:
        rows: list[EntryRow] = []
        start, size = gap.start, 0
        entries = self._log.stored_entries(*gap, timeout=self._settings.timeout_s)
        async with aclosing(entries):
            async for values in entries:
                for value in values:
                    if value.state is State.TRIMMED:
                        raise _OvertakenError(
                            f"the units drop entries faster than they are copied, such as offset "
                            f"{value.offset}: lengthen the retention, or the archive's --hot"
                        )
                    if value.state is State.JUNK:
                        continue
                    entry = value.records[0] if value.state is State.DATA else None
                    row = EntryRow(value.offset, entry, value.offset_count)
                    if size >= self._settings.file_bytes:
                        await self._add_entries(Range(start, row.offsets.start), rows)
                        # An interrupted backup continues from here.
                        await self._commit(self._index)
                        start, size, rows = row.offsets.start, 0, []
                    rows.append(row)
                    size += value.size + _ROW_COST_BYTES
                if values:
                    self._progress(f"copying entries: offset {values[-1].offset:,} of {gap.end:,}")
        await self._add_entries(Range(start, gap.end), rows)

    async def _add_entries(self, offsets: Range, rows: list[EntryRow]) -> None:
        lost = join_ranges([row.offsets for row in rows if row.entry is None])
        self._warn_of_loss([Offset(at) for each in lost for at in (each.start, each.end - 1)])
        large = [
            (row.offset, Offset(max(parts) + 1)) for row in rows if (parts := parts_of_row(row))
        ]
        if large:
            # Parts are written before their main entry, so one that lists later offsets is invalid.
            tail = await self._log.tail(timeout=self._settings.timeout_s)
            large = [each for each in large if each[1] <= tail]
        stored, data = encode_entries(self._cluster, offsets.start, rows)
        await self._put(stored, data)
        file = EntryFile(stored, *offsets, tuple(large), lost)
        self._index = replace(self._index, entries=(*self._index.entries, file))
        self._coverage.add(file)

    def _warn_of_loss(self, offsets: list[Offset]) -> None:
        if offsets:
            first, last = min(offsets), max(offsets)
            self._warn(f"offsets between {first:,} and {last:,} are LOST, and so in the backup too")

    # The archive.

    async def _choose_manifest(self, snapshot: Snapshot) -> _ChosenManifest | None:
        """Return a manifest that reaches the trim mark; None if the archive has none.

        The previous point's serves until the units evict beyond it. A restored worker can archive
        the rest again only while the gateways' checkpoint has its Kafka offsets, which is from the
        trim mark on. It also serves only until an erasure finishes, because it has those records.
        """
        if (current := progress_of(snapshot.directory).manifest) is None:
            return None
        own = None if self._last is None else self._last.manifest
        if own is not None and (usable := await self._usable(own, snapshot.state.trim_mark)):
            finished = erasures_of(snapshot.directory).finished
            if not finished or finished == await self._last_finished_erasures():
                return usable
        data = await self._read_archive_file(current, current)

        async def read(file: StoredFile) -> bytes:
            if file == current:
                return data
            await self._look_up(copy_of(file))
            if (page := await self._read_copy(copy_of(file))) is None:
                await self._put(copy_of(file), page := await self._read_archive_file(file, current))
            return page

        return _ChosenManifest(current, data, await self._manifests.load(current, read))

    async def _last_finished_erasures(self) -> int | None:
        """Return how many erasures had finished at the previous point; None if that is unknown."""
        assert self._last is not None
        with suppress(BackupFileError):
            return erasures_of(await read_image(self._store, self._last.image)).finished
        return None

    async def _look_up(self, file: StoredFile) -> None:
        """Add a file to the listing if an interrupted backup has copied it."""
        if not (self._is_listed or self._has(file)):
            for name, size in (await self._store.sizes(file.name)).items():
                self._listing.add(name, size)

    async def _copy_archive(self, chosen: _ChosenManifest) -> None:
        """Copy a manifest, its pages and its data files, unless the store has them."""
        data_files = {file.stored: file for file in chosen.manifest.files}
        files = [*data_files, *chosen.manifest.pages()]
        for file in () if self._is_listed else files:
            await self._look_up(copy_of(file))
        missing = [file for file in files if not self._has(copy_of(file))]
        done, total = 0, size_text(sum(file.size for file in missing))
        # The newest files are the first that the worker replaces.
        for file in reversed(missing):
            self._progress(f"copying the archive: {size_text(done)} of {total}")
            data = await self._read_archive_file(file, chosen.file, data_files.get(file))
            if file in data_files:
                self._warn_of_loss(lost_offsets(data_files[file], data))
            await self._put(copy_of(file), data)
            done += file.size
        await self._put(copy_of(chosen.file), chosen.data)
        listed = (*self._index.archive_files, *map(copy_of, (chosen.file, *files)))
        self._index = replace(self._index, archive_files=tuple(dict.fromkeys(listed)))

    async def _read_copy(self, file: StoredFile) -> bytes | None:
        """Return the backup's copy of a manifest's root or page; None if it has no intact one."""
        try:
            return await read_checked(self._store, file) if self._has(file) else None
        except BackupFileError as error:
            self._warn(f"{error}: the current manifest is copied")
            self._listing.discard(file.name, file.size)
            return None

    async def _usable(self, own: StoredFile, trim_mark: Offset) -> _ChosenManifest | None:
        if (data := await self._read_copy(own)) is None:
            return None

        async def read(file: StoredFile) -> bytes:
            if (found := data if file == own else await self._read_copy(copy_of(file))) is None:
                raise BackupFileError(file.name, "is missing or damaged")
            return found

        try:
            manifest = await self._manifests.load(own, read)
        except BackupFileError:
            return None
        files = chain(manifest.pages(), (file.stored for file in manifest.files))
        if manifest.end < trim_mark or not all(self._has(copy_of(file)) for file in files):
            return None
        return _ChosenManifest(replace(own, name=own.name.removeprefix(PREFIX)), data, manifest)

    async def _read_archive_file(
        self, file: StoredFile, manifest: StoredFile, listed: DataFile | None = None
    ) -> bytes:
        """Return a file of `manifest`, or the manifest itself, from any archiver.

        `listed` is the entry of a data file, whose blocks may come from different archivers.
        """
        if is_placeholder(file):
            raise UnavailableError("copy the archive: wait until it has cut its lost offsets again")
        archive, timeout_s = self._log.archive, self._settings.timeout_s
        deadline = self._log.endpoint.now() + timeout_s
        problem: Exception = UnavailableError(f"copy the archive: {NO_ARCHIVER}")
        while True:
            is_refused = False
            for archiver in archive.archivers:
                try:
                    return await read_file(self._log, archiver.address, file)
                except UnansweredError:
                    text = f"copy the archive: the archiver at {archiver.address} did not answer"
                    problem = UnavailableError(text)
                except StoreError as error:
                    problem, is_refused = error, True
            if listed is not None:
                addresses = [each.address for each in archive.archivers]
                with suppress(BadFileError):
                    return await assemble_file(listed, copies_at(self._log, addresses))
            had_archivers = bool(archive.archivers)
            # `archive.status` would report the archive as off if a survey timed out.
            status = (await archive.report(self._log.endpoint.now() + timeout_s)).status
            if is_refused and status is not None and status.manifest != manifest:
                raise _OvertakenError(
                    f"{problem}; files are replaced faster than they are copied: check that the "
                    "archivers are upgraded, and that their disks are less than 80 % full"
                )
            if self._log.endpoint.now() >= deadline:
                raise problem
            if had_archivers or not archive.archivers:
                await self._log.endpoint.sleep(_ARCHIVER_RETRY_S)
