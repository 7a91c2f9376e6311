"""Groups, queues, tables and conditions do not wait for a writer of another stream or table."""

import asyncio
import itertools
from datetime import UTC, datetime

import pytest

import corfu
from corfu.errors import ChangedError
from tests.sim.archive.cluster import archive_test
from tests.sim.held_offsets import FAULTS, check_not_delayed, hold_offset

pytestmark = pytest.mark.more


def now_of(log):
    return datetime.fromtimestamp(log.internals.wall_us() / 1e6, UTC)


@FAULTS
@pytest.mark.parametrize("method", ["run", "batches", "process", "queue"])
@archive_test(archivers=0)
async def test_delivery_to_a_member_or_worker_is_not_delayed(world, fault, method):
    log, writer, received = await world.log(), await world.log(), asyncio.Queue()
    await writer.stream("mine").create()
    changes = writer.table("counts").watch()

    async def count(tx, _record):
        tx.put(log.table("counts"), "n", await tx.get(log.table("counts"), "n", b"") + b"x")

    async def consume():
        async with (log.queue if method == "queue" else log.group)("g", streams=["mine"]) as member:
            if method == "run":
                await member.run(received.put)
            elif method == "process":
                await member.process(count)
            else:
                async for each in member if method == "queue" else member.batches(wait=0):
                    received.put_nowait(each.ack() if method == "queue" else each)

    async def deliver():
        await writer.stream("mine").append(b"x")
        await (anext(changes) if method == "process" else received.get())

    consumer = asyncio.create_task(consume())
    await check_not_delayed(world, fault, deliver)
    assert not consumer.done()


@FAULTS
@pytest.mark.parametrize("start", ["latest", "time"])
@pytest.mark.parametrize("kind", ["group", "queue"])
@archive_test(archivers=0)
async def test_joining_acknowledging_and_leaving_are_not_delayed(world, fault, kind, start):
    log, names = await world.log(), map(str, itertools.count())
    await log.stream("mine").create()

    async def join():
        place = now_of(log) if start == "time" else corfu.LATEST
        async with getattr(log, kind)(next(names), streams=["mine"], start=place) as member:
            position = await log.stream("mine").append(b"x")
            async for each in member:
                assert each.position == position
                if kind == "queue":
                    each.ack()
                break

    await check_not_delayed(world, fault, join)


@FAULTS
@pytest.mark.parametrize("method", ["get", "load", "transact", "watch", "unchanged_since"])
@archive_test(archivers=0)
async def test_table_or_condition_is_not_delayed_by_another_table(world, fault, method):
    log, writer, values = await world.log(), await world.log(), map(str, itertools.count())
    table, orders = log.table("mine"), log.stream("orders")
    changes = table.watch()

    async def copy(tx):
        tx.put(table, "copy", value := await tx.get(table, "k"))
        return value

    async def use():
        value = next(values).encode()
        await writer.table("mine").put("k", value)
        if method == "unchanged_since":
            await orders.append(b"x", key=value, unchanged_since=0)
            with pytest.raises(ChangedError):
                await orders.append(b"x", key=value, unchanged_since=0)
        elif method == "watch":
            assert (await anext(changes)).value == value
        elif method == "transact":
            assert await log.transact(copy) == value
        else:
            reader = log if method == "get" else await world.log()
            assert await reader.table("mine").get("k") == value

    await check_not_delayed(world, fault, use, is_table=True)


@archive_test(archivers=0)
async def test_table_that_is_loaded_later_has_the_row_at_an_offset_that_was_passed(world):
    log = await world.log()
    await log.table("mine").put("k", b"x")
    await hold_offset(world, "stalled", "other", is_table=True)
    await log.table("mine").get("k")
    assert await log.table("other").get("k") == b"held"


@archive_test(archivers=0)
async def test_seek_in_a_stream_finds_each_record_among_closed_recent_and_held_offsets(world):
    log, times = await world.log(), []
    for number in range(24):
        await asyncio.sleep(20 if number == 12 else 0.001)
        times.append(log.internals.wall_us())
        for name in ["mine", *["other"] * (number % 3)]:
            await log.stream(name).append(b"x")
    times.append(log.internals.wall_us())
    await hold_offset(world, "stalled", "mine")
    times.append(log.internals.wall_us() + 10**6)
    seek, streams = log.internals.scanner.seek_streams, [log.directory.known["mine"]]
    found = await asyncio.gather(*(seek(streams, time, world.deadline()) for time in times))
    offsets = [each.position.offset async for each in log.stream("mine").scan()]
    assert found == [*offsets, await log.tail()]
    assert offsets[11] < log.internals.backend.closed_until < offsets[20]
