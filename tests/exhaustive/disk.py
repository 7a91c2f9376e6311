"""A node's driver: the real `Committer`, over a disk whose writes the search completes."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from corfu.core.effects import Effect, Send
from corfu.journal.execute import execute_all
from corfu.journal.planner import Journal
from corfu.ports import DiskOperation
from corfu.runtime.committer import Committer
from corfu.tools.lab.sim.machine.disk import SimDisk


class _Timer:
    def cancel(self) -> None:
        pass


class _NoTime:
    """Event loop stub without timers. The committer's idle marks only shorten a restart."""

    def call_later(self, delay: float, callback: Callable[[], None]) -> _Timer:
        return _Timer()

    def time(self) -> float:
        """Return a constant: the duration of a commit affects nothing."""
        return 0.0


class _Worker:
    """Holds one batch until the search completes it."""

    def __init__(self, disk: SimDisk) -> None:
        self.disk = disk
        self.batch: tuple[tuple[DiskOperation, ...], Callable[[], None]] | None = None

    def run(self, operations: Sequence[DiskOperation], done: Callable[[], None]) -> bool:
        assert self.batch is None
        self.batch = (tuple(operations), done)
        return False

    def background(
        self, operations: Sequence[DiskOperation], done: Callable[[OSError | None], None]
    ) -> None:
        execute_all(self.disk, operations)
        done(None)

    def fetch(
        self,
        name: str,
        position: int,
        length: int,
        done: Callable[[bytes | None], None],
        *,
        fresh: bool = False,
    ) -> None:
        raise AssertionError("all that a small cluster holds is in memory")


class DiskSide:
    """Holds back sends until earlier appends are durable, which happens on `finish`."""

    def __init__(
        self,
        disk: SimDisk,
        journal: Journal,
        on_cut: Callable[[], None],
        on_durable: Callable[[], Sequence[Effect]] = tuple,
    ) -> None:
        """Attach to a node's disk and journal.

        Args:
            disk: Destination of the batches.
            journal: Source of the batches.
            on_cut: Called when a batch begins.
            on_durable: Called when a batch is durable; returns the core's effects.
        """
        self._worker = _Worker(disk)
        self._journal = journal
        self._on_cut = on_cut
        self._left: list[Send] = []
        self._committer = Committer(
            journal,
            self._worker,
            _NoTime(),  # type: ignore[arg-type]
            release=self._left.append,
            flush=self._work,
            guarded=lambda step: step(),
            durable=lambda: self._carry_out(on_durable()),
        )

    @property
    def busy(self) -> bool:
        """True while a batch is being written."""
        return self._worker.batch is not None

    @property
    def held(self) -> tuple[tuple[int, Send], ...]:
        """The waiting effects, each with the number of batches that it waits for."""
        done = self._journal.commits_done
        return tuple((needed - done, send) for needed, send in self._committer._deferred)

    def run(self, effects: Sequence[Effect]) -> list[Send]:
        """Execute effects, and return the messages that are sent now, in order."""
        self._carry_out(effects)
        self._work()
        return self._take()

    def _carry_out(self, effects: Sequence[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, Send):
                if effect.ordered:
                    self._committer.send_when_durable(effect)
                else:
                    self._left.append(effect)

    def finish(self) -> list[Send]:
        """Make the current batch durable, and return the messages that this releases."""
        assert self._worker.batch is not None
        operations, done = self._worker.batch
        self._worker.batch = None
        execute_all(self._worker.disk, operations)
        done()
        return self._take()

    def crash(self, *, kept: bool) -> None:
        """Crash the process. With `kept`, its last batch is on disk but unacknowledged."""
        if kept:
            assert self._worker.batch is not None
            execute_all(self._worker.disk, self._worker.batch[0])

    def _work(self) -> None:
        before = self._worker.batch
        self._committer.work()
        if self._worker.batch is not None and self._worker.batch is not before:
            self._on_cut()

    def _take(self) -> list[Send]:
        left, self._left[:] = list(self._left), []
        return left
