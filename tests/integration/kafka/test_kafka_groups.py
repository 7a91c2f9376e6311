"""A group of unchanged consumers outlives its coordinator, and changes its protocol as it runs."""

import asyncio
import contextlib
import signal

import pytest
from confluent_kafka import Consumer, ConsumerGroupType, Producer
from confluent_kafka.admin import AdminClient

from tests.integration.running import local_cluster

pytestmark = [pytest.mark.processes, pytest.mark.long]

PARTITIONS = 4
STEP_S_MAX = 60


class Group:
    def __init__(self, brokers):
        self.settings = {"bootstrap.servers": brokers}
        self.producer = Producer(self.settings | {"enable.idempotence": True})
        self.members, self.sent, self.got, self.events = [], [], [], []

    def add(self, settings):
        own = {"group.id": "g", "auto.offset.reset": "earliest"}
        self.members.append(Consumer(self.settings | own | settings))
        self.members[-1].subscribe(
            ["t"],
            on_revoke=lambda *_: self.events.append("revoked"),
            on_lost=lambda *_: self.events.append("lost"),
        )

    def close(self):
        self.producer.poll(0)
        for member in self.members:
            member.close()

    def send(self):
        self.sent.append(len(self.sent))
        self.producer.produce("t", b"%d" % self.sent[-1], partition=self.sent[-1] % PARTITIONS)

    async def poll(self):
        """Return how many partitions each member has."""
        await asyncio.sleep(0.05)
        self.got += [int(r.value()) for each in self.members for r in each.consume(1000, 0.01)]
        held = [[p.partition for p in each.assignment()] for each in self.members]
        assert sum(map(len, held)) == len(set().union(*held))
        return list(map(len, held))

    async def work(self, kind):
        """Go on for some heartbeats with even shares, until all is read; return the coordinator."""
        async with asyncio.timeout(STEP_S_MAX):
            even = 0
            while even < 150:
                self.send()
                shares = await self.poll()
                even += sum(shares) == PARTITIONS and max(shares) - min(shares) < 2
            while set(self.got) != set(self.sent):
                await self.poll()
        admin = AdminClient(self.settings)
        described = admin.describe_consumer_groups(["g"])["g"].result(STEP_S_MAX)
        assert (described.type, len(described.members)) == (kind, len(self.members))
        return described.coordinator.id


@pytest.mark.timeout(400)
@pytest.mark.parametrize("assignor", ["range", "cooperative-sticky"])
async def test_group_reads_each_record_once_through_kills_and_protocols(tmp_path, assignor):
    async with local_cluster(tmp_path, gateways=3, failover=True) as cluster:
        with contextlib.closing(Group(cluster.kafka)) as group:
            group.send()
            assert group.producer.flush(STEP_S_MAX) == 0
            classic = {"partition.assignment.strategy": assignor}
            group.add(classic)
            for settings, kind in (
                (classic, ConsumerGroupType.CLASSIC),
                ({"group.protocol": "consumer"}, ConsumerGroupType.CONSUMER),
            ):
                group.add(settings)
                coordinator = await group.work(kind)
                before = list(group.events)
                cluster.process("gateway", coordinator).signal(signal.SIGKILL)
                assert await group.work(kind) != coordinator
                assert group.events == before
            group.members.pop().close()
            await group.work(ConsumerGroupType.CLASSIC)
            assert "lost" not in group.events
            assert sorted(group.got) == group.sent
