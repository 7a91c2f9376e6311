"""A replica that was once the only one, and whose folder is formatted again or restored."""

import asyncio

import pytest

from corfu.messages import FindStreams, Heartbeat, NotLeader, PreVote
from corfu.sequencer.paxos.storage import OutdatedFolderError
from corfu.tools.lab.sim.operators.disasters import RecoveryOperator
from corfu.types import SyncMode
from tests.sim.operations.replica_changes import Scenario, scenario_test

pytestmark = pytest.mark.more


def start_from(world, host, folder):
    host.kill()
    host.disk.restore(folder)
    host.log.clear()
    world.count("blank_first_replica")
    host.start()
    # The simulator's checks would take its own decisions for those of the cluster.
    host.process.core._learner.watch = None


def has_logged(host, text):
    return any(text in line for line in host.log)


async def recover(world, host):
    host.kill()
    recovery = RecoveryOperator(world).replica_recovery(host)
    await recovery.carry_out(await recovery.plan(), host.disk, ())
    host.start()


@pytest.mark.rule("outdated-folder-stops")
@pytest.mark.parametrize("added", [1, 2])
@scenario_test(replicas=1)
async def test_leader_or_candidate_stops_an_old_folder_until_it_is_recovered(world, added):
    first = world.replica(1)
    folder = first.disk.copy()
    await world.reach(*[world.addition() for _ in range(added)])
    first.kill()
    await asyncio.sleep(3)
    start_from(world, first, folder)
    await asyncio.sleep(1)
    assert first.process is None
    assert has_logged(first, "this folder predates the addition")
    assert not has_logged(first, "leads with ballot")
    for host in world.replicas:
        host.kill()
    with pytest.raises(OutdatedFolderError, match="corfu sequencer replace"):
        first.start()
    await recover(world, first)
    await (await world.log()).append(b"recovered")


@pytest.mark.rule("outdated-folder-stops")
def test_unit_that_joined_later_stops_a_blank_replica_with_blank_units():
    world = Scenario(replicas=1, units_per_chain=2, spares=1)
    first, (*founders, spare) = world.replica(1), world.units
    blank = {host.name: host.disk.copy() for host in (first, *founders)}

    async def body(_):
        await world.prepare()
        founders[0].kill()
        await asyncio.sleep(20)
        for host in founders:
            host.kill()
            host.disk.restore(blank[host.name])
            host.start()
        start_from(world, first, blank[first.name])
        await asyncio.sleep(5)
        assert first.process is None
        assert has_logged(first, f"at {spare.address}: this replica stops")

    world.play(body)


@pytest.mark.rule("outdated-folder-stops")
@scenario_test(replicas=1)
async def test_removed_replicas_and_those_of_another_generation_stop_nothing(world):
    await world.reach(world.addition())
    removed = world.replica(2)
    incarnation = removed.process.core.identity.incarnation
    await world.reach(world.removal(2))
    first = world.replica(1)
    core = first.process.core
    for sender in (2, incarnation, core.state.formatted), (3, bytes(16), core.state.formatted ^ 1):
        stale = Heartbeat(core.paxos.new_request(), *sender, core.ballot, 1, core.paxos.applied)
        first.process._driver.run(core.handle(stale, removed.address, world.loop.time()))
    await (await world.log()).append(b"served")


@pytest.mark.rule("outdated-folder-stops")
@scenario_test(replicas=1)
async def test_crash_just_after_the_first_addition_stops_nothing(world):
    first, goal = world.replica(1), world.addition()
    await world.submit(goal)
    while len(first.process.core.state.replicas) == 1:  # noqa: ASYNC110
        await asyncio.sleep(0.001)
    first.kill()
    first.start()
    core, new = first.process.core, goal.replica
    assert len(core.state.replicas) == 1
    sender = new.id, new.incarnation, core.state.formatted
    early = PreVote(core.paxos.new_request(), *sender, core.ballot)
    first.process._driver.run(core.handle(early, new.address, world.loop.time()))
    await (await world.log()).append(b"served")


@pytest.mark.rule("units-know-no-more")
@pytest.mark.parametrize(("wait_s", "evidence"), [(0, "unassigned stream id"), (5, "is closed")])
@pytest.mark.parametrize("has_gateways", [False, True])
@scenario_test(replicas=1, chains=2)
async def test_copy_from_the_current_epoch_assigns_no_stream_id_again(
    world, wait_s, evidence, has_gateways
):
    first, log = world.replica(1), await world.log()
    await log.stream("first").append(b"first")
    if has_gateways:
        await log.directory.open_gateways(log.internals.deadline(None))
    folder = first.disk.copy()
    await log.stream("orders").append(b"order")
    orders = first.process.core.directory.stream_id("orders")
    await asyncio.sleep(wait_s)
    start_from(world, first, folder)
    for _ in range(30):
        await asyncio.sleep(0.1)
        request = FindStreams(log.endpoint.new_request(), ("payments",), create=True)
        assert isinstance(await log.endpoint.ask(first.address, request, 1), NotLeader)
    assert has_logged(first, evidence)
    await recover(world, first)
    await (await world.log()).stream("payments").append(b"payment")
    assert first.process.core.directory.stream_id("payments") > orders


@scenario_test(replicas=1)
async def test_recovery_skips_the_first_id_with_javas_hash_although_it_has_no_entry(world):
    first, log = world.replica(1), await world.log()
    await log.directory.open_gateways(log.internals.deadline(None))
    folder = first.disk.copy()
    await log.stream("orders").create()
    start_from(world, first, folder)
    await recover(world, first)
    await (await world.log()).stream("payments").create()
    assert first.process.core.directory.stream_id("payments") > log.directory.known["orders"]


@pytest.mark.rule("units-know-no-more")
@scenario_test(replicas=1, sync=SyncMode.OS)
async def test_power_cuts_of_the_only_replica_raise_no_alarm(world):
    first, log = world.replica(1), await world.log()
    for number in range(8):
        await log.stream(f"stream-{number}").append(b"record")
        await asyncio.sleep(0.4 * number)
        first.cut_power()
        first.start()
    await log.append(b"served")
    assert not has_logged(first, "ALARM")
