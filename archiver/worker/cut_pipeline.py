"""The worker's cuts: archivers build consecutive ranges concurrently, and it commits them in order.

A cut may end before its range does, because of its size or an open transaction. The rest becomes a
new cut. After any failure, the uncommitted cuts are discarded and planned again.

A cut leaves out deleted records and the gateways' own entries, so its files may be small or none.
A commit to an object store takes many round trips, and small cuts therefore share one.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

from msgspec import Struct
from msgspec.structs import replace

from corfu.archiver.files.catalog import Catalog
from corfu.archiver.files.follower import StateFollower
from corfu.archiver.files.manifest import PartitionKey
from corfu.archiver.files.view import ArchiveView
from corfu.archiver.stores.settings import ArchiverSettings
from corfu.archiver.stores.store import StoreError
from corfu.client.log_client import LogClient
from corfu.cluster.archive_room import fitting_file_bytes
from corfu.errors import CorfuError, UnavailableError
from corfu.messages import ArchiveStatus
from corfu.types import Offset

from .native_offsets import ends_for_cut
from .publisher import ManifestEdit, OutdatedError, Publisher
from .range_planner import RangePlanner
from .scheduler import AssignedTask, PeerFailedError, TaskKind, TaskScheduler
from .tasks import BuildCut, Built, RangeRead, ReadRange

_GATEWAY_PATIENCE_S = 120
"""After this much lag, a wait for Kafka offsets is reported as a problem."""

_SMALL_CUTS_MAX = 16
"""At most this many built cuts wait for later ones, so that evictions are not delayed for long."""


class _Cut(Struct, eq=False):
    """An uncommitted cut of `[start, end)`. `waits_for` says why it cannot be built yet.

    `file_bytes` is the size of its files, once that is known.
    """

    task: AssignedTask
    start: Offset
    end: Offset
    waits_for: str = ""
    file_bytes: int | None = None


class CutPipeline:
    """The uncommitted cuts. Except for small ones, there is at most one for each archiver."""

    def __init__(
        self,
        log: LogClient,
        follower: StateFollower,
        catalog: Catalog,
        scheduler: TaskScheduler,
        publisher: Publisher,
        settings: ArchiverSettings,
    ) -> None:
        self._log = log
        self._follower = follower
        self._catalog = catalog
        self._scheduler = scheduler
        self._publisher = publisher
        self._settings = settings
        self._planner = RangePlanner(log)
        self._cuts: list[tuple[_Cut, asyncio.Task[ManifestEdit]]] = []
        """The cuts in log order, each with the asyncio task that returns its edit."""
        self._basis = Offset(0), 0, False
        """The archive's end, its losses and whether it has gateways, as the cuts assume them."""
        self._failure: type[CorfuError] | None = None
        """The type of the last failure, if there was no commit since."""
        self._peers_may_have_stored = True
        """Whether tasks of other archivers, or a former worker, may have left uncommitted files."""
        self._ends: dict[PartitionKey, int] | None = None
        """The ends of the partitions at `_counted_until`, if cuts count their own records."""
        self._counted_until = Offset(0)
        self._counted = asyncio.Condition()

    def discard(self, kept: int = 0) -> None:
        """Discard all but the first cuts."""
        while len(self._cuts) > kept:
            cut, building = self._cuts.pop()
            building.cancel()
            self._scheduler.release(cut.task)

    async def step(self) -> bool:
        """Start the cuts that are due, and commit the first ones. Return True to continue at once.

        Raises:
            OutdatedError: The cuts must be planned again.
            StoreError: A file cannot be stored.
            UnavailableError: The cluster has not answered, or Kafka offsets are overdue.
        """
        try:
            while await self._start_cuts(view := await self._follower.current()):
                cut, building = self._cuts[min(self._small_count, len(self._cuts) - 1)]
                await asyncio.wait([building], timeout=self._settings.heartbeat_s)
                if not cut.task.is_small and self._is_small(view.status, cut, building):
                    cut.task.is_small = True
                elif self._cuts[0][1].done():
                    await self._commit(view)
                    return True
                elif cut.waits_for:
                    break
        except CorfuError as error:
            self._failure = type(error)
            self.discard()
            if isinstance(error, PeerFailedError):
                # A deletion may be waiting, and the worker makes the next attempt itself.
                return True
            raise
        if self._cuts and view.status.lag_s >= _GATEWAY_PATIENCE_S:
            raise UnavailableError(self._cuts[0][0].waits_for)
        return False

    @property
    def _small_count(self) -> int:
        """The number of built cuts that wait to be committed with later ones. They come first."""
        return sum(cut.task.is_small for cut, _ in self._cuts)

    def _is_small(
        self, status: ArchiveStatus, cut: _Cut, building: asyncio.Task[ManifestEdit]
    ) -> bool:
        """Return True if a cut has covered its range, and fits in one file with the small ones."""
        if not status.config.store or cut.file_bytes is None or not building.done():
            return False
        earlier = self._cuts[: self._small_count]
        size = cut.file_bytes + sum(each.file_bytes or 0 for each, _ in earlier)
        has_room = size < self._settings.file_bytes and len(earlier) < _SMALL_CUTS_MAX
        is_whole = building.result().cut == (cut.start, cut.end)
        return has_room and is_whole and cut.end < status.closed_until

    async def _start_cuts(self, view: ArchiveView) -> bool:
        """Assign ranges to the free archivers. Return True if any cut is in progress."""
        status, cuts = view.status, self._cuts
        if (basis := (status.archived, status.losses, status.has_gateways)) != self._basis:
            self._basis = basis
            self.discard()
        if cuts and (limit := cuts[0][0].start) > status.archived:
            end = await self._end_of_file(status, status.archived, limit) or limit
            self.discard(kept=self._count_max() - 1)
            self._start(view, status.archived, end)
        while len(cuts) < self._count_max():
            start = cuts[-1][0].end if cuts else status.archived
            if (end := await self._due_end(status, start)) <= start:
                break
            await self._load_ends(view)
            # An archiver may have failed meanwhile.
            if len(cuts) < self._count_max():
                self._start(view, start, end)
        return bool(cuts)

    def _count_max(self) -> int:
        if self._failure not in (None, PeerFailedError):
            # During an outage of the store, further cuts would only load the units.
            return 1
        return self._scheduler.archiver_count + self._small_count

    def _file_bytes(self, status: ArchiveStatus) -> int:
        return fitting_file_bytes(self._settings.file_bytes, status, self._log.archive.archivers)

    async def _end_of_file(
        self, status: ArchiveStatus, start: Offset, limit: Offset
    ) -> Offset | None:
        return await self._planner.end_of_file(start, limit, self._file_bytes(status))

    async def _due_end(self, status: ArchiveStatus, start: Offset) -> Offset:
        """Return the end of the cut that begins at `start`, or `start` if none is due."""
        if status.closed_until <= start:
            return start
        if (end := await self._end_of_file(status, start, status.closed_until)) is not None:
            return end
        is_awaited = start < max(status.evict_until, status.run.until)
        is_due = is_awaited or status.lag_s >= self._settings.cut_s
        return status.closed_until if is_due and start == status.archived else start

    async def _load_ends(self, view: ArchiveView) -> None:
        if view.status.has_gateways:
            self._ends = None
        elif not self._cuts or self._ends is None:
            ends = await ends_for_cut(self._log, self._catalog, view.manifest)
            if self._cuts:
                raise OutdatedError("the archive has begun to assign Kafka offsets")
            self._ends = dict(ends)
            self._counted_until = view.status.archived

    def _start(self, view: ArchiveView, start: Offset, end: Offset) -> None:
        # The worker repeats a failed cut itself, so that failing peers cannot stop the archive.
        is_local = self._failure is not None and not self._cuts
        cut = _Cut(self._scheduler.assign(TaskKind.CUT, is_local=is_local), start, end)
        self._cuts.append((cut, asyncio.create_task(self._build(view, cut))))
        self._cuts.sort(key=lambda each: each[0].start)

    async def _build(self, view: ArchiveView, cut: _Cut) -> ManifestEdit:
        run, counts = self._scheduler.run, self._ends is not None
        read = await run(cut.task, ReadRange(cut.start, cut.end, counts), RangeRead)
        step = BuildCut(
            follows_trim=cut.start == view.status.archived > view.manifest.end,
            defers_index=self._has_backlog(view.status, cut),
            partition_ends=await self._ends_before(cut, read) if counts else {},
        )
        while (built := await run(cut.task, step, Built)).edit is None:
            cut.waits_for = built.remark
            await asyncio.sleep(self._settings.heartbeat_s)
        cut.file_bytes = built.cut_bytes
        return built.edit

    async def _ends_before(self, cut: _Cut, read: RangeRead) -> dict[PartitionKey, int]:
        """Wait until all earlier offsets are counted. Return the ends of a cut's partitions."""
        async with self._counted:
            await self._counted.wait_for(lambda: self._counted_until == cut.start)
            assert self._ends is not None
            before = {key: max(self._ends.get(key, 0), read.floor) for key in read.totals}
            self._ends |= {key: before[key] + total for key, total in read.totals.items()}
            self._counted_until = read.end
            self._counted.notify_all()
        return before

    def _has_backlog(self, status: ArchiveStatus, cut: _Cut) -> bool:
        """Return True if each archiver's next file is due, and this is not for an operator's run.

        Indexing must not delay the eviction, or the disks of the units could fill up.
        """
        offsets = self._scheduler.archiver_count * (cut.end - cut.start)
        return status.closed_until - cut.end >= offsets and status.run.until <= cut.start

    async def _commit(self, view: ArchiveView) -> None:
        """Commit the first cut in one manifest with the finished ones that follow it."""
        edit, tasks = self._cuts[0][1].result(), [self._cuts[0][0].task]
        for cut, building in self._cuts[1:]:
            is_built = building.done() and not (building.exception() or cut.task.failure.done())
            if not is_built or (merged := edit.merged(building.result())) is None:
                break
            edit = merged
            tasks.append(cut.task)
        if edit.partition_ends is not None and not view.manifest.partition_ends:
            ends = await ends_for_cut(self._log, self._catalog, view.manifest)
            edit = replace(edit, partition_ends={**ends, **edit.partition_ends})
        try:
            await self._scheduler.commit(edit, tasks)
        except StoreError:
            if self._file_bytes(view.status) < self._settings.file_bytes:
                await self._delete_unused_files()
            raise
        self._peers_may_have_stored = True
        assert edit.cut is not None
        self._basis, self._failure = (edit.cut[1], *self._basis[1:]), None
        del self._cuts[: len(tasks)]
        for task in tasks:
            self._scheduler.release(task)

    async def _delete_unused_files(self) -> None:
        """Free the room that failed attempts take. That needs a commit (rule `garbage-by-number`).

        If it fails too, the cut's own error is reported, and the next attempt repeats it.
        """
        if self._peers_may_have_stored or self._publisher.has_unused_files:
            with suppress(CorfuError):
                await self._publisher.publish(ManifestEdit())
                # The worker runs all cuts itself until one succeeds.
                self._peers_may_have_stored = False
