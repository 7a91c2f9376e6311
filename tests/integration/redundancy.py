"""Who leads a cluster and how whole it is, for tests with real processes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from corfu.addresses import parse_addresses
from corfu.health import leader_of
from corfu.messages import StatusIs
from corfu.tools.cli.admin_client import ask_replicas
from corfu.tools.cli.local_cluster import LocalCluster
from corfu.tools.cli.processes import Process

WHOLE_S = 90.0
"""Longest wait for full redundancy: chains are merged 10 s after the last change at the soonest."""


async def status_of(
    cluster: LocalCluster, met: Callable[[StatusIs], bool] = lambda _: True
) -> StatusIs:
    """Wait for a leader whose status is as wanted."""
    last = None
    try:
        async with asyncio.timeout(WHOLE_S):
            while True:
                status = leader_of(await ask_replicas(parse_addresses(cluster.cluster), 0.5))
                if status is not None and met(status):
                    return status
                last = status or last
                await asyncio.sleep(0.05)
    except TimeoutError:
        raise AssertionError(f"not as wanted after {WHOLE_S:g} s: {last}") from None


async def leader_process(cluster: LocalCluster) -> Process:
    """Return the process of the replica that grants."""
    return cluster.process("sequencer", (await status_of(cluster)).replica)


async def whole(cluster: LocalCluster) -> StatusIs:
    """Wait until every chain of every segment has its full width, and return the status."""
    return await status_of(cluster, lambda status: _is_whole(cluster, status))


async def units_by_place(cluster: LocalCluster) -> dict[str, int]:
    """Wait until all three units are in the chain that appends go to; return who is where.

    Who is head changes: on a busy machine a unit that is started again is away for long enough to
    be left out, and comes back at the end of the chain.
    """
    status = await appended_to(cluster, {1, 2, 3})
    return dict(zip(("head", "middle", "tail"), status.layout.open_segment.chains[0], strict=True))


async def appended_to(cluster: LocalCluster, units: set[int]) -> StatusIs:
    """Wait until these units, and at least two in all, stand in the one chain that appends go to.

    That is enough for one of them to be killed, and comes at once where full redundancy takes a
    while: on a busy machine a unit that is started again is away for long enough to be left out.
    """
    return await status_of(cluster, lambda status: _has(status, units))


def _has(status: StatusIs, units: set[int]) -> bool:
    chains = status.layout.open_segment.chains
    return len(chains) == 1 and units <= set(chains[0]) and len(chains[0]) >= 2


def _is_whole(cluster: LocalCluster, status: StatusIs) -> bool:
    layout, shape = status.layout, cluster.shape
    widths = {len(chain) for segment in layout.segments for chain in segment.chains}
    return len(layout.open_segment.chains) == shape.chains and widths == {shape.replicas}
