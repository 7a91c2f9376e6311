"""The worker's side of rewrites and compaction passes, which any archiver may run.

The worker itself repeats a task that has failed at a peer, so all errors are its own.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping, Sequence
from contextlib import ExitStack

from corfu.archiver.files.manifest import CompactionProgress, DataFile
from corfu.archiver.files.view import ArchiveView
from corfu.archiver.stores.store import FileError
from corfu.errors import CorfuError
from corfu.types import Address, Offset, StreamId

from .compaction import policy_versions
from .publisher import ManifestEdit
from .scheduler import AssignedTask, PeerFailedError, TaskKind, TaskScheduler
from .tasks import Built, ContinueCompaction, RewriteFiles, StartCompaction, Step


class MaintenanceTasks:
    """Serves one call at a time. It may raise OutdatedError, StoreError and UnavailableError."""

    def __init__(
        self,
        scheduler: TaskScheduler,
        holders: Callable[[str], Container[Address | None]],
        warn: Callable[[str], None],
    ) -> None:
        """`holders` returns the archivers that store a file, with None for the worker."""
        self._scheduler = scheduler
        self._holders = holders
        self._warn = warn

    async def rewrite(
        self, groups: Sequence[Sequence[DataFile]], *, is_serial: bool = False
    ) -> list[FileError]:
        """Replace each group of files with one that lacks their deleted records.

        Each archiver takes one group at a time. With `is_serial`, only one archiver does, which
        needs the least disk space. Returns an error for each group that has an unreadable file.
        """
        errors, at = list[FileError](), 0
        while at < len(groups):
            count = 1 if is_serial else self._scheduler.archiver_count
            batch = [RewriteFiles(tuple(files)) for files in groups[at : at + count]]
            at += count
            for step in await self._rewrite_batch(batch, errors, is_local=False):
                await self._rewrite_batch([step], errors, is_local=True)
        return errors

    async def _rewrite_batch(
        self, batch: list[RewriteFiles], errors: list[FileError], *, is_local: bool
    ) -> list[RewriteFiles]:
        """Run rewrites concurrently, and commit them together. Return those to repeat."""
        scheduler, failed = self._scheduler, []
        edit: ManifestEdit | None = None
        built: dict[AssignedTask, RewriteFiles] = {}
        with ExitStack() as stack:
            steps = [
                (self._assign(stack, self._holders(step.files[0].name), is_local=is_local), step)
                for step in batch
            ]
            results = await scheduler.run_all(steps, Built)
            for (task, step), result in zip(steps, results, strict=True):
                if isinstance(result, PeerFailedError):
                    failed.append(step)
                elif isinstance(result, FileError):
                    errors.append(result)
                elif isinstance(result, CorfuError):
                    raise result
                elif result.edit is not None:
                    edit = result.edit if edit is None else edit.merged(result.edit)
                    assert edit is not None
                    built[task] = step
            try:
                if edit is not None:
                    await scheduler.commit(edit, list(built))
            except PeerFailedError:
                failed += built.values()
        return failed

    async def compact(
        self, view: ArchiveView, limits: Mapping[StreamId, Offset]
    ) -> Mapping[StreamId, CompactionProgress]:
        """Run one pass over some streams, up to their limits. Return their new progress."""
        step = StartCompaction(dict(limits), policy_versions(view, limits))
        try:
            return await self._compact(step, is_local=False)
        except PeerFailedError:
            return await self._compact(step, is_local=True)

    async def _compact(
        self, step: Step, *, is_local: bool
    ) -> Mapping[StreamId, CompactionProgress]:
        with ExitStack() as stack:
            task = self._assign(stack, (), is_local=is_local)
            while True:
                built = await self._scheduler.run(task, step, Built)
                assert built.edit is not None
                await self._scheduler.commit(built.edit, [task])
                if built.ends_pass or not built.edit.removed:
                    break
                step = ContinueCompaction()
        if built.remark:
            self._warn(built.remark)
        return built.edit.compactions

    def _assign(
        self, stack: ExitStack, preferred: Container[Address | None], *, is_local: bool
    ) -> AssignedTask:
        task = self._scheduler.assign(TaskKind.MAINTENANCE, preferred=preferred, is_local=is_local)
        stack.callback(self._scheduler.release, task)
        return task
