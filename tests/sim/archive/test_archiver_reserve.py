"""Deletions on disks that fill before the archivers have written a file."""

import asyncio
import re
from contextlib import suppress

import pytest

from corfu.archiver.stores.store import RESERVE_NAME
from corfu.errors import AppendError, UnavailableError
from corfu.tools.cli.reports import room_checks
from tests.sim.archive.cluster import archive_test, read
from tests.sim.shared_disks import Machine, SharedDisks

pytestmark = [pytest.mark.more, pytest.mark.rule("space-in-order")]

RECORD_BYTES = 30_000


def small_disks():
    """Return a cluster whose disks correspond to 405 MiB."""
    world = SharedDisks(1)
    world.shared = [Machine(405 << 12, *machine.hosts) for machine in world.shared]
    return world


async def fill_without_archivers(world):
    """Fill the log with orders and then clicks. Return it, and the orders."""
    for host in world.archivers:
        host.kill()
        assert RESERVE_NAME not in host.disk.names()
    log = await world.log()
    for _ in range(11):
        await log.stream("orders").append(world.rng.randbytes(RECORD_BYTES))
    orders = await read(log, "orders")
    with suppress(AppendError):
        while True:
            await log.stream("clicks").append(world.rng.randbytes(RECORD_BYTES), timeout=5)
    return log, orders


async def start_archivers(world):
    for host in world.archivers:
        host.start()
    await asyncio.sleep(3)


async def check_recovery(log, orders):
    await asyncio.sleep(15)
    await log.append(bytes(RECORD_BYTES))
    assert await log.streams() == ["orders"]
    assert await read(log, "orders") == orders


def test_new_archivers_free_small_disks_that_the_log_has_filled():
    async def body(world):
        log, orders = await fill_without_archivers(world)
        await start_archivers(world)
        await log.stream("clicks").delete(timeout=30)
        await check_recovery(log, orders)

    small_disks().play(body)


def test_deletion_without_any_room_names_an_amount_with_which_it_continues(monkeypatch):
    monkeypatch.setattr(room_checks, "warn", (warnings := []).append)

    async def body(world):
        log, orders = await fill_without_archivers(world)
        for machine in world.shared:
            machine.fill()
        await asyncio.sleep(3)
        await room_checks.check_deletion_room(log)
        assert "the disk of the unit at" in warnings.pop()
        await start_archivers(world)
        await room_checks.check_deletion_room(log)
        with pytest.raises(UnavailableError, match="is stored") as raised:
            await log.stream("clicks").delete(timeout=10)
        [missing_kb] = re.findall(r"needs ([\d.]+) kB more free space", str(raised.value))
        assert f"has {missing_kb} kB more" in warnings.pop()
        for machine in world.shared:
            machine.foreign_bytes -= int(1000 * float(missing_kb))
        await asyncio.sleep(15)
        await check_recovery(log, orders)

    small_disks().play(body)


@archive_test(idle_archive=True)
async def test_deletion_works_after_a_large_disk_has_filled_at_once(scenario):
    machine = Machine(1 << 40, *scenario.archivers)
    log = await scenario.log()
    await log.stream("clicks").append(b"click")
    await asyncio.sleep(3)
    machine.fill()
    await log.stream("clicks").delete(timeout=30)
