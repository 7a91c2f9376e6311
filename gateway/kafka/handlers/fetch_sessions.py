"""Fetch sessions (KIP-227): the partitions that each connection fetches, and which have changed.

A session belongs to its connection, because clients start a new one when they reconnect. A client
that does not ask for a session gets one without an id. Its full requests are compared with the
session, so that the handler visits only changed partitions in either case.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from msgspec import Struct

from corfu.core.steps import Steps
from corfu.gateway.kafka.broker.broker import Broker
from corfu.gateway.kafka.broker.read_cache import LedPartition
from corfu.gateway.kafka.messages import (
    FETCH_BY_ID_SINCE,
    ClientSession,
    FetchRequest,
    RequestContext,
    TopicReference,
)
from corfu.gateway.kafka.state.commands import AppliedEntry
from corfu.gateway.kafka.state.errors import Code

from .delayed_fetch import WaitingFetch
from .idle_partitions import IdlePartitions

SESSIONS_BYTES_MAX = 128 << 20
"""Memory limit of all sessions together. One session may use half of what the others leave."""

INITIAL_EPOCH, FINAL_EPOCH = 0, -1
"""The epochs of full requests: with and without a new session."""

_EPOCH_MAX = 2**31 - 1

_PARTITION_BYTES, _CHARACTER_BYTES = 900, 4
"""Estimated memory use of a session's partition, and of each character of its topic's name."""

_PARTITION_US = 2
"""Estimated cost of adding, updating or removing a partition."""


class CachedPartition(Struct, eq=False, gc=False):
    """A partition in a fetch session.

    Attributes:
        led: The partition, while this gateway leads it and reports its changes to the session.
        reported: The high watermark, last stable offset and start offset that the client has.
        read_ahead: The fetch offsets for which enough has been read ahead.
    """

    topic: TopicReference
    requested: FetchRequest.Partition
    led: LedPartition | None = None
    reported: tuple[int, int, int] | None = None
    read_ahead: range = range(0)


class FetchSession:
    """The partitions of one connection, which has at most one Fetch in progress.

    Attributes:
        id: The session id, or 0 if the client sends only full requests.
        epoch: The epoch of the next incremental request.
        changed: The partitions that the handler must visit, in order. Between requests, the
            response of each other one is known: to the client, or else to `idle`.
        conditions: Everything besides a partition's state on which those responses depend.
        fetch: The request in progress.
    """

    def __init__(self, cache: FetchSessionCache, context: RequestContext, id_: int) -> None:
        self.id, self.epoch, self.version = id_, 1, context.version
        self.partitions: dict[tuple[TopicReference, int], CachedPartition] = {}
        self.changed: dict[CachedPartition, None] = {}
        self.conditions: object = None
        self.idle: IdlePartitions | None = None
        self.fetch: WaitingFetch | None = None
        self._cache, self._client = cache, context.session
        self._bytes = self._reserved_bytes = 0
        self._client.on_closed.append(self.close)

    def advance_epoch(self) -> None:
        """Expect the next incremental request."""
        self.epoch = self.epoch % _EPOCH_MAX + 1

    def mark_changed(self, cached: CachedPartition) -> None:
        """Have the waiting request, or else the next one, visit a partition."""
        self.changed[cached] = None
        if self.fetch is not None:
            self.fetch.wake()

    def mark_all_changed(self) -> None:
        """Have the handler visit all partitions."""
        self.changed |= dict.fromkeys(self.partitions.values())
        self.idle = None

    def apply_incremental(self, request: FetchRequest) -> Steps[None]:
        """Add, update and remove the partitions that an incremental request lists."""
        for topic in request.topics:
            yield _PARTITION_US
            for requested in topic.partitions:
                yield _PARTITION_US
                self.changed[self._put(topic.topic or topic.topic_id, requested)] = None
        for forgotten in request.forgotten_topics_data:
            yield _PARTITION_US
            for number in forgotten.partitions:
                yield _PARTITION_US
                if cached := self.partitions.get((forgotten.topic or forgotten.topic_id, number)):
                    self._remove(cached)

    def apply_full(self, topics: Sequence[FetchRequest.Topic]) -> Steps[None]:
        """Replace the partitions with those of a full request. Ignore repetitions of one."""
        previous, self.changed = self.changed, {}
        if self.idle is not None:
            for each in previous:
                yield _PARTITION_US
                self.idle.discard(each.topic, each.requested)
            if (active := (yield from self.idle.subtract_from(topics))) is None:
                previous, self.idle = dict.fromkeys(self.partitions.values()), None
            else:
                topics = active
        listed: dict[CachedPartition, None] = {}
        for topic in topics:
            yield _PARTITION_US
            reference = topic.topic or topic.topic_id
            for requested in topic.partitions:
                yield _PARTITION_US
                if self.partitions.get((reference, requested.partition)) not in listed:
                    listed[cached := self._put(reference, requested)] = None
                    previous.pop(cached, None)
        # Clients rotate their list, so that each partition gets a turn within the size limit.
        self.changed = listed | self.changed
        for each in previous:
            yield _PARTITION_US
            self._remove(each)

    def reserve_memory(self) -> bool:
        """Count the session's size towards the limit. Return False if it must not be kept."""
        if self._bytes != self._reserved_bytes:
            others = self._cache.bytes - self._reserved_bytes
            if self._bytes > max(self._reserved_bytes, (SESSIONS_BYTES_MAX - others) // 2):
                return False
            self._cache.bytes, self._reserved_bytes = others + self._bytes, self._bytes
        return self._bytes > 0

    def close(self) -> None:
        """End the session, and cancel its request if one is in progress."""
        if self.fetch is not None:
            self.fetch.cancel()
        if self.close in self._client.on_closed:
            self._client.on_closed.remove(self.close)
        del self._cache.by_client[self._client]
        self._cache.bytes -= self._reserved_bytes
        for cached in self.partitions.values():
            self._cache.unwatch(cached)

    def _put(self, topic: TopicReference, requested: FetchRequest.Partition) -> CachedPartition:
        if (cached := self.partitions.get(key := (topic, requested.partition))) is None:
            cached = self.partitions[key] = CachedPartition(topic, requested)
            self._bytes += _PARTITION_BYTES + _CHARACTER_BYTES * len(topic)
        cached.requested = requested
        return cached

    def _remove(self, cached: CachedPartition) -> None:
        del self.partitions[cached.topic, cached.requested.partition]
        self._bytes -= _PARTITION_BYTES + _CHARACTER_BYTES * len(cached.topic)
        self.changed.pop(cached, None)
        self._cache.unwatch(cached)


_Watchers = dict[CachedPartition, FetchSession]


class FetchSessionCache:
    """The sessions of one gateway. It reports each partition's changes to those that fetch it."""

    def __init__(self, broker: Broker) -> None:
        self.bytes = 0
        self.by_client: dict[ClientSession, FetchSession] = {}
        self._broker = broker
        self._watchers: dict[int, dict[int, _Watchers]] = {}
        """The sessions of each partition, by topic generation and partition number."""
        self._last_id = 0
        self._topics_revision = -1
        broker.on_applied.append(self._on_applied)
        broker.on_slots.append(lambda _gained, _lost: self._check_leadership(list(self._watchers)))

    def find(self, request: FetchRequest, context: RequestContext) -> FetchSession | Code:
        """Return the session that a request continues or starts, or the error for the client."""
        session, epoch = self.by_client.get(context.session), request.session_epoch
        if epoch not in (INITIAL_EPOCH, FINAL_EPOCH):
            if session is None or not session.id or session.id != request.session_id:
                return Code.FETCH_SESSION_ID_NOT_FOUND
            if epoch != session.epoch:
                return Code.INVALID_FETCH_SESSION_EPOCH
            if (context.version < FETCH_BY_ID_SINCE) != (session.version < FETCH_BY_ID_SINCE):
                return Code.FETCH_SESSION_TOPIC_ID_ERROR
            session.advance_epoch()
            return session
        if session is not None:
            if epoch == FINAL_EPOCH and not session.id and session.version == context.version:
                return session
            session.close()
        self._last_id = self._last_id % _EPOCH_MAX + 1
        id_ = self._last_id if epoch == INITIAL_EPOCH else 0
        session = self.by_client[context.session] = FetchSession(self, context, id_)
        return session

    def watch(self, session: FetchSession, cached: CachedPartition, led: LedPartition) -> None:
        """Set `cached.led`, and report the partition's changes to the session."""
        cached.led, (generation, number) = led, led.key
        self._watchers.setdefault(generation, {}).setdefault(number, {})[cached] = session

    def unwatch(self, cached: CachedPartition) -> None:
        """Undo `watch`, if it was called."""
        if cached.led is None:
            return
        (generation, number), cached.led = cached.led.key, None
        partitions = self._watchers[generation]
        del partitions[number][cached]
        if not partitions[number]:
            del partitions[number]
        if not partitions:
            del self._watchers[generation]

    def _on_applied(self, applied: AppliedEntry) -> None:
        if not self._watchers:
            return
        for generation, number in applied.grown:
            if (partitions := self._watchers.get(generation)) and number in partitions:
                for cached, session in partitions[number].items():
                    session.mark_changed(cached)
        state = self._broker.state
        if self._topics_revision != state.topics_revision:
            self._topics_revision = state.topics_revision
            self._check_leadership(sorted(self._watchers.keys() - state.topics.keys()))

    def _check_leadership(self, generations: Iterable[int]) -> None:
        for generation in generations:
            for number, watchers in list(self._watchers[generation].items()):
                if not self._broker.leads((generation, number)):
                    for cached, session in list(watchers.items()):
                        self.unwatch(cached)
                        session.mark_changed(cached)
