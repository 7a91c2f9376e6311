"""The examples of event sourcing and of a state machine, and their checkers with planted bugs."""

import asyncio
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest

import corfu
from examples import event_sourcing, state_machine
from examples.event_sourcing import Event, Orders
from examples.state_machine import Replica
from tests.example_workloads import (
    PLACED,
    ObservedReplica,
    check_counter,
    check_orders,
    of_kind,
    run_counter,
    run_orders,
)
from tests.sim.archive.cluster import archive_test, read

FIRST, SECOND = (Event("paid", command, PLACED.cents) for command in ("first", "second"))
more = pytest.mark.more


@pytest.mark.parametrize("example", [event_sourcing, state_machine])
def test_example_has_under_100_lines(example):
    assert len(Path(example.__file__).read_text().splitlines()) < 100


async def opened(scenario, kind, *args):
    service = kind(await scenario.log(), *args)
    await asyncio.sleep(2)
    await service.open()
    return service


async def pass_retention(scenario):
    log = await scenario.log()
    await asyncio.sleep(2)
    await log.stream("expiring").append(b"record")
    await log.directory.set_retention(1, 0, scenario.deadline())
    for _ in range(30):
        await asyncio.sleep(10)
        if not await read(log, "expiring"):
            return
    pytest.fail("the retention has deleted nothing")


@more
@archive_test(idle_archive=True)
async def test_orders_outlast_the_retention_of_the_log(scenario):
    await pass_retention(scenario)
    orders = await opened(scenario, Orders)
    for _ in range(2):
        results = [await orders.execute("1", each) for each in (PLACED, FIRST, SECOND)]
        assert results == [True, True, False]
        await pass_retention(scenario)
        orders = await opened(scenario, Orders)
    assert len(await read(orders.log, "order-events")) == 2
    await orders.log.trim(corfu.LATEST, timeout=60)
    assert len(await read(orders.log, "order-events")) == 2
    await orders.log.trim(corfu.LATEST, force=True, timeout=60)
    await orders.open()
    with pytest.raises(corfu.TrimmedError):
        await orders.execute("1", PLACED)


@pytest.mark.more
@archive_test(idle_archive=True)
async def test_order_refuses_commands_during_and_after_its_erasure(scenario):
    orders = await opened(scenario, Orders)
    assert not await orders.execute("1", FIRST)
    assert all([await orders.execute("1", each) for each in (PLACED, FIRST)])
    erasing = asyncio.create_task(orders.erase("1"))
    while not erasing.done():
        await asyncio.sleep(0.2)
        await orders.execute("1", PLACED)
        assert not await orders.execute("1", SECOND)
    await erasing
    assert not any([await orders.execute("1", each) for each in (PLACED, FIRST, SECOND)])
    assert await check_orders(orders.log, [["erased", "1"]]) == []
    await orders.log.purge(timeout=60)
    assert PLACED.address.encode() not in scenario.stored_bytes()


@more
@archive_test(idle_archive=True)
async def test_counter_outlasts_retention_and_reports_deleted_commands(scenario):
    await pass_retention(scenario)
    leader = await opened(scenario, Replica)
    await leader.tick()
    assert await leader.add(1) == 1
    await leader.snapshot()
    assert await leader.add(2) == 3
    await pass_retention(scenario)
    follower = await opened(scenario, Replica)
    assert ((await follower.read()).total, await follower.add(1)) == (3, None)
    await leader.log.trim(corfu.LATEST, timeout=60)
    assert (await Replica(await scenario.log()).read()).total == 3
    await leader.commands.trim(corfu.LATEST, force=True, timeout=60)
    with pytest.raises(corfu.TrimmedError):
        await Replica(await scenario.log()).read()


async def run_for(seconds, workloads):
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(asyncio.gather(*workloads), seconds)
    await asyncio.sleep(1)


def expecting(violation):
    return pytest.raises(AssertionError, match=violation) if violation else nullcontext()


class OrdersWithoutCondition(Orders):
    def __init__(self, log):
        super().__init__(log)
        log.transact = partial(log.transact, self._call)

    def _call(self, tx, decide):
        async def scan(stream, key):
            return [each async for each in stream.scan(key=key)]

        return decide(SimpleNamespace(scan=scan, append=tx.append))


class OrdersWithoutLastEvent(Orders):
    async def erase(self, order):
        await self.events.erase_key(order, timeout=60)


@more
@pytest.mark.parametrize(
    ("kind", "violation"),
    [
        (Orders, None),
        (OrdersWithoutCondition, "paid twice"),
        (OrdersWithoutLastEvent, "paid twice"),
    ],
)
@archive_test(idle_archive=True)
async def test_checker_of_orders_finds_only_planted_bugs(scenario, kind, violation):
    services, seen = [await opened(scenario, kind) for _ in range(3)], []
    await run_for(10, [run_orders(each, n, seen.append) for n, each in enumerate(services)])
    assert of_kind(seen, "erased")
    with expecting(violation):
        rows = await check_orders(log := services[0].log, seen)
        for name in ("unpaid", "rebuilt"):
            await services[0].project(name, idle_timeout=3)
            assert await log.table(name).items() == rows


class UnfencedReplica(ObservedReplica):
    def __init__(self, log, report):
        super().__init__(log, report)
        append = self.commands.append

        def append_additions_always(command, unchanged_since):
            return append(command, unchanged_since=None if b",1]" in command else unchanged_since)

        self.commands.append = append_additions_always


class StaleReplica(ObservedReplica):
    async def read(self):
        earlier, state = self.state, await super().read()
        return state if state.leader == self.id else earlier


@more
@pytest.mark.parametrize(
    ("kind", "violation"),
    [(ObservedReplica, None), (UnfencedReplica, "not fenced"), (StaleReplica, "not linearizable")],
)
@archive_test(idle_archive=True)
async def test_checker_of_the_counter_finds_only_planted_bugs(scenario, kind, violation):
    seen = []
    first, second = [await opened(scenario, kind, seen.append) for _ in range(2)]

    async def take_over():
        await second.read()
        await second.tick(0)

    await first.tick()
    first.pause = take_over
    await first.add(1)
    await run_for(10, [run_counter(each, seen.append) for each in (first, second)])
    await first.read()
    assert of_kind(seen, "added")
    with expecting(violation):
        check_counter(seen)
