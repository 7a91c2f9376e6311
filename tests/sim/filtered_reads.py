"""Test helpers: runs a test of filtered reads in a simulated cluster."""

from __future__ import annotations

from corfu.tools.lab.sim.options import Options
from corfu.tools.lab.sim.world import World
from tests.sim.harness import play


def run(steps, seed=7, **options):
    """Run `steps(world, writer, reader)`."""
    world = World(seed, Options(**{"units_per_chain": 2, **options}))

    async def opened():
        async with world.client()[0] as writer, world.client()[0] as reader:
            await steps(world, await writer.open(), await reader.open())

    play(world, opened())
