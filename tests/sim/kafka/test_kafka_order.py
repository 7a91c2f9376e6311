"""The order of a Kafka producer's records through packet loss and failovers."""

import asyncio
import itertools
from functools import partial

import pytest

from corfu.formats.batches import make_batch
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.state.errors import Code
from corfu.tools.lab.sim.gateway.kafka_clients import (
    KEYS,
    LATEST,
    PARTITIONS,
    TOPIC,
    Client,
    Observations,
    retry,
)
from tests.sim.failovers import CLUSTER, SEEDS, during_failovers
from tests.sim.gateways import Scenario, scenario_test

pytestmark = pytest.mark.more

IN_FLIGHT = 5


async def produce(scenario, name, partition, acks, producer, is_over):
    """Keep several requests in flight on one connection. Return the records and their results."""
    connection, kind = (await scenario.leader(TOPIC, partition)).connect(name), m.ProduceRequest
    sent, responses = [], []
    for number in itertools.count():
        if is_over():
            break
        sent.append(f"{name}-{number}".encode())
        # Some batches need several datagrams.
        headers = (("padding", bytes(0 if number % 23 else 70_000)),)
        records = [(KEYS[partition], sent[-1], headers, 0)]
        ids = {} if producer is None else {"producer": producer, "epoch": 0, "sequence": number}
        data = kind.Partition(partition, memoryview(make_batch(records, **ids)))
        responses.append(connection.ask(kind(None, acks, 30_000, [kind.Topic(TOPIC, [data])])))
        if number >= IN_FLIGHT:
            await responses[number - IN_FLIGHT]
        await asyncio.sleep(0.0001 if number % 8 else 0.8)
    if not acks:
        # The gateway answers a connection's requests in order.
        await connection.ask(m.ApiVersionsRequest())
        return dict.fromkeys(sent, Code.NONE)
    results = [
        each.responses[0].partition_responses[0] for each in await asyncio.gather(*responses)
    ]
    return {data: each.error_code for data, each in zip(sent, results, strict=True)}


async def consume(client, partition):
    offset, end, found = 0, await client.offset(partition, LATEST), []
    while offset < end:
        fetched, offset = await client.fetch(partition, offset)
        found += fetched
    return found


@pytest.mark.parametrize("seed", SEEDS)
def test_failovers_fail_no_request_and_keep_the_order_of_each_connection(seed):
    async def body(scenario):
        await scenario.create(TOPIC, len(PARTITIONS))
        idempotent = (await scenario.ask(m.InitProducerIdRequest())).producer_id
        producers = {
            "plain": (0, -1, None),
            "idempotent": (0, -1, idempotent),
            "alone": (1, 1, None),
            "unacknowledged": (2, 0, None),
        }
        results = await during_failovers(
            scenario, *(partial(produce, scenario, name, *how) for name, how in producers.items())
        )
        client = Client("consumer", scenario.gateways, Observations(scenario))
        fetched = [data for n in PARTITIONS for data in await retry(partial(consume, client, n))]
        scanned = [each.data async for each in (await scenario.log()).stream(TOPIC).scan()]
        for name, codes in zip(producers, results, strict=True):
            assert len(codes) > 50
            assert set(codes.values()) == {Code.NONE}, name
            for stored in (fetched, scanned):
                assert [each for each in stored if each in codes] == list(codes), name

    Scenario(2, seed=seed, **CLUSTER).play(body)


@pytest.mark.parametrize("gap_s", [0, 0.01])
@scenario_test()
async def test_request_that_fails_in_an_outage_fails_those_behind_it(scenario, gap_s):
    await scenario.create(TOPIC)
    connection, kind = (await scenario.leader(TOPIC)).connect(), m.ProduceRequest

    async def ask(*names):
        responses = []
        for name in names:
            data = kind.Partition(0, memoryview(make_batch([(KEYS[0], name, (), 0)])))
            responses.append(connection.ask(kind(None, -1, 60_000, [kind.Topic(TOPIC, [data])])))
            await asyncio.sleep(gap_s)
        return responses

    await asyncio.gather(*await ask(b"before"))
    scenario.replicas[0].kill()
    responses = await ask(b"a", b"b")
    await asyncio.sleep(1)
    responses += await ask(b"c")
    await responses[0]
    scenario.replicas[0].start()
    results = [e.responses[0].partition_responses[0] for e in await asyncio.gather(*responses)]
    assert [each.error_code for each in results] == [Code.NOT_LEADER_OR_FOLLOWER] * 3
    await scenario.settled()
    await asyncio.gather(*await ask(b"a", b"b", b"c"))
    stream = (await scenario.log()).stream(TOPIC)
    assert [each.data async for each in stream.scan()] == [b"before", b"a", b"b", b"c"]
