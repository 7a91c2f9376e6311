"""The order of a Pulsar producer's messages through packet loss and failovers."""

import asyncio
from functools import partial

import pytest

from corfu.gateway.pulsar.service import PulsarTopicSettings
from corfu.tools.lab.sim.gateway.pulsar_clients import Sent, SimProducer
from corfu.tools.lab.sim.gateway.pulsar_hosts import PulsarHost
from tests.sim.archive.cluster import ArchiveScenario
from tests.sim.failovers import CLUSTER, SEEDS, during_failovers
from tests.sim.pulsar_clients import TOPIC, Gateway

pytestmark = pytest.mark.more


async def produce(scenario, host, name, is_over):
    """Keep several sends in flight, and repeat those without a receipt. Return the messages."""
    producer = SimProducer(scenario, [host], name, TOPIC)
    task = asyncio.create_task(producer.run())
    while not (is_over() or task.done()):  # noqa: ASYNC110
        await asyncio.sleep(0.1)
    producer.is_ending = True
    await task
    return list(producer.confirmed)


@pytest.mark.parametrize("deduplication", [False, True])
@pytest.mark.parametrize("seed", SEEDS)
def test_failovers_keep_the_order_of_each_producer(seed, deduplication):
    async def body(scenario):
        gateway = Gateway(scenario)
        gateway.host = PulsarHost(
            scenario, "pulsar", PulsarTopicSettings(deduplication=deduplication)
        )
        await gateway.restart()
        results = await during_failovers(
            scenario, *(partial(produce, scenario, gateway.host, name) for name in "ab")
        )
        consumer = await gateway.subscribe(permits=10**6)
        delivered = [data for each in await consumer.deliveries() for data in each.data]
        assert delivered == [e.data async for e in (await scenario.log()).stream(TOPIC).scan()]
        for name, sent in zip("ab", results, strict=True):
            assert len(sent) > 50
            own = [each for each in map(Sent.decode, delivered) if each.producer == name]
            # Without deduplication, a producer that reconnects may repeat its latest messages.
            assert (own if deduplication else list(dict.fromkeys(own))) == sent
            assert own[-1] == sent[-1]

    ArchiveScenario(0, archivers=0, seed=seed, **CLUSTER).play(body)
