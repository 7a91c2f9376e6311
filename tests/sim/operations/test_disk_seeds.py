"""Seeds in which the disks of a default cluster fill, and its operator follows the runbook."""

import asyncio
import random
from contextlib import suppress

import pytest

from corfu.errors import AppendError, UnavailableError
from corfu.types import SyncMode
from tests.sim.shared_disks import SharedDisks
from tests.size import sized

pytestmark = [pytest.mark.more, pytest.mark.rule("space-in-order")]

RECORD_BYTES = 30_000
FAST_S = 0.001

ORDERS_SHARE_MAX = 0.35
"""With more of a disk, the orders alone would fill what the reserves and other files leave."""

SMALL_DISK_BYTES, SMALL_DISK_ORDERS_SHARE_MAX = 4 << 20, 0.30
"""The limit on small disks, if other files also take the space that a full unit has left free.

Those files take up to 16 %, the archiver's reserve 17 %, the journals 19 % and the resumed appends
5 %, and the unit again leaves 12.5 % free.
"""


class Incident:
    def __init__(self, world, log):
        self.world, self.log = world, log
        self.rng = random.Random(world.seed)
        self.orders = {}
        self.orders_share_max = ORDERS_SHARE_MAX
        self.order_share = self.rng.choice((0.05, 0.15, 0.3))

    async def append(self, stream, wait_s):
        data = self.rng.randbytes(RECORD_BYTES)
        position = await self.log.stream(stream).append(data, timeout=wait_s)
        if stream == "orders":
            self.orders[position] = data

    async def append_mixed(self, size):
        for _ in range(size // RECORD_BYTES):
            has_room = (
                len(self.orders) * RECORD_BYTES < self.orders_share_max * self.world.disk_bytes
            )
            is_order = self.rng.random() < self.order_share and has_room
            await self.append("orders" if is_order else "clicks", 5)

    async def fill(self):
        """Fill the disks with the log, with other files, or with both."""
        rng, machines, disk_bytes = self.rng, self.world.shared, self.world.disk_bytes
        if disk_bytes == SMALL_DISK_BYTES:
            self.orders_share_max = SMALL_DISK_ORDERS_SHARE_MAX
        # The archive must take these records before it can free any space.
        for _ in range(disk_bytes * rng.choice((0, 6, 30)) // 100 // RECORD_BYTES):
            await self.append("orders", 5)
        if rng.random() < 0.3:
            await self.log.archive.activate(self.world.deadline())
        with suppress(AppendError):
            await self.append_mixed(disk_bytes * rng.choice((55, 100)) // 100)
        await asyncio.sleep(rng.uniform(0, 2))
        for machine in rng.sample(machines, rng.choice((0, 1, 3))):
            machine.fill()
        with pytest.raises(AppendError, match="full"):
            await self.append_mixed(disk_bytes)

    async def restart_some(self):
        rng, machines = self.rng, self.world.shared
        if rng.random() < 0.5:
            cuts_power = self.world.options.sync is SyncMode.ALWAYS and self.world.seed % 3 == 0
            await asyncio.gather(*(each.restart(rng, cuts_power=cuts_power) for each in machines))
        else:
            machine = rng.choice(machines)
            await machine.restart(rng, rng.sample(machine.hosts, rng.randint(1, 3)))
        await asyncio.sleep(rng.uniform(0, 3))

    async def check_orders(self):
        if not self.orders:
            return
        scan = self.log.stream("orders").scan(timeout=120)
        found = {record.position: record.data async for record in scan}
        assert found.items() >= self.orders.items()

    async def free_space(self):
        """Run the runbook's command, and repeat it while the cluster does not answer."""
        clicks, drops = self.log.stream("clicks"), self.rng.random() < 0.5
        while True:
            with suppress(UnavailableError):
                await (clicks.delete(timeout=30) if drops else clicks.retain(size=1, timeout=30))
                return

    async def appends_resume(self):
        appended = 0
        while appended * RECORD_BYTES < self.world.disk_bytes // 20:
            try:
                await self.append("orders", 20)
                appended += 1
            except AppendError:
                await asyncio.sleep(2)

    async def copies_return(self):
        """Wait until each unit that was dropped meanwhile has all entries again."""
        while True:
            for leader in self.world.leaders():
                state = leader.process.core.state
                if {len(chain) for chain in state.active.chains_from(state.trim_mark)} == {3}:
                    return
            await asyncio.sleep(1)


async def run_incident(world):
    incident = Incident(world, await world.log())
    rng = incident.rng
    await asyncio.sleep(2)
    await incident.fill()
    for _ in range(rng.randint(0, 4)):
        await incident.restart_some()
    async with asyncio.timeout(300):
        if rng.random() < 0.3:
            world.set_sync_time(rng.choice((0.4, 2.0)))
            world.loop.call_later(rng.uniform(20, 70), world.set_sync_time, FAST_S)
            await incident.restart_some()
        await incident.check_orders()
        await incident.free_space()
        for _ in range(rng.randint(0, 2)):
            await incident.restart_some()
        await incident.appends_resume()
        await incident.copies_return()
        await incident.check_orders()
    world.check()


@pytest.mark.parametrize("seed", range(sized(2, 10, 300)))
def test_operator_gets_appends_back_and_keeps_the_other_stream(seed):
    SharedDisks(seed).play(run_incident)


def test_appends_resume_on_small_disks_with_the_most_orders_and_other_files():
    SharedDisks(3208).play(run_incident)


def test_writer_that_retries_does_not_take_the_space_that_evictions_free():
    SharedDisks(1121).play(run_incident)


@pytest.mark.parametrize("is_filled_by_log", [False, True])
def test_unit_that_is_dropped_with_a_full_disk_returns_after_a_deletion(is_filled_by_log):
    async def body(world):
        incident = Incident(world, await world.log())
        await asyncio.sleep(2)
        with suppress(AppendError):
            await incident.append_mixed(world.disk_bytes // (1 if is_filled_by_log else 2))
        for machine in () if is_filled_by_log else world.shared:
            machine.fill()
        world.units[1].kill()
        await asyncio.sleep(4)
        world.units[1].start()
        await asyncio.sleep(3)
        async with asyncio.timeout(90):
            await incident.free_space()
            await incident.appends_resume()
            await incident.copies_return()
        await incident.check_orders()

    SharedDisks(1).play(body)


@pytest.mark.parametrize(
    "seed",
    [2, 5],
    ids=["small disks", "large disks"],
)
def test_deletion_frees_space_behind_the_older_records_of_another_stream(seed):
    async def body(world):
        incident = Incident(world, await world.log())
        await asyncio.sleep(2)
        for incident.order_share in (1, 0):
            with suppress(AppendError):
                await incident.append_mixed(world.disk_bytes * 2 // 5)
        for machine in world.shared:
            machine.fill()
        async with asyncio.timeout(120):
            await incident.free_space()
            await incident.appends_resume()
        await incident.check_orders()

    SharedDisks(seed).play(body)
