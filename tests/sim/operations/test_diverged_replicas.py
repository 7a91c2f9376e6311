"""Replicas whose hash chains differ, and blank replicas that would found a cluster again."""

import asyncio

import pytest
from msgspec.structs import replace

from corfu.admin.admin_client import AdminClient
from corfu.admin.status import collect_status
from corfu.health.problems import ProblemCode
from corfu.messages import Diverged, GetState, NotLeader, StopVoting
from corfu.sequencer.paxos import learner
from corfu.sequencer.settings import SequencerSettings
from corfu.sequencer.state.directory import Kind
from corfu.sequencer.state.model import Noop
from corfu.tools.lab.sim import world as world_module
from corfu.tools.lab.sim.operators.disasters import RecoveryOperator
from corfu.tools.lab.sim.options import RELIABLE_NETWORK
from tests.sim.operations.replica_changes import Scenario, scenario_test

pytestmark = pytest.mark.more


@pytest.fixture
def may_diverge(monkeypatch):
    """Turn off the simulator's own comparison of the replicas."""
    monkeypatch.setattr(world_module.World, "applied", lambda *_: None)
    monkeypatch.setattr(world_module, "reports_violation", lambda *_, **__: False)


def paxos(host):
    return host.process.core.paxos


def voters(world):
    return [host for host in world.replicas if host.running and paxos(host).votes]


def applied_hash(host):
    return host.process.core._learner.applied_hash


def has_logged(host, text):
    return any(text in line for line in host.log)


def corrupt(host):
    host.process.core.directory.put(Kind.OWN, b"flipped", b"1")


def restart(host, folder=None):
    host.kill()
    if folder is not None:
        host.disk.restore(folder)
    host.start()


async def choose(world, slots):
    for _ in range(slots):
        process = world.leader.process
        process.driver.run(process.core.propose(Noop(), lambda _: None, world.leader.clock))
        await asyncio.sleep(0.02)


async def records(world):
    return [each.data async for each in (await world.log()).stream("orders").scan()]


async def append(world, data):
    await (await world.log()).stream("orders").append(data, timeout=10)


async def divergences(world):
    client, addresses = AdminClient(world.open_driver(None)), [h.address for h in world.replicas]
    status = await collect_status(client, ",".join(map(str, addresses)), 1, world.loop.time)
    return [each for each in status.problems if each.code is ProblemCode.REPLICA_DIVERGED]


async def recover_from(world, survivor):
    for host in world.replicas:
        host.kill()
    recovery = RecoveryOperator(world).replica_recovery(survivor)
    await recovery.carry_out(await recovery.plan(), survivor.disk, ())
    survivor.start()


@pytest.mark.rule("other-hash-is-dropped")
@scenario_test(snapshot_slots=8)
async def test_hash_chain_continues_through_restarts_images_and_replacements(world):
    lagging = world.follower
    lagging.kill()
    await choose(world, 40)
    lagging.start()
    await asyncio.sleep(1)
    assert paxos(lagging)._context.installed > 40
    restart(world.leader)
    await world.reach(world.addition(replaced=paxos(lagging).id))
    await append(world, b"first")
    await asyncio.sleep(5)
    (last,) = {applied_hash(host) for host in voters(world)}
    assert last.hash
    assert len(voters(world)) == 3


@pytest.mark.rule("leader-rejects-hash")
@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.parametrize("replicas", [3, 5])
@pytest.mark.usefixtures("may_diverge")
def test_only_the_replica_that_differs_stops_voting_and_can_be_replaced(role, replicas):
    world = Scenario(replicas=replicas, network=RELIABLE_NETWORK, snapshot_slots=1000)

    async def body(_):
        await world.prepare()
        corrupt(wrong := getattr(world, role))
        await append(world, b"first")
        await asyncio.sleep(3)
        assert voters(world) == [host for host in world.replicas if host is not wrong]
        assert [host for host in world.replicas if has_logged(host, "stops voting")] == [wrong]
        (problem,) = await divergences(world)
        assert problem.remedy == f"corfu sequencer replace {paxos(wrong).id} NEW-ADDRESS"
        log = await world.log()
        reply = await log.endpoint.ask(wrong.address, GetState(log.endpoint.new_request()), 1)
        assert isinstance(reply, NotLeader)
        await log.stream("orders").append(b"second")
        await world.reach(world.addition(replaced=paxos(wrong).id))
        await asyncio.sleep(3)
        assert not wrong.running
        assert not await divergences(world)
        assert len(voters(world)) == replicas
        assert [each.data async for each in log.stream("orders").scan()] == [b"first", b"second"]

    world.play(body)


@pytest.mark.usefixtures("may_diverge")
@scenario_test()
async def test_wrong_state_is_found_and_a_restart_repairs_it(world, monkeypatch):
    monkeypatch.setattr(learner, "STATE_DIGEST_SLOTS", 10)
    own = (wrong := world.follower).process.core._learner
    own.state = replace(own.state, wanted_chains=7)
    await choose(world, 10)
    await asyncio.sleep(1)
    assert not paxos(wrong).votes
    context = paxos(world.leader)._context
    last = applied_hash(wrong)
    late = StopVoting(context.request(), context.id, context.incarnation, last.slot, last.hash)
    restart(wrong)
    await asyncio.sleep(1)
    context.send(paxos(wrong).id, late)
    await append(world, b"first")
    assert len(voters(world)) == 3


@pytest.mark.rule("other-hash-is-dropped", "leader-rejects-hash")
@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.usefixtures("may_diverge")
@scenario_test()
async def test_two_that_differ_form_no_majority_and_wait_for_the_third(world, role):
    (absent := world.follower).kill()
    corrupt(wrong := getattr(world, role))
    await choose(world, 1)
    await asyncio.sleep(3)
    first, second = voters(world)
    assert not world.leaders()
    (problem,) = await divergences(world)
    assert problem.text.startswith(f"replicas {paxos(first).id} and {paxos(second).id} have")
    absent.start()
    await append(world, b"first")
    await asyncio.sleep(3)
    assert voters(world) == [host for host in world.replicas if host is not wrong]


@pytest.mark.rule("leader-rejects-hash")
@pytest.mark.usefixtures("may_diverge")
@scenario_test()
async def test_deposed_leader_does_not_reject_the_hash_of_the_majority(world, monkeypatch):
    await append(world, b"first")
    await asyncio.sleep(2)
    leader, wrong = world.leader, paxos(world.follower)
    monkeypatch.setattr(leader.process.core, "units_ahead", lambda: [1])
    own = applied_hash(leader)
    later = replace(own, slot=own.slot + 3, hash=1, epoch=own.epoch + 1)
    notice = Diverged(wrong.new_request(), wrong.id, wrong.incarnation, own.slot, own.hash, later)
    wrong._context.send(paxos(leader).id, notice, ordered=False)
    await asyncio.sleep(1)
    assert has_logged(leader, "has another hash chain")
    assert voters(world) == world.replicas


@pytest.mark.usefixtures("may_diverge")
@scenario_test(snapshot_slots=8)
async def test_replica_that_stops_voting_during_a_download_installs_no_image(world, monkeypatch):
    (lagging := world.follower).kill()
    await choose(world, 40)
    lagging.start()
    node, before = paxos(lagging), applied_hash(lagging)
    on_image_part = node.catchup.on_image_part

    def stop_voting_first(message, now):
        node.divergence._stop_voting(before.slot, now)
        on_image_part(message, now)

    monkeypatch.setattr(node.catchup, "on_image_part", stop_voting_first)
    await asyncio.sleep(2)
    assert (node.votes, applied_hash(lagging)) == (False, before)
    assert len(voters(world)) == 2


async def restore_majority(world, slots_before, slots_after):
    """Let two replicas choose slots with the folders of an earlier epoch; return the third."""
    survivor, *restored = world.replicas
    await append(world, b"first")
    copies = [host.disk.copy() for host in restored]
    restart(world.leader)
    await append(world, b"second")
    await choose(world, slots_before)
    await asyncio.sleep(2)
    survivor.kill()
    for host, copy in zip(restored, copies, strict=True):
        restart(host, copy)
    await asyncio.sleep(3)
    await choose(world, slots_after)
    survivor.start()
    return survivor


@pytest.mark.usefixtures("may_diverge")
@scenario_test(snapshot_slots=20)
async def test_restored_majority_far_behind_the_survivor_installs_its_image(world):
    await restore_majority(world, 60, 0)
    await append(world, b"third")
    await asyncio.sleep(5)
    assert len({applied_hash(host) for host in world.replicas}) == 1
    assert await records(world) == [b"first", b"second", b"third"]


@pytest.mark.rule("leader-rejects-hash")
@pytest.mark.parametrize(("before", "after"), [(10, 0), (0, 30), (0, 300)])
@pytest.mark.usefixtures("may_diverge")
@scenario_test(snapshot_slots=100)
async def test_restored_majority_stops_voting_and_the_survivor_recovers(world, before, after):
    survivor = await restore_majority(world, before, after)
    last = applied_hash(survivor)
    await asyncio.sleep(5)
    assert voters(world) == [survivor]
    assert applied_hash(survivor) == last
    problems = await divergences(world)
    assert [each.subject for each in problems] == ["replica 2", "replica 3"]
    assert all(each.remedy.endswith("with the folder of replica 1") for each in problems)
    await recover_from(world, survivor)
    await append(world, b"third")
    assert await records(world) == [b"first", b"second", b"third"]


@pytest.mark.rule("units-confirm-new-cluster")
@pytest.mark.parametrize("units_start_late", [False, True])
def test_blank_majority_never_votes_and_the_survivor_recovers(units_start_late):
    world = Scenario(units_per_chain=2, network=RELIABLE_NETWORK)
    survivor, *formatted = world.replicas
    blank = [host.disk.copy() for host in formatted]

    async def body(_):
        await append(world, b"first")
        await asyncio.sleep(2)
        for host in world.hosts if units_start_late else world.replicas:
            host.kill()
        for host, folder in zip(formatted, blank, strict=True):
            restart(host, folder)
        await asyncio.sleep(40)
        assert not voters(world)
        world.start()
        await asyncio.sleep(5)
        assert voters(world) == [survivor]
        assert all(has_logged(host, "know a later epoch") for host in formatted)
        await recover_from(world, survivor)
        await append(world, b"second")
        assert await records(world) == [b"first", b"second"]

    world.play(body)


@pytest.mark.rule("units-confirm-new-cluster")
def test_new_cluster_starts_although_a_unit_is_down():
    world = Scenario(units_per_chain=3, network=RELIABLE_NETWORK)

    async def body(_):
        world.units[0].kill()
        await asyncio.sleep(2)
        assert world.leaders()

    world.play(body)


@scenario_test(sequencer=SequencerSettings(enable_all_features=False))
async def test_hash_chain_begins_with_the_upgrade(world):
    await append(world, b"first")
    restart(world.follower)
    await asyncio.sleep(2)
    assert {applied_hash(host).hash for host in world.replicas} == {0}
    await (await world.directory()).enable_features(world.within())
    await asyncio.sleep(2)
    (last,) = {applied_hash(host) for host in voters(world)}
    assert last.hash
    assert len(voters(world)) == 3
