"""The order of a Kinesis producer's records through packet loss and failovers."""

import asyncio
from functools import partial

import pytest

from tests.sim.failovers import CLUSTER, SEEDS, during_failovers
from tests.sim.kinesis.site import KinesisScenario

pytestmark = pytest.mark.more


async def put_singly(clients, is_over):
    """Put records of one key through the gateways in turn. Return their sequence numbers."""
    numbers = []
    while not is_over():
        after = {"SequenceNumberForOrdering": numbers[-1]} if numbers else {}
        client = clients[len(numbers) % len(clients)]
        reply = await client.put(b"%d " % len(numbers), "single", **after)
        numbers.append(reply["SequenceNumber"])
        await asyncio.sleep(0.1)
    return numbers


async def put_batches(client, key, padding, is_over):
    numbers = []
    while not is_over():
        batch = [(key, b"%d " % (len(numbers) + n) + bytes(padding)) for n in range(4)]
        reply = await client.put_many(batch)
        assert not reply["FailedRecordCount"]
        numbers += [each["SequenceNumber"] for each in reply["Records"]]
        await asyncio.sleep(2.5 if padding else 0.15)
    return numbers


@pytest.mark.parametrize("seed", SEEDS)
def test_failovers_fail_no_put_and_keep_the_order_of_each_key(seed):
    async def body(scenario):
        clients = [await scenario.kinesis(name) for name in ("kinesis1", "kinesis2")]
        await clients[0].create()
        producers = {
            "single": partial(put_singly, clients),
            "small": partial(put_batches, clients[0], "small", 0),
            # Each of these requests needs two entries.
            "large": partial(put_batches, clients[0], "large", 300_000),
        }
        results = await during_failovers(scenario, *producers.values())
        records = await clients[1].read(await clients[1].iterator())
        stream = (await scenario.log()).stream("s")
        for key, numbers in zip(producers, results, strict=True):
            assert len(numbers) > 10
            assert list(map(int, numbers)) == sorted(map(int, set(numbers)))
            own = [each for each in records if each["PartitionKey"] == key]
            assert [each["SequenceNumber"] for each in own] == numbers
            assert [int(each["Data"].split()[0]) for each in own] == list(range(len(numbers)))
            assert [each.data async for each in stream.scan(key=key)] == [e["Data"] for e in own]

    KinesisScenario(0, archivers=0, seed=seed, unit_journal_bytes=8 << 20, **CLUSTER).play(body)
