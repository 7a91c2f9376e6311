"""Test helper: a full disk in a simulated cluster."""

import asyncio
from contextlib import suppress

from corfu.errors import AppendError


async def fill_disk(scenario, log):
    """Fill the disk of the chain's tail unit."""
    for _ in range(20):
        await log.append(bytes(20_000))
    await asyncio.sleep(3)
    disk = scenario.units[-1].disk
    disk.capacity_bytes = disk.used_bytes
    with suppress(AppendError):
        while True:
            await log.append(bytes(20_000), timeout=0.5)
    with suppress(AppendError):
        while True:
            await log.append(b"", timeout=0.5)
