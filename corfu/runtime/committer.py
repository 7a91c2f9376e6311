"""Group commit: makes a core's appends durable, and defers its messages until they are.

One commit is in flight at a time. Records appended in the meantime go into the next commit.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections import deque
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Protocol

from corfu.core.effects import Send, SendEncoded
from corfu.messages import Entries
from corfu.ports import DiskOperation, DiskWorker

MARK_IDLE_S = 0.05
"""A mark is written after this long without a commit."""

SPARE_RETRY_S = 1.0
"""Delay before retrying a failed allocation of a spare journal file."""

DEFERRED_SENDS_MAX = 65536
"""Maximum number of messages waiting for a commit. More are dropped, like lost datagrams."""

DEFERRED_READ_BYTES_MAX = 128 << 10
"""Bulk work pauses while read replies of this size wait, since a commit releases them at once."""

_READ_REPLY_BYTES = 512
"""Added to the size of each read reply, for the cost of sending it."""

COMMIT_BOUNDS_US = (
    *(100, 200, 500, 1_000, 2_000, 5_000, 10_000, 20_000, 50_000, 100_000, 200_000, 500_000),
    1_000_000,
)
"""Upper bounds of the commit latency histogram, in microseconds. A last bucket counts the rest.

Must equal `BOUNDS_US` in `corfu/fastpath/src/unit/disk_thread.rs`.
"""


class CommitLog(Protocol):
    """The interface that the driver requires of a journal; implemented in `corfu.journal`."""

    @property
    def dirty(self) -> bool:
        """True if there are appends that `cut` has not yet included in a commit."""
        ...

    @property
    def committing(self) -> bool:
        """True if a commit or mark is in flight."""
        ...

    @property
    def commits_needed(self) -> int:
        """The value that `commits_done` must reach for all appends so far to be durable."""
        ...

    @property
    def commits_done(self) -> int:
        """The number of commits and marks that are durable."""
        ...

    @property
    def needs_cut(self) -> bool:
        """True if a change is waiting for which the fast path starts no commit."""
        ...

    def cut(self) -> tuple[DiskOperation, ...]:
        """Start a commit, and return the operations that make all appends durable.

        The result is empty if there is nothing to do, or if a commit or mark is in flight.
        """
        ...

    def committed(self) -> None:
        """Record that the commit or mark in flight is durable."""
        ...

    @property
    def mark_wanted(self) -> bool:
        """True if the journal is idle and a mark would shorten recovery or free files."""
        ...

    def mark(self, *, clean: bool = False) -> tuple[DiskOperation, ...]:
        """Return the operations that write only a mark, or () if there is nothing to do."""
        ...

    def spare_wanted(self) -> tuple[DiskOperation, ...] | None:
        """Return the operations that allocate a spare file, or None if none is needed."""
        ...

    def spare_ready(self) -> None:
        """Record that the requested spare file was allocated."""
        ...

    def spare_failed(self, error: OSError) -> None:
        """Record that the requested spare file could not be allocated."""
        ...

    @property
    def spare_refused(self) -> OSError | None:
        """The error of the last allocation of a spare file, or None if it succeeded."""
        ...


class Committer:
    """Runs group commits, and defers ordered sends until earlier appends are durable.

    This enforces rule `durable-first`. All worker and timer callbacks run through `guarded`, which
    discards them after a stop.
    """

    def __init__(
        self,
        journal: CommitLog,
        worker: DiskWorker,
        loop: asyncio.AbstractEventLoop,
        *,
        release: Callable[[Send | SendEncoded], None],
        flush: Callable[[], None],
        guarded: Callable[[Callable[[], None]], None],
        durable: Callable[[], None] | None = None,
        begin_fast_path: Callable[[], tuple[DiskOperation, ...]] | None = None,
    ) -> None:
        """Create an idle committer.

        Args:
            journal: The journal to commit.
            worker: Executes the disk operations.
            loop: Provides timers.
            release: Called in order with each deferred send once its commit is durable.
            flush: Called after sends were released; must call `work` again.
            guarded: Runs a callback unless the owner has stopped, and reports its exceptions.
            durable: Called after each commit, once the sends that waited for it were released.
            begin_fast_path: Lets the fast path start a commit, and returns the operations that the
                fast path leaves to the worker.
        """
        self._journal = journal
        self._worker = worker
        self._loop = loop
        self._release = release
        self._flush = flush
        self._guarded = guarded
        self._on_durable = durable
        self._begin_fast_path = begin_fast_path
        # Each send waits until the journal's `commits_done` reaches the number stored with it.
        self._deferred: deque[tuple[int, Send | SendEncoded]] = deque()
        self._deferred_read_bytes = 0
        self._busy = False
        self._started_at = 0.0
        self._finishing = False
        self._is_following = False
        self._clean_mark_due = True
        self._mark_timer: asyncio.TimerHandle | None = None
        self._spare_timer: asyncio.TimerHandle | None = None
        self._spare_wait = False
        self.concurrently: AbstractContextManager[None] = nullcontext()
        """The context in which the journal's counters are read without pausing a data path."""
        self.finished = False
        """True once, after `finish`, all appends and the clean mark are durable."""
        self.sends_dropped = 0
        """Number of messages dropped because too many were deferred."""
        self.took_s = 0.0
        """Moving average of the commit latency; 0 before the first commit."""
        self.total_us = 0
        """Total duration of all commits, in microseconds."""
        self.counts = [0] * (len(COMMIT_BOUNDS_US) + 1)
        """Number of commits in each bucket of `COMMIT_BOUNDS_US`, and above the last bound."""

    @property
    def is_backlogged(self) -> bool:
        """True while the deferred read replies exceed `DEFERRED_READ_BYTES_MAX`."""
        return self._deferred_read_bytes > DEFERRED_READ_BYTES_MAX

    @property
    def can_follow(self) -> bool:
        """Whether a data-path thread would commit all that ordered sends may wait for."""
        return not self._journal.needs_cut

    @property
    def wait_s(self) -> float:
        """The age of the commit that the worker is executing; 0 if there is none."""
        return max(0.0, self._loop.time() - self._started_at) if self._busy else 0.0

    def send_when_durable(self, send: Send | SendEncoded) -> None:
        """Release `send` once all appends so far are durable, or immediately if they are."""
        # Ask the journal instead of counting Persist effects: a missing effect must not release a
        # send early, and code other than the core's handlers may append.
        with self.concurrently:
            needed, done = self._journal.commits_needed, self._journal.commits_done
        if needed <= done:
            self._release(send)
        elif len(self._deferred) < DEFERRED_SENDS_MAX:
            self._deferred.append((needed, send))
            if type(send) is not Send or type(send.message) is Entries:
                self._deferred_read_bytes += _read_reply_bytes(send)
        else:
            self.sends_dropped += 1

    def work(self) -> None:
        """Submit the next commit, mark or spare file allocation, if the worker is idle."""
        self._is_following = False
        if self._busy:
            return
        journal = self._journal
        # The loop repeats only if a commit completed synchronously and its callbacks appended more.
        # `cut` returns nothing while the fast path's thread is committing; `on_fast_path_commit` is
        # called when that ends.
        while not self._busy:
            operations = () if self._begin_fast_path is None else self._begin_fast_path()
            operations = operations or journal.cut()
            if not operations:
                break
            self._run(operations)
        if self._deferred:
            # The fast path may have completed the commit that they wait for.
            self._release_durable()
        if self._busy:
            pass
        elif self._finishing and not journal.committing:
            self._finish()
        elif self._mark_timer is None and (journal.mark_wanted or journal.committing):
            self._schedule_mark()
        if not (self._finishing or self._spare_wait) and (spare := journal.spare_wanted()):
            self._allocate_spare(spare)

    def follow(self, await_commits: Callable[[int], None]) -> None:
        """Release the sends that are durable. Replaces `work` while a data-path thread commits.

        Args:
            await_commits: Arranges another call once that many commits are done.
        """
        journal = self._journal
        self._is_following = True
        with self.concurrently:
            while self._deferred:
                needed = self._deferred[0][0]
                # First, or a commit could end unnoticed between the check and this call.
                await_commits(needed)
                if journal.commits_done < needed:
                    break
                self._release_durable()
        if not (self._finishing or self._spare_wait) and (spare := journal.spare_wanted()):
            self._allocate_spare(spare)

    def on_fast_path_commit(self) -> None:
        """Resume after a commit that the fast path's thread has executed."""
        journal = self._journal
        due = journal.dirty and not journal.committing
        if self._deferred or due or self._finishing or self._mark_timer is None:
            self._flush()

    def finish(self) -> None:
        """Make `work` write a clean mark and then set `finished`. No appends may follow."""
        self._finishing = True

    def stop(self) -> None:
        """Discard the deferred sends and cancel the timers."""
        self._deferred.clear()
        for timer in (self._mark_timer, self._spare_timer):
            if timer is not None:
                timer.cancel()

    def _run(self, operations: tuple[DiskOperation, ...]) -> None:
        self._busy = True
        self._started_at = self._loop.time()
        if self._mark_timer is not None:
            self._mark_timer.cancel()
            self._mark_timer = None
        if self._worker.run(operations, lambda: self._guarded(self._done)):
            self._committed()

    def _done(self) -> None:
        self._committed()
        # Flush now instead of at the end of the turn: the disk is idle and replies are waiting.
        self._flush()

    def _committed(self) -> None:
        self._busy = False
        took_s = self._loop.time() - self._started_at
        self.took_s = (7 * self.took_s + took_s) / 8 if self.took_s else took_s
        took_us = round(took_s * 1e6)
        self.total_us += took_us
        self.counts[bisect_left(COMMIT_BOUNDS_US, took_us)] += 1
        self._journal.committed()
        if self._deferred:
            self._release_durable()
        if self._on_durable is not None:
            self._on_durable()

    def _release_durable(self) -> None:
        deferred, done = self._deferred, self._journal.commits_done
        while deferred and deferred[0][0] <= done:
            send = deferred.popleft()[1]
            if self._deferred_read_bytes:
                self._deferred_read_bytes -= _read_reply_bytes(send)
            self._release(send)

    def _schedule_mark(self) -> None:
        done = self._journal.commits_done
        self._mark_timer = self._loop.call_later(MARK_IDLE_S, lambda: self._mark_due(done))

    def _mark_due(self, done: int) -> None:
        self._mark_timer = None
        with self.concurrently:
            is_idle = done == self._journal.commits_done and not self._journal.committing
        if is_idle:
            self._guarded(self._mark)
        elif not self._is_following:
            # The fast path has committed in the meantime. Once a data-path thread stops doing that,
            # housekeeping pauses it, and `work` sets the timer again.
            self._schedule_mark()

    def _mark(self) -> None:
        if not self._busy and self._journal.mark_wanted:
            operations = self._journal.mark()
            if operations:
                self._run(operations)

    def _finish(self) -> None:
        assert not self._deferred
        operations = self._journal.mark(clean=True) if self._clean_mark_due else ()
        self._clean_mark_due = False
        if operations:
            self._run(operations)
        self.finished = not self._busy

    def _allocate_spare(self, operations: tuple[DiskOperation, ...]) -> None:
        self._spare_wait = True

        def done(error: OSError | None) -> None:
            self._guarded(lambda: self._spare_done(error))

        self._worker.background(operations, done)

    def _spare_done(self, error: OSError | None) -> None:
        if error is None:
            self._journal.spare_ready()
            self._end_spare_wait()
        else:
            # The core reports this error once it runs out of journal space.
            self._journal.spare_failed(error)
            self._spare_timer = self._loop.call_later(
                SPARE_RETRY_S, lambda: self._guarded(self._end_spare_wait)
            )

    def _end_spare_wait(self) -> None:
        self._spare_wait = False
        self._flush()


def _read_reply_bytes(send: Send | SendEncoded) -> int:
    """Return what a send counts towards `DEFERRED_READ_BYTES_MAX`: 0 unless it answers a read."""
    if isinstance(send, SendEncoded):
        return sum(_READ_REPLY_BYTES + size for size in send.reply.sizes)
    if isinstance(send.message, Entries):
        return _READ_REPLY_BYTES + sum(len(each.entry) for each in send.message.entries)
    return 0
