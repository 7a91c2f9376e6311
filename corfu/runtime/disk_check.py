"""The disk check of every server (rule `disk-is-checked`). The simulator runs it too.

Open files outlive their folder, and an idle server writes nothing. Without the check, a removed
folder would show only at the next start, and a hung disk only when the server is needed.
"""

from __future__ import annotations

import errno
import math
from collections import deque
from collections.abc import Callable, Sequence

from corfu.config import CHECK_ERROR_COUNTER, CHECK_WAIT_COUNTER, DISK_DOWN_S
from corfu.ports import (
    Allocate,
    CheckFolder,
    DiskOperation,
    DiskWorker,
    FolderRemovedError,
    Remove,
    Sync,
    WriteAt,
)
from corfu.runtime.background_disk import try_execute
from corfu.runtime.committer import CommitLog
from corfu.runtime.driver import Driver

CHECK_INTERVAL_S = 5.0

_IDLE_INTERVAL_S = 7.0
"""A server that commits nothing skips every second check, to save CPU time."""

_NAME = "disk-check.tmp"

_TEST_WRITE = Allocate(_NAME, 0), WriteAt(_NAME, 0, b"check"), Sync(_NAME), Remove(_NAME)

_BYTES_PER_S_MIN = 4 << 20
"""The time that a job's bytes need at this rate does not count as a wait."""

_SLOW_JOB_MEMORY_S, _TOLERANCE_S_MAX = 600.0, 20.0
"""For this long after a slow job, twice its delay is tolerated, up to this limit."""


class _JobQueue:
    """The unfinished jobs of one thread of a worker, which executes them in order."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._sizes: deque[int] = deque()
        self._began_at = 0.0
        self._longest_delay_s = self._longest_delay_at = 0.0

    @property
    def longest_delay_s(self) -> float:
        """The most by which a recently finished job was overdue."""
        is_recent = self._now() - self._longest_delay_at < _SLOW_JOB_MEMORY_S
        return self._longest_delay_s if is_recent else 0.0

    @property
    def due_at(self) -> float:
        """When the job in progress should have ended; infinity if there is none."""
        return self._began_at + self._sizes[0] / _BYTES_PER_S_MIN if self._sizes else math.inf

    def on_submitted(self, size: int) -> None:
        if not self._sizes:
            self._began_at = self._now()
        self._sizes.append(size)

    def on_done(self, size: int) -> None:
        if size != self._sizes[0]:
            # A read from the page cache has overtaken the job in progress.
            self._sizes.remove(size)
            return
        now = self._now()
        if (delay_s := now - self.due_at) > 0 and delay_s > self.longest_delay_s:
            self._longest_delay_s, self._longest_delay_at = delay_s, now
        self._sizes.popleft()
        self._began_at = now


class CheckedDiskWorker:
    """A `DiskWorker` that measures the waits of another one, and checks its folder."""

    def __init__(self, worker: DiskWorker, now: Callable[[], float]) -> None:
        self._worker = worker
        self.run = worker.run
        """See `DiskWorker`. Every commit calls it, so it is not wrapped."""
        self._now = now
        self._writes, self._reads = _JobQueue(now), _JobQueue(now)
        self._journal: CommitLog | None = None
        """Commits are counted at the journal, because the fast path has a thread of its own."""
        self._commits_seen = 0
        self._committed_at = now()
        self._errno = 0

    def background(
        self, operations: Sequence[DiskOperation], done: Callable[[OSError | None], None]
    ) -> None:
        """See `DiskWorker`."""
        size = sum(map(_written_bytes, operations))

        def finished(error: OSError | None) -> None:
            self._writes.on_done(size)
            done(error)

        self._writes.on_submitted(size)
        self._worker.background(operations, finished)

    def fetch(
        self,
        name: str,
        position: int,
        length: int,
        done: Callable[[bytes | None], None],
        *,
        fresh: bool = False,
    ) -> None:
        """See `DiskWorker`."""

        def fetched(data: bytes | None) -> None:
            self._reads.on_done(length)
            done(data)

        self._reads.on_submitted(length)
        self._worker.fetch(name, position, length, fetched, fresh=fresh)

    def is_hung(self, after_s: float = DISK_DOWN_S) -> bool:
        """Return True if the disk has finished no work for `after_s`, and is not just slow."""
        if (wait_s := self._wait_s()) < after_s:
            return False
        # Otherwise servers with slow disks would count as down in turn, and finish nothing.
        usual_s = max(self._writes.longest_delay_s, self._reads.longest_delay_s)
        return wait_s >= min(2 * usual_s, _TOLERANCE_S_MAX)

    async def check_periodically(
        self, driver: Driver, identity_name: str, journal: CommitLog | None = None
    ) -> None:
        """Check the disk until cancelled. The driver reports the results to `GetCounts`.

        Raises:
            FolderRemovedError: The folder, its identity file or a file being written is gone.
        """
        self._journal, driver.disk_counts = journal, self._counts
        checked_at, commits = self._now(), 0
        while True:
            await driver.sleep_coalesced(CHECK_INTERVAL_S)
            self._notice_commits()
            is_write_due = self._now() - checked_at >= _IDLE_INTERVAL_S or self._errno
            has_committed, commits = commits != self._commits_seen, self._commits_seen
            if not (has_committed or is_write_due):
                continue
            # A commit has already shown that the disk works.
            writes = () if has_committed and not self._errno else _TEST_WRITE
            checked_at = self._now()
            error = await try_execute(self, CheckFolder(identity_name), *writes)
            if isinstance(error, FolderRemovedError):
                raise error
            self._errno = 0 if error is None else error.errno or errno.EIO

    async def test_write(self) -> OSError | None:
        """Write and sync a small file. Return the disk's error."""
        return await try_execute(self, *_TEST_WRITE)

    def _counts(self) -> dict[str, int]:
        """Return the counters for `GetCounts`. There are none while the disk works."""
        counts = {CHECK_WAIT_COUNTER: round(1e6 * self._wait_s()), CHECK_ERROR_COUNTER: self._errno}
        return {name: value for name, value in counts.items() if value}

    def _wait_s(self) -> float:
        """Return for how long a job has been overdue while no commit has finished; 0 if none is.

        A disk that finishes commits is only busy, however long its other work waits.
        """
        self._notice_commits()
        due_at = min(self._writes.due_at, self._reads.due_at)
        return max(0.0, self._now() - max(due_at, self._committed_at))

    def _notice_commits(self) -> None:
        if self._journal is not None and self._journal.commits_done != self._commits_seen:
            self._commits_seen, self._committed_at = self._journal.commits_done, self._now()


def _written_bytes(operation: DiskOperation) -> int:
    if isinstance(operation, WriteAt):
        return len(operation.data)
    return operation.length if isinstance(operation, Allocate) and operation.written else 0
