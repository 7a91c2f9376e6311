"""`SyncMember`: a consumer group member with blocking methods."""

from __future__ import annotations

import math
import queue
import threading
import time
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import suppress
from contextvars import Context, copy_context
from types import TracebackType
from typing import Self

from corfu.groups.batch_options import BATCH_SIZE, BATCH_WAIT_S, BatchOptions
from corfu.groups.handler_calls import refuse_coroutine
from corfu.member import BatchHandler, Dead, Member, RecordHandler, Worker
from corfu.runtime.threads import Mailbox, new_mailbox
from corfu.streams import StreamRecord
from corfu.sync.tables import BlockingCaller, SyncTransaction
from corfu.sync.thread import LogThread, run_blocking
from corfu.transactional.processing import Handler
from corfu.types import Position

_WAIT_S_MAX = 86_400.0
"""A queue rejects an infinite timeout. A worker that is woken early waits again."""


class SyncMember:
    """A consumer group member with blocking methods. See `corfu.Member`.

    Handlers and `on_slots` run in the program's threads, never in the log's background thread, so
    they may call the log.
    """

    def __init__(self, thread: LogThread, member: Member) -> None:
        self._thread = thread
        self._member = member

    @property
    def slots(self) -> frozenset[int]:
        """See `Member.slots`."""
        return self._member.slots

    def cursor(self, slot: int) -> Position:
        """See `Member.cursor`."""
        return self._member.cursor(slot)

    def __iter__(self) -> Iterator[StreamRecord]:
        worker = self._worker()
        self._member._loop_with(worker)
        return worker.iterator

    def batches(
        self, *, size: int = BATCH_SIZE, wait: float = BATCH_WAIT_S
    ) -> Iterator[Sequence[StreamRecord]]:
        """See `Member.batches`."""
        worker = self._worker()
        self._member._loop_with(worker, BatchOptions.checked(size, wait))
        return _BatchLoop(worker)

    def done(self) -> None:
        """See `Member.done`."""
        self._member.done()

    def stop(self) -> None:
        """See `Member.stop`."""
        self._member.stop()

    def run(
        self,
        handle: RecordHandler,
        *,
        parallel: int = 1,
        tries: int | None = None,
        dead: Dead = None,
    ) -> None:
        """See `Member.run`. Calls `handle` in this thread and in `parallel - 1` other threads.

        Threads cannot be cancelled. A handler whose record is skipped keeps running, and Ctrl-C
        waits for the handlers in the other threads.
        """
        self._run(handle, parallel, tries, dead, None)

    def run_batches(
        self,
        handle: BatchHandler,
        *,
        size: int = BATCH_SIZE,
        wait: float = BATCH_WAIT_S,
        tries: int | None = None,
        dead: Dead = None,
    ) -> None:
        """See `Member.run_batches`. Calls `handle` in this thread."""
        self._run(handle, 1, tries, dead, BatchOptions.checked(size, wait))

    def process(
        self,
        handle: Callable[[SyncTransaction, StreamRecord], object],
        *,
        tries: int | None = None,
        dead: Dead = None,
    ) -> None:
        """See `Member.process`. Calls `handle` in this thread, with a `SyncTransaction`."""
        self._process(handle, None, tries, dead)

    def process_batches(
        self,
        handle: Callable[[SyncTransaction, list[StreamRecord]], object],
        *,
        size: int = BATCH_SIZE,
        tries: int | None = None,
        dead: Dead = None,
    ) -> None:
        """See `Member.process_batches`. Calls `handle` in this thread, with a `SyncTransaction`."""
        self._process(handle, BatchOptions.checked(size, 0).size, tries, dead)

    def _process(
        self, handle: Handler, batch_size: int | None, tries: int | None, dead: Dead
    ) -> None:
        job = self._member._begin_process(handle, tries, dead, self._worker)
        self._thread.run_here(job.workers[0].process(job, BlockingCaller(self._thread), batch_size))

    def _run(
        self,
        handle: RecordHandler | BatchHandler,
        parallel: int,
        tries: int | None,
        dead: Dead,
        batches: BatchOptions | None,
    ) -> None:
        job = self._member._begin_run(handle, parallel, tries, dead, batches, self._worker)
        threads: list[threading.Thread] = []

        def work(worker: Worker) -> None:
            try:
                run_blocking(worker.work(job))
            except BaseException as error:  # noqa: BLE001 - such as SystemExit; raised below
                job.failures.append(error)

        try:
            if dead:
                self._thread.call(self._member._create_stream(dead))
            for worker in job.workers[1:]:
                thread = threading.Thread(
                    target=copy_context().run, args=(work, worker), daemon=True
                )
                thread.start()
                threads.append(thread)
            run_blocking(job.workers[0].work(job))
        finally:
            job.halt()
            self._member._running = False
            for thread in threads:
                thread.join()
        if job.failures:
            self._thread.block_if_exiting()
            raise job.failures[0]

    def __enter__(self) -> Self:
        self._thread.call(self._member.__aenter__())
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if self._thread.is_forked:
            return
        try:
            run_blocking(self._member._release_slots(self._worker()))
        finally:
            if not self._thread.closed:
                self._thread.call(self._member._exit(failed=error is not None))

    def _worker(self) -> _BlockingWorker:
        return _BlockingWorker(self._thread, self._member)


class _BatchLoop:
    """The iterator of `SyncMember.batches`. Unlike a generator, it remains usable after Ctrl-C."""

    def __init__(self, worker: _BlockingWorker) -> None:
        self._worker = worker

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Sequence[StreamRecord]:
        if (batch := self._worker.wait_for_batch()) is None:
            raise StopIteration
        return batch


class BlockingEvent:
    """A `Waker` whose waits block the calling thread or greenlet."""

    def __init__(self) -> None:
        self._signals: Mailbox[None] = new_mailbox()

    def notify(self) -> None:
        """End the present or the next wait."""
        self._signals.put(None)

    async def wait_and_clear(self) -> None:
        """Block until `notify` is called."""
        self._signals.get()

    async def wait_at_most(self, seconds: float) -> None:
        """Block until `notify` is called, for at most `seconds`."""
        with suppress(queue.Empty):
            self._signals.get(timeout=min(max(seconds, 0), _WAIT_S_MAX))


class _BlockingWorker(Worker):
    """A `Worker` that blocks its thread instead of awaiting, so it needs no event loop."""

    def __init__(self, thread: LogThread, member: Member) -> None:
        super().__init__(member, BlockingEvent(), math.inf, self._wait_for_record)
        self._thread = thread

    def _wait_for_record(self) -> StreamRecord:
        try:
            return self._thread.run_here(self.__anext__())
        except StopAsyncIteration:
            raise StopIteration from None

    def wait_for_batch(self) -> Sequence[StreamRecord] | None:
        return self._thread.run_here(self.next_batch())

    async def _await_result(self, result: object, context: Context) -> bool:
        refuse_coroutine(result)
        return False

    async def _sleep(self, seconds: float) -> None:
        time.sleep(seconds)  # noqa: ASYNC251 - in no event loop

    async def _in_loop(self, work: Coroutine[object, object, None]) -> None:
        self._thread.call(work)
