"""The faults of the status matrix. Each lasts for a block, at whose end an operator repairs it."""

from contextlib import asynccontextmanager
from functools import partial

from corfu.tools.lab.sim.machine.network import PathFault

_CLOCK_STEP_S = 86_400.0


def _sockets(cluster, machine):
    """Return the cluster and the address of each of a machine's sockets. A mirror has two."""
    return getattr(machine, "sockets", [(cluster, machine.address)])


@asynccontextmanager
async def killed(_cluster, machine):
    machine.kill()
    yield
    machine.start()


@asynccontextmanager
async def frozen(_cluster, machine):
    machine.pause()
    yield
    machine.resume()


@asynccontextmanager
async def cut_off(cluster, machine, *, peers=None, **directions):
    """Drop its datagrams. `peers` names a list of the cluster's hosts; by default, all others."""
    addresses = peers and [host.address for host in getattr(cluster, peers)]
    for world, address in (sockets := _sockets(cluster, machine)):
        if peers is None or world is cluster:
            world.network.path_faults.append(PathFault([address], addresses, **directions))
    yield
    for world, _ in sockets:
        world.network.heal()


@asynccontextmanager
async def port_blocked(_cluster, machine):
    machine.is_port_blocked = True
    for connection in list(getattr(machine, "connections", ())):
        connection.close()
    yield
    machine.is_port_blocked = False


@asynccontextmanager
async def disk_hung(cluster, machine):
    if machine in cluster.services["backup"]:
        cluster.store.responds.clear()
        yield
        cluster.store.responds.set()
    else:
        machine.hang_disk()
        yield
        machine.heal()


@asynccontextmanager
async def disk_full(cluster, machine):
    if machine in cluster.services["backup"]:
        cluster.store.is_full = True
        yield
        cluster.store.is_full = False
    else:
        machine.disk.capacity_bytes = 0  # Another program takes all space that becomes free.
        yield
        machine.heal()


@asynccontextmanager
async def disk_removed(cluster, machine):
    if machine in cluster.services["backup"]:
        cluster.store.is_removed = True
        cluster.store.objects.clear()
        yield
        cluster.store.is_removed = False
    else:
        machine.remove_folder()
        yield
        await cluster.replace_folder(machine)
        machine.start()


@asynccontextmanager
async def clock_stepped(cluster, machine, seconds):
    for world, address in (sockets := _sockets(cluster, machine)):
        world.clock_errors[address] = seconds
    yield
    for world, address in sockets:
        del world.clock_errors[address]


FAULTS = {
    "killed": killed,
    "frozen": frozen,
    "sends_nothing": partial(cut_off, inbound=False),
    "receives_nothing": partial(cut_off, outbound=False),
    "without_units": partial(cut_off, peers="units"),
    "without_archivers": partial(cut_off, peers="archivers"),
    "port_blocked": port_blocked,
    "disk_hung": disk_hung,
    "disk_full": disk_full,
    "disk_removed": disk_removed,
    "clock_forwards": partial(clock_stepped, seconds=_CLOCK_STEP_S),
    "clock_backwards": partial(clock_stepped, seconds=-_CLOCK_STEP_S),
}
