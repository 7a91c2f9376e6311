"""Simulated Pulsar producers and consumers. Each checks what it receives, or raises RuleBroken."""

from __future__ import annotations

import abc
import asyncio
import itertools
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from corfu.gateway.pulsar.protocol.errors import PulsarError, ServerError
from corfu.gateway.pulsar.protocol.wire import (
    ACK_CUMULATIVE,
    POSITION_EARLIEST,
    AccessMode,
    Command,
    MessageMetadata,
    Proto,
    SingleMessageMetadata,
    SubType,
    decode_body,
    encode_body,
)
from corfu.tools.lab.sim.checks.invariants import RuleBroken
from corfu.tools.lab.sim.machine.randomness import generator
from corfu.tools.lab.sim.world import World

from .pulsar_hosts import Frame, PulsarHost, PulsarTransport

_RETRIABLE = (ServerError.SERVICE_NOT_READY, ServerError.PRODUCER_BUSY, ServerError.CONSUMER_BUSY)
_IN_FLIGHT_MAX = 5
_LARGE_SHARE = 0.01
_LARGE_PROPERTY = {"key": b"trace", "value": bytes(66_000)}
"""It exceeds the labels of one entry, so its message needs a large append."""

MessageId = tuple[int, int]


class Sent(NamedTuple):
    """A message: its producer's name, its sequence id, and the previous id with its key, or -1."""

    producer: str
    sequence_id: int
    previous: int

    def encode(self) -> bytes:
        """Return the message's payload."""
        return " ".join(map(str, self)).encode()

    @classmethod
    def decode(cls, data: bytes) -> Sent:
        """Return the message with this payload."""
        producer, sequence_id, previous = data.decode().split()
        return cls(producer, int(sequence_id), int(previous))

    @property
    def name(self) -> tuple[str, int]:
        """What identifies the message."""
        return self.producer, self.sequence_id


def batch_body(messages: Sequence[Sent], key: bytes, *, is_large: bool = False) -> bytes:
    """Return the body of a Send with messages of one key. A single one is not batched."""
    first = messages[0]
    outer = MessageMetadata(
        producer_name=first.producer,
        sequence_id=first.sequence_id,
        publish_time=1,
        partition_key=key,
    )
    own = {"properties": [_LARGE_PROPERTY]} if is_large else {}
    if len(messages) == 1:
        outer.MergeFrom(MessageMetadata(**own))
        return encode_body(outer.SerializeToString(), first.encode())
    outer.num_messages_in_batch, payload = len(messages), b""
    for each in messages:
        data = each.encode()
        single = SingleMessageMetadata(
            payload_size=len(data), partition_key=key, sequence_id=each.sequence_id, **own
        ).SerializeToString()
        payload, own = payload + len(single).to_bytes(4) + single + data, {}
    return encode_body(outer.SerializeToString(), payload)


def payloads_of(body: bytes) -> list[bytes]:
    """Return the payloads of the messages in the body of a Message."""
    outer, rest = decode_body(body)
    if not outer.HasField("num_messages_in_batch"):
        return [bytes(rest)]
    payloads = []
    for _ in range(outer.num_messages_in_batch):
        start = 4 + int.from_bytes(rest[:4])
        end = start + SingleMessageMetadata.FromString(rest[4:start]).payload_size
        payloads.append(bytes(rest[start:end]))
        rest = rest[end:]
    return payloads


class PulsarClient(abc.ABC):
    """A client of one topic or partition, which reconnects like Pulsar's libraries.

    Attributes:
        is_ending: Whether it should finish its work.
    """

    def __init__(self, world: World, hosts: Sequence[PulsarHost], name: str, topic: str) -> None:
        self.name, self.topic = name, topic
        self.is_ending = False
        self._world, self._hosts = world, hosts
        self._rng = generator(f"pulsar-{name}", world.seed)
        self._connections: dict[str, PulsarTransport] = {}
        self._timeout_s = self._rng.choice((1.0, 4.0, 10.0))
        """A patient client stays with a paused gateway, and uses it when it resumes."""

    @abc.abstractmethod
    async def run(self) -> None:
        """Work until `is_ending`."""

    async def _with_owner(self, work: Callable[[PulsarTransport], Awaitable[bool]]) -> None:
        """Call `work` with a connection to the topic's owner, until it returns True."""
        while True:
            try:
                async with asyncio.timeout(self._timeout_s):
                    lookup = await self._connect(self._rng.choice(self._hosts))
                    found = await lookup.request(Command.LOOKUP_TOPIC, topic=self.topic)
                    (owner,) = (h for h in self._hosts if h.url == found.broker_service_url)
                    connection = await self._connect(owner)
                if await work(connection):
                    break
            except (ConnectionError, TimeoutError):
                self._disconnect()
                self._timeout_s = min(self._timeout_s * 1.5, 30.0)
            except PulsarError as error:
                if error.code not in _RETRIABLE:
                    raise RuleBroken(f"answer: {self.name} gets {error.code!r}: {error}") from None
            await asyncio.sleep(self._rng.uniform(0, 0.2))
        self._disconnect()

    async def _connect(self, host: PulsarHost) -> PulsarTransport:
        if (known := self._connections.get(host.name)) is None or known.is_closing():
            known = self._connections[host.name] = await host.connect()
        return known

    def _disconnect(self) -> None:
        while self._connections:
            self._connections.popitem()[1].close()

    async def _request(
        self, connection: PulsarTransport, type_: Command, **fields: object
    ) -> Proto:
        async with asyncio.timeout(self._timeout_s):
            return await connection.request(type_, **fields)

    async def _frame_until(self, connection: PulsarTransport, when: float) -> Frame | None:
        with suppress(TimeoutError):
            async with asyncio.timeout(max(0.0, when - self._world.loop.now)):
                return await connection.receive()
        return None


class SimProducer(PulsarClient):
    """Sends keyed batches, several at a time, and repeats each until it has a receipt.

    Attributes:
        confirmed: The messages with a receipt, and the id of their batch unless it was a duplicate.
    """

    def __init__(self, world: World, hosts: Sequence[PulsarHost], name: str, topic: str) -> None:
        super().__init__(world, hosts, name, topic)
        self.confirmed: dict[Sent, MessageId | None] = {}
        self._pending: deque[tuple[list[Sent], bytes]] = deque()
        self._sequence_ids = itertools.count()
        self._last_of_key: dict[bytes, int] = {}

    async def run(self) -> None:
        """Send until `is_ending`, and until all messages are confirmed."""
        await self._with_owner(self._produce)

    async def _produce(self, connection: PulsarTransport) -> bool:
        created = await self._request(
            connection, Command.PRODUCER, topic=self.topic, producer_id=1, producer_name=self.name
        )
        deduplicates = self._hosts[0].defaults.deduplication
        if deduplicates and created.last_sequence_id < len(self.confirmed) - 1:
            raise RuleBroken(
                f"sequence: {self.name} has {len(self.confirmed)} receipts, but its last sequence "
                f"id is {created.last_sequence_id}"
            )
        for batch in self._pending:
            self._send(connection, *batch)
        loop = self._world.loop
        next_send = heard = loop.now
        while self._pending or not self.is_ending:
            if (frame := await self._frame_until(connection, next_send)) is not None:
                if frame.type is Command.CLOSE_PRODUCER:
                    return False
                self._on_receipt(frame)
                heard = loop.now
                continue
            if not self._pending:
                heard = loop.now
            elif loop.now > heard + self._timeout_s:
                raise TimeoutError
            if len(self._pending) < _IN_FLIGHT_MAX and not self.is_ending:
                self._pending.append(self._new_batch())
                self._send(connection, *self._pending[-1])
            gap_s = self._world.options.pulsar_send_gap_s
            is_burst = self._rng.random() < 0.5
            next_send = loop.now + self._rng.expovariate(2000 if is_burst else 1 / gap_s)
        return True

    def _new_batch(self) -> tuple[list[Sent], bytes]:
        key, messages = f"{self.name}-{self._rng.randrange(4)}".encode(), []
        for sequence_id in itertools.islice(self._sequence_ids, self._rng.randint(1, 3)):
            messages.append(Sent(self.name, sequence_id, self._last_of_key.get(key, -1)))
            self._last_of_key[key] = sequence_id
        is_large = self._rng.random() < _LARGE_SHARE
        return messages, batch_body(messages, key, is_large=is_large)

    def _send(self, connection: PulsarTransport, messages: list[Sent], body: bytes) -> None:
        first, count = messages[0].sequence_id, len(messages)
        connection.command(Command.SEND, body, producer_id=1, sequence_id=first, num_messages=count)

    def _on_receipt(self, frame: Frame) -> None:
        expected = self._pending[0][0][0].sequence_id if self._pending else None
        if frame.type is not Command.SEND_RECEIPT or frame.fields.sequence_id != expected:
            got = f"{frame.type} {frame.fields.ListFields()[1][1]}"
            raise RuleBroken(f"receipts: {self.name} awaits sequence id {expected}, but gets {got}")
        id_ = frame.fields.message_id.ledger_id, frame.fields.message_id.entry_id
        self.confirmed |= dict.fromkeys(self._pending.popleft()[0], None if id_[0] < 0 else id_)


class ExclusiveProducer(PulsarClient):
    """Competes for exclusive access. Its payloads are `EPOCH NAME`, with a new name per epoch."""

    def __init__(self, world: World, hosts: Sequence[PulsarHost], name: str, topic: str) -> None:
        super().__init__(world, hosts, name, topic)
        self._epoch: int | None = None
        self._mode = AccessMode.EXCLUSIVE
        self._ids = itertools.count()
        self._own_name = name

    async def run(self) -> None:
        """Get exclusive access again and again, until `is_ending`."""
        await self._with_owner(self._compete)

    async def _compete(self, connection: PulsarTransport) -> bool:
        if self.is_ending:
            return True
        if self._epoch is None:
            await asyncio.sleep(self._rng.expovariate(2))
            self._mode = self._rng.choice(list(AccessMode)[1:])
            self._own_name = f"{self.name}.{next(self._ids)}"
        request_id = connection.begin(
            Command.PRODUCER,
            topic=self.topic,
            producer_id=1,
            producer_name=self._own_name,
            producer_access_mode=self._mode,
            topic_epoch=self._epoch,
        )
        try:
            async with asyncio.timeout(self._timeout_s):
                while not (created := await connection.response(request_id)).producer_ready:
                    self._world.count("producers wait")
        except PulsarError as error:
            if error.code is not ServerError.PRODUCER_FENCED:
                raise
            self._world.count("producers fenced")
            self._epoch = None
            return False
        self._epoch = created.topic_epoch
        await self._send_some(connection)
        return False

    async def _send_some(self, connection: PulsarTransport) -> None:
        while self._rng.random() < 0.7:
            sequence_id, data = next(self._ids), f"{self._epoch} {self._own_name}".encode()
            outer = MessageMetadata(
                producer_name=self.name, sequence_id=sequence_id, publish_time=1
            )
            body = encode_body(outer.SerializeToString(), data)
            connection.command(Command.SEND, body, producer_id=1, sequence_id=sequence_id)
            until = self._world.loop.now + self._rng.expovariate(5)
            while (frame := await self._frame_until(connection, until)) is not None:
                if frame.type is Command.CLOSE_PRODUCER:
                    return
        self._epoch = None
        await self._request(connection, Command.CLOSE_PRODUCER, producer_id=1)


@dataclass
class SubscriptionModel:
    """What the consumers of one subscription have done.

    Attributes:
        may_seek: Whether its only consumer sometimes seeks to the earliest message.
        acknowledged: The messages for which an ack was sent.
        receipts: For each batch whose ack was confirmed: when, and in which session.
        ids: The id under which each message was delivered.
    """

    name: str
    topic: str
    type: SubType
    may_seek: bool = False
    acknowledged: set[tuple[str, int]] = field(default_factory=set)
    receipts: dict[MessageId, tuple[float, object]] = field(default_factory=dict)
    ids: dict[Sent, MessageId] = field(default_factory=dict)


@dataclass
class _ConsumerSession:
    """What a consumer has received and sent since it subscribed."""

    connection: PulsarTransport
    began: float
    received: set[tuple[str, int]] = field(default_factory=set)
    held: dict[MessageId, list[Sent]] = field(default_factory=dict)
    acks: dict[int, list[MessageId]] = field(default_factory=dict)
    """The batches of each ack that has no response yet, by request id."""


class SimConsumer(PulsarClient):
    """Acknowledges batches in any order and after any time, and sometimes leaves or seeks."""

    def __init__(
        self, world: World, hosts: Sequence[PulsarHost], name: str, model: SubscriptionModel
    ) -> None:
        super().__init__(world, hosts, name, model.topic)
        self.is_calm = False
        """Whether it acknowledges everything promptly, and neither leaves nor seeks."""
        self._model = model

    async def run(self) -> None:
        """Consume until `is_ending`."""
        await self._with_owner(self._consume)

    async def _consume(self, connection: PulsarTransport) -> bool:
        if self.is_ending:
            return True
        model, loop, rng = self._model, self._world.loop, self._rng
        session = _ConsumerSession(connection, loop.now)
        await self._request(
            connection,
            Command.SUBSCRIBE,
            topic=self.topic,
            subscription=model.name,
            sub_type=model.type,
            consumer_id=1,
            consumer_name=self.name,
            initial_position=POSITION_EARLIEST,
        )
        connection.command(Command.FLOW, consumer_id=1, message_permits=rng.choice((3, 20, 1000)))
        next_step = heard = loop.now
        while not self.is_ending:
            if (frame := await self._frame_until(connection, next_step)) is not None:
                if frame.type is Command.CLOSE_CONSUMER:
                    return False
                self._on_frame(session, frame)
                heard = loop.now
                continue
            if loop.now > heard + self._timeout_s:
                raise TimeoutError
            next_step = loop.now + rng.expovariate(1 / self._world.options.pulsar_send_gap_s)
            if not self.is_calm and rng.random() < 0.03:
                await self._leave(session)
                return False
            if session.held:
                self._acknowledge(session)
            else:
                connection.command(Command.PING)
        return True

    async def _leave(self, session: _ConsumerSession) -> None:
        model, connection = self._model, session.connection
        if not model.may_seek:
            await self._request(connection, Command.CLOSE_CONSUMER, consumer_id=1)
            return
        # A seek without a response may take effect or not.
        model.receipts.clear()
        earliest = {"ledger_id": -1, "entry_id": -1}
        try:
            await self._request(connection, Command.SEEK, consumer_id=1, message_id=earliest)
        except (PulsarError, ConnectionError, TimeoutError):
            model.may_seek = False
            model.name += "-next"
            raise ConnectionResetError from None
        finally:
            model.acknowledged.clear()
        self._world.count("seeks")

    def _on_frame(self, session: _ConsumerSession, frame: Frame) -> None:
        if frame.type is Command.MESSAGE:
            id_ = frame.fields.message_id.ledger_id, frame.fields.message_id.entry_id
            self._on_batch(session, id_, list(map(Sent.decode, payloads_of(frame.body))))
        elif frame.type is Command.ACK_RESPONSE:
            batches = session.acks.pop(frame.fields.request_id, [])
            if not frame.fields.HasField("error"):
                for id_ in batches:
                    self._model.receipts.setdefault(id_, (self._world.loop.now, session))

    def _on_batch(self, session: _ConsumerSession, id_: MessageId, messages: list[Sent]) -> None:
        model, who = self._model, f"{self.name} of the {self._model.type.name} subscription"
        # A former owner may still deliver to the consumers that it had before the ack.
        confirmed_at, confirmed_in = model.receipts.get(id_, (session.began, None))
        if confirmed_at < session.began or confirmed_in is session:
            raise RuleBroken(f"redelivered: {who} gets {messages[0]} after the receipt of its ack")
        for each in messages:
            if model.ids.setdefault(each, id_) != id_:
                raise RuleBroken(f"once: {who} gets {each} as {id_} and as {model.ids[each]}")
            previous = each.producer, each.previous
            is_known = previous in session.received or previous in model.acknowledged
            if model.type is not SubType.SHARED and each.previous >= 0 and not is_known:
                raise RuleBroken(f"order: {who} gets {each} before the previous one of its key")
            session.received.add(each.name)
        session.held[id_] = messages
        session.connection.command(Command.FLOW, consumer_id=1, message_permits=len(messages))

    def _acknowledge(self, session: _ConsumerSession) -> None:
        model, rng, held = self._model, self._rng, sorted(session.held)
        chosen = held if self.is_calm else [each for each in held if rng.random() < 0.6]
        if not chosen:
            return
        is_cumulative = model.type in (SubType.EXCLUSIVE, SubType.FAILOVER) and rng.random() < 0.3
        fields: dict[str, object] = {
            "consumer_id": 1,
            "message_id": [
                {"ledger_id": ledger, "entry_id": entry}
                for ledger, entry in (chosen[-1:] if is_cumulative else chosen)
            ],
        }
        if is_cumulative:
            chosen = [each for each in held if each <= chosen[-1]]
        batches = [session.held.pop(each) for each in chosen]
        if model.type is SubType.SHARED and not self.is_calm and rng.random() < 0.2:
            type_ = Command.REDELIVER_UNACKNOWLEDGED_MESSAGES
            session.connection.command(type_, consumer_id=1, message_ids=fields["message_id"])
            return
        model.acknowledged.update(each.name for batch in batches for each in batch)
        fields["ack_type"] = ACK_CUMULATIVE * is_cumulative
        if rng.random() < 0.5:
            session.acks[session.connection.begin(Command.ACK, **fields)] = chosen
        else:
            session.connection.command(Command.ACK, **fields)


class IdleSubscription(PulsarClient):
    """A durable subscription whose consumer is away until the end of the run."""

    async def run(self) -> None:
        """Create the subscription, and disconnect."""
        await self._with_owner(self._subscribe)

    async def receive(self, wanted: set[bytes]) -> None:
        """Wait until it has delivered these payloads. This acknowledges nothing."""

        async def consume(connection: PulsarTransport) -> bool:
            await self._subscribe(connection)
            connection.command(Command.FLOW, consumer_id=1, message_permits=1000)
            while wanted:
                frame = await asyncio.wait_for(connection.receive(), self._timeout_s)
                if frame.type is Command.MESSAGE:
                    wanted.difference_update(payloads_of(frame.body))
            return True

        await self._with_owner(consume)

    async def _subscribe(self, connection: PulsarTransport) -> bool:
        await self._request(
            connection,
            Command.SUBSCRIBE,
            topic=self.topic,
            subscription=self.name,
            sub_type=SubType.SHARED,
            consumer_id=1,
            initial_position=POSITION_EARLIEST,
        )
        return True
