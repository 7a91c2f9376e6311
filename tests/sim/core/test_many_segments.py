"""Failovers in a log that was never trimmed, after hundreds of outages of a chain."""

import asyncio

import pytest

from corfu.cluster.layout import Segment, merged
from corfu.sequencer.state import machine
from corfu.tools.lab.sim.options import RELIABLE_NETWORK
from tests.sim.unit_outages import scenario

OUTAGES = 200
FIRST_UNUSED = 100


def with_outages(segments):
    """Replace `merged`: split unused offsets of the first epoch, as outages of chain 1 would."""
    first, *later = segments
    end = FIRST_UNUSED + 4 * OUTAGES
    if first.end < end:
        return merged(segments)
    parts = (
        Segment(at, at + 2, first.chains if at % 4 else first.chains[:1])
        for at in range(FIRST_UNUSED, end, 2)
    )
    head, rest = Segment(0, FIRST_UNUSED, first.chains), Segment(end, first.end, first.chains)
    return merged((head, *parts, rest, *later))


async def fail_over(world, *hosts):
    for host in hosts:
        host.kill()
    epoch = world.layout.epoch
    await world.until(lambda: world.layout.epoch > epoch, 3)
    async with asyncio.timeout(1):
        await world.append()
        await world.append()


@pytest.mark.long
@scenario(
    chains=2,
    units_per_chain=2,
    network=RELIABLE_NETWORK,
    window_offsets_min=500,
    replica_journal_bytes=1 << 20,
)
async def test_leader_chain_and_unit_fail_over_and_recover(world, monkeypatch):
    monkeypatch.setattr(machine, "merged", with_outages)
    for hosts in ([world.leader], world.units[2:4], world.units[2:3]):
        await fail_over(world, *hosts)
        assert len(world.layout.segments) > 2 * OUTAGES
        world.start()
        await world.recovered(120)
