"""The copy of the directory with which a backup begins."""

import pytest

from corfu.errors import UnavailableError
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


@scenario()
async def test_second_attempt_gets_only_the_remaining_time(world, monkeypatch):
    endpoint = world.writer.endpoint

    async def fail_late(*_):
        await endpoint.sleep(9)
        for replica in world.replicas:
            replica.cut_power()
        raise UnavailableError("the leader did not answer")

    monkeypatch.setattr(snapshot, "_ask", fail_late)
    began = endpoint.now()
    with pytest.raises(UnavailableError):
        await snapshot.fetch_snapshot(world.writer, 10)
    assert endpoint.now() - began < 11
