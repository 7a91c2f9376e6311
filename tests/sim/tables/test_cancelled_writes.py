"""A write that was cancelled or has timed out never follows its caller's next write."""

import asyncio
import contextlib

import pytest

from corfu.errors import AppendError
from tests.sim.archive.cluster import archive_test
from tests.sim.stalls import append, stalls_test

pytestmark = pytest.mark.more


async def update(tx, table, data):
    await tx.get(table, "read")
    tx.put(table, "k", data)


WRITES = {
    "append": lambda log, data: log.stream("s").append(data),
    "append_many": lambda log, data: log.stream("s").append_many([data]),
    "large": lambda log, data: log.stream("s").append(data, headers={"h": bytes(70_000)}),
    "transact_append": lambda log, data: log.transact(lambda tx: tx.append("s", data)),
    "put": lambda log, data: log.table("s").put("k", data),
    "blind": lambda log, data: log.transact(lambda tx: tx.put(log.table("s"), "k", data)),
    "transact": lambda log, data: log.transact(update, log.table("s"), data),
}


@contextlib.contextmanager
def delaying(world, log, passed, delay_s):
    """Delay a client's datagrams, except the first few, until `delay_s` after the block."""
    network, own, sent = world.network, log.internals.backend.cluster.endpoint.address, []
    send = network._send

    def hold(source, target, data):
        if source == own:
            sent.append((source, target, data))
        if source != own or len(sent) <= passed:
            send(source, target, data)

    network._send = hold
    yield
    del network._send
    for each in sent[passed:]:
        world.loop.call_later(delay_s, send, *each)


async def cancel(call, after_s=0.004):
    with contextlib.suppress(TimeoutError, AppendError):
        async with asyncio.timeout(after_s):
            await call


async def check_order(log, last):
    await asyncio.sleep(0.3)
    numbers = [int(each.data) async for each in log.stream("s").scan()]
    assert numbers == sorted(set(numbers))
    assert {*range(0, last + 1, 2)} <= {*numbers}


@pytest.mark.rule("abandoned-takes-no-token")
@pytest.mark.parametrize("kind", WRITES)
@stalls_test()
async def test_cancelled_write_with_a_late_token_or_a_filled_offset_keeps_its_order(world, kind):
    log, other, write = await world.log(), await world.log(), WRITES[kind]
    await write(log, "0")
    for passed in range(3):
        with delaying(world, log, passed, 0.02):
            await cancel(write(log, str(2 * passed + 1)))
            await other.fill(await other.tail() - 1)
        await WRITES["append" if kind == "large" else kind](log, str(2 * passed + 2))
        await asyncio.sleep(0.1)
    await check_order(other, 6)


@pytest.mark.parametrize("kind", ["append", "put"])
@stalls_test()
async def test_write_that_is_cancelled_during_a_failover_is_dropped(world, kind):
    log, write = await world.log(), WRITES[kind]
    await write(log, "0")
    world.leader.kill()
    await cancel(write(log, "1"), 0.1)
    await write(log, "2")
    await asyncio.sleep(1)
    assert [each.data async for each in log.stream("s").scan()] == [b"0", b"2"]


@pytest.mark.rule("later-write-waits")
@pytest.mark.parametrize("kind", ["append", "put", "timeout"])
@stalls_test()
async def test_next_write_waits_for_a_relayed_write_that_was_given_up(world, kind):
    await world.start_writer(append)
    log, write = world.writer, WRITES.get(kind, WRITES["put"])
    await write(log, "0")
    world.stall()
    await asyncio.sleep(1)
    await world.finish()
    assert log.internals.backend.appender._sender.stalls.relays
    with delaying(world, log, 0, 0.015):
        # While an older request is in flight, the leader still accepts the late one.
        older = asyncio.ensure_future(log.table("rows").put("older", ""))
        await asyncio.sleep(0.0001)
        if kind == "timeout":
            await cancel(log.table("s").put("k", "1", timeout=0.001))
        else:
            await cancel(write(log, "1"), 0.008)
    await write(log, "2")
    await older
    await check_order(world.prompt, 2)


@stalls_test()
async def test_cancelled_drop_deletes_no_later_row(world):
    log = await world.log()
    for passed in range(9):
        await log.table("t").put("k", "old")
        with delaying(world, log, passed, 0.01):
            await cancel(log.table("t").drop(), 0.02)
        await log.table("t").put("k", "new")
        await asyncio.sleep(0.05)
        assert await log.table("t").get("k") == b"new"


@archive_test()
async def test_cancelled_policy_change_neither_replaces_nor_fails_the_next(scenario):
    log = await scenario.archive_on()
    stream, archive = log.stream("s"), log.internals.backend.archive
    await stream.create()
    for step in range(1, 30):
        await cancel(stream.retain(time=1000 + step), step / 10_000)
        await stream.retain(time=2000 + step)
        state = await archive.state_of(log.directory.known["s"], scenario.loop.time() + 5)
        assert state.policy.time_s == 2000 + step
