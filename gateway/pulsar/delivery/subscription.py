"""One subscription of one partition: it reads batches into its queue, and runs its dispatcher.

A reader is a subscription whose queue is not stored. The asynchronous methods raise PulsarError if
the topic closes, and the errors of a scan.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Sequence
from contextlib import aclosing
from typing import Any, Protocol

from corfu.errors import CorfuError
from corfu.gateway.core.tasks import LOG, SERVE_TASK
from corfu.gateway.pulsar.protocol.errors import PulsarError, ServerError, not_allowed, not_ready
from corfu.gateway.pulsar.protocol.message_ids import MessageId, first_at_or_above
from corfu.gateway.pulsar.protocol.wire import SubType
from corfu.gateway.pulsar.topics.batch_cache import BatchChunk
from corfu.gateway.pulsar.topics.batch_reader import BatchReader, Start
from corfu.gateway.pulsar.topics.batches import StoredBatch
from corfu.gateway.pulsar.topics.topic import LoadedTopic
from corfu.queues.state import WHOLE_BATCH, QueueState
from corfu.runtime.event_loop import background_task
from corfu.types import Offset, Position

from .backlog import UnreadCounter
from .dispatchers import (
    Dispatcher,
    KeySharedDispatcher,
    Need,
    Receiver,
    SharedDispatcher,
    SingleActiveDispatcher,
)
from .reloader import READ_AHEAD_S, BatchReloader
from .stored_queue import StoredQueue
from .topic_hold import TopicHold

SEEK_RECONNECT_S = 60.0
"""How long a reader's position is kept for the reconnection that follows its seek."""

EARLY_ACKS_MAX = 100_000
"""The most acknowledgements that may wait for their batches to be read."""

CONSUMERS_MAX = 10_000
"""The limit on the consumers of one subscription."""

_RETRY_S = 1.0
_TIMER_S_MAX = 60.0
"""Due times are checked at least this often, because the wall clock may jump."""


class AttachedConsumer(Receiver, Protocol):
    """A consumer, as its subscription sees it."""

    type: SubType
    key_shared_mode: tuple[bool, bool]
    """See `KeySharedDispatcher.mode`."""

    def detach(self) -> None:
        """Remove it from its subscription and its session."""

    def has_subscription_right(self) -> bool:
        """Return True if its client may still consume the subscription."""

    def send_close(self) -> None:
        """Make its client subscribe again."""

    def stats(self) -> dict[str, Any]:
        """Return its part of the admin API's topic statistics."""


class _NotCachedError(Exception):
    """The position `args[0]` must be loaded before a batch can be delivered."""


class PulsarSubscription:
    """A subscription, with its consumers.

    Attributes:
        name: Its name.
        reader: Its partition.
        queue: Its cursor and unacknowledged batches.
        stored: What stores the queue; None unless the subscription is durable.
        owner: The label of the key that owns it, if any.
        consumers: The connected consumers.
        dispatcher: None while there are no consumers.
    """

    def __init__(
        self,
        topic: LoadedTopic,
        reader: BatchReader,
        name: str,
        queue: QueueState | StoredQueue,
        hold: TopicHold,
        on_removed: Callable[[PulsarSubscription], None],
    ) -> None:
        self.name, self.reader = name, reader
        self.stored = queue if isinstance(queue, StoredQueue) else None
        self.queue = queue.state if isinstance(queue, StoredQueue) else queue
        self.owner = None if self.stored is None else self.stored.owner
        self.key_label = None if self.stored is None else self.stored.key_label
        """The access key to which it belongs as a group. See `corfu.cluster.group_keys`."""
        self.consumers: list[AttachedConsumer] = []
        self.dispatcher: Dispatcher | None = None
        self._topic, self._hold, self._on_removed = topic, hold, on_removed
        self._loop = asyncio.get_running_loop()
        self._is_closed = self._is_awake = self._has_read_failed = False
        self._chunk: BatchChunk | None = None
        """The chunk in use. It is dropped after each run, so that the cache bounds the memory."""
        self._loads: dict[bool, tuple[Position, asyncio.Task[None]]] = {}
        """The load of new batches under True, and that of batches to deliver under False."""
        self._due_timer: asyncio.TimerHandle | None = None
        self._expiry: asyncio.TimerHandle | None = None
        self._early_acks: dict[Position, int] = {}
        """Acknowledged masks of batches that are not read yet, as after a change of owner."""
        self._early_acks_applied = asyncio.Event()
        self._unread = UnreadCounter(reader)
        self._reloader = BatchReloader(reader)

    # Consumers

    def check(self, consumer: AttachedConsumer) -> Dispatcher:
        """Return the dispatcher to pass to `attach`, or raise PulsarError."""
        if self._is_closed:
            raise not_ready(f"subscription {self.name!r} was closed: subscribe again")
        if len(self.consumers) >= CONSUMERS_MAX:
            text = f"subscription {self.name!r} has {CONSUMERS_MAX:,} consumers, which is the limit"
            raise PulsarError(ServerError.CONSUMER_BUSY, text)
        dispatcher = self.dispatcher or self._new_dispatcher(consumer)
        if dispatcher.type is not consumer.type:
            text = f"Subscription is of different type: its consumers use {dispatcher.type}"
            raise PulsarError(ServerError.CONSUMER_BUSY, text)
        if self.consumers and self.consumers[0].key_shared_mode != consumer.key_shared_mode:
            text = "Subscription is of different key_shared mode: use its consumers' policy"
            raise PulsarError(ServerError.CONSUMER_BUSY, text)
        dispatcher.check(consumer)
        return dispatcher

    def attach(self, consumer: AttachedConsumer, dispatcher: Dispatcher) -> None:
        """Add a consumer, directly after `check`."""
        self._cancel_expiry()
        self.dispatcher = dispatcher
        self.consumers.append(consumer)
        dispatcher.add(consumer)
        self.wake()

    def remove_consumer(self, consumer: AttachedConsumer) -> None:
        """Remove a consumer. A reader's subscription ends with it, except during a seek."""
        self.consumers.remove(consumer)
        if self.consumers and self.dispatcher is not None:
            self.dispatcher.remove(consumer)
        else:
            self.dispatcher = None
            self.end_if_unused()
        self.wake()

    def set_key_label(self, label: str) -> None:
        """Change `key_label`."""
        self.key_label = label
        if self.stored is not None:
            self.stored.key_label = label
            self._topic.request_store(self.stored)

    def set_owner(self, owner: str | None) -> None:
        """Change the owner, and disconnect the consumers that lose their right by that."""
        self.owner = owner
        if self.stored is not None:
            self.stored.owner = owner
            self._topic.request_store(self.stored)
        for consumer in [each for each in self.consumers if not each.has_subscription_right()]:
            consumer.detach()
            consumer.send_close()

    def end_if_unused(self) -> None:
        """End a subscription that is not durable, unless it has or expects a consumer."""
        if self.stored is None and not self.consumers and self._expiry is None:
            self.close()
            self._on_removed(self)

    def _new_dispatcher(self, consumer: AttachedConsumer) -> Dispatcher:
        if consumer.type is SubType.SHARED:
            return SharedDispatcher(self.queue, self._batch_at)
        if consumer.type is SubType.KEY_SHARED:
            return KeySharedDispatcher(self.queue, self._batch_at, consumer.key_shared_mode)
        partition = self.reader.partition if self._topic.row.partitions else -1
        return SingleActiveDispatcher(
            consumer.type, self.queue, self._batch_at, partition, is_durable=self.stored is not None
        )

    def redeliver(self, consumer: AttachedConsumer, positions: Sequence[Position]) -> None:
        """See `Dispatcher.redeliver`."""
        if self.dispatcher is not None:
            self.dispatcher.redeliver(consumer, positions)
            self.wake()

    # Acknowledgements

    def ack(self, ledger: int, entry: int, mask: int = WHOLE_BATCH) -> None:
        """Acknowledge messages of the batch with an id. An id that names no batch is ignored."""
        position = Position(Offset(ledger), entry)
        if position < self.queue.read_position:
            (self.dispatcher or self.queue).ack(position, mask)
        elif ledger < self._known_tail() and entry >= 0:
            if len(self._early_acks) >= EARLY_ACKS_MAX:
                raise not_ready(f"{EARLY_ACKS_MAX:,} acks of undelivered messages are in progress")
            self._early_acks[position] = self._early_acks.get(position, 0) | mask
            self._topic.batches.followers.wake(self._topic.stream.id)
        self.wake()

    def ack_all(self, ids: Sequence[Position]) -> None:
        """Like `ack` for each of the ids of whole batches, but faster."""
        if ids and max(ids) < self.queue.read_position:
            (self.dispatcher or self.queue).ack_all(ids)
            self.wake()
        else:
            for ledger, entry in ids:
                self.ack(ledger, entry)

    def ack_through(self, ledger: int, entry: int, mask: int = WHOLE_BATCH) -> None:
        """Acknowledge all batches below an id, and the messages in `mask` of that at the id."""
        tail = self._known_tail()
        if ledger >= tail:
            raise not_allowed(f"cannot acknowledge {ledger}:{entry}, which is beyond the last id")
        self._ack_below(first_at_or_above(ledger, entry + (mask == WHOLE_BATCH), tail))
        if mask != WHOLE_BATCH:
            self.ack(ledger, entry, mask)

    def _ack_below(self, end: Position) -> None:
        (self.dispatcher or self.queue).ack_below(end)
        self._apply_early_acks()
        self.wake()

    def _known_tail(self) -> Offset:
        """Return an offset above all that a client can have received, or got a receipt for."""
        known = self._topic.log.internals.backend.known.tail, self._topic.fence.offset
        return Offset(max(*known, self.queue.read_position.offset + 1))

    def _apply_early_acks(self) -> None:
        if self._early_acks:
            end = self.queue.read_position
            for position in [each for each in self._early_acks if each < end]:
                self.queue.ack(position, self._early_acks.pop(position))
        self._early_acks_applied.set()

    async def wait_until_stored(self) -> None:
        """Wait until all acknowledgements so far are durable, if the subscription is."""
        last = max(self._early_acks, default=None)
        while last in self._early_acks and not self._is_closed:
            self._early_acks_applied.clear()
            await self._early_acks_applied.wait()
        if last in self._early_acks:
            raise not_ready(f"subscription {self.name!r} was closed before it stored an ack")
        if self.stored is not None:
            await self.stored.wait_until_stored()

    # Moving the cursor

    async def reset(self, start: Start, acknowledged: int = 0) -> None:
        """Continue from a time or an id, without the `acknowledged` messages of the id's batch.

        The consumers are detached at once, so that their late acks cannot undo the reset. Their
        clients are told once it is durable, directly before the caller's response: some clients
        discard what they receive between the two.
        """
        position, first = await self.reader.resolve(start), None
        if isinstance(start, MessageId) and (acknowledged or start.batch_index > 0):
            first = await self.reader.find_batch(start)
            acknowledged |= 0 if first is None else first.mask_before(start.batch_index)
        if self._is_closed:
            raise not_ready(f"subscription {self.name!r} was closed")
        if self.stored is None:
            self._cancel_expiry()
            self._expiry = self._loop.call_later(SEEK_RECONNECT_S, self._expire)
        consumers = self._detach_all()
        self.queue.reset(position)
        if first is not None and first.position == position:
            self._add([first])
            self.queue.ack(position, acknowledged)
        self._early_acks = {}
        self._topic.batches.followers.wake(self._topic.stream.id)
        self._early_acks_applied.set()
        self.wake()
        try:
            if self.stored is not None:
                await self.stored.wait_until_stored()
                await self._hold.require(position.offset)
        finally:
            for consumer in consumers:
                consumer.send_close()

    async def skip(self, count: int | None) -> None:
        """Acknowledge the oldest `count` batches of the backlog, or all of it."""
        tail = await self._topic.log.tail()
        end, start = Position(tail, 0), self.queue.read_position
        if count is not None and count < len(self.queue):
            end = sorted(self.queue.unfinished())[count]
        elif count is not None:
            count -= len(self.queue)
            async with aclosing(self.reader.scan(start, tail)) as lists:
                async for batches, _ in lists:
                    if count < len(batches):
                        end = batches[count].position
                        break
                    count -= len(batches)
        self._ack_below(end)
        await self.wait_until_stored()

    async def backlog(self) -> int:
        """Return the number of unacknowledged batches."""
        tail = await self._topic.log.tail()
        return len(self.queue) + await self._unread.count(self.queue.read_position, tail)

    async def remove(self) -> None:
        """Disconnect the consumers, and delete the subscription."""
        self.close()
        self._on_removed(self)
        if self.stored is not None:
            self.queue.remove()
            await self.stored.wait_until_stored()
            await self._hold.update()

    def close(self) -> None:
        """Disconnect the consumers, and stop reading."""
        if self._is_closed:
            return
        self._is_closed = True
        self._cancel_expiry()
        for consumer in self._detach_all():
            consumer.send_close()
        self._stop_reading()
        self._early_acks_applied.set()

    def _detach_all(self) -> list[AttachedConsumer]:
        consumers, self.dispatcher = list(self.consumers), None
        for consumer in consumers:
            consumer.detach()
        return consumers

    def _cancel_expiry(self) -> None:
        if self._expiry is not None:
            self._expiry.cancel()
            self._expiry = None

    def _expire(self) -> None:
        self._expiry = None
        self.end_if_unused()

    # Reading and delivering

    def wake(self) -> None:
        """Deliver and store what has become possible, when a turn of the event loop has room."""
        if not self._is_awake:
            self._is_awake = True
            self._topic.turns.defer("delivery", self._on_wake)

    def _on_wake(self) -> None:
        self._is_awake = False
        self._run(None)

    def _run(self, chunk: BatchChunk | None) -> None:
        """Deliver, read at most one chunk, and deliver again. `chunk` has just been loaded."""
        if self._is_closed:
            return
        self._chunk = chunk
        try:
            if self._dispatch() and self._read() and self._dispatch():
                self._read_soon()
        except _NotCachedError as error:
            self._start_load(error.args[0], is_new=False)
        except Exception:
            # The consumers would otherwise wait forever. They continue from the stored state.
            self._topic.close("internal error")
            raise
        finally:
            self._chunk = None
        if self.stored is not None:
            self.stored.request_store()

    def _dispatch(self) -> bool:
        """Run the dispatcher. Return True if new batches are needed."""
        need = Need.CONSUMER
        if self.dispatcher is not None:
            now = self._topic.wall_ms() / 1000
            need = self.dispatcher.dispatch(now)
            if need is Need.CALL:
                self.wake()
            elif need is Need.BATCHES:
                self._set_due_timer(self.queue.next_due - now)
        elif not self._early_acks:
            self._stop_reading()
        return (need is Need.BATCHES or bool(self._early_acks)) and not self.queue.is_full

    def _set_due_timer(self, delay_s: float) -> None:
        if self._due_timer is not None:
            self._due_timer.cancel()
            self._due_timer = None
        if delay_s < math.inf:
            self._due_timer = self._loop.call_later(min(delay_s + 0.001, _TIMER_S_MAX), self.wake)

    def _cached(self, position: Position) -> BatchChunk | None:
        chunk = self._chunk
        if chunk is None or not chunk.start <= position < chunk.end:
            chunk = self._chunk = self.reader.cached(position)
        return chunk

    def _batch_at(self, position: Position) -> StoredBatch | None:
        if (chunk := self._cached(position)) is None:
            raise _NotCachedError(position)
        return chunk.batch_at(self.reader.partition, position)

    def _read(self) -> bool:
        """Add the next chunk's batches to the queue. Return False if it must be loaded first."""
        queue = self.queue
        if (chunk := self._cached(queue.read_position)) is None:
            self._start_load(queue.read_position, is_new=True)
            return False
        self._add(chunk.batches_from(self.reader.partition, queue.read_position))
        queue.advance(chunk.end)
        self._apply_early_acks()
        return True

    def _add(self, batches: Sequence[StoredBatch]) -> None:
        for batch in batches:
            self.queue.add(batch.position, mask=batch.mask)
        if batches and self.stored is not None:
            widest = max([each.mask for each in batches]).bit_length()
            self.stored.mask_bits = max(self.stored.mask_bits, widest)

    def _read_soon(self) -> None:
        if self._cached(start := self.queue.read_position) is None:
            self._start_load(start, is_new=True)
        else:
            self.wake()

    def _start_load(self, start: Position, *, is_new: bool) -> None:
        if (old := self._loads.get(is_new)) is not None:
            if old[0] == start:
                return
            old[1].cancel()
        self._loads[is_new] = start, background_task(self._loop, self._load(start, is_new))

    async def _load(self, start: Position, is_new: bool) -> None:
        chunk = None
        try:
            chunk = await (self.reader.chunk_at(start, None) if is_new else self._reload(start))
        except CorfuError as error:
            text = f"subscription {self.name!r} cannot read {self._topic.name}: {error}"
            self._topic.log.tasks.request_failed(SERVE_TASK, text)
            if not self._has_read_failed:
                LOG.warning("%s", text)
            await self._topic.log.endpoint.sleep(_RETRY_S)
        except Exception:
            self._topic.close("internal error")
            raise
        await self._topic.turns.wait("delivery")
        self._has_read_failed = chunk is None
        del self._loads[is_new]
        self._run(chunk)

    async def _reload(self, start: Position) -> BatchChunk:
        until = self._topic.wall_ms() / 1000 + READ_AHEAD_S
        upcoming = () if self.dispatcher is None else self.dispatcher.upcoming(until)
        return await self._reloader.load(start, upcoming)

    def _stop_reading(self) -> None:
        self._set_due_timer(math.inf)
        while self._loads:
            self._loads.popitem()[1][1].cancel()
