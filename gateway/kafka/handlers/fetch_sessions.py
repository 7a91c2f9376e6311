"""Fetch sessions (KIP-227): the partitions that each connection fetches, and which have changed.

A connection has at most one session. Between two requests, a client may move its session to another
connection. A client that does not ask for a session gets one without an id. Its full requests are
compared with the session, so that the handler visits only changed partitions in either case.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence

import xxhash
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

DETACHED_S, _DETACHED_MAX = 120.0, 1000
"""How long a session outlasts its connection, and how many sessions may do so at a time."""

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
        archive_offset: The offset after the last batch that the client got from the archive.
        name: The topic's name, once this gateway has led the partition.
    """

    topic: TopicReference
    requested: FetchRequest.Partition
    led: LedPartition | None = None
    reported: tuple[int, int, int] | None = None
    read_ahead: range = range(0)
    archive_offset: int | None = None
    name: str = ""


class FetchSession:
    """The partitions of one client, which has at most one Fetch in progress.

    Attributes:
        id: The session id, or 0 if the client sends only full requests.
        epoch: The epoch of the next incremental request.
        changed: The partitions that the handler must visit, in order. Between requests, the
            response of each other one is known: to the client, or else to `idle`.
        conditions: Everything besides a partition's state on which those responses depend.
        fetch: The request in progress.
        owner: The user and the client id that may continue the session on another connection.
    """

    def __init__(self, cache: FetchSessionCache, context: RequestContext, id_: int) -> None:
        self.id, self.epoch, self.version = id_, 1, context.version
        self.partitions: dict[tuple[TopicReference, int], CachedPartition] = {}
        self.changed: dict[CachedPartition, None] = {}
        self.conditions: object = None
        self.idle: IdlePartitions | None = None
        self.fetch: WaitingFetch | None = None
        self.owner = context.session.user, context.client_id
        self._cache, self._client = cache, context.session
        self._expiry: asyncio.TimerHandle | None = None
        """Set while the session has no connection."""
        self._bytes = self._reserved_bytes = 0
        self._attach()
        if id_:
            cache.by_id[id_] = self

    def move_to(self, client: ClientSession) -> None:
        """Continue the session on another connection."""
        assert self.fetch is None
        self._unlink()
        if (previous := self._cache.by_client.get(client)) is not None:
            previous.detach()
        self._client = client
        self._attach()

    def detach(self) -> None:
        """Keep the session without a connection, if it can continue and there is room."""
        cache = self._cache
        has_room = cache.detached_count < _DETACHED_MAX and cache.bytes <= SESSIONS_BYTES_MAX // 2
        if self.id and self.fetch is None and has_room:
            self._unlink()
            self._expiry = asyncio.get_running_loop().call_later(DETACHED_S, self.close)
            cache.detached_count += 1
        else:
            self.close()

    def _attach(self) -> None:
        self._cache.by_client[self._client] = self
        self._client.on_closed.append(self.detach)

    def _unlink(self) -> None:
        """Undo `_attach` or `detach`, whichever came last."""
        if self._expiry is not None:
            self._expiry.cancel()
            self._expiry = None
            self._cache.detached_count -= 1
            return
        if self.detach in self._client.on_closed:
            self._client.on_closed.remove(self.detach)
        del self._cache.by_client[self._client]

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
        self._unlink()
        self._cache.by_id.pop(self.id, None)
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
        self.bytes = self.detached_count = 0
        self.by_id: dict[int, FetchSession] = {}
        self.by_client: dict[ClientSession, FetchSession] = {}
        self._broker = broker
        self._watchers: dict[int, dict[int, _Watchers]] = {}
        """The sessions of each partition, by topic generation and partition number."""
        self._id_count = 0
        self._topics_revision = -1
        broker.on_applied.append(self._on_applied)
        broker.on_slots.append(lambda _gained, _lost: self._check_leadership(list(self._watchers)))

    def find(self, request: FetchRequest, context: RequestContext) -> FetchSession | Code:
        """Return the session that a request continues or starts, or the error for the client."""
        session, epoch = self.by_client.get(context.session), request.session_epoch
        if request.session_id and (session is None or session.id != request.session_id):
            session = self._take_over(request.session_id, context) or session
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
        return FetchSession(self, context, self._new_id() if epoch == INITIAL_EPOCH else 0)

    def _take_over(self, id_: int, context: RequestContext) -> FetchSession | None:
        """Move a session to a connection and return it, unless it is in use or another client's."""
        session, owner = self.by_id.get(id_), (context.session.user, context.client_id)
        if session is None or session.fetch is not None or session.owner != owner:
            return None
        session.move_to(context.session)
        return session

    def _new_id(self) -> int:
        """Return an unused id. It is a hash, because clients still send ids after a restart."""
        while True:
            self._id_count += 1
            text = f"{self._broker.node} {self._broker.wall_ms()} {self._id_count}"
            if (id_ := xxhash.xxh32_intdigest(text.encode()) >> 1) and id_ not in self.by_id:
                return id_

    def watch(self, session: FetchSession, cached: CachedPartition, led: LedPartition) -> None:
        """Set `cached.led`, and report the partition's changes to the session."""
        cached.led, cached.name, (generation, number) = led, led.topic.name, led.key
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

    def unknown_id_error(self, session: FetchSession, cached: CachedPartition) -> Code:
        """Return the error for an id without a topic. Kafka's sessions remember its name."""
        if not (session.id and cached.name):
            return Code.UNKNOWN_TOPIC_ID
        if self._broker.state.topic(cached.name) is None:
            return Code.UNKNOWN_TOPIC_OR_PARTITION
        return Code.INCONSISTENT_TOPIC_ID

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
