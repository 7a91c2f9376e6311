"""Adding, removing and moving sequencer replicas while the cluster serves."""

import asyncio
import copy

import pytest
from msgspec.structs import replace

from corfu.archiver.stores.settings import ArchiverSettings
from corfu.cluster.features import OLDEST_VERSION
from corfu.cluster.goals import GoalStatus
from corfu.messages import Accepted, Chosen, FindStreams, Heartbeat, NotLeader
from corfu.runtime.known_replicas import REPLICAS_NAME, read_replicas
from corfu.sequencer.paxos import storage
from corfu.sequencer.paxos.storage import read_snapshot
from corfu.sequencer.state import model
from corfu.sequencer.state.model import RemoveReplica, changes_membership
from corfu.tools.lab.sim.archive.archivers import archiver_host
from corfu.tools.lab.sim.operators.disasters import RecoveryOperator
from tests.sim.cluster import report_version
from tests.sim.operations.replica_changes import Scenario, scenario_test

pytestmark = pytest.mark.more


@scenario_test(replicas=1, keys="on")
async def test_cluster_grows_to_five_and_shrinks_to_one_without_its_leaders(world):
    async with world.appending():
        await world.reach(world.addition(), world.addition())
        await world.reach(world.addition(), world.addition())
        assert (world.members, world.leader_id) == ([1, 2, 3, 4, 5], 1)
        await world.reach(world.removal(1), world.removal(2))
        assert (world.members, world.leader_id) == ([3, 4, 5], 3)
        await world.reach(world.removal(4), world.removal(3))
    assert world.members == [5]
    assert world.replicas == [world.replica(5)]


@pytest.mark.rule("clients-know-a-replica")
@scenario_test(replicas=1, spares=1)
async def test_only_replica_moves_and_idle_clients_and_restarted_units_follow(world):
    idle = await world.log()
    assert not any(REPLICAS_NAME in host.disk.names() for host in world.units)
    goal = world.addition(replaced=1)
    async with world.appending():
        await world.reach(goal)
    assert not world.replica(1).running
    await idle.append(b"x", timeout=1)
    assert idle.internals.backend.cluster.replicas == (goal.replica.address,)
    assert all(goal.replica.address in read_replicas(host.disk) for host in world.units)
    spare = world.units[1]
    spare.cut_power()
    spare.log.clear()
    spare.start()
    await asyncio.sleep(3)
    assert any("it is a spare" in line for line in spare.log)


@pytest.mark.rule("clients-know-a-replica")
@pytest.mark.parametrize("limit", ["HISTORY_MAX", "HISTORY_BYTES_MAX"])
@scenario_test(replicas=1, units_per_chain=3)
async def test_dropped_unit_learns_of_a_replica_whose_admission_has_left_the_history(
    world, monkeypatch, limit
):
    monkeypatch.setattr(model, limit, 1)
    dropped = world.units[2]
    dropped.kill()
    await world.reach(world.addition(), world.addition())
    await world.submit(*(removals := (world.removal(1), world.removal(2))))
    await asyncio.sleep(6)
    dropped.start()
    for goal in removals:
        assert await world.outcome(goal) is GoalStatus.DONE
    assert any("it becomes a spare" in line for line in dropped.log)
    assert world.replica(3).address in read_replicas(dropped.disk)


@scenario_test(replicas=1)
async def test_client_that_was_suspended_during_a_move_asks_a_unit_for_the_layout(world):
    log, _, process = world.client()
    await process.run(asyncio.ensure_future, log.open(timeout=5))
    process.pause()
    await world.reach(world.addition(replaced=1))
    world.replica(1).kill()
    process.resume()
    await log.append(b"x", timeout=3)


@pytest.mark.rule("caught-up-before-admission")
@scenario_test(replicas=1)
async def test_replica_that_cannot_catch_up_is_not_admitted(world):
    goal = world.addition()
    handlers = world.replica(2).process.core._handlers
    handle = handlers.pop(Chosen)
    async with world.appending():
        await world.submit(goal)
    assert world.members == [1]
    assert "has not stored the state" in (await world.submit(goal, dry_run=True)).steps[0]
    handlers[Chosen] = handle
    await world.reach(goal)


@pytest.mark.rule("live-majority-remains")
@scenario_test()
async def test_removal_is_refused_or_waits_while_it_would_leave_no_live_majority(world):
    live, stopped = sorted({1, 2, 3} - {world.leader_id})
    world.replica(stopped).kill()
    goal = world.removal(live)
    await world.submit(goal)
    await asyncio.sleep(3)
    assert world.members == [1, 2, 3]
    await world.submit(goal, undo=True)
    assert f"replicas [{stopped}] do not answer" in await world.refusal(world.removal(live))
    await world.reach(world.removal(stopped), world.removal(live))
    assert "only replica" in await world.refusal(world.removal(world.leader_id))


@scenario_test(replicas=1)
async def test_removal_is_cancelled_with_the_addition_that_it_needs(world):
    addition = world.addition()
    removal = world.removal(1)
    await world.submit(addition, removal)
    await world.submit(addition, undo=True)
    assert await world.outcome(removal) is GoalStatus.CANCELLED
    assert world.members == [1]


@scenario_test()
async def test_additions_continue_after_a_failover(world):
    goals = world.addition(), world.addition()
    await world.submit(*goals)
    world.leader.kill()
    assert [await world.outcome(goal) for goal in goals] == [GoalStatus.DONE] * 2


@scenario_test(replicas=1)
async def test_dry_run_refuses_a_replica_of_an_older_release(world):
    for goal in (world.addition(), world.addition(replaced=1)):
        report_version(world.replica(goal.replica.id), OLDEST_VERSION - 1)
        assert "upgrade it first" in await world.refusal(goal)


@pytest.mark.rule("membership-is-stored")
@scenario_test()
async def test_snapshot_has_the_new_membership_when_a_removal_is_done(world):
    await world.reach(*(world.removal(id_) for id_ in {1, 2, 3} - {world.leader_id}))
    assert len(read_snapshot(world.leader.disk)[1].replicas) == 1


def restart_torn(host, monkeypatch):
    """Restart a replica as if the last write to its journal had been interrupted."""
    recover = storage._recover
    host.kill()
    with monkeypatch.context() as patch:
        patch.setattr(storage, "_recover", lambda *given: replace(recover(*given), doubt=True))
        host.start()


@scenario_test(replicas=1)
async def test_joining_replica_with_a_torn_journal_still_catches_up(world, monkeypatch):
    goal = world.addition()
    # In doubt, the second restart would raise its promise above the leader's ballot.
    for _ in range(2):
        restart_torn(world.replica(2), monkeypatch)
        await asyncio.sleep(1)
    await world.reach(goal)


async def accepted_but_not_applied(world, goal):
    """Let both replicas of a pair vote for a change, without the leader counting the votes."""
    await world.submit(goal)
    await asyncio.sleep(0.1)
    world.leader.process.core._handlers.pop(Accepted)
    votes = world.follower.process.core.paxos._context.acceptor.accepted
    while not changes_membership(votes[max(votes)][1]):  # noqa: ASYNC110
        await asyncio.sleep(0.05)
    await asyncio.sleep(0.1)


@pytest.mark.rule("doubt-may-end")
@scenario_test(replicas=1)
async def test_pair_finishes_a_change_after_one_journal_was_torn(world, monkeypatch):
    await world.reach(world.addition())
    goal = world.addition()
    await asyncio.sleep(1.5)
    await accepted_but_not_applied(world, goal)
    restart_torn(world.replica(1), monkeypatch)
    assert await world.outcome(goal) is GoalStatus.DONE


@pytest.mark.rule("only-replica-recovers-alone")
@scenario_test(replicas=1)
async def test_folder_from_before_the_additions_never_votes_in_the_grown_cluster(world):
    first = world.replica(1)
    first.kill()
    old_folder = copy.deepcopy(first.disk)
    first.start()
    await world.reach(world.addition(), world.addition())
    first.kill()
    await asyncio.sleep(2)
    first.disk = old_folder
    first.start()
    world.count("blank_first_replica")
    core = first.process.core
    await asyncio.sleep(2)
    assert (first.process, len(core.state.replicas)) == (None, 1)
    assert any("this folder predates" in line for line in first.log)


@pytest.mark.rule("no-second-cluster")
@pytest.mark.parametrize("folder", ["old", "blank"])
def test_first_replica_with_an_outdated_folder_assigns_no_stream_id(folder):
    async def test_body(world):
        first = world.replica(1)
        await world.prepare()
        first.kill()
        folders["old"] = copy.deepcopy(first.disk)
        first.start()
        await world.reach(world.addition(), world.addition())
        log = await world.log()
        await log.stream("orders").append(b"order")
        for id_ in world.members:
            world.replica(id_).kill()
        first.disk = folders[folder]
        first.start()
        # The simulator's checks would take its own decisions for those of the cluster.
        first.process.core._learner.watch = None
        for _ in range(50):
            await asyncio.sleep(0.1)
            request = FindStreams(log.endpoint.new_request(), ("payments",), create=True)
            assert isinstance(await log.endpoint.ask(first.address, request, 1), NotLeader)
        assert first.process.core.leads == (folder == "old")

    world = Scenario(replicas=1)
    folders = {"blank": copy.deepcopy(world.replicas[0].disk)}
    world.play(test_body)


@scenario_test()
async def test_recovery_from_a_survivor_that_missed_the_additions_leaves_four_vacancies(world):
    log = await world.log()
    position = await log.append(b"kept")
    survivor = world.follower
    survivor.kill()
    await world.reach(world.addition(), world.addition())
    for host in world.replicas:
        host.kill()
    recovery = RecoveryOperator(world).replica_recovery(survivor)
    await recovery.carry_out(await recovery.plan(), survivor.disk, ())
    survivor.start()
    await asyncio.sleep(2)
    assert len(survivor.process.core.state.vacancies) == 4
    await world.reach(world.addition(), world.addition(), world.removal(4), world.removal(5))
    assert (len(world.members), survivor.process.core.state.vacancies) == (3, ())
    assert (await log.read(position)).data == b"kept"


@pytest.mark.rule("replaced-is-told")
@scenario_test(replicas=1)
async def test_restarted_replica_that_alone_knows_of_its_removal_informs_the_other(world):
    await world.reach(world.addition())
    first, second = world.replicas
    await asyncio.sleep(1.5)
    core = first.process.core
    second.process.core._handlers.pop(Heartbeat)
    effects = core.propose(RemoveReplica(1, core.identity.incarnation), lambda _: None, first.clock)
    first.group.run(first.process._driver.run, effects)
    await asyncio.sleep(0.1)
    assert len(second.process.core.state.replicas) == 2
    assert len(read_snapshot(first.disk)[1].replicas) == 1
    for host in (first, second):
        host.kill()
        host.start()
    await asyncio.sleep(3)
    assert world.members == [2]
    assert not first.running


@scenario_test(replicas=1, keys="on")
async def test_archiver_that_restarts_after_a_move_finds_the_cluster(world):
    archiver = archiver_host(world, 1, ArchiverSettings(), {})
    archiver.start()
    await world.reach(world.addition(replaced=1))
    world.replica(1).kill()
    archiver.cut_power()
    archiver.start()
    await asyncio.sleep(3)
    assert archiver.process.ready.is_set()
    archiver.disk.write(REPLICAS_NAME, 12, b"9")
    assert read_replicas(archiver.disk) == ()
