"""Iterators without a start yield what is appended after their call, and little else."""

import asyncio
import random
from itertools import count

import pytest

from corfu import UnknownStreamError
from corfu.cluster.features import OLDEST_VERSION
from corfu.messages import GetTailHistory
from corfu.tools.lab.sim.options import RELIABLE_NETWORK
from tests.keyed_reads import listed
from tests.sim.cluster import cluster_test, report_version

pytestmark = pytest.mark.rule("follow-starts-at-call")

reliable = cluster_test(network=RELIABLE_NETWORK, units_per_chain=2)


async def data_of(records):
    return [each.data for each in await listed(records)]


async def two_clients(world):
    """Return a writer, and a reader with its process. The stream has a record of the writer."""
    writer, (reader, _, process) = await world.log(), world.client()
    await process.create_task(reader.open(), "open")
    await writer.stream("s").append(b"old")
    return writer, reader, process


@reliable
async def test_every_kind_of_iterator_starts_at_its_call(world):
    writer, reader, _ = await two_clients(world)
    await writer.stream("s").append(b"old", key="k")
    await asyncio.sleep(0.01)
    stream, idle = reader.stream("s"), {"idle_timeout": 1}
    records = [reader.follow(**idle), stream.follow(**idle), stream.follow(key="k", **idle)]
    batches = [reader.follow_batches(**idle), stream.follow_batches(**idle)]
    tables = [reader.follow_arrow(**idle), stream.follow_arrow(**idle)]
    await writer.stream("s").append(b"new", key="k")
    await asyncio.sleep(60)
    for each in records:
        assert await data_of(each) == [b"new"]
    for each in batches:
        assert [record.data async for batch in each for record in batch] == [b"new"]
    for each in tables:
        assert [batch["data"].to_pylist() async for batch in each] == [[b"new"]]


@reliable
async def test_stream_must_exist_only_when_the_loop_begins(world):
    writer, reader, _ = await two_clients(world)
    created, missing = (reader.stream(name).follow(idle_timeout=1) for name in ("a", "b"))
    await writer.stream("a").append(b"first")
    assert await data_of(created) == [b"first"]
    with pytest.raises(UnknownStreamError):
        await anext(missing)


@reliable
async def test_follower_whose_loop_is_blocked_after_the_call_misses_nothing(world):
    writer, reader, process = await two_clients(world)
    await asyncio.sleep(2)
    await reader.stream("s").append(b"own")
    records = process.run(lambda: reader.stream("s").follow(idle_timeout=1))
    process.pause()
    await writer.stream("s").append(b"new")
    await asyncio.sleep(5)
    process.resume()
    assert await data_of(records) == [b"new"]


@pytest.mark.parametrize("is_before_call", [False, True])
@reliable
async def test_new_leader_knows_the_tail_before_its_term(world, is_before_call):
    writer, reader, _ = await two_clients(world)
    # The old offsets are closed within 3 s, and the followers learn that with the next heartbeat.
    await asyncio.sleep(3.3)
    if is_before_call:
        world.leader.kill()
    world.network.isolate(address := world.client_addresses[-1])
    records = reader.stream("s").follow(idle_timeout=30)
    await writer.stream("s").append(b"new")
    if not is_before_call:
        world.leader.kill()
    await writer.stream("s").append(b"newer")
    await asyncio.sleep(1)
    world.network.rejoin(address)
    assert await data_of(records) == [b"new", b"newer"]


@reliable
async def test_follower_waits_through_an_outage_longer_than_its_timeout(world):
    writer, reader, _ = await two_clients(world)
    await asyncio.sleep(30)
    world.network.isolate(address := world.client_addresses[-1])
    first = asyncio.ensure_future(anext(reader.follow()))
    await writer.append(b"new")
    await asyncio.sleep(70)
    world.network.rejoin(address)
    assert (await first).data == b"new"


@reliable
async def test_leader_of_the_previous_release_is_not_asked_for_its_history(world):
    for host in world.replicas:
        report_version(host, OLDEST_VERSION)
        host.process.core._handlers[GetTailHistory] = lambda *_: pytest.fail("unknown request")
    writer, reader, _ = await two_clients(world)
    await asyncio.sleep(12)
    records = reader.stream("s").follow(idle_timeout=1)
    await writer.stream("s").append(b"new")
    assert await data_of(records) == [b"new"]


@reliable
async def test_trim_before_the_call_does_not_fail_the_follower(world):
    writer, reader, _ = await two_clients(world)
    world.leader.kill()
    await writer.trim(await writer.tail())
    await asyncio.sleep(0.1)
    records = reader.follow(idle_timeout=5)
    await writer.append(b"new")
    assert await data_of(records) == [b"new"]


@reliable
async def test_watch_yields_the_changes_between_its_call_and_its_loop(world):
    writer, reader, _ = await two_clients(world)
    table = writer.table("t")
    for key, value in ("a0", "a1", "b1"):
        await table.put(key, value)
    await asyncio.sleep(0.01)
    changes = reader.table("t").watch(idle_timeout=1)
    await table.put("c", "2")
    await table.delete("c")
    await table.put("b", "2")
    await table.put("b", "3")
    expected = [(b"a", b"1"), (b"c", b"2"), (b"c", None), (b"b", b"2"), (b"b", b"3")]
    assert await listed(changes) == expected


@pytest.mark.more
@pytest.mark.parametrize("seed", range(2))
@cluster_test()
async def test_no_later_record_is_missed_with_loss_pauses_and_a_fast_clock(world, seed):
    rng, (writer, reader, process) = random.Random(seed), await two_clients(world)
    world.leader.set_clock(1.09)
    numbers, calls = count(), []

    async def append(times):
        for _ in range(times):
            await writer.stream("s").append(b"%d" % next(numbers))

    for turn in range(20):
        await append(rng.randrange(40))
        records = process.run(lambda: reader.stream("s").follow())
        calls.append((b"%d" % (first := next(numbers)), records))
        if rng.random() < 0.5:
            process.pause()
        await writer.stream("s").append(b"%d" % first)
        if turn == 15:
            world.leader.kill()
        await asyncio.sleep(rng.choice((0, 0.001, 2)))
        process.resume()
    stored = await data_of(writer.stream("s").scan())
    for first, records in calls:
        found, expected = [], stored[stored.index(first) :]
        while stored[-1] not in found:
            found.append((await anext(records)).data)
        await records.aclose()
        assert found[-len(expected) :] == expected
