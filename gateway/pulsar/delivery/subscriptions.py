"""The subscriptions and readers of a loaded topic, and the operations of the admin API on them.

A partition is 0 in a non-partitioned topic. The methods raise PulsarError, and those that read the
log also raise the errors of a scan.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from weakref import WeakValueDictionary

from corfu.cluster.rights import Operation
from corfu.errors import AccessError
from corfu.gateway.core.callers import GatewayCaller
from corfu.gateway.core.group_keys import check_group_key
from corfu.gateway.core.pulsar_rows import TopicRow, horizon_key, parse_queue_name, queue_name
from corfu.gateway.core.subscription_rights import SubscriptionRights
from corfu.gateway.pulsar.protocol.errors import PulsarError, ServerError, not_allowed
from corfu.gateway.pulsar.protocol.message_ids import MessageId
from corfu.gateway.pulsar.protocol.names import NAME_BYTES_MAX
from corfu.gateway.pulsar.topics.batch_cache import TopicSource
from corfu.gateway.pulsar.topics.batch_reader import (
    BatchReader,
    CompactedView,
    PublishWindow,
    Start,
)
from corfu.gateway.pulsar.topics.topic import LoadedTopic
from corfu.queues.rows import load_queues, new_queue
from corfu.queues.state import QueueCursor, QueueState
from corfu.types import Offset, Position

from .dispatchers import KeySharedDispatcher, SingleActiveDispatcher
from .stored_queue import StoredQueue
from .subscription import PulsarSubscription
from .topic_hold import TopicHold

SUBSCRIPTIONS_MAX = 20_000
"""The limit on the subscriptions and readers of a topic. Each partition has its own."""


class TopicSubscriptions:
    """The `TopicPart` for subscriptions. `PulsarService.subscriptions` returns a topic's."""

    def __init__(self, topic: LoadedTopic) -> None:
        self._topic = topic
        self._source = TopicSource(topic.stream, topic.row)
        self._readers: dict[int, BatchReader] = {}
        self._subscriptions: dict[tuple[int, str], PulsarSubscription] = {}
        self._stored: dict[bytes, StoredQueue] = {}
        """It includes the removed queues that still have rows."""
        self._views: WeakValueDictionary[int, CompactedView] = WeakValueDictionary()
        self._view_lock = asyncio.Lock()
        self.hold = TopicHold(topic, self._durable)
        for key, state in load_queues(topic.rows.items()).items():
            stored = self._stored[key] = StoredQueue(topic, key, state, self._stored.__delitem__)
            stored.request_store()
            if not state.is_removed:
                self._add(*parse_queue_name(key), stored)

    @property
    def has_clients(self) -> bool:
        """Whether any consumer is connected."""
        return any(each.consumers for each in self._subscriptions.values())

    def close(self) -> None:
        """Disconnect all consumers, because the topic has closed."""
        for subscription in list(self._subscriptions.values()):
            subscription.close()

    def names(self, partition: int) -> list[str]:
        """Return the names of a partition's subscriptions, including those of readers."""
        return sorted(name for own, name in self._subscriptions if own == partition)

    def get(self, partition: int, name: str) -> PulsarSubscription:
        """Return a subscription."""
        if (found := self._subscriptions.get((partition, name))) is None:
            text = f"{self._topic.name} has no subscription {name!r:.200}"
            raise PulsarError(ServerError.SUBSCRIPTION_NOT_FOUND, text)
        return found

    def owner(self, name: str) -> str | None:
        """Return the owner that a subscription has on all partitions, if any."""
        return next((each.owner for each in self._named(name) if each.owner is not None), None)

    async def check_key(self, name: str, caller: GatewayCaller, *, joins: bool = False) -> None:
        """Raise PulsarError unless a client may use a subscription. Joining may take it."""
        while (principal := caller.principal) is not None:
            log, stored = self._topic.log, self._key_label(name)
            try:
                new = await check_group_key(log, principal, caller.role, name, stored)
            except AccessError as error:
                raise PulsarError(ServerError.AUTHORIZATION_ERROR, str(error)) from None
            if self._key_label(name) == stored:
                for each in self._named(name) if joins else ():
                    if each.key_label != new:
                        each.set_key_label(new)
                return

    def _key_label(self, name: str) -> str | None:
        return next(filter(None, (each.key_label for each in self._named(name))), None)

    async def open(
        self,
        partition: int,
        name: str,
        start: Start,
        *,
        is_durable: bool = True,
        rights: SubscriptionRights | None = None,
    ) -> PulsarSubscription:
        """Return a subscription, and create it at `start` if it does not exist.

        One that is not durable needs a consumer or `end_if_unused` before the caller's next wait.
        A client's request must pass its `rights`, with which it claims the subscription.
        """
        position = None
        if (partition, name) not in self._subscriptions:
            position = await self._reader(partition).resolve(start)
        # Nothing waits between this check and the change of the owner.
        old_owner = self.owner(name)
        owner = old_owner if rights is None else rights.claim(name, old_owner)
        if position is not None and (partition, name) not in self._subscriptions:
            self._create(partition, name, position, is_durable)
        subscription = self._subscriptions[partition, name]
        if is_durable != (subscription.stored is not None):
            kind = "NonDurable" if is_durable else "Durable"
            raise not_allowed(f"{kind} subscription with the same name already exists: {name!r}")
        for each in [subscription] if owner == old_owner else list(self._named(name)):
            if each.owner != owner:
                each.set_owner(owner)
        if subscription.stored is not None:
            await subscription.stored.wait_until_stored()
            await self.hold.require(subscription.queue.first_unfinished.offset)
        return subscription

    async def add_partitions(
        self, count: int, store: Callable[[Offset], Awaitable[TopicRow]]
    ) -> None:
        """Extend the durable subscriptions to `count` partitions, while consumers stay connected.

        `store` gets the first offset of the new count, and returns the row that it has stored.
        """
        source, log = self._source, self._topic.log
        # Without them, a consumer would miss what is sent before it discovers the new partitions.
        names = {name for (_, name), each in self._subscriptions.items() if each.stored is not None}
        start, added = MessageId(await log.tail(), 0), range(source.row.partitions, count)
        await asyncio.gather(*(self.open(n, name, start) for n in added for name in sorted(names)))
        # No cursor has passed an entry at or above this tail, so those may change partition.
        async with source.row_lock:
            try:
                source.row = self._topic.row = await store(await log.tail())
            except BaseException:
                self._topic.close("the change of its partitions has an unknown outcome")
                raise

    async def delete(self, partition: int, name: str, *, force: bool = False) -> None:
        """Delete a subscription. Unless forced, it must have no consumers (CONSUMER_BUSY)."""
        subscription = self.get(partition, name)
        if subscription.consumers and not force:
            text = f"subscription {name!r} has consumers: close them, or force the deletion"
            raise PulsarError(ServerError.CONSUMER_BUSY, text)
        await subscription.remove()

    async def publish_window(self, time_ms: int) -> PublishWindow:
        """See `BatchReader`."""
        return await self._reader(0).publish_window(time_ms)

    async def reset(self, partition: int, name: str, start: Start) -> None:
        """Move a subscription, and make its consumers reconnect."""
        await self.get(partition, name).reset(start)

    async def skip(self, partition: int, name: str, count: int | None) -> None:
        """Acknowledge a subscription's oldest `count` batches, or all for None."""
        await self.get(partition, name).skip(count)

    async def last_message_id(self, partition: int) -> MessageId:
        """Return the id of a partition's last message, or `EARLIEST` if it has none."""
        return await self._reader(partition).last_message_id()

    async def has_messages(self) -> bool:
        """Return True if any partition has a message."""
        start, tail = Position(self._topic.row.start, 0), await self._topic.log.tail()
        reader = self._reader(0)
        while start.offset < tail:
            if (chunk := await reader.chunk_at(start, tail)).batches:
                return True
            start = chunk.end
        return False

    async def read_batch(self, partition: int, ledger: int, entry: int) -> bytes | None:
        """Return the body of the Message frame of the batch with an id, or None."""
        batch = await self._reader(partition).find_batch(MessageId(ledger, entry))
        return None if batch is None else batch.body()

    async def stats(
        self, partition: int, rights: SubscriptionRights | None = None
    ) -> dict[str, dict[str, object]]:
        """Return the statistics of a partition's subscriptions by name, as Pulsar's JSON.

        With `rights`, those that the client may not describe are omitted.
        """
        own = [each for key, each in self._subscriptions.items() if key[0] == partition]
        if rights is not None:
            own = [each for each in own if rights.allows(Operation.DESCRIBE, each.name, each.owner)]
        now = self._topic.wall_ms() / 1000
        return {each.name: _stats(each, await each.backlog(), now) for each in own}

    async def compact(self, partition: int) -> None:
        """Extend the compacted view to the tail, for the consumers that subscribe from now on."""
        tail = await self._topic.log.tail()
        await self._topic.write_rows({horizon_key(partition): tail.to_bytes(8)})

    def is_compacted(self, partition: int) -> bool:
        """Return True if `compact` was ever called for a partition."""
        return horizon_key(partition) in self._topic.rows

    async def compacted_view(self, partition: int) -> CompactedView | None:
        """Return a partition's view, or None without `compact`. Its consumers share it."""
        if (row := self._topic.rows.get(horizon_key(partition))) is None:
            return None
        horizon = Offset(int.from_bytes(row))
        async with self._view_lock:
            view = self._views.get(partition)
            if view is None or view.horizon < horizon:
                view = await self._reader(partition).compacted_view(horizon)
                self._views[partition] = view
        return view

    def _durable(self) -> Iterator[tuple[Offset, str, bool]]:
        """See `oldest_hold`."""
        for each in self._subscriptions.values():
            if each.stored is not None:
                yield each.queue.first_unfinished.offset, each.name, bool(each.consumers)

    def _named(self, name: str) -> Iterator[PulsarSubscription]:
        """Yield the subscription of this name of each partition that has one."""
        for partition in self._readers:
            if (found := self._subscriptions.get((partition, name))) is not None:
                yield found

    def _reader(self, partition: int) -> BatchReader:
        if (reader := self._readers.get(partition)) is None:
            reader = BatchReader(self._topic.log, self._topic.batches, self._source, partition)
            self._readers[partition] = reader
        return reader

    def _create(self, partition: int, name: str, position: Position, is_durable: bool) -> None:
        self._topic.check_open()
        if not 0 < (size := len(name.encode())) <= NAME_BYTES_MAX:
            raise not_allowed(
                f"a subscription's name has {size:,} bytes: use 1 to {NAME_BYTES_MAX}"
            )
        if len(self._subscriptions) >= SUBSCRIPTIONS_MAX:
            raise not_allowed(
                f"{self._topic.name} has {SUBSCRIPTIONS_MAX:,} subscriptions, which is the limit: "
                "delete some"
            )
        key = queue_name(partition, name)
        if not is_durable:
            self._add(partition, name, QueueState(QueueCursor(position)))
            return
        if (stored := self._stored.get(key)) is None:
            stored = StoredQueue(self._topic, key, new_queue(position), self._stored.__delitem__)
            self._stored[key] = stored
        else:
            stored.state.reset(position)
        self._add(partition, name, stored)

    def _add(self, partition: int, name: str, queue: QueueState | StoredQueue) -> None:
        subscription = PulsarSubscription(
            self._topic, self._reader(partition), name, queue, self.hold, self._forget
        )
        self._subscriptions[partition, name] = subscription

    def _forget(self, subscription: PulsarSubscription) -> None:
        key = subscription.reader.partition, subscription.name
        if self._subscriptions.get(key) is subscription:
            del self._subscriptions[key]


def _stats(subscription: PulsarSubscription, backlog: int, now: float) -> dict[str, object]:
    dispatcher, consumers = subscription.dispatcher, subscription.consumers
    delayed = sum(each.due > now for each in subscription.queue.unfinished().values())
    of_consumers = [each.stats() for each in consumers]
    stats: dict[str, object] = {
        "msgBacklog": backlog,
        "msgBacklogNoDelayed": backlog - delayed,
        "msgDelayed": delayed,
        "totalMsgExpired": subscription.queue.dropped,
        "isDurable": subscription.stored is not None,
        "durable": subscription.stored is not None,
        "type": "None" if dispatcher is None else str(dispatcher.type),
        "consumers": of_consumers,
    }
    summed = "msgRateOut", "msgThroughputOut", "msgOutCounter", "bytesOutCounter", "unackedMessages"
    stats |= {name: sum(each[name] for each in of_consumers) for name in summed}
    if isinstance(dispatcher, SingleActiveDispatcher) and dispatcher.active is not None:
        stats["activeConsumerName"] = dispatcher.active.name
    if isinstance(dispatcher, KeySharedDispatcher):
        stats["keySharedMode"] = "STICKY" if dispatcher.mode[0] else "AUTO_SPLIT"
        for consumer, own in zip(consumers, of_consumers, strict=True):
            own["keyHashRangeArrays"] = dispatcher.router.ranges.of(consumer)
    return stats
