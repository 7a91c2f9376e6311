"""Which conditional appends use the fast path, and how Python continues the others."""

from __future__ import annotations

import asyncio

import pytest

from corfu.errors import ChangedError, NotAppendedError
from corfu.fastpath import native
from corfu.tools.lab.sim.machine.network import NetworkSettings
from tests.sim.filtered_reads import run

pytestmark = pytest.mark.skipif(native() is None, reason="needs the fast path")

NEAR = NetworkSettings(delay_s_max=50e-6)
LOST = NetworkSettings(loss=1.0)


async def open_orders(world, log):
    """Return a stream, after an append that has made the leader and the units known."""
    await asyncio.sleep(1)
    world.network.settings = NEAR
    orders = log.stream("orders")
    await orders.create()
    await orders.append(b"first", key="other", unchanged_since=await log.tail())
    return orders


def slow_entries(log):
    return log.internals.backend.appender.appends.entries_slow_path


async def data_of(log):
    return [record.data async for record in log.scan(streams=["orders"])]


@pytest.mark.more
@pytest.mark.rule("log-decides")
def test_only_a_refused_append_leaves_the_fast_path():
    async def steps(world, writer, _reader):
        orders, seen = await open_orders(world, writer), await writer.tail()
        before = slow_entries(writer)
        await orders.append(b"granted", key="a", unchanged_since=seen)
        assert slow_entries(writer) == before
        with pytest.raises(ChangedError):
            await orders.append(b"refused", key="a", unchanged_since=seen)
        assert await data_of(writer) == [b"first", b"granted"]

    run(steps, native_share=1.0, spread_share=0.0)


@pytest.mark.more
@pytest.mark.rule("every-token-checked")
@pytest.mark.parametrize("has_conflict", [False, True])
def test_lost_request_is_repeated_with_its_condition(has_conflict):
    async def steps(world, writer, other):
        orders, seen = await open_orders(world, writer), await writer.tail()
        if has_conflict:
            await other.stream("orders").append(b"earlier", key="a")
        world.network.settings = LOST
        appending = asyncio.create_task(orders.append(b"own", key="a", unchanged_since=seen))
        await asyncio.sleep(0.001)
        assert writer.internals.backend.appender.fast_path.load.entries == 1
        world.network.settings = NEAR
        (result,) = await asyncio.gather(appending, return_exceptions=True)
        assert isinstance(result, ChangedError) == has_conflict
        assert await data_of(writer) == [b"first", b"earlier" if has_conflict else b"own"]

    run(steps, native_share=1.0, spread_share=0.0)


@pytest.mark.more
def test_append_without_a_token_by_its_deadline_is_not_appended():
    async def steps(world, writer, _reader):
        orders, seen = await open_orders(world, writer), await writer.tail()
        world.network.settings = LOST
        with pytest.raises(NotAppendedError):
            await orders.append(b"late", key="a", unchanged_since=seen, timeout=0.005)
        world.network.settings = NEAR
        await asyncio.sleep(2)
        assert await data_of(writer) == [b"first"]

    run(steps, native_share=1.0, spread_share=0.0)


@pytest.mark.more
def test_long_entry_uses_the_fast_path():
    async def steps(world, _writer, _reader):
        log, _ = world.open_client(ordered=False)
        async with await log.open():
            orders = await open_orders(world, log)
            before = slow_entries(log)
            await orders.append(bytes(100_000), key="a", unchanged_since=await log.tail())
            assert slow_entries(log) == before

    run(steps, native_share=1.0, spread_share=0.0)
