"""Test helpers: temporary failures of a simulated cluster with keys, and requests during them."""

import asyncio
from contextlib import suppress
from functools import partial

import pytest
from msgspec.structs import replace

from corfu.errors import AppendError
from corfu.messages import DeleteStream, SetStreamPolicy, StreamPolicy
from tests.sim.kinesis.site import kinesis_test

OUTAGE_S = 28
DELAYS_S = (0, 7, 14)
"""Requests start at these times of an outage: before and after leases and rights expire."""

outage_test = partial(kinesis_test, archivers=1, keys="on", unit_journal_bytes=256 << 10)


def _kill(host):
    host.kill()
    return host.start


async def no_leader(scenario, log):
    return _kill(scenario.replicas[0])


async def no_unit(scenario, log):
    return _kill(scenario.units[0])


async def no_archiver(scenario, log):
    await scenario.run_archive(log)
    return _kill(scenario.archivers[0])


async def unknown_outcomes(scenario, log):
    """The unit stores what it receives, but no client gets its replies."""
    scenario.network.block([scenario.units[0].address], scenario.client_addresses)
    return scenario.network.heal


async def full_disk(scenario, log):
    scenario.archivers[0].pause()
    disk = scenario.units[0].disk
    capacity_bytes, disk.capacity_bytes = disk.capacity_bytes, disk.used_bytes
    for size in (20_000, 0):
        with suppress(AppendError):
            while True:
                await log.append(bytes(size), timeout=0.5)

    def end():
        disk.capacity_bytes = capacity_bytes
        scenario.archivers[0].resume()

    return end


OUTAGES = [
    no_leader,
    unknown_outcomes,
    full_disk,
    *(pytest.param(each, marks=pytest.mark.long) for each in (no_unit, no_archiver)),
]
"""Each begins a failure, and returns the function that ends it."""


async def results_during(end_outage, requests, outage_s=OUTAGE_S):
    """Await `{(name, delay_s): coroutine}`, each after its delay. Return the results by key."""

    async def later(delay_s, request):
        await asyncio.sleep(delay_s)
        return await request

    results = asyncio.gather(*(later(key[1], each) for key, each in requests.items()))
    await asyncio.sleep(outage_s)
    end_outage()
    return dict(zip(requests, await asyncio.wait_for(results, 60), strict=True))


def lose_next_policy_change(log):
    """Let another change of the same stream overtake a client's next change of a policy."""

    async def ask(message, *arguments, **options):
        if (change := getattr(message, "change", None)) is not None:
            del log.directory.ask
            other = replace(change, policy=StreamPolicy(False, 987_600), start=0, hides=False)
            as_admin = isinstance(message, SetStreamPolicy | DeleteStream)
            await log.archive.change_stream(other, log.internals.deadline(None), as_admin=as_admin)
        return await original(message, *arguments, **options)

    original, log.directory.ask = log.directory.ask, ask
