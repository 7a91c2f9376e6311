"""The ordinary work of clients in the status matrix. Each kind is one step, which is repeated."""

import asyncio
import itertools
from contextlib import aclosing, suppress

from corfu.errors import AppendError, UnavailableError
from corfu.formats.batches import make_batch
from corfu.gateway.pulsar.protocol.wire import ACK_CUMULATIVE, POSITION_EARLIEST, Command
from corfu.tools.backup.catalog import read_catalog
from corfu.tools.lab.sim.gateway import kafka_clients as kafka
from corfu.tools.lab.sim.gateway.pulsar_clients import PulsarClient, payloads_of
from tests.pulsar_bodies import body_of
from tests.sim.kinesis import site as kinesis
from tests.sim.mirrors import data_of

from .matrix_cluster import COPIED, TOPIC

_ATTEMPT_S, _PAUSE_S = 45.0, 20.0

_DELETION_PAUSE_S = 70.0
"""A deletion evicts the whole log, so frequent ones would leave no reader that needs the units."""

_RETRIED = AppendError, UnavailableError, TimeoutError, kafka.RetriableError, kinesis.RefusedError


class PulsarRoundTrip(PulsarClient):
    """Sends a message to a topic's owner, receives it and acknowledges it."""

    async def run(self):
        try:
            await self._with_owner(self._round_trip)
        finally:
            self._disconnect()

    async def _round_trip(self, connection):
        data, topic = self._rng.randbytes(8), self.topic
        await self._request(connection, Command.PRODUCER, topic=topic, producer_id=1)
        fields = {"subscription": "s", "sub_type": 0, "initial_position": POSITION_EARLIEST}
        await self._request(connection, Command.SUBSCRIBE, topic=topic, consumer_id=1, **fields)
        connection.command(Command.FLOW, consumer_id=1, message_permits=1000)
        connection.command(
            Command.SEND, body_of(data, publish_time=1), producer_id=1, sequence_id=0
        )
        async with asyncio.timeout(self._timeout_s):
            while (frame := await connection.receive()).type is not Command.MESSAGE or (
                payloads_of(frame.body) != [data]
            ):
                if frame.type in (Command.CLOSE_PRODUCER, Command.CLOSE_CONSUMER):
                    raise ConnectionResetError
        ack = {"ack_type": ACK_CUMULATIVE, "message_id": [frame.fields.message_id]}
        await self._request(connection, Command.ACK, consumer_id=1, **ack)
        return True


class Work:
    """Runs all kinds of work, and measures for how long each has made no progress."""

    def __init__(self, cluster):
        self._cluster, self._numbers = cluster, itertools.count()
        native = self.append, self.read_young, self.read_evicted, self.consume_in_group, self.delete
        of_kind = {
            "replica": (),
            "unit": (),
            "archiver": (self.archive,),
            "kafka": (self.kafka,),
            "pulsar": (self.pulsar,),
            "kinesis": (self.kinesis,),
            "mirror": (self.mirror,),
            "backup": (self.backup,),
        }
        self._steps = [*native, *(step for kind in cluster.kinds for step in of_kind[kind])]
        self._waits_since, self._began_last_success = {}, {}
        self._pause_ends = {step.__name__: asyncio.Event() for step in self._steps}
        self.errors = {}

    async def begin(self):
        cluster = self._cluster
        self._log = log = await cluster.archive_on(hot_s=3600, hot_bytes=1 << 30)
        await log.stream("evicted").append(b"old")
        await cluster.run_archive(log)
        assert cluster.leaders()[0].process.core.state.trim_mark
        await cluster.start_services()
        if "mirror" in cluster.kinds:
            self._source = await cluster.source.log()
        if "kafka" in cluster.kinds:
            await cluster.create(TOPIC, len(kafka.PARTITIONS))
            self._kafka = kafka.Client("kafka", cluster.gateways, kafka.Observations(cluster))
        if "kinesis" in cluster.kinds:
            self._kinesis = await cluster.services["kinesis"][0].starting
            await self._kinesis.create("shards")
        self._pulsar = PulsarRoundTrip(cluster, cluster.services["pulsar"], "pulsar", "t")
        self._young = await log.stream("young").append(b"first")
        self._handled = asyncio.Queue()
        await log.stream("jobs").append(b"first")
        self._tasks = [asyncio.create_task(self._repeat(step)) for step in self._steps]
        self._tasks.append(asyncio.create_task(self._run_member()))

    def end_pauses(self, names=None):
        """Begin the next step of these kinds of work, or of all, unless one is in progress."""
        for name in self._pause_ends if names is None else names:
            self._pause_ends[name].set()

    def stalled(self, seconds):
        """Return the kinds of work that have been waiting for this long."""
        limit = self._cluster.loop.now - seconds
        return [name for name, since in self._waits_since.items() if since <= limit]

    def unproven(self, time):
        """Return the kinds of work of which no step has begun after `time` and succeeded."""
        names = (step.__name__ for step in self._steps)
        return [name for name in names if self._began_last_success.get(name, -1) < time]

    async def _repeat(self, step):
        name, loop = step.__name__, self._cluster.loop
        pause_s = _DELETION_PAUSE_S if step == self.delete else _PAUSE_S
        while True:
            began = loop.now
            self._waits_since.setdefault(name, began)
            try:
                async with asyncio.timeout(_ATTEMPT_S):
                    await step()
            except _RETRIED as error:
                self.errors[name] = repr(error)
                await asyncio.sleep(1)
            else:
                del self._waits_since[name]
                self._began_last_success[name] = began
                self._pause_ends[name].clear()
                with suppress(TimeoutError):
                    await asyncio.wait_for(self._pause_ends[name].wait(), pause_s)

    def _new_data(self):
        return b"%d" % next(self._numbers)

    async def append(self):
        self._young = await self._log.stream("young").append(self._new_data())

    async def read_young(self):
        assert [record async for record in self._log.stream("young").scan(self._young)]

    async def read_evicted(self):
        assert await data_of(self._log, "evicted") == [b"old"]

    async def _run_member(self):
        log = await self._cluster.log()
        while True:
            with suppress(UnavailableError):
                async with log.group("workers", streams=["jobs"]) as member:
                    async for record in member:
                        self._handled.put_nowait(record.data)

    async def consume_in_group(self):
        await self._log.stream("jobs").append(data := self._new_data())
        while await self._handled.get() != data:
            pass

    async def delete(self):
        stream = self._log.stream(f"temporary-{next(self._numbers)}")
        await stream.append(b"x")
        await stream.delete()

    async def archive(self):
        """Wait until the archive has everything that is appended by now."""
        tail, deadline = await self._log.tail(), self._cluster.deadline()
        assert await self._log.archive.wait_for(lambda status: status.archived >= tail, deadline)

    async def kafka(self):
        client, data = self._kafka, self._new_data()
        batch = make_batch([(kafka.KEYS[0], data, (), 0)])
        (offset,) = await client.produce(TOPIC, 0, [batch])
        while data not in (await client.fetch(0, offset))[0]:
            pass
        await client.commit("consumers", TOPIC, 0, offset + 1, (-1, ""))

    async def pulsar(self):
        await self._pulsar.run()

    async def kinesis(self):
        """Use one gateway, as a client without a load balancer does."""
        client, data = self._kinesis, self._new_data()
        if client.host.is_port_blocked:
            raise TimeoutError
        number = (await client.put(data, name="shards"))["SequenceNumber"]
        found = await client.data(0, "AT_SEQUENCE_NUMBER", "shards", StartingSequenceNumber=number)
        assert data in found

    async def mirror(self):
        start = await self._log.tail()
        await self._source.stream(COPIED).append(data := self._new_data())
        async with aclosing(self._log.stream(COPIED).follow(start)) as records:
            while (await anext(records)).data != data:
                pass

    async def backup(self):
        """Wait until a restore point has everything that is appended by now."""
        tail = await self._log.tail()
        while True:
            points = (await read_catalog(self._cluster.store)).points()
            if points and points[-1].end >= tail:
                return
            await asyncio.sleep(2)
