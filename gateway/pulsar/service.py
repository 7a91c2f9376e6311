"""The state that the handlers of one Pulsar gateway share: catalog, ownership and loaded topics."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress
from itertools import count
from typing import Self
from weakref import WeakValueDictionary

from msgspec import Struct
from msgspec.structs import replace

from corfu.client.directory.holds import hold_for_subscriptions
from corfu.client.log_client import LogClient
from corfu.errors import CorfuError, LogStateError, MissedTombstoneError
from corfu.gateway.core.health import HealthCheck
from corfu.gateway.core.pulsar_holds import hold_stored_subscriptions
from corfu.gateway.core.pulsar_rows import TopicRow, state_table
from corfu.gateway.core.reachability import ReachabilityMonitor, replay_backlog
from corfu.gateway.core.tasks import run_periodically, run_until_first
from corfu.gateway.core.turn_budget import TurnBudget
from corfu.messages import PULSAR_CATALOG, GuardedKind, PulsarCounters, SubscriptionHold
from corfu.places import OnLost
from corfu.transactional.guarded import open_guarded
from corfu.transactional.table_reader import TableSource
from corfu.types import Offset

from .delivery.subscriptions import TopicSubscriptions
from .delivery.topic_hold import report_holds
from .protocol.errors import PulsarError, ServerError, not_allowed, not_ready
from .protocol.names import TopicName
from .topics.batch_cache import BatchCache
from .topics.catalog import (
    PulsarCatalog,
    checked_partitions,
    deleted_row,
    topic_not_found,
    topic_of_row,
)
from .topics.ownership import GatewayUrls, TopicOwnership, slot_of_topic
from .topics.schemas import SchemaRegistry
from .topics.topic import Fence, LoadedTopic
from .topics.topic_state import TopicState, load_rows

_LEASE_CHECK_S = 1.0
_LEASE_GRACE_S = 3.0
"""Topics stay loaded for this long after the lease expires, to outlast a change of leader."""

_IDLE_ROUNDS_MAX = 30
"""A topic is unloaded after this many rounds of maintenance without a client."""


class PulsarTopicSettings(Struct, frozen=True):
    """A gateway's settings for topics.

    Attributes:
        auto_create: Whether a producer or consumer creates a missing topic, without partitions.
        deduplication: The policy of topics for which neither they nor their namespace have one.
        maintenance_s: The interval at which the catalog is read and loaded topics are maintained.
        state_offsets_max: A topic's state rows are rewritten when their range exceeds this many
            offsets, and the number of rows.
    """

    auto_create: bool = True
    deduplication: bool = False
    maintenance_s: float = 2.0
    state_offsets_max: int = 1024


class PulsarService:
    """A gateway's view of the cluster. Call `open`, and then `run`.

    The asynchronous methods raise PulsarError, and the errors of `Log.transact` and of scans.

    Attributes:
        log: The gateway's client.
        wall_ms: Returns the sequencer time in milliseconds.
        counts: Totals since the start, for metrics.
    """

    def __init__(
        self,
        log: LogClient,
        catalog: PulsarCatalog,
        urls: GatewayUrls,
        member: int,
        defaults: PulsarTopicSettings,
    ) -> None:
        self.log, self.catalog, self.defaults = log, catalog, defaults
        self.wall_ms = wall_ms = log.clock.unix_ms
        self.schemas = SchemaRegistry(log, wall_ms, catalog.source.on_lost, catalog.schema_strategy)
        self.ownership = TopicOwnership(log, member, urls, self._release)
        self.reachability = ReachabilityMonitor(log, self.ownership.membership)
        self.batches = BatchCache(log)
        self.health = HealthCheck(log)
        self.turns = TurnBudget()
        self.counts: Counter[str] = Counter()
        self._producer_numbers = count()
        self._topics: dict[str, LoadedTopic] = {}
        self._idle_rounds: Counter[str] = Counter()
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    @classmethod
    async def open(
        cls,
        log: LogClient,
        urls: GatewayUrls,
        member: int,
        defaults: PulsarTopicSettings | None = None,
        on_lost: OnLost = "raise",
    ) -> Self:
        """Create the tables and the gateways' group if necessary, and load the tables.

        `member` is a random, nonzero 64-bit id. With `on_lost="skip"`, tables are loaded even if
        trimmed or lost offsets may have held rows.
        """
        deadline = log.internals.deadline(None)
        table = await open_guarded(
            log.internals.backend, PULSAR_CATALOG, GuardedKind.TABLE, deadline
        )
        catalog = PulsarCatalog(log, TableSource(table, on_lost))
        await catalog.catch_up()
        service = cls(log, catalog, urls, member, defaults or PulsarTopicSettings())
        await service.schemas.load()
        return service

    async def run(self) -> None:
        """Own and maintain topics. Returns once `stop` has handed them over."""
        try:
            await run_until_first(self.ownership.membership.run(), self._maintain())
        finally:
            for topic in self.loaded_topics():
                topic.close("the gateway is stopping")

    def stop(self) -> None:
        """Begin to unload all topics and to leave the group."""
        self.ownership.membership.leave()

    def loaded_topics(self) -> list[LoadedTopic]:
        """Return the topics that are loaded and have not closed."""
        return [each for each in self._topics.values() if each.close_reason is None]

    def counters(self) -> PulsarCounters:
        """Return the totals since the start."""
        self.counts["lost_entries"] = self.batches.lost_entries
        return PulsarCounters(*(self.counts[name] for name in PulsarCounters.__struct_fields__))

    def new_producer_name(self) -> str:
        """Return a name that no other producer gets, because the member id is random."""
        return f"corfu-{self.ownership.membership.member:016x}-{next(self._producer_numbers)}"

    async def find(self, name: TopicName) -> TopicRow:
        """Return the row of a topic, which must exist."""
        if (row := await self.catalog.find(name)) is None:
            raise topic_not_found(name)
        return row

    async def topic(self, name: TopicName) -> LoadedTopic:
        """Return an open topic, and load it if necessary. This gateway must be its owner.

        It neither creates the topic nor checks the name's partition, as `open_topic` does.
        """
        async with self._lock(name):
            topic = self._topics.get(name.stream)
            if topic and topic.is_open and (topic.name == name.base or not topic.row.is_managed):
                self._idle_rounds.pop(name.stream, None)
                return topic
            await self._require_ownership(name)
            found = await self.find(name)
            await self._unload(name.stream, "it is being loaded again")
            listed = None if found.is_managed else topic_of_row(found, name.stream)
            topic = await self._load(listed or name.base, found)
            if not self.ownership.holds(name.stream, needs_lease=False):
                raise not_ready(f"{name} has moved to another gateway")
            self._topics[name.stream] = topic
            self.counts["topics_loaded"] += 1
            return topic

    def subscriptions(self, topic: LoadedTopic) -> TopicSubscriptions:
        """Return a topic's subscriptions, which are loaded on first use."""
        return topic.part(TopicSubscriptions)

    async def unload(self, name: TopicName) -> None:
        """Store a loaded topic's state, and disconnect its clients, which then reconnect."""
        async with self._lock(name):
            await self._unload(name.stream, "it was unloaded")

    async def add_partitions(self, name: TopicName, partitions: int) -> None:
        """Raise the partition count of a partitioned topic. This gateway must be its owner."""

        def check(row: TopicRow) -> TopicRow:
            if not row.partitions:
                raise not_allowed(f"{name} is not a partitioned topic")
            if checked_partitions(partitions) < row.partitions:
                raise not_allowed(f"{name} has {row.partitions} partitions, and cannot have fewer")
            return row

        async def store(first: Offset) -> TopicRow:
            def extend(row: TopicRow) -> TopicRow:
                counts = *check(row).partition_counts, (first, partitions)
                return replace(row, partition_counts=counts)

            await self.catalog.change_fenced(name.stream, topic.fence.number, extend)
            return await self.find(name)

        topic = await self.topic(name)
        async with self._lock(name):
            if check(await self.find(name)).partitions != partitions:
                topic.check_open()
                await self.subscriptions(topic).add_partitions(partitions, store)

    async def delete_topic(
        self, name: TopicName, *, force: bool = False, is_admin: bool = False
    ) -> None:
        """Delete a topic with its subscriptions and schemas. This gateway must be its owner.

        Raises PulsarError with the code CONSUMER_BUSY if it has clients, unless `force` is set.
        """
        async with self._lock(name):
            await self._require_ownership(name)
            found, topic = await self.find(name), self._topics.get(name.stream)
            if topic is not None and topic.is_open and topic.has_clients and not force:
                text = f"{name} has producers or consumers: close them, or force the deletion"
                raise PulsarError(ServerError.CONSUMER_BUSY, text)
            await self._unload(name.stream, "it is being deleted")
            fence = await self._take_fence(name, found)
            # The row goes last: once it is written, the name may belong to a new topic.
            registry, deadline = self.catalog.registry, self.log.internals.deadline(None)
            actor = registry.actor(is_admin=is_admin)
            async with self._without_hold(name.stream, fence):
                await registry.delete_records(name.stream, actor, fence.offset, deadline)
            await self.schemas.delete(name.stream, restart_numbers=True)
            await self.catalog.change_fenced(
                name.stream, fence.number, lambda row: deleted_row(row, fence.offset)
            )

    @asynccontextmanager
    async def _without_hold(self, name: str, fence: Fence) -> AsyncGenerator[None, None]:
        """End the hold of a topic's own subscriptions, and restore it if the block fails."""
        log, deadline = self.log, self.log.internals.deadline(None)
        if (stream := await log.directory.find_stream(name, deadline)) is None:
            yield
            return
        await hold_for_subscriptions(log, [SubscriptionHold(stream, (fence.offset, 0))], deadline)
        try:
            yield
        except (CorfuError, PulsarError):
            await hold_stored_subscriptions(log, {name: stream}, (fence.offset, 1))
            raise

    async def refresh(self) -> None:
        """Apply the catalog's current policies to the loaded topics, and close the fenced ones."""
        await self.catalog.catch_up()
        for topic in self.loaded_topics():
            self.refresh_topic(topic)

    def refresh_topic(self, topic: LoadedTopic) -> None:
        """Like `refresh`, for one topic, and as of the catalog's latest `catch_up`."""
        stream, version = topic.stream.name, self.catalog.version(topic.name)
        has_changed = version != topic.catalog_version
        if has_changed and self.catalog.fence(stream) != topic.fence.number:
            topic.close("another gateway has taken it over")
        elif self.log.directory.known.get(stream) != topic.stream.id:
            topic.close("its stream was removed")
        elif has_changed:
            topic.row = self.catalog.row(stream) or topic.row
            topic.deduplicates = self.deduplicates(stream)
            topic.catalog_version = version

    def deduplicates(self, stream: str) -> bool:
        """Return the policy in force for a topic: its own, its namespace's, or the gateway's."""
        policy = self.catalog.deduplication(stream)
        return self.defaults.deduplication if policy is None else policy

    def _lock(self, name: TopicName) -> asyncio.Lock:
        """Return the lock that serializes the loading and changing of a topic."""
        return self._locks.setdefault(name.stream, asyncio.Lock())

    async def _require_ownership(self, name: TopicName) -> None:
        if (owner := await self.ownership.find(name.stream)) != self.ownership.urls:
            raise not_ready(f"{name} is served by {owner.service}: look it up again")

    async def _take_fence(self, name: TopicName, found: TopicRow) -> Fence:
        return await self._confirmed_fence(name, await self.catalog.take_fence(name, found))

    async def _confirmed_fence(self, name: TopicName, number: int) -> Fence:
        await self.catalog.catch_up()
        if self.catalog.fence(name.stream) != number:
            raise not_ready(f"another gateway has taken over {name}")
        return Fence(number, self.catalog.offset)

    async def _load(self, name: TopicName, found: TopicRow) -> LoadedTopic:
        log, catalog = self.log, self.catalog
        stream = await catalog.open_stream(name, found)
        table_name, deadline = state_table(stream.id), log.internals.deadline(None)
        table = await open_guarded(log.internals.backend, table_name, GuardedKind.TABLE, deadline)
        # The fence comes first: rows that are read before it may miss the last owner's last append.
        fence = await self._take_fence(name, found)
        row, range_ = catalog.row(name.stream) or found, catalog.state_range(name.stream)
        source = TableSource(table, catalog.source.on_lost)
        try:
            rows = await load_rows(log, source, range_, fence.offset)
        except MissedTombstoneError as error:
            raise not_ready(f"the state of {name} was compacted while it was loaded") from error
        # Compaction may have removed a row in favour of one that a later owner has written.
        fence = await self._confirmed_fence(name, fence.number)
        if not rows:
            # Until its first report, a new topic would hold all records of its stream.
            hold = SubscriptionHold(stream.id, (fence.offset, 0))
            await hold_for_subscriptions(log, [hold], log.internals.deadline(None))
        state = TopicState(rows, range_, fence.offset)
        topic = LoadedTopic(self, name, (stream, table), row, fence, state)
        self.refresh_topic(topic)
        topic.check_open()
        return topic

    async def _unload(self, stream: str, reason: str) -> None:
        if (topic := self._topics.get(stream)) is not None:
            await topic.unload(reason)
            if self._topics.get(stream) is topic:
                del self._topics[stream]
        self._idle_rounds.pop(stream, None)

    async def _release(self, slots: frozenset[int]) -> None:
        streams = [each for each in self._topics if slot_of_topic(each) in slots]
        await asyncio.gather(*(self._unload(s, "it has moved to another gateway") for s in streams))

    async def _maintain(self) -> None:
        catalog = self.catalog
        await run_until_first(
            self.reachability.run(lambda: replay_backlog(self._catch_up, lambda: catalog.offset)),
            catalog.registry.run(),
            self._watch_lease(),
            self._maintain_topics(),
            self.batches.run(),
            self.batches.renew_lease(),
        )

    async def _catch_up(self) -> None:
        # The maintenance reports missing rows. They must not end the gateway.
        with suppress(LogStateError):
            await self.catalog.catch_up()

    async def _watch_lease(self) -> None:
        """Disconnect the clients of a gateway that is cut off, so that they find the new owner."""
        while True:
            await self.log.endpoint.sleep(_LEASE_CHECK_S)
            if self.log.internals.now() > self.ownership.membership.lease_until + _LEASE_GRACE_S:
                for topic in self.loaded_topics():
                    topic.close("the gateway is cut off from the cluster")

    async def _maintain_topics(self) -> None:
        interval_s, task = self.defaults.maintenance_s, "read the catalog of Pulsar topics"
        await self.log.endpoint.sleep(interval_s)
        await run_periodically(self.log, interval_s, self._maintain_once, task)

    async def _maintain_once(self) -> None:
        await self.refresh()
        for stream, topic in list(self._topics.items()):
            topic.maintain(self.catalog.offset, self.defaults.state_offsets_max)
            self._idle_rounds[stream] = 0 if topic.has_clients else self._idle_rounds[stream] + 1
            is_unused = not topic.is_open or self._idle_rounds[stream] > _IDLE_ROUNDS_MAX
            if is_unused and self._topics.get(stream) is topic:
                await self._unload(stream, "it is idle")
        topics = [each for each in self.loaded_topics() if each.is_open]
        await report_holds(self.log, [self.subscriptions(each).hold for each in topics])
