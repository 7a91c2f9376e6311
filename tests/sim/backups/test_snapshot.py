"""The copy of the directory with which a backup begins."""

import pytest

from corfu.tools.backup import snapshot
from tests.sim.unit_outages import scenario

pytestmark = pytest.mark.more


@scenario()
async def test_snapshot_is_fetched_again_after_the_leader_has_failed(world, monkeypatch):
    await world.writer.stream("s").create()
    ask, leader = snapshot._ask, world.leader

    async def ask_after_failure(*arguments):
        if leader.running:
            leader.cut_power()
        return await ask(*arguments)

    monkeypatch.setattr(snapshot, "_ask", ask_after_failure)
    found = await snapshot.fetch_snapshot(world.writer, 10)
    assert not leader.running
    assert found.state.active == world.layout
