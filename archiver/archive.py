"""An archiver's work once the archive is on: queries, copies of files, and the worker's tasks.

Asynchronous, using only the ports.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Iterator

from msgspec.structs import replace

from corfu.archiver.activity import Activity, waiting
from corfu.archiver.copies.copies import Copies
from corfu.archiver.copies.handover import FileHandover
from corfu.archiver.copies.key_indexer import KeyIndexer
from corfu.archiver.copies.lost_files import warn_of_lost_files
from corfu.archiver.copies.old_folder import OldFolder
from corfu.archiver.copies.peers import CHUNK_BYTES
from corfu.archiver.copies.purge import confirm_deleted
from corfu.archiver.copies.verification import RangeVerification
from corfu.archiver.files.catalog import Caches, Catalog
from corfu.archiver.files.erasure_list import last_number, read_erasure_files
from corfu.archiver.files.file_readers import BackgroundReader, QueryReader
from corfu.archiver.files.file_tree import FileTree
from corfu.archiver.files.follower import StateFollower, request_deadline
from corfu.archiver.files.key_indexes import KeyIndexCache, KeyIndexReader
from corfu.archiver.files.manifest import DataFile, digest_in, is_placeholder, number_in
from corfu.archiver.files.placement import FilePlacement
from corfu.archiver.files.stream_index import Indexer
from corfu.archiver.files.view import ArchiveView
from corfu.archiver.reads.partition_reads import PartitionReader
from corfu.archiver.reads.reads import find_last, read, seek
from corfu.archiver.reads.row_reducer import RowReducer
from corfu.archiver.stores.settings import ArchiverSettings
from corfu.archiver.stores.store import BadFileError, FileError, StoreError
from corfu.archiver.worker.consumers import read_finished
from corfu.archiver.worker.cut_pipeline import CutPipeline
from corfu.archiver.worker.expiry import ClusterExpirer
from corfu.archiver.worker.inventory import Inventory
from corfu.archiver.worker.maintenance import Maintenance, pending_run
from corfu.archiver.worker.maintenance_tasks import MaintenanceTasks
from corfu.archiver.worker.mover import ArchiveMover
from corfu.archiver.worker.native_offsets import partition_ends, partition_gaps
from corfu.archiver.worker.publisher import OutdatedError, Publisher
from corfu.archiver.worker.reader_progress import ProgressReader
from corfu.archiver.worker.recut import Recutter
from corfu.archiver.worker.scheduler import TaskScheduler
from corfu.archiver.worker.task_runner import TaskRunner
from corfu.client.directory.deleted_streams import REMOVAL_DELAY_S, remove_deleted_streams
from corfu.client.log_client import LogClient
from corfu.client.tasks import TaskTracker
from corfu.errors import ConflictError, CorfuError, UnavailableError
from corfu.formats.archive_results import (
    ArchiveResult,
    Completed,
    FileChunk,
    ListedErasures,
    PartitionEnds,
)
from corfu.formats.compression import EntryCodec
from corfu.messages import (
    DELETED_STREAMS_KEPT,
    ArchiveQuery,
    CopyArchiveFiles,
    GetArchiveUsage,
    LeaseArchiveFiles,
    ListArchiveFiles,
    ReadArchive,
    ReadArchiveFile,
    ReadErasures,
    ReadPartition,
    ReadPartitions,
    SeekArchive,
    SeekPartition,
    SeekPartitions,
    VerifyArchive,
    WriteArchiveFile,
)
from corfu.messages.overloads import (
    ConfirmFilesDeleted,
    FindLastArchived,
    GetPartitionEnds,
    RunTaskStep,
)
from corfu.ports import answers_probe
from corfu.runtime.event_loop import sleep_aligned
from corfu.types import Address, Offset, Range

from .rebuild_handler import ManifestRebuildHandler

_PLANNING_S = 20e-6
"""The pause between maintenance passes for each stream of each file. It bounds their CPU time."""

_LISTING_S_MIN, _LISTING_S_MAX = 45.0, 600.0
"""How often the store is listed, to find files that have vanished and garbage written late."""

_LISTING_SHARE = 0.05
"""Within those bounds, listings take at most this fraction of the time."""

_FAILURES = StoreError, UnavailableError, ConflictError

_EVICTION = "eviction"
_REACH_UNITS = "reach the storage units"
"""The task under which failed verifications are reported."""


class Archive:
    """The tasks and the query handlers of one archiver."""

    def __init__(
        self,
        log: LogClient,
        codec: EntryCodec,
        follower: StateFollower,
        copies: Copies,
        problems: TaskTracker,
        activity: Activity,
        settings: ArchiverSettings,
        own: Callable[[], Address],
        open_copies: Callable[[str], Copies],
        task_ids: Iterator[int],
    ) -> None:
        """`open_copies` opens the object store to which the archive moves, by its URL."""
        self._open_copies = open_copies
        self._targets: dict[str, Copies] = {}
        self.mover: ArchiveMover | None = None
        self.old_folder: OldFolder | None = None
        self._log = log
        self._codec = codec
        self._reducer = RowReducer(codec)
        self._follower = follower
        self.copies = copies
        self._problems = problems
        self._activity = activity
        self._settings = settings
        self.caches = Caches(settings)
        self.key_cache = KeyIndexCache(settings.key_index_bytes)
        query_reader = QueryReader(copies.reader)
        self.catalog = Catalog(query_reader, self.caches, copies.on_damage)
        self._key_indexes = KeyIndexReader(query_reader, self.key_cache, problems.warn)
        self._background_reader = BackgroundReader(copies.reader)
        background = Catalog(self._background_reader, self.caches, copies.on_damage)
        self.indexer = Indexer(background, settings.summary_bytes)
        self._key_indexer = KeyIndexer(
            self.key_cache, background, codec, copies, follower,
            now=log.endpoint.now, warn=problems.warn,
        )  # fmt: skip
        self.publisher = Publisher(
            log, follower, copies, settings.inline_summary_bytes, self._key_indexer.index_new
        )
        self.tasks = TaskRunner(
            log, codec, follower, background, self.publisher, settings, problems.warn
        )
        self._scheduler = TaskScheduler(
            log, self.tasks, self.publisher, self._task_peers, problems.warn, task_ids
        )
        self._recutter = Recutter(
            log, codec, follower, background, self.publisher, self.tasks.checkpoints, settings
        )
        self._own = own
        self._rebuilds = ManifestRebuildHandler(log, follower, copies)
        self.is_worker = False
        self.handover = FileHandover(copies, log.endpoint.now, problems.warn)
        self._is_compared = False
        self._recut_number: float = 0
        """The manifest with the file that this archiver has cut again; infinite during the cut."""
        self._list_at: float | None = None
        self._last_verification: VerifyArchive | None = None
        follower.load_manifest = copies.follow_manifest
        follower.on_change = self._on_change
        self._on_change()

    def _on_change(self) -> None:
        follower, local = self._follower, self.copies.local
        if follower.placement != local.placement.state:
            local.set_placement(FilePlacement(follower.placement))
            self._is_compared = False
        if follower.latest is not None:
            local.follow(follower.latest)

    @property
    def complete_until(self) -> Offset | None:
        """See `ArchiverReport`. It is None until the files are compared with a new placement."""
        if (view := self._follower.latest) is None or not self._is_compared:
            return None
        starts = (file.start for file in self._missing_above_trim_mark(view))
        return min(starts, default=view.manifest.end)

    def count_missing(self) -> int:
        """Return `ArchiverInfo.missing_files`.

        A file that is cut again counts until each peer has reported whether it has its new copy.
        """
        copies = self.copies
        peers = (each for each in self._log.archive.archivers if each.id != copies.own_id)
        is_unconfirmed = any(each.manifest < self._recut_number for each in peers)
        if not is_unconfirmed and self._recut_number < math.inf:
            self._recut_number = 0
        return max(len(copies.local.missing), int(is_unconfirmed and not copies.is_shared))

    def _missing_above_trim_mark(self, view: ArchiveView) -> list[DataFile]:
        start, end, missing = view.status.trim_mark, view.manifest.end, self.copies.local.missing
        files = view.manifest.files.overlapping(start, end) if missing else ()
        return [file for file in files if file.name in missing]

    # Queries.

    async def answer(self, query: ArchiveQuery, page_bytes: int) -> ArchiveResult:
        """Answer a query. May raise StoreError, UnavailableError and UnreadableError."""
        copies = self.copies
        if isinstance(query, ListArchiveFiles):
            return await self._rebuilds.list_files()
        if isinstance(query, ConfirmFilesDeleted):
            await self._confirm_deleted(query.number)
            return Completed()
        if isinstance(query, WriteArchiveFile):
            return await self._rebuilds.write(query)
        if isinstance(query, RunTaskStep):
            return await self.tasks.answer(query)
        if isinstance(query, LeaseArchiveFiles):
            copies.leases.renew(query)
            return Completed()
        if isinstance(query, ReadArchiveFile):
            if number_in(query.name, copies.cluster) is None or not 0 < query.length <= CHUNK_BYTES:
                raise StoreError("that is no range of an archive file")
            return FileChunk(
                memoryview(await copies.read_own(query.name, query.position, query.length))
            )
        if isinstance(query, CopyArchiveFiles):
            return await self._copy(query)
        if isinstance(query, VerifyArchive):
            return await self._verify(query)
        return await self._read_current(query, page_bytes)

    async def _read_current(self, query: ArchiveQuery, page_bytes: int) -> ArchiveResult:
        view = await self._follower.current_for_read()
        while True:
            try:
                return await self._read(view, query, page_bytes)
            except BadFileError as error:
                # Rule `read-confirms`: a rewrite may have replaced the file.
                view = await self._follower.current()
                if self.copies.local.listed(error.name) is not None:
                    raise

    async def _verify(self, query: VerifyArchive) -> ArchiveResult:
        # The leader does not wait for a slow archiver, whose requests would otherwise accumulate.
        self._last_verification = query
        verification = RangeVerification(
            self.copies, self._follower, lambda: self._last_verification is not query
        )
        try:
            result = await verification.run(Range(query.start, query.end))
        except StoreError as error:
            if self._last_verification is query:
                self._record_failure(_EVICTION, error)
            raise
        self._problems.succeeded(_EVICTION)
        return result

    def on_trim_mark(self, trim_mark: Offset) -> None:
        """Stop reporting a failed verification, if another archiver's has allowed the eviction."""
        if self._last_verification is not None and self._last_verification.start < trim_mark:
            self._problems.forget(_EVICTION)

    async def _confirm_deleted(self, number: int) -> None:
        view = await self._follower.current()
        elsewhere = await self.old_folder.names() if self.old_folder else []
        await confirm_deleted(self.copies, view, number, elsewhere)
        if url := self._follower.members.moves_to:
            await confirm_deleted(self._target(url), view, number)

    def _target(self, url: str) -> Copies:
        if url not in self._targets:
            self._targets = {url: self._open_copies(url)}
        return self._targets[url]

    async def _copy(self, query: CopyArchiveFiles) -> Completed:
        copies = self.copies
        if copies.is_shared or any(number_in(f.name, copies.cluster) is None for f in query.files):
            raise StoreError("those files cannot be copied")
        for file in query.files:
            if query.owner:
                await self.handover.confirm(file, query.owner[0])
            else:
                await copies.receive(file, query.source, frees_space=query.frees_space)
        return Completed()

    async def _read(self, view: ArchiveView, query: ArchiveQuery, page_bytes: int) -> ArchiveResult:
        catalog, codec = self.catalog, self._codec
        returns_records = isinstance(query, ReadArchive | ReadPartition | ReadPartitions)
        if returns_records and view.manifest.repeats_after is not None:
            # Rule `erased-before-admitted`.
            raise UnavailableError("it serves no records until it has repeated the erasures")
        match query:
            case ReadArchive():
                bytes_max = max(1, min(query.bytes_max, page_bytes))
                return await read(catalog, self._key_indexes, self._reducer, view, query, bytes_max)
            case FindLastArchived():
                return await find_last(catalog, self._key_indexes, view, query)
            case SeekArchive():
                return await seek(catalog, view, query)
            case GetPartitionEnds():
                ends = await partition_ends(catalog, view.manifest)
                gaps = tuple(await partition_gaps(catalog, view.manifest, ends))
                return PartitionEnds(view.status.archived, tuple((*k, ends[k]) for k in ends), gaps)
            case ReadPartition() | ReadPartitions() | SeekPartition() | SeekPartitions():
                return await PartitionReader(catalog, codec, view).answer(query, page_bytes)
            case GetArchiveUsage():
                return await self._usage(view, query)
            case ReadErasures():
                return await self._erasures(view, query.after)
            case _:
                raise StoreError(f"this archiver does not know {type(query).__name__}")

    async def _erasures(self, view: ArchiveView, after: int) -> ListedErasures:
        """Return all rows of the next manifest that has added any, and the rest of their file."""
        numbers = [n for n in map(last_number, view.manifest.erasures) if n > after]
        number = min(numbers, default=after)
        files = (file for file in view.manifest.erasures if last_number(file) == number)
        lists = read_erasure_files(files, self.copies.read_whole, after)
        erasures = [each async for rows in lists for each in rows]
        is_last = number == max(numbers, default=after)
        return ListedErasures(erasures, number, is_last, view.manifest.repeats_after is not None)

    async def _usage(self, view: ArchiveView, query: GetArchiveUsage) -> ArchiveResult:
        ages = await self._log.archive.ages(request_deadline(self._log))
        ages = replace(ages, retention=query.trial_retention or ages.retention)
        if (trial := query.trial) is not None:
            own = replace(trial, start=view.state_of(trial.stream).start)
            states = view.states.updated([own])
            view = ArchiveView(view.status, view.manifest, states, view.revision)
        inventory = await Inventory.of(self.indexer, self._codec, view, {})
        readers = ProgressReader(self._log, self.tasks.checkpoints)
        finished = await read_finished(self._log, view, ages, readers)
        cutoffs = await inventory.cutoffs(
            ages, view.status.archived, self.tasks.checkpoints, finished, of_all_streams=True
        )
        if trial is not None and trial.stream in cutoffs.streams:
            cutoffs.streams[trial.stream] = max(cutoffs.streams[trial.stream], trial.start)
        usage = await inventory.usage(cutoffs)
        # A dry run must not understate what would be deleted.
        is_dry_run = trial is not None or query.trial_retention is not None
        if is_dry_run and (failure := inventory.failure_of(trial.stream if trial else None)):
            raise failure
        index_bytes, unindexed = self.key_cache.totals(view.manifest.files)
        return replace(usage, key_index_bytes=index_bytes, unindexed_files=unindexed)

    # The tasks of every archiver.

    async def keep_files(self, has_changed: Callable[[ArchiveView], bool]) -> None:
        """Follow the manifest, delete garbage and copy what is missing, until cancelled."""
        files = FileTree()

        async def step() -> float:
            nonlocal files
            view = self._follower.latest
            if view is None or has_changed(view):
                view = await self._follower.current()
            removed, files = view.manifest.files.changes_since(files).removed, view.manifest.files
            self.caches.on_manifest(view.manifest.number, removed)
            self._background_reader.keep_only(self.copies.local.listed)
            await self._keep_files(view, lambda: not has_changed(view))
            return self._settings.heartbeat_s

        await self._repeat("files", step)

    async def _keep_files(self, view: ArchiveView, is_current: Callable[[], bool]) -> None:
        copies, now = self.copies, self._log.endpoint.now()
        maintains_store = self.is_worker or not copies.is_shared
        if self._list_at is None or (maintains_store and now >= self._list_at):
            try:
                await copies.list_files()
            except StoreError:
                # The store may be gone, so nothing may be evicted (rule `evict-only-intact`).
                self._is_compared, self._list_at = False, None
                raise
            pause_s = (self._log.endpoint.now() - now) / _LISTING_SHARE
            if self._list_at is None and not copies.is_shared:
                await warn_of_lost_files(copies, view, self._problems.warn)
            self._list_at = now + min(max(pause_s, _LISTING_S_MIN), _LISTING_S_MAX)
            await copies.restore_pages(view)
        if maintains_store:
            await copies.delete_garbage(view)
        self._is_compared = True
        await self.handover.step()
        try:
            await copies.repair(is_current, {e.name for e in self._missing_above_trim_mark(view)})
        except StoreError:
            if not await self._recut():
                raise

    async def _recut(self) -> bool:
        """Write a lost file again from the units. Return False if there is none that can be."""
        copies = self.copies
        lost = {
            name
            for name, file in copies.local.missing.items()
            # All archivers lack a placeholder, and one is enough to replace it.
            if name in copies.without_source and (self.is_worker or not is_placeholder(file))
        }
        if not lost:
            return False
        self._recut_number = math.inf
        try:
            offsets = await self._recutter.step(lost)
        finally:
            self._recut_number = copies.local.number
        if offsets is None:
            return False
        if offsets.start < offsets.end:
            last = offsets.end - 1
            self._problems.warn(
                f"offsets {offsets.start} to {last} had no file: cut again; "
                "find out what has removed the file"
            )
        return True

    async def probe_peers(self) -> None:
        """Find out when an unreachable archiver or unit answers again, until cancelled."""
        while True:
            await self.copies.remote.probe_unreachable(self._problems.warn)
            if self.tasks.has_failed_read:
                await self._probe_units()
            await sleep_aligned(self._settings.heartbeat_s)

    async def _probe_units(self) -> None:
        """Report a silent tail unit. The worker reassigns a failed read, which would hide it."""
        cluster, timeout_s = self._log.archive.cluster, self._settings.heartbeat_s
        await cluster.refresh()
        layout = cluster.layout
        for chain in filter(None, layout.open_segment.chains):
            address = layout.unit(chain[-1]).address
            if not await answers_probe(self._log.endpoint, address, timeout_s):
                self._problems.failed(_REACH_UNITS, f"the unit at {address} does not answer")
                return
        self._problems.succeeded(_REACH_UNITS)
        self.tasks.has_failed_read = False

    async def read_outlines(self) -> None:
        """Read the outlines that the manifest lacks before queries need them, until cancelled."""
        catalog = self.indexer.catalog

        async def step() -> float:
            # The worker reads them for its index.
            if (view := self._follower.latest) is not None and not self.is_worker:
                lacking = view.manifest.files.without_outline()
                files = [f for f in lacking if catalog.known_outline(f) is None]
                found = catalog.summaries(files)
                if failures := [each async for _, each in found if isinstance(each, FileError)]:
                    raise failures[0]
            return self._settings.heartbeat_s

        await self._repeat("outlines", step)

    async def index_keys(self) -> None:
        """Load the key indexes and build the missing ones, until cancelled."""

        async def step() -> float:
            if (view := self._follower.latest) is None:
                return self._settings.heartbeat_s / 20
            pause_s = await self._key_indexer.step(view, self._builds_index)
            return self._settings.heartbeat_s if pause_s is None else pause_s

        await self._repeat("key index", step)

    def _builds_index(self, name: str) -> bool:
        """Divide the missing indexes among the healthy archivers. A duplicate only wastes work."""
        ids = sorted(each.id for each in self._log.archive.archivers if not each.problem)
        if not ids:
            return self.is_worker
        return ids[digest_in(name) % len(ids)] == self.copies.own_id

    async def scrub(self) -> None:
        """Verify all files periodically, until cancelled."""

        async def step() -> float:
            if self._follower.latest is None:
                return self._settings.heartbeat_s
            await self.copies.scrub(self._follower.current)
            return self._settings.scrub_rest_s

        await self._repeat("scrub", step)

    async def empty_folder(self, old_folder: OldFolder) -> None:
        """Delete the files that a move has left in the folder, until cancelled."""

        async def step() -> float:
            await old_folder.empty(self.handover)
            # A copy that began before the move may still add a file.
            return _LISTING_S_MIN

        await self._repeat("folder", step)

    # The worker's tasks. Cuts go on while a long rewrite or compaction is in progress.

    def _task_peers(self) -> list[Address]:
        copies, view = self.copies, self._follower.latest
        if copies.is_shared and (view is None or view.status.manifest is None):
            # Rule `one-store-for-all`: a peer proves its store by reading the manifest from it.
            return []
        return [
            each.address
            for each in self._log.archive.archivers
            if each.id != copies.own_id and not copies.placement.is_retiring(each.id)
        ]

    def _holders(self, name: str) -> list[Address | None]:
        return [None if each == self._own() else each for each in self.copies.owners(name)]

    async def renew_tasks(self) -> None:
        """Renew the open tasks and find the archivers that can run more, until cancelled."""
        while True:
            await self._scheduler.renew()
            await sleep_aligned(self._settings.heartbeat_s)

    async def cut(self) -> None:
        """Have the closed log copied into files, until cancelled."""
        catalog = self.indexer.catalog
        cuts = CutPipeline(
            self._log, self._follower, catalog, self._scheduler, self.publisher, self._settings
        )

        async def step() -> float:
            if await cuts.step():
                return 0.0
            view = self._follower.latest
            if view is None or view.status.archived < view.status.closed_until:
                return self._settings.heartbeat_s
            # Each step needs a quorum, which would keep the replicas of an idle cluster busy.
            self._problems.succeeded("cut")
            with waiting():
                await self._follower.wait_for_change(view.status)
            return 0.0

        try:
            await self._repeat("cut", step)
        finally:
            cuts.discard()

    async def maintain(self, is_disk_full: Callable[[], bool]) -> None:
        """Apply the policies whenever the archive has changed, until cancelled."""
        log, settings, warn = self._log, self._settings, self._problems.warn
        checkpoints = self.tasks.checkpoints
        maintenance = Maintenance(
            log, self._codec, self._follower, self.indexer, self.publisher, checkpoints, settings,
            key_indexes=KeyIndexReader(self._background_reader, self.key_cache, warn),
            tasks=MaintenanceTasks(self._scheduler, self._holders, warn),
            warn=warn, is_disk_full=is_disk_full,
        )  # fmt: skip
        seen: object = None
        due_at = paused_until = -math.inf

        async def step() -> float:
            nonlocal seen, due_at, paused_until
            status = (self._follower.latest or await self._follower.current()).status
            inputs = (
                status.config,
                status.log_start,
                status.trim_mark,
                status.archived,
                status.evict_until,
                status.revision,
            )
            is_asked = status.abandoned or pending_run(status)
            now = log.endpoint.now()
            if is_asked or (now >= paused_until and (inputs != seen or now >= due_at)):
                size = await maintenance.run_once()
                seen, now = inputs, log.endpoint.now()
                due_at, paused_until = now + settings.policy_s, now + size * _PLANNING_S
            return settings.heartbeat_s / 2

        await self._repeat("maintenance", step)

    async def expire_rows(self) -> None:
        """Delete the rows that have exceeded their table's time limit, until cancelled."""
        expirer = ClusterExpirer(self._log, self._follower, self._problems.warn)

        async def step() -> float:
            if (view := self._follower.latest) is not None:
                # A pass may be long, and each of its requests has a timeout.
                with waiting():
                    await expirer.step(view)
            return self._settings.heartbeat_s

        await self._repeat("expiry", step)

    async def move(self, url: str) -> None:
        """Copy the archive to an object store and commit the move, until cancelled."""

        async def step() -> float:
            self.mover = self.mover or ArchiveMover(
                self._target(url), self.copies, self._follower, self.publisher, self._codec,
                self._log, self._settings.file_bytes,
            )  # fmt: skip
            # After the commit, the process replaces this object.
            return _LISTING_S_MIN if await self.mover.run_pass(url) else 0.0

        try:
            await self._repeat("move", step)
        finally:
            self.mover = None

    async def remove_deleted_streams(self) -> None:
        """Remove the names of the oldest deleted streams, until cancelled."""
        while True:
            await asyncio.sleep(REMOVAL_DELAY_S / 20)
            view = self._follower.latest
            if view is not None and view.status.stream_count > DELETED_STREAMS_KEPT:
                try:
                    await remove_deleted_streams(self._log)
                except CorfuError as error:
                    self._problems.warn(f"cannot free the names of deleted streams: {error}")

    def _record_failure(self, task: str, error: Exception) -> int:
        # A former worker's tasks do not run again, so only another task notices a file's repair.
        bad_file = error.name if isinstance(error, BadFileError) else None
        return self._problems.failed(task, error, bad_file)

    async def _repeat(self, task: str, step: Callable[[], Awaitable[float]]) -> None:
        """Run a step that returns the pause before the next one, and report its failures."""
        work = self._activity.begin_task(f"finish a step of its {task} task")
        while True:
            try:
                with self._activity.running(work):
                    pause_s = await step()
            except OutdatedError:
                pause_s = self._settings.heartbeat_s
            except _FAILURES as error:
                pause_s = self._settings.heartbeat_s * min(self._record_failure(task, error), 5)
            else:
                self._problems.succeeded(task)
            is_poll = 0 < pause_s <= self._settings.heartbeat_s
            await (sleep_aligned if is_poll else asyncio.sleep)(pause_s)
