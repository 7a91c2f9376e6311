"""`pulsar-client` loses, repeats and reorders nothing while real processes are killed."""

import asyncio
import threading
import time
import zlib
from collections import defaultdict
from itertools import count, pairwise

import pytest

import corfu
from corfu.gateway.core.membership import live_gateways
from corfu.gateway.pulsar.protocol.names import parse_topic
from corfu.gateway.pulsar.service import PulsarService
from corfu.gateway.pulsar.topics.ownership import GatewayUrls, slot_of_topic
from corfu.messages import PULSAR_GROUP
from tests.integration.redundancy import leader_process
from tests.integration.running import DEADLINE_S, local_cluster, require_no_traceback, until

pulsar = pytest.importorskip("pulsar")

pytestmark = [pytest.mark.processes, pytest.mark.long, pytest.mark.timeout(600)]

TOPIC, KEYS, WINDOW = "orders", 16, 200
SUBSCRIPTIONS = {
    "failover": pulsar.ConsumerType.Failover,
    "shared": pulsar.ConsumerType.Shared,
    "keyed": pulsar.ConsumerType.KeyShared,
}


class Clients:
    """One producer of consecutive numbers, and two consumers of each subscription."""

    def __init__(self, url):
        self.client = pulsar.Client(url, logger=pulsar.ConsoleLogger(pulsar.LoggerLevel.Error))
        self.results = []
        self.receipt_times = []
        self.received = {name: [] for name in SUBSCRIPTIONS}
        self.sent = 0
        self.is_ending = False
        self._room = threading.Semaphore(WINDOW)
        for name, type_ in [*SUBSCRIPTIONS.items()] * 2:
            self.client.subscribe(TOPIC, name, type_, message_listener=self._listener(name))
        self._producer = self.client.create_producer(
            TOPIC,
            send_timeout_millis=0,
            batching_enabled=True,
            batching_type=pulsar.BatchingType.KeyBased,
        )

    def _listener(self, name):
        def receive(consumer, message):
            self.received[name].append(int(message.data()))
            consumer.acknowledge(message)

        return receive

    def produce(self):
        for number in count():
            if self.is_ending or not self._room.acquire(timeout=2 * DEADLINE_S):
                return
            self._producer.send_async(
                b"%d" % number, self._on_receipt, partition_key=key_of(number)
            )
            self.sent += 1
            time.sleep(0.002)

    def _on_receipt(self, result, _id):
        self.results.append(result)
        self.receipt_times.append(time.monotonic())
        self._room.release()

    async def wait_for_progress(self):
        wanted = self.sent + 300
        await until(lambda: all(len(set(each)) >= wanted for each in self.received.values()))


def key_of(number):
    """Return irregular keys, so that the key-based batches of one flush interleave their ids."""
    return str(zlib.crc32(b"%d" % number) % KEYS)


def is_in_key_order(numbers):
    by_key = defaultdict(list)
    for number in dict.fromkeys(numbers):
        by_key[key_of(number)].append(number)
    return all(each == sorted(each) for each in by_key.values())


async def owner_of(cluster, log):
    members = await live_gateways(log, log.endpoint.now() + DEADLINE_S, PULSAR_GROUP)
    (label,) = (m.label for m in members if slot_of_topic(TOPIC) in range(*m.target))
    url = GatewayUrls.of_label(label).service
    return next(each for each in cluster.processes if url.endswith(str(each.program.address)))


async def run_faults(folder):
    shape = {"sequencers": 3, "chains": 1, "replicas": 3, "spares": 1, "pulsar_gateways": 2}
    async with (
        local_cluster(folder, **shape, failover=True) as cluster,
        corfu.connect(cluster.cluster) as log,
    ):
        service = await PulsarService.open(log, GatewayUrls("pulsar://unused:1"), 1)
        await service.catalog.create(parse_topic(TOPIC), 2)
        await service.catalog.set_deduplication(parse_topic(TOPIC), True)
        clients = await asyncio.to_thread(Clients, cluster.pulsar)
        producing = asyncio.create_task(asyncio.to_thread(clients.produce))
        try:
            for victim in ("owner", "unit", "owner", "leader", "owner"):
                await clients.wait_for_progress()
                if victim == "owner":
                    process = await owner_of(cluster, log)
                elif victim == "unit":
                    process = cluster.process("storage", 2)
                else:
                    process = await leader_process(cluster)
                await process.kill()
                await clients.wait_for_progress()
                await cluster.restart(process)
            clients.is_ending = True
            await producing
            await until(lambda: len(clients.results) == clients.sent)
            stored = [int(each.data) async for each in log.stream(TOPIC).scan()]
            assert set(clients.results) == {pulsar.Result.Ok}
            assert sorted(stored) == list(range(clients.sent))
            await until(lambda: all(len(set(r)) == clients.sent for r in clients.received.values()))
        finally:
            clients.is_ending = True
            await producing
            await asyncio.to_thread(clients.client.close)
        return clients, stored


def test_kills_of_gateways_a_unit_and_the_leader_lose_and_reorder_nothing(
    tmp_path, record_property
):
    clients, stored = asyncio.run(run_faults(tmp_path / "log"))
    pause_s = max(after - before for before, after in pairwise(clients.receipt_times))
    record_property("longest_pause_s", pause_s)
    assert is_in_key_order(stored)
    assert is_in_key_order(clients.received["failover"])
    assert is_in_key_order(clients.received["keyed"])
    require_no_traceback(tmp_path / "log")
