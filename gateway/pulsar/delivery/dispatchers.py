"""The four subscription types: which consumer receives which batch of a queue. No I/O.

A dispatcher holds positions, never payloads. It asks its source for a batch when it delivers it.
"""

from __future__ import annotations

import abc
import enum
from collections import deque
from collections.abc import Callable, Collection, Iterable, Sequence
from itertools import groupby, islice
from typing import Protocol

from corfu.gateway.pulsar.protocol.errors import PulsarError, ServerError
from corfu.gateway.pulsar.protocol.wire import SubType
from corfu.gateway.pulsar.topics.batches import StoredBatch
from corfu.gateway.pulsar.topics.key_shared import HashRange, KeyRouter, range_conflict
from corfu.queues.state import WHOLE_BATCH, QueueState
from corfu.types import Position

STEPS_MAX = 1000
"""A call of `dispatch` handles about this many batches, so that other clients are served too."""

LOOKAHEAD_MAX = 20_000
"""Key_Shared stops reading when this many batches wait for busy consumers or draining keys."""

_TAKE_COUNT = 64

_OPEN_MESSAGES_MAX = 10_000
"""The most chunked messages whose consumers are remembered. Producers may abandon some."""

BatchSource = Callable[[Position], StoredBatch | None]
"""Returns a batch, or None if retention has removed it. It may raise, to load the batch first."""


class Need(enum.Enum):
    """What a dispatcher needs in order to deliver more."""

    CONSUMER = enum.auto()
    """Permits, room in a connection, or an acknowledgement."""
    BATCHES = enum.auto()
    """New batches, or the due time of a delayed one."""
    CALL = enum.auto()
    """Only another call."""


class Receiver(Protocol):
    """A consumer, as its dispatcher sees it."""

    name: str
    priority: int
    """0 is the highest."""
    ranges: list[HashRange]
    """Its sticky hash ranges, if it has named any."""

    def can_receive(self, *, needs_permits: bool = True) -> bool:
        """Return True if it has permits, and its connection has room."""

    def visible(self, batch: StoredBatch) -> int:
        """Return the mask of a batch's messages that compaction leaves for this consumer."""

    def deliver(self, batch: StoredBatch, mask: int, redeliveries: int) -> None:
        """Send the messages of a batch that are in `mask`."""

    def notify_active(self, is_active: bool) -> None:
        """Report whether it is the active consumer of a Failover subscription."""


class Dispatcher(abc.ABC):
    """Delivers a queue's batches to the consumers of one subscription type.

    Attributes:
        type: The subscription type.
        consumers: In the order in which they have subscribed.
    """

    obeys_delays = True

    def __init__(self, type_: SubType, queue: QueueState, source: BatchSource) -> None:
        """Take over a queue. What an earlier dispatcher has delivered is delivered again."""
        self.type = type_
        self.consumers: list[Receiver] = []
        self._queue, self._source = queue, source
        self._next: deque[Position] = deque()
        """The positions that were taken from the queue, and are not yet delivered or routed."""
        self._steps = 0
        self._rewind()

    def check(self, consumer: Receiver) -> None:
        """Raise PulsarError unless a consumer may be added."""
        if problem := range_conflict(consumer.ranges):
            raise PulsarError(ServerError.CONSUMER_ASSIGN_ERROR, problem)

    @abc.abstractmethod
    def add(self, consumer: Receiver) -> None:
        """Add a consumer that `check` has accepted."""

    @abc.abstractmethod
    def remove(self, consumer: Receiver) -> None:
        """Remove a consumer. Its unacknowledged batches go to the others."""

    @abc.abstractmethod
    def redeliver(self, consumer: Receiver, positions: Sequence[Position]) -> None:
        """Deliver some of a consumer's unacknowledged batches again, or all if none is given."""

    @abc.abstractmethod
    def held_by(self, consumer: Receiver) -> list[Position]:
        """Return the batches that a consumer has received and not acknowledged."""

    def ack(self, position: Position, mask: int = WHOLE_BATCH) -> None:
        """Acknowledge the messages in `mask` of a batch that has been read."""
        self._queue.ack(position, mask)

    def ack_all(self, positions: Collection[Position]) -> None:
        """Acknowledge whole batches that have been read."""
        self._queue.ack_all(positions)

    def ack_below(self, end: Position) -> None:
        """Acknowledge all batches below a position."""
        self._queue.ack_below(end)

    def upcoming(self, until: float) -> list[Position]:
        """Return some of the next batches to deliver, of those that are due by a time."""
        return [*self._next, *islice(self._queue.upcoming(until), _TAKE_COUNT)]

    def dispatch(self, now: float) -> Need:
        """Deliver what can be delivered. An exception of the source leaves the state intact."""
        self._steps = STEPS_MAX
        need = self._dispatch(now)
        return need if self._steps > 0 else Need.CALL

    @abc.abstractmethod
    def _dispatch(self, now: float) -> Need: ...

    def _rewind(self) -> None:
        self._next.clear()
        self._queue.rewind(ignores_delays=not self.obeys_delays)

    def _peek(self, now: float) -> StoredBatch | None:
        """Return the next batch that is due. Its position is the first of `_next`."""
        next_ = self._next
        while self._steps > 0:
            self._steps -= 1
            if not next_:
                next_ += self._queue.take(now, _TAKE_COUNT)
                if not next_:
                    break
            if (batch := self._unfinished_batch(next_[0])) is not None:
                if not self.obeys_delays or (due := batch.due()) <= now:
                    return batch
                self._queue.release(next_[0], due=due, counts=False)
            next_.popleft()
        return None

    def _unfinished_batch(self, position: Position) -> StoredBatch | None:
        """Return a batch, unless all its messages have been acknowledged or removed."""
        queue = self._queue
        if (unfinished := queue.get(position)) is None:
            return None
        if (batch := self._source(position)) is None:
            queue.drop(position)
        elif unfinished.mask & ~batch.mask:
            queue.ack(position, ~batch.mask)
            return batch if unfinished.mask & batch.mask else None
        return batch

    def _deliver(self, consumer: Receiver, batch: StoredBatch) -> None:
        if (unfinished := self._queue.get(batch.position)) is not None:
            consumer.deliver(batch, unfinished.mask, unfinished.deliveries)


class SingleActiveDispatcher(Dispatcher):
    """Exclusive and Failover: one consumer receives all batches, in order and without delays.

    Attributes:
        active: The consumer that receives them.
    """

    obeys_delays = False

    def __init__(
        self,
        type_: SubType,
        queue: QueueState,
        source: BatchSource,
        partition: int,
        *,
        is_durable: bool,
    ) -> None:
        """`partition` is -1 in a non-partitioned topic."""
        super().__init__(type_, queue, source)
        self.active: Receiver | None = None
        self._partition = partition
        self._is_durable = is_durable

    def check(self, consumer: Receiver) -> None:
        """Also refuse a second consumer of an Exclusive subscription."""
        super().check(consumer)
        if self.type is SubType.EXCLUSIVE and self.consumers:
            text = f"Exclusive consumer is already connected: {self.consumers[0].name!r:.100}"
            raise PulsarError(ServerError.CONSUMER_BUSY, text)

    def add(self, consumer: Receiver) -> None:
        """Add a consumer, which may become the active one."""
        self.consumers.append(consumer)
        if not self._choose_active():
            consumer.notify_active(False)

    def remove(self, consumer: Receiver) -> None:
        """Remove a consumer. A new active one starts at the first unacknowledged batch."""
        self.consumers.remove(consumer)
        self._choose_active()

    def redeliver(self, consumer: Receiver, positions: Sequence[Position]) -> None:
        """Deliver all unacknowledged batches again, to keep their order."""
        if consumer is self.active:
            self._rewind()

    def held_by(self, consumer: Receiver) -> list[Position]:
        """Return all delivered batches for the active consumer, and none for the others."""
        return list({*self._queue.taken} - {*self._next}) if consumer is self.active else []

    def _choose_active(self) -> bool:
        """Spread partitions over the consumers of the highest priority. Return True on a change."""
        highest = min((each.priority for each in self.consumers), default=0)
        best = [each for each in self.consumers if each.priority == highest]
        if self._partition >= 0:
            best.sort(key=lambda each: each.name)
        chosen = best[max(self._partition, 0) % len(best)] if best else None
        if chosen is self.active:
            return False
        self.active = chosen
        self._rewind()
        if self.type is SubType.FAILOVER:
            for each in self.consumers:
                each.notify_active(each is chosen)
        return True

    def _dispatch(self, now: float) -> Need:
        consumer = self.active
        while consumer is not None and consumer.can_receive():
            if (batch := self._peek(now)) is None:
                return Need.BATCHES
            self._next.popleft()
            if (visible := consumer.visible(batch)) != batch.mask:
                self.ack(batch.position, ~visible)
            if not consumer.ranges or _includes(consumer.ranges, batch.key_hash()):
                self._deliver(consumer, batch)
            elif not self._is_durable:
                self.ack(batch.position)
        return Need.CONSUMER


def _includes(ranges: Iterable[HashRange], hash_: int) -> bool:
    return any(first <= hash_ <= last for first, last in ranges)


class _HoldingDispatcher(Dispatcher):
    """A dispatcher with several active consumers, which remembers the holder of each batch."""

    def __init__(self, type_: SubType, queue: QueueState, source: BatchSource) -> None:
        super().__init__(type_, queue, source)
        self._holders: dict[Position, Receiver] = {}

    def redeliver(self, consumer: Receiver, positions: Sequence[Position]) -> None:
        """Count a delivery of each batch, and offer it to all consumers."""
        for position in positions or self.held_by(consumer):
            if self._holders.get(position) is consumer:
                self._queue.count_delivery(position)
                self._take_back(position)

    def held_by(self, consumer: Receiver) -> list[Position]:
        """Return the batches that a consumer has received and not acknowledged."""
        return [position for position, each in self._holders.items() if each is consumer]

    def ack(self, position: Position, mask: int = WHOLE_BATCH) -> None:
        """Acknowledge messages of a batch, whichever consumer holds it."""
        super().ack(position, mask)
        if position in self._holders and self._queue.get(position) is None:
            self._forget(position)

    def ack_all(self, positions: Collection[Position]) -> None:
        """Acknowledge whole batches, whichever consumers hold them."""
        super().ack_all(positions)
        for position in positions:
            if position in self._holders:
                self._forget(position)

    def ack_below(self, end: Position) -> None:
        """Acknowledge all batches below a position, whichever consumers hold them."""
        super().ack_below(end)
        for position in [each for each in self._holders if each < end]:
            self._forget(position)

    def _forget(self, position: Position) -> None:
        del self._holders[position]

    @abc.abstractmethod
    def _take_back(self, position: Position) -> None:
        """Take a batch from its holder, to deliver it again."""


class SharedDispatcher(_HoldingDispatcher):
    """Shared: the consumers of the highest priority that have permits take turns."""

    def __init__(self, queue: QueueState, source: BatchSource) -> None:
        super().__init__(SubType.SHARED, queue, source)
        self._levels: list[list[Receiver]] = []
        """The consumers by priority. In each list, the one whose turn is next comes first."""
        self._open_messages: dict[str, Receiver] = {}
        """The consumers of the chunked messages whose last chunk has not been delivered."""

    def add(self, consumer: Receiver) -> None:
        """Add a consumer."""
        self.consumers.append(consumer)
        self._sort()

    def remove(self, consumer: Receiver) -> None:
        """Remove a consumer. Its batches are delivered again, and that is not counted."""
        self.consumers.remove(consumer)
        self._sort()
        self._open_messages = {k: c for k, c in self._open_messages.items() if c is not consumer}
        for position in self.held_by(consumer):
            self._take_back(position)

    def _sort(self) -> None:
        ordered = sorted(self.consumers, key=lambda each: each.priority)
        self._levels = [list(same) for _, same in groupby(ordered, lambda each: each.priority)]

    def _take_back(self, position: Position) -> None:
        self._forget(position)
        self._queue.release(position, counts=False)
        # The returned batch goes first: it may be an earlier chunk of the next one's message.
        while self._next:
            self._queue.release(self._next.pop(), counts=False)

    def _level_with_permits(self) -> list[Receiver] | None:
        """Return the highest level with a consumer that can receive. That one is moved first."""
        for level in self._levels:
            for _ in level:
                if level[0].can_receive():
                    return level
                level.append(level.pop(0))
        return None

    def _dispatch(self, now: float) -> Need:
        while (level := self._level_with_permits()) is not None:
            if (batch := self._peek(now)) is None:
                return Need.BATCHES
            consumer = level[0]
            if (chunk := batch.chunk()) is not None:
                consumer = self._open_messages.get(chunk[0], consumer)
                if not consumer.can_receive(needs_permits=False):
                    break
                self._track_chunk(*chunk, consumer)
            level.append(level.pop(0))
            self._holders[self._next.popleft()] = consumer
            self._deliver(consumer, batch)
        return Need.CONSUMER

    def _track_chunk(self, uuid: str, is_last: bool, consumer: Receiver) -> None:
        open_ = self._open_messages
        open_[uuid] = consumer
        if is_last:
            del open_[uuid]
        elif len(open_) > _OPEN_MESSAGES_MAX:
            del open_[next(iter(open_))]


class KeySharedDispatcher(_HoldingDispatcher):
    """Key_Shared: each batch goes to the consumer whose range has its key's hash.

    Attributes:
        mode: Whether the ranges are sticky, and whether keys stay in order when they move.
        router: The consumers' ranges, and the batches that wait for them.
    """

    def __init__(self, queue: QueueState, source: BatchSource, mode: tuple[bool, bool]) -> None:
        super().__init__(SubType.KEY_SHARED, queue, source)
        self.mode = mode
        self.router: KeyRouter[Receiver] = KeyRouter(is_sticky=mode[0], is_ordered=mode[1])
        self._hashes: dict[Position, int] = {}
        """The hashes of the batches that consumers hold."""

    def check(self, consumer: Receiver) -> None:
        """Also refuse sticky ranges that are missing, or overlap those of another consumer."""
        if self.mode[0]:
            problem = range_conflict([*self.router.ranges.of(), *consumer.ranges])
            if problem or not consumer.ranges:
                text = problem or "a sticky Key_Shared consumer needs at least one hash range"
                raise PulsarError(ServerError.CONSUMER_ASSIGN_ERROR, text)

    def add(self, consumer: Receiver) -> None:
        """Add a consumer. It receives a key once no other consumer holds a batch of that key."""
        self.consumers.append(consumer)
        self.router.add(consumer, consumer.ranges)

    def remove(self, consumer: Receiver) -> None:
        """Remove a consumer. Its batches are delivered again before later ones of their keys."""
        self.consumers.remove(consumer)
        self.router.remove(consumer)
        for position in self.held_by(consumer):
            self._take_back(position)

    def upcoming(self, until: float) -> list[Position]:
        """Prefer the batches that wait for a consumer which can receive them."""
        for consumer in self.consumers:
            if self.router.peek(consumer) is not None and consumer.can_receive():
                return list(islice(self.router.waiting_for(consumer), _TAKE_COUNT))
        return super().upcoming(until)

    def _forget(self, position: Position) -> None:
        super()._forget(position)
        self.router.release(self._hashes.pop(position))

    def _take_back(self, position: Position) -> None:
        hash_ = self._hashes[position]
        self._forget(position)
        self.router.offer(position, hash_)

    def _dispatch(self, now: float) -> Need:
        router = self.router
        ready = {each for each in self.consumers if self._deliver_waiting(each)}
        while ready and router.waiting < LOOKAHEAD_MAX:
            if (batch := self._peek(now)) is None:
                return Need.BATCHES
            hash_ = batch.key_hash()
            router.offer(self._next.popleft(), hash_)
            owner = router.ranges.owner(hash_)
            if owner is not None and owner in ready and not self._deliver_waiting(owner):
                ready.remove(owner)
        return Need.CONSUMER

    def _deliver_waiting(self, consumer: Receiver) -> bool:
        """Deliver the batches that wait for a consumer. Return True if it can receive more."""
        while self._steps > 0 and consumer.can_receive():
            if (position := self.router.peek(consumer)) is None:
                return True
            self._steps -= 1
            batch = self._unfinished_batch(position)
            hash_ = self.router.take(consumer)
            if batch is None:
                self.router.release(hash_)
            else:
                self._holders[position], self._hashes[position] = consumer, hash_
                self._deliver(consumer, batch)
        return False
