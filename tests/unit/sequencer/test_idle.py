"""An idle cluster sends little, and still detects failures as fast as a busy one."""

from __future__ import annotations

import asyncio
import itertools
import random
import statistics
from collections import Counter

import pytest

from corfu.cluster.features import ClusterFeature
from corfu.messages import GetTail, HashedAccept, Heartbeat, Message, Ping, PreVote, Probe
from corfu.runtime.driver import Driver
from corfu.sequencer import process
from corfu.sequencer.state.model import Noop
from corfu.tools.lab.sim.options import Options
from corfu.tools.lab.sim.world import World
from tests.unit.sequencer.leader.term_harness import client, core, epoch, in_world, leader
from tests.unit.sequencer.replica_bench import SETTINGS, ReplicaCluster, started


def beats(pump: ReplicaCluster, seconds: float) -> float:
    """Let time pass; returns how many heartbeats a second the leader sent to each follower."""
    pump.sent.clear()
    pump.run(seconds)
    sent = [message for _, _, message in pump.sent if isinstance(message, Heartbeat)]
    return len(sent) / (len(pump.nodes) - 1) / seconds


def pauses(pump: ReplicaCluster, seconds: float) -> list[float]:
    """Let time pass; returns the times between heartbeats."""
    pump.sent.clear()
    pump.run(seconds)
    times = sorted({at for at, _, message in pump.sent if isinstance(message, Heartbeat)})
    return [after - before for before, after in itertools.pairwise(times)]


def elections(pump: ReplicaCluster) -> int:
    return sum(isinstance(message, PreVote) for _, _, message in pump.sent)


def settled(seed: int = 3) -> tuple[ReplicaCluster, int]:
    pump = started(seed)
    pump.run(1.0)
    number = pump.granting()
    assert number is not None
    pump.sent.clear()
    return pump, number


def test_heartbeats_are_fewer_while_all_have_answered_and_nothing_is_new() -> None:
    pump, _ = settled()
    assert beats(pump, 2.0) < 0.25 / SETTINGS.heartbeat_s


def test_leader_that_dies_in_a_long_pause_is_missed_as_soon_as_another() -> None:
    found = []
    for seed in range(20):
        pump, number = settled(seed)
        pump.run(random.Random(seed).uniform(0, 0.5))
        killed_at = pump.now
        pump.kill(number)
        pump.run_until(lambda pump=pump: pump.leader() is not None)  # type: ignore[misc]
        found.append(pump.now - killed_at)
    usual_s = SETTINGS.election_s_min + (SETTINGS.election_s_max - SETTINGS.election_s_min) / 3
    assert statistics.mean(found) < usual_s
    assert max(found) < SETTINGS.election_s_max


@pytest.mark.rule("long-pause-agreed")
def test_three_heartbeats_lost_in_a_row_after_a_long_pause_start_no_election() -> None:
    pump, number = settled()
    follower = min(pump.nodes.keys() - {number})
    lost: list[float] = []

    def dropped(_source: int, to: int, message: Message) -> bool:
        loses = to == follower and isinstance(message, Heartbeat) and len(lost) < 3
        if loses:
            lost.append(pump.now)
        return loses

    pump.dropped = dropped
    pump.run(1.0)
    assert len(lost) == 3
    assert elections(pump) == 0


@pytest.mark.rule("long-pause-agreed")
def test_leader_is_idle_no_longer_than_a_follower_of_an_older_version_knows(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    pump, number = settled()
    follower = min(pump.nodes.keys() - {number})
    # It never uses the longer timeout, and reports its view of the units in every reply.
    monkeypatch.setattr(pump.core(follower).paxos, "_follows_pause", lambda *_: False)
    pump.run(1.0)
    found = pauses(pump, 10.0)
    assert SETTINGS.heartbeat_s < max(found) < SETTINGS.pause_s + 0.001
    assert elections(pump) == 0


@pytest.mark.more
@pytest.mark.rule("long-pause-agreed")
def test_rounds_begun_for_the_tail_between_heartbeats_start_no_election() -> None:
    pump, number = settled()
    rng = random.Random(5)
    for _ in range(100):
        pump.run(rng.uniform(0, 0.5))
        pump.deliver(number, GetTail(pump.request(), linearizable=True))
        # A follower that has heard heartbeats close together waits no longer than usual.
        heard = [pump.core(each).paxos._context for each in pump.nodes.keys() - {number}]
        pump.run(0.01)
        longest_s = pump.core(number).paxos.deadline - pump.now
        assert all(member.timeout_at - pump.now > longest_s for member in heard)
    assert elections(pump) == 0


def test_unit_that_does_not_answer_ends_the_long_pauses() -> None:
    pump, _ = settled()
    pump.silent_units.add(pump.core(1).state.active.units[0].id)
    pump.run(0.5)
    assert max(pauses(pump, 2.0)) < SETTINGS.heartbeat_s + 0.001


def test_heartbeat_that_a_follower_did_not_answer_is_repeated_soon() -> None:
    pump, number = settled()
    pump.cut_off = {min(pump.nodes.keys() - {number})}
    assert beats(pump, 2.0) > 0.85 / SETTINGS.heartbeat_s


def test_followers_of_an_idle_leader_learn_chosen_values_without_delay() -> None:
    pump, number = settled()
    pump.run(pump.core(number).paxos.deadline - pump.now + 0.01)
    before = pump.core(number).paxos.applied
    pump.act(number, lambda core: core.propose(Noop(), lambda _: None, pump.now))
    pump.run(1.5 * SETTINGS.heartbeat_s)
    assert all(pump.core(each).paxos.applied == before + 1 for each in pump.nodes)


def accept_one_window(pump: ReplicaCluster, number: int) -> None:
    """Have the idle leader propose a window of offsets, shortly before its next heartbeat."""
    pump.run(pump.core(number).paxos.deadline - pump.now + SETTINGS.pause_s)
    pump.sent.clear()
    reserved_until = pump.core(number).state.reserved_until
    pump.ask_token(number, reserved_until)
    pump.run_until(lambda: pump.core(number).state.reserved_until > reserved_until)


@pytest.mark.rule("control-work-shares-rounds")
def test_followers_learn_of_a_window_with_the_next_usual_heartbeat() -> None:
    pump, number = settled()
    accept_one_window(pump, number)
    assert min(pauses(pump, 1.0)) > SETTINGS.pause_s + 0.1
    assert len({pump.core(each).paxos.applied for each in pump.nodes}) == 1


def test_single_command_of_an_idle_leader_makes_no_follower_probe() -> None:
    pump, number = settled()
    accept_one_window(pump, number)
    pump.run(1.0)
    assert probers(pump) == {number}


def test_leader_that_dies_after_a_single_command_is_replaced_within_the_timeout() -> None:
    for seed in range(10):
        pump, number = settled(seed)
        accept_one_window(pump, number)
        killed_at = pump.now
        pump.kill(number)
        pump.run_until(lambda pump=pump: pump.leader() is not None)
        assert pump.now - killed_at < SETTINGS.election_s_max


def confirm_often(pump: ReplicaCluster, number: int, seconds: float) -> None:
    """Let time pass, while a client asks for a confirmed tail every 20 ms."""
    for _ in range(round(seconds / 0.02)):
        pump.deliver(number, GetTail(pump.request(), linearizable=True))
        pump.run(0.02)


def probers(pump: ReplicaCluster) -> set[int]:
    return {source for _, source, message in pump.sent if isinstance(message, Probe)}


def upgraded(seed: int = 3) -> tuple[ReplicaCluster, int]:
    pump, number = settled(seed)
    for each in pump.nodes:
        pump.core(each).directory.enable(ClusterFeature.RELEASE_0_7)
    return pump, number


def test_confirmed_reads_make_no_follower_probe_until_the_leader_misses_a_unit() -> None:
    pump, number = upgraded()
    confirm_often(pump, number, 1.0)
    assert probers(pump) == {number}
    pump.silent_units.add(pump.core(1).state.active.units[0].id)
    confirm_often(pump, number, SETTINGS.probe_s + 2 * SETTINGS.heartbeat_s)
    assert probers(pump) == pump.nodes.keys()


def test_followers_probe_before_they_replace_a_leader_that_confirmed_reads() -> None:
    pump, number = upgraded()
    confirm_often(pump, number, 1.0)
    pump.kill(number)
    pump.sent.clear()
    pump.run_until(lambda: probers(pump) == pump.nodes.keys() - {number})
    assert elections(pump) == 0


def test_early_heartbeats_wait_for_the_upgrade() -> None:
    pump, number = settled()
    confirm_often(pump, number, 0.2)
    assert {type(each) for _, _, each in pump.sent if isinstance(each, Heartbeat)} == {Heartbeat}


@pytest.mark.parametrize("delay_s", [0.0, 0.08, 0.16, 0.24])
def test_idle_cluster_sends_little_and_only_its_leader_needs_a_timer(monkeypatch, delay_s) -> None:
    ticks, tick = Counter(), Driver._tick

    def counted_tick(driver):
        ticks[driver.address] += 1
        tick(driver)

    async def steps(world: World) -> None:
        host, (log, call) = await leader(world), await client(world)
        await asyncio.sleep(3.0 + delay_s)
        # This round shifts the heartbeats against the probes.
        await call(log.tail())
        await asyncio.sleep(3.0)
        ticks.clear()
        before = world.network.counters.sent
        await asyncio.sleep(10.0)
        assert (world.network.counters.sent - before) / 10.0 < 68
        assert 3 < ticks.pop(host.address) / 10.0 < 3.7
        assert all(ticks[each.address] / 10.0 < 0.5 for each in (*world.replicas, *world.units))

    monkeypatch.setattr(Driver, "_tick", counted_tick)
    in_world(steps, chains=2, units_per_chain=3)


@pytest.mark.more
@pytest.mark.rule("control-work-shares-rounds")
def test_steady_appends_meet_few_rounds_of_control_messages(monkeypatch) -> None:
    received, deliver = [], Driver._deliver

    def recorded_deliver(driver, message, sender, now):
        received.append((driver.now(), message))
        deliver(driver, message, sender, now)

    def rounds(*kinds) -> int:
        times = [at for at, message in received if isinstance(message, kinds)]
        return 1 + sum(after - before > 0.01 for before, after in itertools.pairwise(times))

    async def steps(world: World) -> None:
        log, call = await client(world)
        for seconds in (5.0, 3.0):
            received.clear()
            until = world.loop.now + seconds
            while world.loop.now < until:
                await call(log.append(b"record"))
                await asyncio.sleep(0.02)
        assert 9 <= rounds(Heartbeat, Probe, Ping) <= 11
        assert 3 <= rounds(HashedAccept) <= 4

    monkeypatch.setattr(Driver, "_deliver", recorded_deliver)
    in_world(steps, chains=1, units_per_chain=3, window_offsets_min=64)


@pytest.mark.more
def test_unit_that_dies_in_an_idle_cluster_is_left_out_after_a_second() -> None:
    async def steps(world: World) -> None:
        await leader(world)
        await asyncio.sleep(5.0)
        before, killed_at = epoch(world), world.loop.now
        world.units[1].kill()
        while epoch(world) == before:  # noqa: ASYNC110 - virtual time
            await asyncio.sleep(0.005)
        assert world.loop.now - killed_at < 1.2

    for seed in range(4):
        in_world(steps, units_per_chain=3, seed=seed)


def test_snapshot_is_written_once_enough_is_applied() -> None:
    world = World(1, Options(chains=1, units_per_chain=1, window_offsets_min=4, snapshot_slots=8))

    async def steps() -> None:
        log, call = await client(world)
        for number in range(40):
            await call(log.append(b"%d" % number))
        await asyncio.sleep(0.2)
        for host in world.replicas:
            group = core(host).paxos
            assert group.applied - group.snapshot < 8 < group.applied

    try:
        world.start()
        world.loop.run(steps())
        world.check()
    finally:
        world.loop.close()


def test_replicas_set_no_timer_for_a_snapshot_that_is_not_due(monkeypatch) -> None:
    gather_s, sleeps, sleep = 0.0517, [], Driver.sleep

    async def recorded_sleep(driver, seconds):
        sleeps.append(seconds)
        await sleep(driver, seconds)

    async def steps(world: World) -> None:
        log, call = await client(world)
        await call(log.append(b"first"))
        await asyncio.sleep(3.0)
        paxos = core(await leader(world)).paxos
        applied, snapshot = paxos.applied, paxos.snapshot
        sleeps.clear()
        await call(log.append(b"second"))
        await asyncio.sleep(3.0)
        assert (paxos.applied > applied, paxos.snapshot) == (True, snapshot)
        assert gather_s not in sleeps

    monkeypatch.setattr(process, "_SNAPSHOT_GATHER_S", gather_s)
    monkeypatch.setattr(Driver, "sleep", recorded_sleep)
    in_world(steps)
