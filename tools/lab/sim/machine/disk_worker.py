"""Simulated disk worker, which executes disk operations one at a time in virtual time."""

from __future__ import annotations

import contextvars
import random
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

from corfu.journal.execute import execute
from corfu.ports import (
    Allocate,
    CheckFolder,
    DiskOperation,
    Remove,
    Rename,
    Sync,
    SyncFolder,
    WriteAt,
)

from .disk import Crashed, SimDisk
from .loop import VirtualLoop


@dataclass(frozen=True, slots=True)
class DiskLatency:
    """Duration of disk operations in virtual seconds, drawn between each `_min` and `_max`."""

    write_s_min: float = 5e-6
    write_s_max: float = 20e-6
    bytes_per_s: float = 1e9
    sync_s_min: float = 0.2e-3
    sync_s_max: float = 5e-3
    stall_probability: float = 0.001
    stall_s_max: float = 0.5
    fetch_s_min: float = 20e-6
    fetch_s_max: float = 80e-6


@dataclass(slots=True)
class _Batch:
    operations: Sequence[DiskOperation]
    done: Callable[[OSError | None], None]
    next: int = 0


class SimDiskWorker:
    """Implementation of `corfu.ports.DiskWorker` in virtual time.

    Each operation takes effect at its own instant, when its latency has elapsed. A `stop` in the
    middle of a batch therefore leaves exactly a prefix of the batch done. If an operation of `run`
    fails, or the disk's hook raises `Crashed`, the worker stops and calls `on_fatal` once.

    Attributes:
        latency: Latency of the operations that start from now on. Assign to change it.
    """

    def __init__(
        self,
        disk: SimDisk,
        loop: VirtualLoop,
        rng: random.Random,
        latency: DiskLatency,
        on_fatal: Callable[[OSError | Crashed], None],
    ) -> None:
        self._disk = disk
        self._loop = loop
        self._rng = rng
        self.latency = latency
        self._on_fatal = on_fatal
        self._queues: tuple[deque[_Batch], deque[_Batch]] = (deque(), deque())
        self._stopped = False
        self._paused = False
        self._deferred: list[Callable[[], None]] = []
        self._outside = contextvars.Context()

    def run(self, operations: Sequence[DiskOperation], done: Callable[[], None]) -> bool:
        """Execute `operations` in order, after those of earlier calls, then call `done`."""
        self._submit(self._queues[0], _Batch(operations, lambda _error: done()))
        return False

    def background(
        self, operations: Sequence[DiskOperation], done: Callable[[OSError | None], None]
    ) -> None:
        """Like `run`, but in a separate queue. An error ends the batch and is passed to `done`."""
        self._submit(self._queues[1], _Batch(operations, done))

    def fetch(
        self,
        name: str,
        position: int,
        length: int,
        done: Callable[[bytes | None], None],
        *,
        fresh: bool = False,
    ) -> None:
        """Read from a file, then call `done` with the bytes (None if they cannot be read)."""

        def fetched() -> None:
            try:
                if fresh:
                    self._disk.drop_cache(name)
                data: bytes | None = self._disk.read(name, position, length)
            except OSError:
                data = None
            done(data)

        latency = self.latency
        seconds = self._rng.uniform(latency.fetch_s_min, latency.fetch_s_max)
        self._after(seconds + length / latency.bytes_per_s, fetched)

    def stop(self) -> None:
        """Stop immediately. No further operation runs and no callback is called."""
        self._stopped = True
        for queue in self._queues:
            queue.clear()
        self._deferred.clear()

    def pause(self) -> None:
        """Defer every step that becomes due, like the threads of a process under SIGSTOP."""
        self._paused = True

    def resume(self) -> None:
        """Resume after `pause` or a hang of the disk, and run the deferred steps in order."""
        self._paused = False
        deferred, self._deferred = self._deferred, []
        for step in deferred:
            self._after(0.0, step)

    def _submit(self, queue: deque[_Batch], batch: _Batch) -> None:
        if self._stopped:
            return
        queue.append(batch)
        if len(queue) == 1:
            self._begin(queue)

    def _begin(self, queue: deque[_Batch]) -> None:
        """Schedule the queue's next operation, or the completion of an empty batch."""
        batch = queue[0]
        seconds = 0.0
        if batch.next < len(batch.operations):
            seconds = self._seconds(batch.operations[batch.next])
        self._after(seconds, lambda: self._step(queue))

    def _step(self, queue: deque[_Batch]) -> None:
        batch = queue[0]
        error: OSError | None = None
        if batch.next < len(batch.operations):
            try:
                execute(self._disk, batch.operations[batch.next])
            except Crashed as crash:
                self._fail(crash)
                return
            except OSError as failure:
                if queue is self._queues[0]:
                    self._fail(failure)
                    return
                error = failure
            batch.next += 1
        if error is None and batch.next < len(batch.operations):
            self._begin(queue)
            return
        queue.popleft()
        # Schedule before calling `done`, which may submit more: a queue must have only one timer.
        if queue:
            self._begin(queue)
        batch.done(error)

    def _fail(self, cause: OSError | Crashed) -> None:
        self.stop()
        self._on_fatal(cause)

    def _after(self, seconds: float, step: Callable[[], None]) -> None:
        def due() -> None:
            if self._stopped:
                return
            if self._paused or self._disk.is_hung:
                # `resume` is called from outside the process, whose context the step must keep.
                self._deferred.append(partial(contextvars.copy_context().run, step))
                return
            step()

        if not self._stopped:
            # Run in the process's context, but on true time: the disk is not subject to its clock.
            process = contextvars.copy_context()
            self._outside.run(self._set_timer, seconds, lambda: process.run(due))

    def _set_timer(self, seconds: float, step: Callable[[], None]) -> None:
        self._loop.call_later(seconds, step)

    def _seconds(self, operation: DiskOperation) -> float:
        latency = self.latency
        rng = self._rng
        match operation:
            case WriteAt(_, _, data):
                seconds = rng.uniform(latency.write_s_min, latency.write_s_max)
                return seconds + len(data) / latency.bytes_per_s
            case Allocate(_, length):
                seconds = rng.uniform(latency.write_s_min, latency.write_s_max)
                return seconds + length / latency.bytes_per_s
            case Sync() | SyncFolder():
                if rng.random() < latency.stall_probability:
                    return rng.uniform(latency.sync_s_max, latency.stall_s_max)
                return rng.uniform(latency.sync_s_min, latency.sync_s_max)
            case Rename() | Remove():
                return rng.uniform(latency.write_s_min, latency.write_s_max)
            case CheckFolder():
                return latency.write_s_min
