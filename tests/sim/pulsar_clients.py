"""Test helpers: a simulated Pulsar gateway, and consumers that speak its protocol."""

import asyncio
import contextlib
import functools
from typing import NamedTuple

import pytest

from corfu.gateway.pulsar.protocol.errors import PulsarError, ServerError
from corfu.gateway.pulsar.protocol.message_ids import EARLIEST
from corfu.gateway.pulsar.protocol.names import parse_topic
from corfu.gateway.pulsar.protocol.wire import ACK_CUMULATIVE, POSITION_EARLIEST, Command, SubType
from corfu.gateway.pulsar.service import PulsarTopicSettings
from corfu.tools.lab.sim.gateway.pulsar_clients import payloads_of
from corfu.tools.lab.sim.gateway.pulsar_hosts import PulsarHost
from tests.pulsar_bodies import batch_body, body_of
from tests.sim.archive.cluster import ArchiveScenario
from tests.sim.harness import as_test

QUIET_S = 0.3

TOPIC = "t"


class Delivery(NamedTuple):
    id: tuple[int, int]
    data: list[bytes]
    fields: object
    body: bytes


def id_fields(id_, ack_set=()):
    return {"ledger_id": id_[0], "entry_id": id_[1], "ack_set": ack_set}


class Consumer:
    """A consumer on a connection of its own."""

    def __init__(self, connection, fields):
        self.connection, self.fields, self.frames = connection, fields, []

    async def request(self, type_, /, **fields):
        """Return the response, and keep the frames that come before it."""
        request_id = self.connection.begin(type_, consumer_id=1, **fields)
        while (
            getattr((frame := await self.connection.receive()).fields, "request_id", 0)
            != request_id
        ):
            self.frames.append(frame)
        if hasattr(frame.fields, "error") and frame.fields.HasField("error"):
            raise PulsarError(ServerError(frame.fields.error), frame.fields.message)
        return frame.fields

    async def subscribe(self, permits=1000):
        await self.request(Command.SUBSCRIBE, **self.fields)
        self.flow(permits)
        return self

    def flow(self, permits):
        self.connection.command(Command.FLOW, consumer_id=1, message_permits=permits)

    async def ack(self, *ids, ack_set=(), is_cumulative=False):
        message_ids = [id_fields(each, ack_set) for each in ids]
        await self.request(
            Command.ACK, ack_type=ACK_CUMULATIVE * is_cumulative, message_id=message_ids
        )

    def redeliver(self, *ids, **fields):
        type_ = Command.REDELIVER_UNACKNOWLEDGED_MESSAGES
        self.connection.command(type_, consumer_id=1, message_ids=map(id_fields, ids), **fields)

    async def take_frames(self):
        """Return all frames until the connection is quiet."""
        with contextlib.suppress(TimeoutError):
            while True:
                self.frames.append(await asyncio.wait_for(self.connection.receive(), QUIET_S))
        frames, self.frames = self.frames, []
        return frames

    async def deliveries(self):
        return [
            Delivery((f.message_id.ledger_id, f.message_id.entry_id), payloads_of(body), f, body)
            for type_, f, body in await self.take_frames()
            if type_ is Command.MESSAGE
        ]

    async def data(self):
        """Return the payloads that a client would pass on, joined."""
        return b"".join(
            data
            for each in await self.deliveries()
            for index, data in enumerate(each.data)
            if not each.fields.ack_set or each.fields.ack_set[index // 64] >> index % 64 & 1
        )

    async def last_id(self):
        """Return the last message id with its batch index, and the mark-delete position."""
        response = await self.request(Command.GET_LAST_MESSAGE_ID)
        last, mark = response.last_message_id, response.consumer_mark_delete_position
        return (last.ledger_id, last.entry_id, last.batch_index), (mark.ledger_id, mark.entry_id)

    async def seek(self, **fields):
        await self.request(Command.SEEK, **fields)
        assert self.frames.pop().type is Command.CLOSE_CONSUMER
        self.frames.clear()
        await self.subscribe()


class Gateway:
    """One Pulsar gateway, and clients of it."""

    def __init__(self, scenario, name="pulsar"):
        self.scenario = scenario
        self.host = PulsarHost(scenario, name, PulsarTopicSettings())
        self._producers = {}

    async def restart(self):
        self.host.kill()
        self.host.start()
        self._producers = {}
        while not (self.host.serves and self.host.service.ownership.membership.fences):  # noqa: ASYNC110
            await asyncio.sleep(0.2)

    async def call(self, work):
        """Run `work(service)` in the gateway's process."""
        loop = self.scenario.loop
        done = loop.create_future()
        task = self.host.group.run(loop.create_task, work(self.host.service))
        self.host.group.run(task.add_done_callback, done.set_result)
        return (await done).result()

    async def admin(self, method, *arguments, **options):
        """Call a method of the subscriptions of partition 0."""

        async def work(service):
            subscriptions = service.subscriptions(await service.topic(parse_topic(TOPIC)))
            return await getattr(subscriptions, method)(0, *arguments, **options)

        return await self.call(work)

    async def backlog(self):
        return (await self.admin("stats"))["s"]["msgBacklog"]

    async def send(self, *sends, topic=TOPIC, **outer):
        """Send together, and return the ids. Each is a payload, or a batch of (key, payload)."""
        if (connection := self._producers.get(topic)) is None:
            connection = self._producers[topic] = await self.host.connect()
            await connection.request(Command.PRODUCER, topic=topic, producer_id=1)
        outer = {"publish_time": 1} | outer
        for payload in sends:
            body = (body_of if isinstance(payload, bytes) else keyed_batch)(payload, **outer)
            connection.command(Command.SEND, body, producer_id=1, sequence_id=0)
        receipts = [(await connection.receive()).fields.message_id for _ in sends]
        return [(each.ledger_id, each.entry_id) for each in receipts]

    async def subscribe(self, type_=SubType.EXCLUSIVE, permits=1000, **fields):
        usual = {"topic": TOPIC, "subscription": "s", "initial_position": POSITION_EARLIEST}
        consumer = Consumer(await self.host.connect(), usual | {"sub_type": type_} | fields)
        return await consumer.subscribe(permits)

    async def reader(self, start=EARLIEST, name="reader", **fields):
        start_id = id_fields(start)
        return await self.subscribe(
            subscription=name, durable=False, start_message_id=start_id, **fields
        )

    async def read(self, start=EARLIEST, **fields):
        reader = await self.reader(start, **fields)
        data = await reader.data()
        await reader.request(Command.CLOSE_CONSUMER)
        return data


def keyed_batch(messages, **outer):
    """Return the body of a batch of (key, payload) pairs."""
    return batch_body([(data, {"partition_key": key}) for key, data in messages], **outer)


async def refusal(work):
    with pytest.raises(PulsarError) as raised:
        await work
    return raised.value.code


def gateway_test(archivers=0):
    """Turn `async def test_x(gateway, ...)` into a test that runs in a new cluster."""

    async def whole(test_body, scenario):
        gateway = Gateway(scenario)
        await gateway.restart()
        await test_body(gateway)

    return as_test(
        lambda body: ArchiveScenario(archivers=archivers).play(functools.partial(whole, body))
    )
