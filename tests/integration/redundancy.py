"""Waits for a cluster's leader and for redundancy, in tests with real processes."""

from __future__ import annotations

from collections.abc import Callable

from corfu.cluster.addresses import parse_addresses
from corfu.health.summary import leader_of
from corfu.messages import StatusIs
from corfu.tools.cli.common.connections import ask_replicas
from corfu.tools.cli.local.local_cluster import LocalCluster
from corfu.tools.cli.local.processes import Process
from tests.integration.running import until

WHOLE_S = 90.0
"""Deadline for full redundancy. Chains are merged at least 10 s after the last change."""


async def status_of(
    cluster: LocalCluster, met: Callable[[StatusIs], bool] = lambda _: True
) -> StatusIs:
    """Wait for a leader whose status satisfies a condition."""
    asked = parse_addresses(cluster.cluster)

    async def leader() -> StatusIs | None:
        return leader_of(await ask_replicas(asked, 0.5))

    return await until(leader, lambda status: status is not None and met(status), WHOLE_S)


async def leader_process(cluster: LocalCluster) -> Process:
    """Return the process of the leader."""
    return cluster.process("sequencer", (await status_of(cluster)).replica)


async def whole(cluster: LocalCluster) -> StatusIs:
    """Wait until every chain of every segment has its full width, and return the status."""
    return await status_of(cluster, lambda status: _is_whole(cluster, status))


async def units_by_place(cluster: LocalCluster) -> dict[str, int]:
    """Wait until all three units are in the current chain, and return each one's position.

    The head can change: on a busy machine a restarted unit may be down long enough to be removed,
    and it then rejoins at the end of the chain.
    """
    status = await appended_to(cluster, {1, 2, 3})
    return dict(zip(("head", "middle", "tail"), status.layout.open_segment.chains[0], strict=True))


async def appended_to(cluster: LocalCluster, units: set[int]) -> StatusIs:
    """Wait until the current chain contains these units, and at least two units in all.

    One of them can then be killed. This is much faster than waiting for full redundancy: on a busy
    machine a restarted unit may be down long enough to be removed.
    """
    return await status_of(cluster, lambda status: _has(status, units))


def _has(status: StatusIs, units: set[int]) -> bool:
    chains = status.layout.open_segment.chains
    return len(chains) == 1 and units <= set(chains[0]) and len(chains[0]) >= 2


def _is_whole(cluster: LocalCluster, status: StatusIs) -> bool:
    layout, shape = status.layout, cluster.shape
    widths = {len(chain) for segment in layout.segments for chain in segment.chains}
    return len(layout.open_segment.chains) == shape.chains and widths == {shape.replicas}
