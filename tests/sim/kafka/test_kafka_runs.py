"""Requests and batches that are handled together have the same results as single ones."""

import asyncio

import pytest
from msgspec.structs import replace

from corfu.fastpath import native
from corfu.gateway.kafka.broker import read_cache
from corfu.gateway.kafka.broker.read_cache import ReadCache
from corfu.gateway.kafka.broker.recovery import BrokerSettings
from corfu.gateway.kafka.handlers.plain_produce import PlainProduceHandler
from corfu.gateway.kafka.handlers.produce import ProduceHandler
from corfu.keys import Role
from corfu.tools.lab.sim.gateway.kafka_transactions import TOPIC
from tests.sim.gateways import Scenario, scenario_test
from tests.sim.kafka_partitions import (
    batch,
    batches_in,
    broker_of,
    consume,
    fetch,
    fetch_all,
    lose,
    natively,
    numbered,
    produce,
    producing,
    restart,
    result,
)
from tests.sim.kafka_transactions import consumed, started

PAGED = BrokerSettings(page_extents=8)
needs_fast_path = pytest.mark.skipif(native() is None, reason="needs the fast path")


@pytest.fixture
def run_sizes(monkeypatch):
    """The number of requests in each run that is queued."""
    sizes, put = [], ProduceHandler.put_run
    monkeypatch.setattr(
        ProduceHandler, "put_run", lambda *a: sizes.append(len(a[2].batches)) or put(*a)
    )
    return sizes


@pytest.fixture
def joined(monkeypatch):
    """The ranges of batches that Fetch requests have taken from runs."""
    ranges, take = [], ReadCache.run_batches

    def record(cache, run, indexes):
        if (found := take(cache, run, indexes)) is not None:
            ranges.append(indexes)
        return found

    monkeypatch.setattr(ReadCache, "run_batches", record)
    return ranges


async def pipeline(line, batches):
    return list(map(result, await asyncio.gather(*[line.ask(producing(each)) for each in batches])))


async def produce_with_repeats_and_errors(scenario):
    await scenario.create("t")
    line, corrupt = scenario.gateways[0].connect(), numbered(9)[:-1] + b"!"
    results = [
        await pipeline(line, map(numbered, range(5))),
        await pipeline(line, map(numbered, range(3, 8))),
        await pipeline(line, map(numbered, range(20, 23))),
        await pipeline(line, [numbered(8), corrupt, batch("a"), batch("b", "c")]),
        await pipeline(scenario.gateways[0].connect(role=Role.READER), [batch("a")] * 3),
    ]
    assert scenario.gateways[0].gateway.connections.reserved_bytes == 0
    return results, [record.data for record in await natively(scenario)]


@needs_fast_path
def test_pipelined_requests_have_the_results_of_the_python_fallback(monkeypatch, run_sizes):
    results, stored = plain = Scenario().play(produce_with_repeats_and_errors)
    assert results[:2] == [[0, 1, 2, 3, 4], [3, 4, 5, 6, 7]]
    assert results[2] == ["OUT_OF_ORDER_SEQUENCE_NUMBER"] * 3
    assert len(stored) == 12
    assert max(run_sizes) > 2
    monkeypatch.setattr(PlainProduceHandler, "start", lambda *_: None)
    assert Scenario().play(produce_with_repeats_and_errors) == plain


@needs_fast_path
@scenario_test()
async def test_requests_behind_a_delayed_one_return_to_the_fast_path(scenario, run_sizes):
    await scenario.create("t")
    line, first = scenario.gateways[0].connect(), producing(batch(0))
    first.topic_data.append(replace(first.topic_data[0], name="none"))
    delayed = line.ask(first)
    assert await pipeline(line, map(batch, range(1, 30))) == list(range(1, 30))
    assert result(await delayed) == 0
    assert sum(run_sizes) == 28


@pytest.mark.parametrize("is_cached", [True, False])
@scenario_test(settings=PAGED)
async def test_fetch_of_a_run_respects_its_offset_and_size(scenario, joined, is_cached):
    await scenario.create("t")
    await produce(scenario, *[batch(n, n) for n in range(10, 40)])
    if not is_cached:
        await restart(scenario)
    size = len(batch(10, 10))
    for offset, room, count in ((5, 3 * size, 3), (5, 3 * size - 1, 2), (13, 1, 1)):
        found = batches_in(
            await fetch(scenario, offset, room=room, min_bytes=room, max_wait_ms=500)
        )
        assert [each.base_offset for each in found] == [offset - 1 + 2 * n for n in range(count)]
    assert [int(each.value) for each in await consume(scenario)] == [n // 2 for n in range(20, 80)]
    assert max(map(len, joined)) >= 8


@scenario_test(settings=PAGED)
async def test_run_with_a_lost_entry_returns_its_other_batches(scenario):
    await scenario.create("t")
    await produce(scenario, *map(batch, range(20)))
    lost = (await natively(scenario))[3].position.offset
    await restart(scenario)
    assert broker_of(scenario).state.topic("t").partitions[0].levels[1]
    lose(scenario, lost)
    assert [int(each.value) for each in await consume(scenario)] == [0, 1, 2, *range(4, 20)]


@scenario_test(settings=PAGED)
async def test_run_ends_at_an_open_transaction_and_lists_an_aborted_one(scenario, joined):
    first, second = await started(scenario, "first", 2), await started(scenario, "second", 2)
    await first.write(0, b"kept")
    await first.end(commits=True)
    for _ in range(3):
        await first.write(0, b"early")
    for _ in range(20):
        await second.write(0, b"aborted")
    await first.end(commits=True)
    assert broker_of(scenario).state.topic(TOPIC).partitions[0].levels[1]
    expected = {0: b"kept", 2: b"early", 3: b"early", 4: b"early"}
    assert await consumed(scenario) == expected
    assert range(3) in joined
    await second.end(commits=False)
    assert await consumed(scenario) == expected


@pytest.mark.parametrize(("partitions", "size"), [(2, 1500), (4, 400)])
@scenario_test(settings=PAGED)
async def test_runs_and_pages_do_not_evict_each_other_in_a_small_cache(
    scenario, monkeypatch, partitions, size
):
    monkeypatch.setattr(read_cache, "CACHE_BYTES", 10_000)
    await scenario.create("t", partitions)
    for number in range(partitions):
        await produce(scenario, *[batch("x" * size)] * 20, partition=number)
    await restart(scenario)
    offsets = dict.fromkeys(range(partitions), 0)
    async with asyncio.timeout(3):
        while min(offsets.values()) < 20:
            for answer in await fetch_all(scenario, offsets):
                offsets[answer.partition_index] += len(batches_in(answer))
