"""Test helpers: runs a simulated cluster, and waits for and inspects its leader."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import closing
from typing import Any

from corfu.client.log_client import LogClient
from corfu.sequencer.process import ReplicaProcess
from corfu.sequencer.replica import ReplicaCore
from corfu.tools.lab.sim.options import Options
from corfu.tools.lab.sim.world import Host, World
from corfu.types import Epoch


def run_world(world: World, steps: Callable[[World], Coroutine[Any, Any, None]]) -> None:
    """Start a cluster and run `steps` on it. Any failure in the cluster fails the test."""
    with closing(world.loop):
        world.start()
        world.loop.run(steps(world))
        world.check()


def in_world(
    steps: Callable[[World], Coroutine[Any, Any, None]],
    *,
    chains: int = 1,
    units_per_chain: int = 2,
    seed: int = 1,
    window_offsets_min: int = 32,
) -> None:
    options = Options(
        chains=chains, units_per_chain=units_per_chain, window_offsets_min=window_offsets_min
    )
    run_world(World(seed, options), steps)


def core(host: Host) -> ReplicaCore:
    process = host.process
    assert isinstance(process, ReplicaProcess)
    return process.core


async def until(condition: Callable[[], bool], seconds: float = 10.0) -> None:
    async with asyncio.timeout(seconds):
        while not condition():  # noqa: ASYNC110 - virtual time: a poll costs nothing
            await asyncio.sleep(0.01)


def granting(world: World) -> Host | None:
    found = [h for h in world.replicas if h.running and core(h).tail is not None]
    return max(found, key=lambda host: core(host).ballot) if found else None


async def leader(world: World) -> Host:
    await until(lambda: granting(world) is not None)
    host = granting(world)
    assert host is not None
    return host


def epoch(world: World) -> Epoch:
    return max(core(host).state.active.epoch for host in world.replicas if host.running)


async def client(world: World) -> tuple[LogClient, Callable[..., asyncio.Task[Any]]]:
    """Return a client, and a function that runs its calls inside its simulated process."""
    log, _, group = world.client()

    def call(coroutine: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        return group.run(asyncio.ensure_future, coroutine)

    await call(log.open())
    return log, call


def logged(host: Host, text: str) -> bool:
    return any(text in line for line in host.log)
