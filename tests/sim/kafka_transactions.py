"""Test helpers: transactional Kafka producers, and what readers see of them."""

import asyncio

import pytest

from corfu.gateway.kafka.state.errors import Code
from corfu.tools.lab.sim.gateway.kafka_clients import Client, Observations
from corfu.tools.lab.sim.gateway.kafka_transactions import TOPIC, Producer, read_committed


def client(scenario):
    return Client("test", scenario.awake(), Observations(scenario))


async def commit_without_copies(producer):
    """Commit while the copier is disabled, so that the producer never learns of its success."""
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(producer.end(commits=True), 1)


async def started(scenario, name="a", version=2, timeout_ms=60_000):
    producer = Producer(client(scenario), name, version)
    await producer.client.create(TOPIC, Code.TOPIC_ALREADY_EXISTS)
    await producer.start(timeout_ms)
    return producer


async def consumed(scenario, offset=0):
    await asyncio.sleep(0.1)
    return await read_committed(client(scenario), 0, offset)


async def native(scenario):
    await asyncio.sleep(1)
    return [record.data async for record in (await scenario.log()).scan(streams=[TOPIC])]
