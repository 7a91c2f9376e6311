"""A topic that this gateway owns and has loaded: its fence, and its one append in flight.

Every append is conditional on the fence, so nothing that an owner writes is committed after its
successor has taken a new one. If an append fails, or its outcome is unknown, the topic closes. Its
clients then reconnect, and it is loaded again under a new fence, which excludes the late append.
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import NamedTuple, Protocol, TypeVar, cast

import msgspec

from corfu.client.log_client import LogClient
from corfu.errors import ChangedError, CorfuError, NotAppendedError
from corfu.formats.conditions import Condition
from corfu.gateway.core.pulsar_rows import StateRange, TopicRow, fence_key, state_key
from corfu.gateway.core.tasks import LOG
from corfu.gateway.core.turn_budget import TurnBudget
from corfu.gateway.pulsar.protocol.errors import PulsarError, not_allowed, not_ready
from corfu.gateway.pulsar.protocol.names import TopicName
from corfu.messages import GuardedInfo, NamedStream
from corfu.runtime.event_loop import background_task
from corfu.types import Offset, StreamId

from .batch_cache import BatchCache
from .catalog import PulsarCatalog
from .entries import EntryBuilder, QueuedSend, RowChanges, partition_slot, rows_bytes
from .topic_state import TopicState

STORE_INTERVAL_S = 0.1
"""The longest wait of changed rows that nobody is waiting for."""

ROWS_BYTES_MAX = 40_000
"""The size of the state rows in one append, as counted by `rows_bytes`."""

_SOURCE_BYTES_MIN = 8000
"""A source is asked for its rows only while the append has this much room for them."""

_UNLOAD_S = 2.0


class RowSource(Protocol):
    """Something that stores state rows in a topic's appends, such as a subscription."""

    def next_rows(self, bytes_max: int) -> RowChanges:
        """Return the changes to store atomically, with `rows_bytes` of at most `bytes_max`."""

    def on_stored(self) -> None:
        """The result of `next_rows` is durable. If more is left, call `request_store` again."""


class TopicPart(Protocol):
    """The producers or the subscriptions of a loaded topic. See `LoadedTopic.part`."""

    @property
    def has_clients(self) -> bool:
        """Whether any producer or consumer is connected."""

    def close(self) -> None:
        """Disconnect all clients and stop all tasks, because the topic has closed."""


_Part = TypeVar("_Part", bound=TopicPart)


class TopicContext(Protocol):
    """What a topic uses of `PulsarService`."""

    log: LogClient
    catalog: PulsarCatalog
    batches: BatchCache
    wall_ms: Callable[[], int]
    counts: Counter[str]
    turns: TurnBudget


class Fence(NamedTuple):
    """A fence's number, and an offset below which it was the topic's latest."""

    number: int
    offset: Offset


class _FixedRows:
    """The `RowSource` of `LoadedTopic.write_rows`."""

    def __init__(self, changes: RowChanges) -> None:
        self._changes = changes

    def next_rows(self, bytes_max: int) -> RowChanges:
        return self._changes

    def on_stored(self) -> None:
        self._changes = {}


class LoadedTopic:
    """A loaded topic, with all its partitions.

    Attributes:
        log: The gateway's client.
        wall_ms: Returns the sequencer time in milliseconds.
        counts: The gateway's totals.
        batches: The gateway's cache, through which subscriptions read.
        turns: The gateway's budget for the work in one turn of the event loop.
        name: The topic's name, without a partition.
        stream: Its stream.
        row: Its row in the catalog. Changing its start closes the topic.
        fence: The fence under which it was loaded.
        deduplicates: Whether deduplication is enabled. The service keeps this current.
        catalog_version: The `PulsarCatalog.version` that the service has last applied.
        is_unloading: Whether the topic accepts no more sends and clients.
        close_reason: Why the topic has closed; None while it is open.
    """

    def __init__(
        self,
        context: TopicContext,
        name: TopicName,
        streams: tuple[NamedStream, GuardedInfo],
        row: TopicRow,
        fence: Fence,
        state: TopicState,
    ) -> None:
        """`streams` are the topic's stream and the table of its state rows."""
        self.log, self.wall_ms, self.counts = context.log, context.wall_ms, context.counts
        self.batches, self.turns = context.batches, context.turns
        self.name, self.row, self.fence = name, row, fence
        self.stream, self._table = streams
        self.deduplicates = self.is_unloading = False
        self.catalog_version: object = None
        self.close_reason: str | None = None
        self._catalog, self._state = context.catalog, state
        self._snapshot = fence.offset
        self._reads = {context.catalog.source.stream.id: (fence_key(name.stream),)}
        self._condition: Condition | None = None
        """The condition of an earlier append without rows. All such appends have its hashes."""
        self._parts: dict[object, TopicPart] = {}
        self._sends: deque[QueuedSend] = deque()
        self._sources: dict[RowSource, list[asyncio.Future[None]]] = {}
        """The sources with changes, each with the calls that wait for them."""
        self._storing: dict[RowSource, list[asyncio.Future[None]]] = {}
        self._are_rows_due = self._was_send_postponed = False
        self._timer: asyncio.TimerHandle | None = None
        self._writer: asyncio.Task[None] | None = None

    @property
    def rows(self) -> Mapping[bytes, bytes]:
        """The durable state rows. Producers use the prefixes `p/` and `e/`."""
        return self._state.rows

    @property
    def is_open(self) -> bool:
        """Whether the topic accepts new producers, consumers and sends."""
        return not self.is_unloading and self.close_reason is None

    @property
    def has_clients(self) -> bool:
        """Whether any producer or consumer is connected."""
        return any(each.has_clients for each in self._parts.values())

    def check_open(self) -> None:
        """Raise PulsarError unless `is_open`. Call this just before adding a client."""
        if not self.is_open:
            raise self._closed_error()

    def part(self, class_: Callable[[LoadedTopic], _Part]) -> _Part:
        """Return the topic's one instance of a class, which is created on first use."""
        if class_ not in self._parts:
            self.check_open()
            self._parts[class_] = class_(self)
        return cast("_Part", self._parts[class_])

    def publish(self, send: QueuedSend) -> None:
        """Queue a send, which must fit in an append. It is dropped unless the topic is open."""
        if self.is_open:
            self._sends.append(send)
            self._wake()

    def request_store(self, source: RowSource, *, is_urgent: bool = False) -> None:
        """Ask `source` for its rows within `STORE_INTERVAL_S`, or for the next append."""
        if self.close_reason is not None:
            return
        self._sources.setdefault(source, [])
        if is_urgent:
            self._on_rows_due()
        elif self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(STORE_INTERVAL_S, self._on_rows_due)

    async def store(self, source: RowSource) -> None:
        """Wait until the result of a `source.next_rows` that follows this call is durable.

        Raises:
            PulsarError: The topic has closed. The rows may have been stored.
        """
        if self.close_reason is not None:
            raise self._closed_error()
        stored: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.request_store(source, is_urgent=True)
        self._sources[source].append(stored)
        await stored

    async def write_rows(self, changes: RowChanges) -> None:
        """Store a few rows atomically, after those of all earlier requests. See `store`."""
        if (size := rows_bytes(changes)) > _SOURCE_BYTES_MIN:
            raise not_allowed(f"state of {size:,} bytes exceeds the limit of {_SOURCE_BYTES_MIN:,}")
        await self.store(_FixedRows(changes))

    def maintain(self, tail: Offset, offsets_max: int) -> None:
        """Keep the range of the state rows short. Call this every few seconds."""
        if self.is_open:
            self._state.plan(tail, offsets_max)
            if self._state.has_work:
                self._wake()

    async def unload(self, reason: str) -> None:
        """Store the queued sends and changed rows, as far as time allows, and close the topic."""
        self.is_unloading = True
        try:
            with suppress(TimeoutError, PulsarError):
                async with asyncio.timeout(_UNLOAD_S):
                    await self.write_rows({})
                    while self._sends:
                        await self.write_rows({})
                    self._state.end_range()
                    await self.write_rows({})
        finally:
            self.close(reason)

    def close(self, reason: str) -> None:
        """Disconnect all clients at once. An append in flight may still be committed."""
        if self.close_reason is not None:
            return
        self.close_reason = reason
        for each in (self._timer, self._writer):
            if each is not None and each is not asyncio.current_task():
                each.cancel()
        self._sends.clear()
        for waiters in (*self._storing.values(), *self._sources.values()):
            for waiter in waiters:
                if not waiter.done():
                    waiter.set_exception(self._closed_error())
        self._storing, self._sources = {}, {}
        for part in list(self._parts.values()):
            part.close()

    def _closed_error(self) -> PulsarError:
        return not_ready(f"{self.name} was closed: {self.close_reason or 'it is being unloaded'}")

    def _on_rows_due(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self._are_rows_due = None, True
        self._wake()

    def _wake(self) -> None:
        # The task starts in the loop's next turn, so sends that arrive together share an entry.
        if self._writer is None:
            self._writer = background_task(asyncio.get_running_loop(), self._write_all())

    async def _write_all(self) -> None:
        try:
            while self.close_reason is None and (
                self._sends or self._are_rows_due or self._state.has_work
            ):
                await self._append(self._next_entry())
        except CorfuError as error:
            LOG.warning("closing the Pulsar topic %s: %s", self.name, error)
            self.close(str(error))
        except Exception:
            self.close("internal error")
            raise
        finally:
            self._writer = None

    def _next_entry(self) -> EntryBuilder:
        entry, sends = EntryBuilder(), self._sends
        # A large send needs an append without rows, so rows and such a send take turns.
        if not self._was_send_postponed:
            self._add_rows(entry)
        while sends and entry.add_send(sends[0]):
            sends.popleft()
        self._was_send_postponed = bool(sends) and not entry.sends
        return entry

    def _add_rows(self, entry: EntryBuilder) -> None:
        if self._are_rows_due:
            for source in list(self._sources):
                if (room := ROWS_BYTES_MAX - entry.row_bytes) < _SOURCE_BYTES_MIN:
                    break
                self._storing[source] = self._sources.pop(source)
                entry.add_rows(source.next_rows(room))
            else:
                self._are_rows_due = False
        if self._state.has_work:
            room = ROWS_BYTES_MAX - entry.row_bytes
            entry.add_rows(self._state.rows_to_rewrite(entry.rows, room))

    async def _append(self, entry: EntryBuilder) -> None:
        range_ = self._state.next_range(self._snapshot, has_rows=bool(entry.rows))
        offset = Offset(-1)
        if entry.has_batches or entry.rows or range_ != self._state.range:
            offset = await self._append_fenced(entry, range_)
            self._snapshot = Offset(offset + 1)
            self._state.on_stored(entry.rows, range_, offset)
        index = 0
        for send in entry.sends:
            if send.batch is None:
                send.on_stored(-1, -1)
            else:
                send.on_stored(offset, index)
                index += len(send.batch.data)
        for source in list(self._storing):
            if self.close_reason is None:
                source.on_stored()
            for waiter in self._storing.pop(source, ()):
                if not waiter.done():
                    waiter.set_result(None)

    async def _append_fenced(self, entry: EntryBuilder, range_: StateRange | None) -> Offset:
        log, appender = self.log, self.log.internals.backend.appender
        name = self.stream.name
        is_expired = log.directory.permanent.get(name) != self.stream.id
        if is_expired and any(send.batch is not None for send in entry.sends):
            # Rule `deleted-id-expires`.
            ids = await log.directory.stream_ids((name,), log.internals.deadline(None), create=True)
            if ids != (self.stream.id,):
                raise NotAppendedError(f"the stream {name} was removed")
        tables: dict[StreamId, RowChanges] = {self._table.id: entry.rows} if entry.rows else {}
        if range_ != self._state.range:
            change = {state_key(self.stream.name): msgspec.json.encode(range_)}
            tables[self._catalog.source.stream.id] = change
        shape, now_us = log.directory.placements.get(self.stream.name), log.internals.wall_us()
        records, headers = entry.encode(self.stream.id, shape, self._keyless_slot, tables, now_us)
        if self._condition is not None and not tables:
            condition = self._condition.as_of(self._snapshot)
        else:
            # No transaction reads state rows, so the leader need not remember their keys.
            written = {id_: () if id_ == self._table.id else rows for id_, rows in tables.items()}
            condition = Condition(self._snapshot, self._reads, written, self._check_fence)
            if not tables:
                self._condition = condition
        stored = appender.direct.begin_columns_if(
            records, headers, now_us, condition, log.internals.deadline(None)
        )
        return (await stored).offset

    def _keyless_slot(self, partition: int) -> int:
        return partition_slot(partition, self.row.partitions or 1, self._snapshot)

    async def _check_fence(self, _start: Offset, until: Offset, deadline: float) -> Offset:
        """See `CheckLog`."""
        await self._catalog.reach(until, deadline)
        if self._catalog.fence(self.stream.name) != self.fence.number:
            raise ChangedError("the topic has been taken over")
        return self._catalog.offset
