"""The producers of a loaded topic: their names, access modes, sequence ids and receipts.

Their state rows are `p/PARTITION/NAME`, with a producer's `SequenceIds` and the time of its
last send, and `e/PARTITION`, with the topic epoch of the partition's latest exclusive producer.
"""

from __future__ import annotations

import asyncio
import enum
import math
import struct
from collections import Counter, defaultdict, deque
from collections.abc import Callable
from typing import NamedTuple

from corfu.gateway.core.pulsar_rows import StateRowKind, epoch_key, sequence_key
from corfu.gateway.core.tasks import LOG
from corfu.gateway.pulsar.protocol.errors import PulsarError, ServerError, not_allowed, not_ready
from corfu.gateway.pulsar.protocol.messages import SentBatch, unpack_opaque, unpack_send
from corfu.gateway.pulsar.protocol.names import TopicName
from corfu.gateway.pulsar.protocol.wire import NO_REQUEST, AccessMode, Buffer, Command, Proto
from corfu.gateway.pulsar.session import Session
from corfu.gateway.pulsar.topics.entries import (
    ROW_OVERHEAD_BYTES,
    QueuedSend,
    RowChanges,
    measured_send,
)
from corfu.gateway.pulsar.topics.topic import LoadedTopic
from corfu.text.display import clock_difference_text

SEQUENCE_EXPIRY_MS = 6 * 3600 * 1000
"""The sequence id of a disconnected producer is deleted this long after its last send."""

_CLOCK_DIFFERENCE_S_MAX = 5.0
"""This leaves time for a client's batching and for a failover."""

_EXPIRY_CHECK_S = 600.0
_SEQUENCE_ROW = struct.Struct(">qqq")
_SEQUENCE_ID_MAX = 2**63 - 1
_REPLY_BYTES = 512
"""The estimated memory use of a send that has no records, until it is answered."""


class SequenceIds(NamedTuple):
    """The sequence ids that a producer has used.

    Key-based batches interleave their ids, so a new one may lie below `highest`. Clients send them
    in the order of either their declared or their highest id, so a new one raises one of the two.

    Attributes:
        highest: The highest id of any message.
        declared: The highest id that a batch has declared, or with which a gapless one has ended.
    """

    highest: int = -1
    declared: int = -1


class ProducerPhase(enum.Enum):
    """The life cycle of a producer. Only a READY one may send."""

    CREATING = enum.auto()
    READY = enum.auto()
    FAILING = enum.auto()
    """A send was corrupt. The producer is disconnected once the earlier ones are answered."""
    CLOSED = enum.auto()


class Producer:
    """A producer on one partition.

    Attributes:
        partition: The partition; 0 in a non-partitioned topic.
        epoch: The topic epoch that it was granted when it first got exclusive access, or None.
        sequence_ids: With deduplication, those of the sends that are stored or queued.
        large_refusal: Why the cluster accepts no large appends; None if it does.
        messages: The number of its messages that are stored.
        bytes: Their size.
    """

    def __init__(self, session: Session, topic: TopicName, request: Proto, name: str) -> None:
        self.session, self.topic, self.name = session, topic, name
        self.id: int = request.producer_id
        self.stream = topic.stream
        self.partition = max(topic.partition, 0)
        self.mode = AccessMode(request.producer_access_mode)
        self.epoch: int | None = request.topic_epoch if request.HasField("topic_epoch") else None
        self.has_generated_name = not (
            request.producer_name and request.user_provided_producer_name
        )
        self.metadata = {each.key: each.value for each in request.metadata}
        self.row_key = sequence_key(self.partition, name)
        self.phase = ProducerPhase.CREATING
        self.sequence_ids = SequenceIds()
        self.messages = self.bytes = 0
        self.large_refusal: str | None = None
        self.is_clock_reported = False
        self.owner: TopicProducers | None = None
        self.close_error = not_ready("the producer was closed while it was being created")
        self.turn: asyncio.Event | None = None
        """Set when a producer that waits for exclusive access has it, or is closed."""

    def check_alive(self) -> None:
        """Raise PulsarError if the producer was closed."""
        if self.phase is ProducerPhase.CLOSED:
            raise self.close_error

    def detach(self) -> None:
        """Close the producer without telling its client. Its queued sends are still stored."""
        self.phase = ProducerPhase.CLOSED
        if self.session.producers.get(self.id) is self:
            del self.session.producers[self.id]
        if self.owner is not None:
            self.owner.remove(self)
        if self.turn is not None:
            self.turn.set()

    def disconnect(self, error: PulsarError) -> None:
        """Close the producer. Its client reconnects, or gets `error` if it is still waiting."""
        if self.phase in (ProducerPhase.READY, ProducerPhase.FAILING):
            self.session.send(Command.CLOSE_PRODUCER, producer_id=self.id, request_id=NO_REQUEST)
        self.close_error = error
        self.detach()


class _Partition:
    """The producers of one partition: any number of shared ones, or one that is exclusive."""

    def __init__(self) -> None:
        self.active: dict[str, Producer] = {}
        self.waiting: dict[Producer, None] = {}

    @property
    def exclusive(self) -> Producer | None:
        first = next(iter(self.active.values()), None)
        return first if first is not None and first.mode is not AccessMode.SHARED else None


class _Unanswered(NamedTuple):
    """A send in the topic's queue. With an `error`, that is its answer."""

    producer: Producer
    sequence_id: int
    highest_sequence_id: int
    memory_bytes: int
    messages: int = 0
    data_bytes: int = 0
    error: PulsarError | None = None


class TopicProducers:
    """The `TopicPart` of producers. Every send is answered in the order of its arrival."""

    def __init__(self, topic: LoadedTopic) -> None:
        self.topic = topic
        self._wall_ms = topic.wall_ms
        self._partitions: defaultdict[int, _Partition] = defaultdict(_Partition)
        self._unanswered: deque[_Unanswered] = deque()
        self._unanswered_by_key: Counter[bytes] = Counter()
        self._epochs: dict[int, int] = {}
        """The topic epochs that were granted since the topic was loaded, even if not yet stored."""
        self._next_expiry_at = -math.inf
        self._now = topic.log.internals.now
        self._loaded_at, self._loaded_ms = self._now(), topic.wall_ms()
        self._sent_at: dict[bytes, float] = {}
        """The monotonic time of each sequence id that has changed since the topic was loaded."""

    @property
    def has_clients(self) -> bool:
        """See `TopicPart`."""
        return any(each.active or each.waiting for each in self._partitions.values())

    def all(self) -> list[Producer]:
        """Return the producers of all partitions, except those that wait for exclusive access."""
        return [
            each for partition in self._partitions.values() for each in partition.active.values()
        ]

    def close(self) -> None:
        """See `TopicPart`. Clients repeat the sends that have no receipt."""
        error = not_ready(f"{self.topic.name} was closed: {self.topic.close_reason}")
        for partition in self._partitions.values():
            for producer in [*partition.waiting, *partition.active.values()]:
                producer.disconnect(error)
        while self._unanswered:
            send = self._unanswered.popleft()
            send.producer.session.release(send.memory_bytes)

    # Creating producers.

    async def add(self, producer: Producer, on_waiting: Callable[[], None]) -> None:
        """Give a producer access, and load its sequence id. The caller then makes it READY.

        `on_waiting` is called if it must wait for exclusive access. If PulsarError is raised, the
        caller must `detach` the producer.
        """
        self.topic.check_open()
        producer.check_alive()
        self._admit(producer)
        if producer.turn is not None:
            on_waiting()
            await producer.turn.wait()
            producer.check_alive()
        if producer.mode is not AccessMode.SHARED:
            await self._take_epoch(producer)
        # The reported sequence id must include the queued sends of a predecessor with this name.
        await self.wait_for_sends(producer)
        if (row := self.topic.rows.get(producer.row_key)) is not None:
            if self.topic.deduplicates:
                producer.sequence_ids = _sequence_ids(row)
            else:
                # This producer may start at a lower id, and deduplication may be enabled again.
                await self.topic.write_rows({producer.row_key: None})
        if (now := self._now()) >= self._next_expiry_at:
            self._next_expiry_at = now + _EXPIRY_CHECK_S
            self.topic.request_store(_SequenceExpiry(self))
        producer.check_alive()

    async def wait_for_sends(self, producer: Producer) -> None:
        """Wait until the sends under a producer's name are answered. Raises PulsarError."""
        while producer.row_key in self._unanswered_by_key:
            await self.topic.write_rows({})

    def remove(self, producer: Producer) -> None:
        """Remove a closed producer, and let the next waiting one have its partition."""
        partition = self._partitions[producer.partition]
        partition.waiting.pop(producer, None)
        if partition.active.get(producer.name) is producer:
            del partition.active[producer.name]
        if not partition.active and partition.waiting:
            first = next(iter(partition.waiting))
            del partition.waiting[first]
            partition.active[first.name] = first
            if first.turn is not None:
                first.turn.set()

    def _admit(self, producer: Producer) -> None:
        partition, mode = self._partitions[producer.partition], producer.mode
        if mode is not AccessMode.SHARED:
            self._check_epoch(producer)
        same = partition.active.get(producer.name)
        if same is not None and same.has_generated_name and producer.has_generated_name:
            # Generated names are random, so this client has reconnected.
            same.owner = None
            del partition.active[same.name]
            same.disconnect(not_ready("the producer has reconnected"))
        if mode is AccessMode.EXCLUSIVE_WITH_FENCING:
            for other in [*partition.waiting, *partition.active.values()]:
                other.disconnect(_fenced(f"producer {producer.name} has fenced this one out"))
        exclusive = partition.exclusive
        if mode is AccessMode.SHARED and (exclusive or partition.waiting):
            raise _busy(f"{producer.topic} has an exclusive producer, or one that waits")
        if mode is AccessMode.EXCLUSIVE and partition.active:
            kind = "an exclusive producer" if exclusive else "shared producers"
            raise _fenced(f"{producer.topic} already has {kind}")
        if mode is AccessMode.WAIT_FOR_EXCLUSIVE and partition.active:
            producer.turn, partition.waiting[producer] = asyncio.Event(), None
        elif producer.name in partition.active:
            raise _busy(f"Producer with name '{producer.name}' is already connected to topic")
        else:
            partition.active[producer.name] = producer
        producer.owner = self

    def _epoch(self, partition: int) -> int:
        stored = int(self.topic.rows.get(epoch_key(partition), b"-1"))
        return self._epochs.get(partition, stored)

    def _check_epoch(self, producer: Producer) -> None:
        if producer.epoch is not None and producer.epoch < (now := self._epoch(producer.partition)):
            raise _fenced(
                f"this producer has topic epoch {producer.epoch}, but another has since got {now}"
            )

    async def _take_epoch(self, producer: Producer) -> None:
        """Store a producer's epoch before its client learns it, so that no other is given it."""
        self._check_epoch(producer)
        if producer.epoch is None:
            producer.epoch = min(self._epoch(producer.partition) + 1, _SEQUENCE_ID_MAX)
        self._epochs[producer.partition] = producer.epoch
        await self.topic.write_rows({epoch_key(producer.partition): b"%d" % producer.epoch})

    def expired_rows(self) -> list[bytes]:
        """Return the keys of the sequence ids that have expired."""
        before = self._now() - SEQUENCE_EXPIRY_MS / 1000
        before_ms = self._loaded_ms + 1000 * (before - self._loaded_at)
        # A row from before the load is at least that old, even if its time lies in the future.
        is_loaded_long = self._loaded_at < before
        self._sent_at = {key: at for key, at in self._sent_at.items() if at >= before}
        in_use = {each.row_key for each in self.all()}.union(self._unanswered_by_key, self._sent_at)
        return [
            key
            for key, value in self.topic.rows.items()
            if key.startswith(StateRowKind.SEQUENCE)
            and key not in in_use
            and (is_loaded_long or _SEQUENCE_ROW.unpack(value)[-1] < before_ms)
        ]

    # Sends.

    def send(self, producer: Producer, request: Proto, body: Buffer) -> None:
        """Queue the Send of a READY producer. Raises ProtocolError if it is malformed."""
        if not self.topic.is_open:
            return
        ids = producer, request.sequence_id, request.highest_sequence_id
        metered = producer.session.metered
        on_expansion = None if metered is None else metered.produce.charge
        try:
            sent = unpack_send(body, producer.session.message_bytes_max, on_expansion)
            send = self._to_send(producer, sent)
            if not send.fits(allows_large=producer.large_refusal is None):
                send = self._to_send(producer, sent := unpack_opaque(body))
                if not send.fits(allows_large=producer.large_refusal is None):
                    why = producer.large_refusal or "it exceeds a large append"
                    raise not_allowed(f"cannot store a message of {len(body):,} bytes: {why}")
        except PulsarError as error:
            if error.code is ServerError.CHECKSUM_ERROR:
                # The client repeats this send, so no later one may be stored before it.
                producer.phase = ProducerPhase.FAILING
            unanswered = _Unanswered(*ids, _REPLY_BYTES, error=error.with_traceback(None))
            send = QueuedSend(None, producer.partition, None, self._answer)
        else:
            if send.row is not None:
                producer.sequence_ids = _sequence_ids(send.row[1])
            if send.due and not producer.is_clock_reported:
                self._check_clock(producer, sent)
            count = 0 if send.batch is None else sent.count
            unanswered = _Unanswered(*ids, sent.memory_bytes, count, send.data_bytes)
        self._unanswered.append(unanswered)
        self._unanswered_by_key[producer.row_key] += 1
        producer.session.hold(unanswered.memory_bytes)
        self.topic.publish(send)

    def _check_clock(self, producer: Producer, sent: SentBatch) -> None:
        """Report a wrong clock: the protocol has only a delivery time, which a client computes."""
        ahead_s = (sent.outer.publish_time - self._wall_ms()) / 1000
        if abs(ahead_s) > _CLOCK_DIFFERENCE_S_MAX:
            producer.is_clock_reported = True
            LOG.warning(
                "producer %s of %s has published a delayed message at a time %s the gateway's "
                "clock, so its delays may be that much too %s: check the producer's clock",
                *(producer.name, producer.topic, clock_difference_text(ahead_s)),
                "long" if ahead_s > 0 else "short",
            )

    def _to_send(self, producer: Producer, sent: SentBatch) -> QueuedSend:
        row = None
        if self.topic.deduplicates:
            old = producer.sequence_ids
            highest = min(sent.highest_sequence_id, _SEQUENCE_ID_MAX)
            declared = min(sent.outer.sequence_id, _SEQUENCE_ID_MAX)
            if highest <= old.highest and declared <= old.declared:
                # The duplicate queues too, so it is confirmed only once the original is durable.
                return QueuedSend(None, producer.partition, None, self._answer)
            # The chunks of a message share its sequence id, so only the last one counts.
            if sent.outer.chunk_id + 1 >= sent.outer.num_chunks_from_msg:
                if highest - declared + 1 == len(sent.records.data):
                    declared = highest
                ids = max(highest, old.highest), max(declared, old.declared)
                row = producer.row_key, _SEQUENCE_ROW.pack(*ids, self._wall_ms())
                self._sent_at[producer.row_key] = self._now()
        return measured_send(sent.records, producer.partition, row, self._answer)

    def _answer(self, offset: int, index: int) -> None:
        if not self._unanswered:
            return
        send = self._unanswered.popleft()
        producer, counts, by_key = send.producer, self.topic.counts, self._unanswered_by_key
        if (left := by_key[producer.row_key] - 1) > 0:
            by_key[producer.row_key] = left
        else:
            by_key.pop(producer.row_key)
        producer.session.release(send.memory_bytes)
        if send.messages:
            producer.messages += send.messages
            producer.bytes += send.data_bytes
            counts["messages_in"] += send.messages
            counts["bytes_in"] += send.data_bytes
        elif send.error is None:
            counts["duplicates"] += 1
        # The id of a closed producer may belong to a new one, which repeats this send.
        if producer.session.producers.get(producer.id, producer) is not producer:
            return
        if send.error is not None:
            _send_error(producer, send.sequence_id, send.error)
            return
        producer.session.send(
            Command.SEND_RECEIPT,
            producer_id=producer.id,
            sequence_id=send.sequence_id,
            highest_sequence_id=send.highest_sequence_id,
            message_id={"ledger_id": offset, "entry_id": index},
        )


class _SequenceExpiry:
    """The `RowSource` that deletes expired sequence ids."""

    def __init__(self, producers: TopicProducers) -> None:
        self._producers = producers
        self._has_more = False

    def next_rows(self, bytes_max: int) -> RowChanges:
        rows: dict[bytes, None] = {}
        for key in self._producers.expired_rows():
            bytes_max -= ROW_OVERHEAD_BYTES + len(key)
            if bytes_max < 0:
                break
            rows[key] = None
        self._has_more = bytes_max < 0
        return rows

    def on_stored(self) -> None:
        if self._has_more:
            self._producers.topic.request_store(self)


def _send_error(producer: Producer, sequence_id: int, error: PulsarError) -> None:
    producer.session.send(
        Command.SEND_ERROR,
        producer_id=producer.id,
        sequence_id=sequence_id,
        error=error.code,
        message=str(error),
    )
    if error.code is ServerError.CHECKSUM_ERROR:
        producer.disconnect(error)


def _sequence_ids(row: bytes) -> SequenceIds:
    return SequenceIds(*_SEQUENCE_ROW.unpack(row)[:2])


def _busy(text: str) -> PulsarError:
    return PulsarError(ServerError.PRODUCER_BUSY, text)


def _fenced(text: str) -> PulsarError:
    return PulsarError(ServerError.PRODUCER_FENCED, text)
