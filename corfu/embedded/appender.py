"""`LocalAppender`: admits plain and conditional appends to an embedded log's queue."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import ExitStack, asynccontextmanager

from corfu.client.appends.packing import AnyRecord, Call
from corfu.client.appends.stream_resolver import StreamResolver
from corfu.client.appends.unobserved import UnobservedFailures
from corfu.embedded.context import LocalContext
from corfu.embedded.journal_writer import JournalWriter
from corfu.embedded.write_marks import ConditionalCall
from corfu.errors import AppendUnknownError, NotAppendedError, TableDroppedError, UnavailableError
from corfu.formats.conditions import PURGE_FENCE, Condition, RowHashes, stream_hashes
from corfu.formats.labels import NewRecord
from corfu.refusals import NameReleasedError
from corfu.runtime.event_loop import background_task
from corfu.types import Offset, Position

_PAUSED_CHECK_OFFSETS_MAX = 256
"""An older condition is first checked while other appends continue."""


class LocalAppender:
    """Checks conditions, resolves stream names, and fails the calls that miss their deadlines."""

    def __init__(self, context: LocalContext, writer: JournalWriter) -> None:
        self._context = context
        self._catalog = context.catalog
        self._loop = context.loop
        self._writer = writer
        self._queue = writer.queue
        self._pauses = writer.pauses
        self.failures = UnobservedFailures(context.loop.time)
        self._resolver = StreamResolver(
            context.names, context.spawn, on_progress=self._on_progress, refuse=Call.fail
        )
        self._condition_lock = asyncio.Lock()
        """Held from the check of a condition until its call is queued."""
        self._plain: set[asyncio.Future[Position]] = set()
        self._conditional: set[asyncio.Future[Position]] = set()
        """The futures of the unfinished calls of each kind."""
        self._follows_plain = False
        """Whether a conditional call may be queued behind a plain one, which a pause blocks."""
        self._dropped: set[int] = set()
        """The `stream_hashes` of the tables that were dropped since the log was opened."""
        context.names.on_dropped.append(lambda it: self._dropped.update(stream_hashes(it.id)))

    def lock_rows(
        self, rows: RowHashes, released: asyncio.Future[None]
    ) -> asyncio.Future[Offset | None] | None:
        """See `Backend`. Only plain appends need this: all other writes take the client's locks."""
        if not (streams := self._pauses.streams_read(rows)):
            return None

        async def acquire() -> Offset | None:
            # The appends that an earlier lock has delayed come first, so that they do not starve.
            if self._plain:
                await asyncio.wait(self._plain)
            async with self.without_conditional_appends():
                pause = ExitStack()
                pause.enter_context(self._pauses.pause(streams))
                released.add_done_callback(lambda _: pause.close())
            await self._writer.wait_for_batch()
            return self._context.tail

        return background_task(self._loop, acquire())

    @asynccontextmanager
    async def without_conditional_appends(self) -> AsyncIterator[None]:
        """Wait until the conditional appends have ended, and delay new ones during the block.

        One that was given up may still be in the writer's batch.
        """
        async with self._condition_lock:
            await self._wait_for_conditional()
            yield

    async def _wait_for_conditional(self) -> None:
        assert self._condition_lock.locked()
        if self._conditional:
            await asyncio.wait(self._conditional)
        self._follows_plain = False

    async def wait_for_queue(self, deadline: float) -> None:
        """Wait for the plain calls, which a conditional append would overtake."""
        if self._plain:
            _, unfinished = await asyncio.wait(self._plain, timeout=deadline - self._loop.time())
            if unfinished:
                raise NotAppendedError("not written in time: earlier appends were still queued")

    async def append_if(
        self, records: tuple[AnyRecord, ...], condition: Condition, deadline: float
    ) -> tuple[Position, ...]:
        """See `Backend`. The calls are written in the order of their checks, and share commits."""
        rows, marks = RowHashes.decode(condition.reads, condition.hashes), self._writer.marks
        streams, known = self._pauses.streams_read(rows), self._context.names.known
        ids = {e.stream: known.get(e.stream) for e in records if isinstance(e, NewRecord)}
        try:
            async with asyncio.timeout_at(deadline):
                is_old = self._context.tail - condition.snapshot > _PAUSED_CHECK_OFFSETS_MAX
                if streams and is_old and marks.may_have_changed(rows.reads, condition.snapshot):
                    await condition.advance(self._context.tail, deadline)
                    condition.checks_left += 1
                async with self._condition_lock:
                    if not self._dropped.isdisjoint(rows.reads | rows.writes):
                        raise TableDroppedError("a table was dropped")
                    for name, id_ in ids.items():
                        if known.get(name) != id_:
                            raise NameReleasedError(f"stream {name} (id {id_}) was deleted")
                    if streams and self._follows_plain:
                        await self._wait_for_conditional()
                    with self._pauses.pause(streams):
                        if streams and self._writer.large_call is not None:
                            # A large append is marked only with its last part.
                            await self._writer.wait_for_batch()
                        await self._check(condition, rows.reads, deadline)
                        call = self._enqueue_checked(records, rows.writes, deadline)
        except (TimeoutError, UnavailableError):
            raise NotAppendedError("not written in time: the disk is slow") from None
        return await call.positions()

    async def _check(self, condition: Condition, reads: frozenset[int], deadline: float) -> None:
        """Raise ChangedError unless a condition holds after all calls that will precede its own.

        Those calls are either pending or marked. Unless one of them may have written what the
        condition reads, this does not wait.
        """
        marks, is_fenced = self._writer.marks, not reads.isdisjoint(stream_hashes(PURGE_FENCE))
        if (
            is_fenced
            or marks.is_pending(reads)
            or marks.may_have_changed(reads, condition.snapshot)
        ):
            await self._wait_for_conditional()
            await self._writer.wait_for_batch()
            if is_fenced:
                # Rule `purge-fences-letters`. Here a purge leaves no mark, and no offset.
                await condition.check_log(condition.snapshot, self._context.tail, deadline)
            elif marks.may_have_changed(reads, condition.snapshot):
                await condition.advance(self._context.tail, deadline)

    def _enqueue_checked(
        self, records: Sequence[AnyRecord], writes: frozenset[int], deadline: float
    ) -> Call:
        if self._context.is_stopped or self._context.is_closing:
            raise NotAppendedError("the log was closed")
        call = ConditionalCall(records, deadline, self._loop.create_future(), self._loop.time())
        self._writer.marks.add_pending(call, writes)
        call.future.add_done_callback(lambda _: self._writer.marks.remove_pending(call))
        if self._pauses.has_paused_stream:
            assert not self._follows_plain
            self._queue.overtake(call, self._writer.large_call)
        else:
            self._follows_plain |= bool(self._plain)
            self._queue.put(call)
        self._track(call, self._conditional)
        return call

    def enqueue(
        self, records: Sequence[AnyRecord], deadline: float, *, collecting: bool = False
    ) -> Call:
        """Queue a plain call, which fails at its deadline."""
        future = self.failures.new_future(self._loop) if collecting else self._loop.create_future()
        call = Call(records, deadline, future, self._loop.time(), collecting=collecting)
        self._queue.put(call)
        if call.columns:
            self._resolver.resolve(call)
        self._track(call, self._plain)
        return call

    def _track(self, call: Call, unfinished: set[asyncio.Future[Position]]) -> None:
        """Have a queued call written, and keep it in `unfinished` until it ends or expires."""
        expiry = self._loop.call_at(call.deadline, self._expire, call)

        def on_done(future: asyncio.Future[Position]) -> None:
            expiry.cancel()
            unfinished.remove(future)

        unfinished.add(call.future)
        call.future.add_done_callback(on_done)
        self._writer.schedule()

    def _expire(self, call: Call) -> None:
        if call in self._writer.calls_in_commit:
            call.fail(AppendUnknownError("the disk did not answer in time"))
        else:
            refused = self._context.store.journal.spare_refused
            reason = "the disk is slow"
            if self._catalog.reserve.is_in_use:
                reason = "the disk is full"
            elif refused is not None:
                reason = f"no journal file can be made ({refused.strerror or refused})"
            call.fail(NotAppendedError(f"not written in time: {reason}"))
            if self._writer.large_call is not None:
                # The other calls with this deadline must fail first: they may continue this one.
                self._writer.schedule()

    def _on_progress(self) -> None:
        """Resume after a stream lookup. Refused calls free queue space, so wake `drain` too."""
        self._writer.step()
        self._context.wake()
