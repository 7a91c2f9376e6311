"""An archive whose files are placed on its archivers."""

import dataclasses
from collections import Counter
from functools import partial

from msgspec.structs import replace

from corfu.admin.admin_client import AdminClient
from corfu.admin.archive_status import read_archive
from corfu.admin.placement import (
    start_placement,
    wait_until_placed,
)
from corfu.health.checks import checked
from tests.sim.archive.cluster import archive_test, read
from tests.sim.gateways import OPTIONS

SMALL_FILES = {"file_bytes": 1000, "block_bytes": 1000, "cut_s": 1}
GRACE_S = 20
SHAPE = {"archiver": SMALL_FILES, "sequencer": replace(OPTIONS.sequencer, archiver_grace_s=GRACE_S)}
placed_test = partial(archive_test, **SHAPE)


async def write(scenario, log, count):
    for n in range(count):
        await log.stream("a").append(scenario.rng.randbytes(1000), key=f"k{n}")
    return await read(log, "a")


async def placed_archive(scenario, count=12):
    """Return an admin's log, and the evicted records of an archive whose files are placed."""
    log = await scenario.archive_on()
    await start_placement(log, 10)
    await wait_until_placed(log, 10)
    records = await write(scenario, log, count)
    await scenario.run_archive(log)
    return log, records


def shares(scenario):
    return [set(scenario.data_files(n)) for n in range(len(scenario.archivers))]


def copy_counts(of):
    return set(Counter(name for share in of for name in share).values())


def copies_of(host):
    return host.process.archive.copies


async def read_through(log, host, **options):
    log.archive._in_order_of_preference = lambda: [host.address]
    return [record async for record in log.stream("a").scan(0, **options)]


async def health_of(scenario, log):
    client = AdminClient(log.endpoint)
    health = await client.health(str(scenario.replicas[0].address), 2.0)
    return checked(dataclasses.replace(health, archive=await read_archive(client, health)))
