"""Runs the tasks that the worker assigns to this archiver: cuts, rewrites and compaction passes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from itertools import accumulate
from typing import assert_never

from msgspec import Struct, msgpack
from msgspec.structs import replace

from corfu.archiver.files.catalog import Catalog
from corfu.archiver.files.follower import StateFollower, request_deadline
from corfu.archiver.stores.settings import ArchiverSettings
from corfu.archiver.stores.store import FileError
from corfu.client.log_client import LogClient
from corfu.errors import ConflictError, UnavailableError
from corfu.formats.archive_results import FileChunk
from corfu.formats.compression import EntryCodec
from corfu.messages import STATES_PER_MESSAGE_MAX
from corfu.messages.overloads import RunTaskStep
from corfu.types import Incarnation

from .compaction import Compaction
from .cutter import Cutter
from .kafka_offsets import CheckpointReader
from .publisher import ManifestEdit, OutdatedError, Publisher
from .rewriter import Rewriter
from .tasks import (
    BuildCut,
    Built,
    ContinueCompaction,
    Declined,
    FilesStored,
    ReadRange,
    Renewed,
    RewriteFiles,
    StartCompaction,
    Step,
    StoreFiles,
    TaskRequest,
    TaskResult,
    decode_task_request,
)

EXPIRY_S = 30.0
"""The tasks of a worker end when it has sent no request for this long."""


class _Task(Struct):
    """The state of an open task.

    Attributes:
        steps: The number of steps that have begun.
        last_step: The last of them. A repeated request gets its result.
        edit: The edit whose files are not stored yet.
        cut_bytes: The size of the files of a cut, once they are built.
    """

    steps: int = 0
    last_step: asyncio.Task[TaskResult] | None = None
    cutter: Cutter | None = None
    compaction: Compaction | None = None
    edit: ManifestEdit | None = None
    cut_bytes: int | None = None


class TaskRunner:
    """The open tasks of one archiver. All are of one worker, whose slots bound their memory.

    Attributes:
        started: The number of tasks that this process has begun.
        has_failed_read: Set when the cluster has not answered a task's read of entries.
    """

    def __init__(
        self,
        log: LogClient,
        codec: EntryCodec,
        follower: StateFollower,
        catalog: Catalog,
        publisher: Publisher,
        settings: ArchiverSettings,
        warn: Callable[[str], None],
    ) -> None:
        self._log = log
        self._codec = codec
        self._follower = follower
        self._catalog = catalog
        self._publisher = publisher
        self._settings = settings
        self.checkpoints = CheckpointReader(log, codec, warn)
        self._rewriter = Rewriter(catalog, codec, settings)
        self._tasks: dict[int, _Task] = {}
        self._worker: Incarnation | None = None
        self._last_task = 0
        self._renewed_at = 0.0
        self.started = 0
        self.has_failed_read = False

    @property
    def used_slots(self) -> int:
        """One for each task that holds data, but built cuts share one if they fit in one file.

        After a restart or a change of the worker, tasks whose data is gone may still be open.
        """
        begun = [each for each in self._tasks.values() if each.steps]
        sizes = sorted(each.cut_bytes for each in begun if each.cut_bytes is not None)
        small = sum(total < self._settings.file_bytes for total in accumulate(sizes))
        return len(begun) - max(0, small - 1)

    async def answer(self, query: RunTaskStep) -> FileChunk:
        """Answer a request of another archiver. May raise StoreError and UnavailableError."""
        request = decode_task_request(query.data)
        try:
            result = await self.run(query.request.client, request)
        except (OutdatedError, FileError, ConflictError) as error:
            result = Declined(str(error))
        return FileChunk(memoryview(msgpack.encode(result)))

    async def run(self, worker: Incarnation, request: TaskRequest) -> TaskResult:
        """Run a step once, however often it is requested (rule `step-runs-once`).

        Raises:
            OutdatedError: The task has ended, or the archive no longer fits it.
            StoreError: A file cannot be read or written.
            UnavailableError: The cluster has not answered.
        """
        if worker != self._worker and request.step is not None and not request.number:
            self._end_all()
            self._worker = worker
        self.renew(worker, request)
        if request.step is None:
            return Renewed()
        task = self._tasks.get(request.task) if worker == self._worker else None
        if task is not None and request.number == task.steps:
            self.started += not task.steps
            task.steps += 1
            task.last_step = asyncio.create_task(self._run_step(task, request.step))
        if task is None or task.last_step is None or request.number != task.steps - 1:
            raise OutdatedError(f"task {request.task} has ended, or is at another step")
        await asyncio.wait([running := task.last_step])
        if running.cancelled():
            raise OutdatedError(f"task {request.task} has ended")
        return running.result()

    def renew(self, worker: Incarnation, request: TaskRequest) -> None:
        """Open and end tasks as a request says. A delayed request revives no ended task."""
        if worker != self._worker:
            return
        for id_ in list(self._tasks):
            if id_ <= request.last_task and id_ not in request.open_tasks:
                self._end(id_)
        self._tasks |= {id_: _Task() for id_ in request.open_tasks if id_ > self._last_task}
        self._last_task = max(self._last_task, request.last_task)
        self._renewed_at = self._log.endpoint.now()

    async def expire_tasks(self) -> None:
        """End the tasks of a worker that is silent, and all tasks when cancelled."""
        try:
            while True:
                await asyncio.sleep(EXPIRY_S / 3)
                if self._log.endpoint.now() - self._renewed_at >= EXPIRY_S:
                    self._end_all()
        finally:
            self._end_all()

    def _end_all(self) -> None:
        for id_ in list(self._tasks):
            self._end(id_)
        self._worker, self._last_task = None, 0

    def _end(self, id_: int) -> None:
        task = self._tasks.pop(id_)
        if task.last_step is not None:
            task.last_step.cancel()
        # The traceback of a failed step refers to the task, and that cycle would keep its data.
        task.last_step = task.cutter = task.compaction = task.edit = None

    async def _run_step(self, task: _Task, step: Step) -> TaskResult:
        match step:
            case ReadRange():
                task.cutter = Cutter(self._log, self._codec, self.checkpoints, self._settings)
                try:
                    return await task.cutter.read(await self._follower.current(), step)
                except UnavailableError:
                    self.has_failed_read = True
                    raise
            case BuildCut():
                built = await self._build_cut(task, step)
            case RewriteFiles():
                built = await self._rewrite(step)
            case StartCompaction():
                task.compaction = await self._start_compaction(step)
                built = await self._compact_next(task.compaction)
            case ContinueCompaction():
                if task.compaction is None or task.edit is not None:
                    raise OutdatedError("the task is no compaction, or has files to store")
                built = await self._compact_next(task.compaction)
            case StoreFiles():
                return await self._store(task, step)
            case _:
                assert_never(step)
        task.edit = built.edit
        return built if built.edit is None else replace(built, edit=replace(built.edit, added=()))

    async def _build_cut(self, task: _Task, step: BuildCut) -> Built:
        if task.cutter is None:
            raise OutdatedError("the task has read no range")
        built = await task.cutter.build(await self._follower.current(), step)
        if built.edit is not None:
            task.cutter, task.cut_bytes = None, sum(len(file.data) for file in built.edit.added)
        return replace(built, cut_bytes=task.cut_bytes)

    async def _rewrite(self, step: RewriteFiles) -> Built:
        view = await self._follower.current()
        ManifestEdit(removed=step.files).check(view)
        return Built(await self._rewriter.rewrite(view, step.files))

    async def _start_compaction(self, step: StartCompaction) -> Compaction:
        view = await self._follower.current()
        compaction = Compaction(self._catalog, self._codec, view, step.limits, await self._now_ms())
        # The limits follow from the policies that the worker saw (rule `commit-compares`).
        if compaction.based_on != step.based_on:
            raise OutdatedError("the policy of a compacted stream has changed")
        await compaction.find_latest(self._settings.keys_max)
        return compaction

    async def _compact_next(self, compaction: Compaction) -> Built:
        """Return the edit of the next file that changes. An edit without a file ends the pass."""
        while compaction.files:
            if compaction.stream_count > STATES_PER_MESSAGE_MAX:
                # Among so many streams, some policy may change during every attempt of the pass.
                compaction.skip_changed_streams(await self._follower.current())
            compaction.now_ms, compaction.dropped = await self._now_ms(), {}
            files = [compaction.files.pop(0)]
            if edit := await self._rewriter.rewrite(compaction.view, files, compaction.compact):
                is_last = not compaction.files
                edit = replace(
                    edit,
                    compactions=compaction.progress(is_complete=is_last),
                    dropped_tombstones=compaction.dropped,
                    based_on=compaction.based_on,
                )
                return Built(edit, compaction.unreadable, ends_pass=is_last)
        progress = compaction.progress(is_complete=True)
        return Built(ManifestEdit(compactions=progress), compaction.unreadable)

    async def _now_ms(self) -> int:
        return (await self._log.archive.ages(request_deadline(self._log))).now_ms

    async def _store(self, task: _Task, step: StoreFiles) -> FilesStored:
        edit, task.edit = task.edit, None
        if edit is None:
            raise OutdatedError("the task has no files to store")
        return FilesStored(await self._publisher.store_files(edit, step.number, step.copies_min))
