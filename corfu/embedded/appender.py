"""`LocalAppender`: admits plain and conditional appends to an embedded log's queue."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import ExitStack

from corfu.client.appends.packing import AnyRecord, Call
from corfu.client.appends.stream_resolver import StreamResolver
from corfu.client.appends.unobserved import UnobservedFailures
from corfu.embedded.context import LocalContext
from corfu.embedded.journal_writer import JournalWriter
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
        self.condition_lock = asyncio.Lock()
        """Held from the check of a condition until its append ends, and while a name is freed.

        A check first waits for the batch, since an earlier holder may have given up its append.
        """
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
            if queued := [call.future for call in self._queue]:
                await asyncio.wait(queued)
            async with self.condition_lock:
                pause = ExitStack()
                pause.enter_context(self._pauses.pause(streams))
                released.add_done_callback(lambda _: pause.close())
            await self._writer.wait_for_batch()
            return self._context.tail

        return background_task(self._loop, acquire())

    async def wait_for_queue(self, deadline: float) -> None:
        """Wait for the queued calls, which a conditional append would overtake."""
        if queued := [call.future for call in self._queue]:
            _, unfinished = await asyncio.wait(queued, timeout=deadline - self._loop.time())
            if unfinished:
                raise NotAppendedError("not written in time: earlier appends were still queued")

    async def append_if(
        self, records: tuple[AnyRecord, ...], condition: Condition, deadline: float
    ) -> tuple[Position, ...]:
        """See `Backend`. Conditional appends take turns, so each sees all earlier ones."""
        is_locked = False
        rows, marks = RowHashes.decode(condition.reads, condition.hashes), self._writer.marks
        streams, known = self._pauses.streams_read(rows), self._context.names.known
        ids = {e.stream: known.get(e.stream) for e in records if isinstance(e, NewRecord)}
        try:
            async with asyncio.timeout_at(deadline):
                is_old = self._context.tail - condition.snapshot > _PAUSED_CHECK_OFFSETS_MAX
                if streams and is_old and marks.may_have_changed(rows.reads, condition.snapshot):
                    await condition.advance(self._context.tail, deadline)
                    condition.checks_left += 1
                is_locked = await self.condition_lock.acquire()
                with self._pauses.pause(streams):
                    await self._writer.wait_for_batch()
                    if not self._dropped.isdisjoint(rows.reads | rows.writes):
                        raise TableDroppedError("a table was dropped")
                    for name, id_ in ids.items():
                        if known.get(name) != id_:
                            raise NameReleasedError(f"stream {name} (id {id_}) was deleted")
                    if not rows.reads.isdisjoint(stream_hashes(PURGE_FENCE)):
                        # Rule `purge-fences-letters`. Here a purge leaves no mark, and no offset.
                        await condition.check_log(condition.snapshot, self._context.tail, deadline)
                    elif marks.may_have_changed(rows.reads, condition.snapshot):
                        await condition.advance(self._context.tail, deadline)
                    if self._context.is_stopped or self._context.is_closing:
                        raise NotAppendedError("the log was closed")
                    call = self.enqueue(records, deadline, is_conditional=True)
                    marks.expect(call, rows.writes)
            return await call.positions()
        except (TimeoutError, UnavailableError):
            raise NotAppendedError("not written in time: the disk is slow") from None
        finally:
            if is_locked:
                self.condition_lock.release()

    def enqueue(
        self,
        records: Sequence[AnyRecord],
        deadline: float,
        *,
        collecting: bool = False,
        is_conditional: bool = False,
    ) -> Call:
        """Queue a call, which fails at its deadline."""
        future = self.failures.new_future(self._loop) if collecting else self._loop.create_future()
        call = Call(records, deadline, future, self._loop.time(), collecting=collecting)
        expiry = self._loop.call_at(deadline, self._expire, call)
        call.future.add_done_callback(lambda _: expiry.cancel())
        if is_conditional:
            self._pauses.put_conditional(call, self._writer.large_call)
        else:
            self._queue.put(call)
            if call.columns:
                self._resolver.resolve(call)
        self._writer.schedule()
        return call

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
