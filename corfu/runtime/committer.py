"""Group commit: what a core appended becomes durable, and sends wait for it.

One cut is on its way to the disk at a time; what is appended meanwhile goes with the next one.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections import deque
from collections.abc import Callable
from typing import Protocol

from corfu.effects import Send, SendEncoded
from corfu.ports import DiskOperation, DiskWorker

MARK_IDLE_S = 0.05
"""A mark is written when nothing was committed for so long."""

SPARE_RETRY_S = 1.0
"""After a spare journal file could not be made, wait so long before the next try."""

DEFERRED_SENDS_MAX = 65536
"""Most sends that wait for their commit; more are dropped, as the network might have done."""


COMMIT_BOUNDS_US = (
    *(100, 200, 500, 1_000, 2_000, 5_000, 10_000, 20_000, 50_000, 100_000, 200_000, 500_000),
    1_000_000,
)
"""Commits are counted by how many microseconds they took: up to the first, the second, ..., longer.
Must equal `BOUNDS_US` in `corfu/fastpath/src/unit/disk_thread.rs`."""


class CommitLog(Protocol):
    """What the driver needs of a core's journal; `corfu.journal` provides it."""

    @property
    def dirty(self) -> bool:
        """Something was appended that no cut has taken yet."""
        ...

    @property
    def committing(self) -> bool:
        """A cut or mark is on its way to the disk."""
        ...

    @property
    def commits_needed(self) -> int:
        """How many cuts and marks must be durable for all that was appended to be."""
        ...

    @property
    def commits_done(self) -> int:
        """How many of them are."""
        ...

    def cut(self) -> tuple[DiskOperation, ...]:
        """Return what makes all that was appended durable.

        () if there is nothing to do, or another cut or mark is on its way.
        """
        ...

    def committed(self) -> None:
        """Note that the last cut or mark is durable."""
        ...

    @property
    def mark_wanted(self) -> bool:
        """Nothing is going on, and a mark would spare the next restart work."""
        ...

    def mark(self, *, clean: bool = False) -> tuple[DiskOperation, ...]:
        """Return what writes a mark alone; () if there is nothing to do."""
        ...

    def spare_wanted(self) -> tuple[DiskOperation, ...] | None:
        """Return what allocates a spare file; None if none is wanted."""
        ...

    def spare_ready(self) -> None:
        """Note that the spare last wanted is there."""
        ...

    def spare_failed(self, error: OSError) -> None:
        """Note that the spare last wanted could not be made, and why."""
        ...

    @property
    def spare_refused(self) -> OSError | None:
        """Why the spare last wanted could not be made; None if it was."""
        ...


class Committer:
    """Keeps rule `durable-first`: an ordered send leaves after all that was appended before it.

    All callbacks of the worker and the loop go through `guarded`, which drops them after a stop.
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
        """Make a committer.

        Args:
            journal: What is committed.
            worker: Who carries it out.
            loop: For timers.
            release: Takes each held send when what it waits for is durable, in order.
            flush: Called when something was released; it calls `work` again.
            guarded: Runs a callback, unless all has stopped, and reports what it raises.
            durable: Called after each commit, when what waited for it was released.
            begin_fast_path: Lets the compiled path begin a commit, if it may; returns what carries out one
                that it has begun and left to the worker.
        """
        self._journal = journal
        self._worker = worker
        self._loop = loop
        self._release = release
        self._flush = flush
        self._guarded = guarded
        self._on_durable = durable
        self._begin_fast_path = begin_fast_path
        # Each waits until the journal has done so many commits.
        self._deferred: deque[tuple[int, Send | SendEncoded]] = deque()
        self._busy = False
        self._started_at = 0.0
        self._finishing = False
        self._clean_mark_due = True
        self._mark_timer: asyncio.TimerHandle | None = None
        self._spare_timer: asyncio.TimerHandle | None = None
        self._spare_wait = False
        self.finished = False
        """After `finish`: all is durable and marked clean."""
        self.sends_dropped = 0
        """Sends dropped because too many were held."""
        self.took_s = 0.0
        """How long a commit took lately, on the average; 0 before the first."""
        self.total_us = 0
        """How many microseconds all commits took."""
        self.counts = [0] * (len(COMMIT_BOUNDS_US) + 1)
        """How many took up to each bound, and longer than the last."""

    def send_when_durable(self, send: Send | SendEncoded) -> None:
        """Release `send` when all that is appended by now is durable; at once if it is."""
        # The journal says what is appended, not the core's Persist effects: one that was forgotten
        # must not let a send out, and others than the core's handlers may append.
        needed = self._journal.commits_needed
        if needed <= self._journal.commits_done:
            self._release(send)
        elif len(self._deferred) < DEFERRED_SENDS_MAX:
            self._deferred.append((needed, send))
        else:
            self.sends_dropped += 1

    def work(self) -> None:
        """Give the worker what is to be done, if it is free."""
        if self._busy:
            return
        journal = self._journal
        # Again only if the worker was done at once, and what that released has appended more.
        # Nothing is cut while the compiled path's own thread commits: `on_fast_path_commit` follows.
        while not self._busy:
            operations = () if self._begin_fast_path is None else self._begin_fast_path()
            operations = operations or journal.cut()
            if not operations:
                break
            self._run(operations)
        if self._deferred:
            # The compiled path may have committed what they wait for.
            self._release_durable()
        if self._busy:
            pass
        elif self._finishing and not journal.committing:
            self._finish()
        elif self._mark_timer is None and (journal.mark_wanted or journal.committing):
            self._schedule_mark()
        if not (self._finishing or self._spare_wait):
            spare = journal.spare_wanted()
            if spare is not None:
                self._allocate_spare(spare)

    def on_fast_path_commit(self) -> None:
        """Go on after a commit that the compiled path has carried out."""
        journal = self._journal
        due = journal.dirty and not journal.committing
        if self._deferred or due or self._finishing or self._mark_timer is None:
            self._flush()

    def finish(self) -> None:
        """Let `work` end with a clean mark; then `finished` is set. Nothing is appended after."""
        self._finishing = True

    def stop(self) -> None:
        """Begin nothing any more."""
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
        # At once, not at the end of the turn: the disk is idle and the replies are late.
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
            self._release(deferred.popleft()[1])

    def _schedule_mark(self) -> None:
        done = self._journal.commits_done
        self._mark_timer = self._loop.call_later(MARK_IDLE_S, lambda: self._mark_due(done))

    def _mark_due(self, done: int) -> None:
        self._mark_timer = None
        if done == self._journal.commits_done and not self._journal.committing:
            self._guarded(self._mark)
        else:
            # The compiled path has committed meanwhile.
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
            # The core says so, and why, once it has no room left.
            self._journal.spare_failed(error)
            self._spare_timer = self._loop.call_later(
                SPARE_RETRY_S, lambda: self._guarded(self._end_spare_wait)
            )

    def _end_spare_wait(self) -> None:
        self._spare_wait = False
        self._flush()
