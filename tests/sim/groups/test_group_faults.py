"""Consumer groups under each group fault, and checks that the simulator detects violations."""

from __future__ import annotations

import asyncio
from itertools import count

import pytest

from corfu.groups import assignment, reader_state
from corfu.sequencer.handlers import group_coordinator
from corfu.sequencer.state.directory import Directory
from corfu.tools.lab.sim.clients.groups import STAGES, MemberHost
from corfu.tools.lab.sim.draw import draw
from corfu.tools.lab.sim.machine.network import PathFault
from corfu.tools.lab.sim.options import GROUP_KINDS
from corfu.tools.lab.sim.seed import simulate
from corfu.tools.lab.workload.members import MemberOptions
from tests.planted.bug import sim_options
from tests.planted.streams import group_options
from tests.sim.cluster import ClusterScenario, cluster_test
from tests.sim.harness import passing_run
from tests.sim.members import join, produce
from tests.size import sized

pytestmark = pytest.mark.sized


def test_draw_gives_half_of_the_seeds_streams_and_a_quarter_groups():
    drawn = [draw(seed) for seed in range(200)]
    assert 80 < sum(each.streams for each in drawn) < 120
    assert 35 < sum(each.members > 0 for each in drawn) < 65


@pytest.mark.more
@pytest.mark.parametrize("kind", GROUP_KINDS)
def test_simulate_group_with_one_kind_of_fault_breaks_no_rule(kind):
    reports = [
        passing_run(seed, group_options(kind, seconds=1.2)) for seed in range(sized(1, 1, 10))
    ]
    assert any(kind in each.faults and each.handled > 10 for each in reports)


@pytest.mark.more
@pytest.mark.parametrize("seed", range(sized(1, 2, 40)))
def test_simulate_group_whose_queues_and_commands_are_always_full_breaks_no_rule(seed, monkeypatch):
    small = {"_KEPT_BYTES": 500, "STUCK_S": 0.05, "_NEAR_OFFSETS": 2}
    for name, value in small.items():
        monkeypatch.setattr(assignment, name, value)
    monkeypatch.setattr(reader_state, "QUEUED_BYTES_MAX", 2000)
    monkeypatch.setattr(group_coordinator, "COMMAND_BYTES_MAX", 120)
    slow = MemberOptions(slow_share=0.05, slow_s_max=0.5)
    passing_run(seed, group_options(*GROUP_KINDS, members=3, member=slow))


@pytest.mark.long
def test_simulate_mapping_changes_among_other_faults_breaks_no_rule():
    kinds = ("mapping_changes",) * 4 + GROUP_KINDS
    options = group_options(*kinds, members=3, seconds=4.0, fault_gap_s=0.2, trim_clients=0.0)
    events = "".join(str(passing_run(seed, options).event_list) for seed in range(30))
    assert "maps by KEY" in events
    assert "maps by STORED" in events


@pytest.mark.long
def test_simulate_leaders_fail_at_every_stage_of_a_handover():
    options = group_options("failover_in_hand_over", members=3, seconds=4.0, fault_gap_s=0.7)
    faults = {kind for seed in range(20) for kind in passing_run(seed, options).faults}
    assert faults >= {f"failover when {stage}" for stage in STAGES}


@pytest.mark.more
def test_simulate_same_seed_with_members_gives_the_same_run():
    options = group_options(*GROUP_KINDS, members=3, groups=2, seconds=1.0, fault_gap_s=0.1)
    assert passing_run(1, options) == passing_run(1, options)


@pytest.mark.more
def test_simulate_lease_on_a_clock_that_ignores_sleep_is_detected(monkeypatch):
    opened = MemberHost._open

    def open_with_the_clock_of_timers(host):
        host.now = host._world.loop.time
        return opened(host)

    monkeypatch.setattr(MemberHost, "_open", open_with_the_clock_of_timers)
    problems = (simulate(seed, group_options("member_sleeps")).problem for seed in range(20))
    assert next(filter(None, problems)).startswith("RuleBroken: lease:")


def test_leader_retransmits_a_lost_accept_during_continuous_confirmation_rounds():
    """Regression: heartbeats or tail() calls delayed the retry forever, so nothing was chosen."""

    async def test_body(world):
        log = await world.log()
        await log.stream("a").append(b"")
        way = [world.leader.address], world.sequencers
        await log.tail()
        world.network.block(*way)
        creating = asyncio.create_task(log.stream("b").create())
        await asyncio.sleep(0.02)
        world.network.unblock(*way)
        assert not creating.done()
        for _ in range(50):
            await log.tail()
            await asyncio.sleep(0.01)
        assert creating.done()

    ClusterScenario().play(test_body)


@pytest.mark.rule("heartbeats-need-replies")
@cluster_test(replicas=1)
async def test_member_that_receives_nothing_loses_its_slots(world):
    log, other = await world.log(), await world.log()
    await log.stream("s").create()
    async with join(other), join(log) as member:
        await asyncio.sleep(2)
        world.network.path_faults.append(PathFault([other.endpoint.address], outbound=False))
        await produce(log, range(20), keys=20)
        asyncio.get_running_loop().call_later(30, member.stop)
        assert {int(record.data) async for record in member} == set(range(20))
        world.network.heal()


def test_simulate_replicas_whose_directories_differ_are_detected(monkeypatch):
    ids = count(1)
    monkeypatch.setattr(Directory, "new_id", lambda _, **_options: next(ids))
    assert "directories of replica" in simulate(0, sim_options(streams=True)).problem
