"""A backlog among other topics is read in few requests, which return only its own batches."""

import pytest

from corfu.client.reads.chain_reader import ChainReader
from corfu.client.reads.single_entries import SingleEntryReader
from corfu.fastpath import native
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.broker import read_cache
from corfu.gateway.kafka.broker.recovery import BrokerSettings
from tests.sim.gateways import scenario_test
from tests.sim.kafka_partitions import batch, broker_of, consume, produce, producing, restart

COUNT = 40


async def consume_after_restart(scenario, monkeypatch):
    """Return the records of the topic, and the size of each reply with entries from a unit."""
    monkeypatch.setattr(read_cache, "_NEAR_OFFSETS", 0)
    await restart(scenario)
    sizes, add = [], ChainReader.add_entries

    def count(self, reply, *rest):
        if reply.entries:
            sizes.append(sum(len(each.entry) for each in reply.entries))
        return add(self, reply, *rest)

    monkeypatch.setattr(ChainReader, "add_entries", count)
    return await consume(scenario), sizes


@pytest.mark.more
@scenario_test(chains=2)
async def test_batches_that_share_entries_are_read_alone(scenario, monkeypatch):
    await scenario.create("t")
    await scenario.create("other")
    other = m.ProduceRequest.Topic(
        "other", producing(batch("x" * 2000)).topic_data[0].partition_data
    )
    for number in range(COUNT):
        request = producing(batch(number))
        request.topic_data.insert(number % 2, other)
        await scenario.ask(request)
    records, sizes = await consume_after_restart(scenario, monkeypatch)
    assert [int(each.value) for each in records] == list(range(COUNT))
    assert len(sizes) <= 4
    assert COUNT * len(batch(0)) < sum(sizes) < 2 * COUNT * len(batch(0))


@pytest.mark.more
@scenario_test(chains=1)
async def test_scattered_native_entries_are_read_together(scenario, monkeypatch):
    await scenario.create("t")
    stream = (await scenario.log()).stream("t")
    for number in range(COUNT):
        await stream.append(b"%d" % number, key=b"k", headers={"h": b"v"})
    records, sizes = await consume_after_restart(scenario, monkeypatch)
    expected = [(b"%d" % n, b"k", [("h", b"v")]) for n in range(COUNT)]
    assert [(each.value, each.key, each.headers) for each in records] == expected
    assert 0 < len(sizes) <= 5


@pytest.mark.more
@scenario_test(chains=1, settings=BrokerSettings(page_extents=7))
async def test_index_pages_are_read_together(scenario, monkeypatch):
    await scenario.create("t")
    await produce(scenario, *map(batch, range(COUNT)))
    records, sizes = await consume_after_restart(scenario, monkeypatch)
    assert [int(each.value) for each in records] == list(range(COUNT))
    assert len(broker_of(scenario).state.topic("t").partitions[0].levels[1]) >= 5
    assert len(sizes) <= 4


@pytest.mark.more
@pytest.mark.skipif(native() is None, reason="needs the compiled path")
@pytest.mark.parametrize("reads_fail", [False, True])
@scenario_test(chains=1, native_share=1.0)
async def test_large_batches_are_queued_only_if_their_first_reads_fail(
    scenario, monkeypatch, reads_fail
):
    await scenario.create("t")
    await produce(scenario, batch(0), batch(1))
    await restart(scenario)
    await produce(scenario, batch(2), batch(3))
    queued, read = [], read_cache.ReadCache._read_whole
    monkeypatch.setattr(read_cache, "_LISTED_BATCH_BYTES_MAX", 0)
    monkeypatch.setattr(read_cache, "_SMALL_BYTES", 0)
    monkeypatch.setattr(
        read_cache.ReadCache, "_read_whole", lambda *a: queued.append(a) or read(*a)
    )
    if reads_fail:
        monkeypatch.setattr(SingleEntryReader, "_decode", lambda *_: None)
    assert [int(each.value) for each in await consume(scenario)] == [0, 1, 2, 3]
    assert len(queued) == 2 * reads_fail
