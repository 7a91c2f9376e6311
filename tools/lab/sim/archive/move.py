"""An operator who moves the archive from its folders to an object store during faults."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from contextlib import suppress
from dataclasses import replace

from corfu.admin.move import set_move, wait_until_moved
from corfu.errors import UnavailableError, UsageError
from corfu.tools.lab.sim.fault.client_processes import open_log
from corfu.tools.lab.sim.machine.object_store import STORE_URL
from corfu.tools.lab.sim.machine.randomness import generator
from corfu.tools.lab.sim.options import STORE_KINDS, Options
from corfu.tools.lab.sim.world import World

from .files import ArchiveFiles

_SHARE = 0.3
_TIMEOUT_S = 3.0


def with_some_archive_moves(options: Options, seed: int) -> Options:
    """Move the archive in some of the seeds that begin with folders."""
    is_drawn = generator("archive moves", seed).random() < _SHARE
    if not options.archivers or options.object_store or not is_drawn:
        return options
    kinds = (*options.archive_kinds, *STORE_KINDS)
    return replace(options, archive_moves=True, archive_kinds=kinds)


async def move_archive(world: World, files: ArchiveFiles, earlier: Awaitable[None] | None) -> None:
    """Move the archive after the `earlier` changes. The move may first be cancelled once."""
    rng = generator("archive move", world.seed)
    await (earlier or asyncio.sleep(rng.uniform(0, world.options.seconds)))
    cancels = rng.random() < 0.3
    while files.store is None:
        # A disaster ends a client, so each attempt has its own.
        with suppress(UnavailableError, UsageError, TimeoutError):
            async with asyncio.timeout(4 * _TIMEOUT_S), await open_log(world) as log:
                await set_move(log, STORE_URL, log.endpoint.now() + _TIMEOUT_S)
                if cancels:
                    cancels = False
                    await asyncio.sleep(rng.uniform(0, 1))
                    await set_move(log, "", log.endpoint.now() + _TIMEOUT_S)
                await wait_until_moved(log, STORE_URL, _TIMEOUT_S, lambda _: None)
        await asyncio.sleep(0.3)
    world.count("archive moved")
