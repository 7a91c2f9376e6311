"""An admin change is executed at most once, and only if its plan is current."""

import asyncio

import pytest
from hypothesis import HealthCheck, Phase, find, settings

from corfu.admin.goal_client import set_goal
from corfu.admin_changes import is_admin_change, is_change_type, pack_message
from corfu.client.revisions import ChangeSender, planning
from corfu.cluster.features import ClusterFeature
from corfu.cluster.goals import GoalKind
from corfu.errors import UnavailableError, UsageError
from corfu.keys import Role
from corfu.messages import (
    AdminChange,
    ChangeBasis,
    ChangeOutdated,
    GetImage,
    GetLogBounds,
    GetState,
    ListAllKeys,
    MaintenanceAction,
    Rejected,
    Rejection,
    ReportBackup,
    SetGoal,
    SetMaintenance,
    Transfer,
    Transferring,
    Trim,
    TrimReached,
)
from corfu.messages.kinds import ROLES
from corfu.refusals import PlanOutdatedError
from corfu.sequencer.handlers.changes import AdminChanges
from corfu.sequencer.handlers.requests import BusyError, RejectedError
from corfu.sequencer.leader.goals import GoalHandler
from corfu.sequencer.paxos import context, node, replication
from corfu.sequencer.paxos.node import PaxosNode
from corfu.sequencer.paxos.proposer import Proposals
from corfu.sequencer.state import changes
from corfu.tools.cli.common.connections import new_goal
from corfu.tools.lab.sim.clients.mirrors import _Peer
from corfu.tools.lab.sim.options import Options
from corfu.tools.lab.sim.seed import simulate
from corfu.tools.lab.sim.world import World
from tests.sim.cluster import cluster_test, keyed_test
from tests.unit.corfu.arbitrary import messages_of
from tests.unit.sequencer.leader.term_harness import leader, until

pytestmark = pytest.mark.rule("changes-name-revision")

SPARE, OTHER_SPARE = 2, 3
with_spares = cluster_test(spares=2)


@pytest.fixture
def sent(monkeypatch):
    """The envelopes that clients have sent."""
    envelopes, original = [], ChangeSender.ask

    async def ask(sender, message, cluster, send):
        async def record(each):
            if isinstance(each, AdminChange):
                envelopes.append(each)
            return await send(each)

        return await original(sender, message, cluster, record)

    monkeypatch.setattr(ChangeSender, "ask", ask)
    return envelopes


async def admin(world):
    cluster = world.admin()[0]
    await cluster.open(20)
    await until(lambda: len(state(world).registered) == world.options.spares)
    await until(lambda: world.leader.process.core.directory.is_enabled(ClusterFeature.RELEASE_0_7))
    return cluster


def state(world):
    return world.leader.process.core.state


async def drain(cluster, unit=SPARE, **options):
    return await set_goal(cluster, new_goal(GoalKind.DRAIN_UNIT, unit), 20, **options)


async def deliver(world, cluster, message):
    """Send a request to the leader as it is, like a delayed datagram."""
    return await cluster.endpoint.ask((await leader(world)).address, message, 5)


async def change_leader(world):
    old = world.leader
    old.kill()
    await leader(world)
    old.start()


@with_spares
async def test_duplicate_gets_its_first_reply_from_the_next_leader_and_changes_nothing(world, sent):
    cluster = await admin(world)
    await drain(cluster)
    undone, late = await drain(cluster, undo=True), sent[-1]
    await drain(cluster)
    await change_leader(world)
    assert undone.accepted
    assert await deliver(world, cluster, late) == undone
    assert state(world).drained == (SPARE,)


@with_spares
async def test_refused_change_stays_refused_when_its_reason_is_gone(world, sent):
    cluster = await admin(world)
    refused, late = await drain(cluster, undo=True), sent[-1]
    await drain(cluster)
    await change_leader(world)
    assert not refused.accepted
    assert await deliver(world, cluster, late) == refused
    assert state(world).drained == (SPARE,)


@with_spares
async def test_duplicate_of_a_busy_attempt_is_not_executed_but_a_retry_is(world, sent, monkeypatch):
    async def busy(*_):
        raise BusyError("not now")

    cluster = await admin(world)
    goal = new_goal(GoalKind.DRAIN_UNIT, SPARE)
    message = SetGoal(cluster.endpoint.new_request(), goal, False, False)
    with monkeypatch.context() as patch:
        patch.setattr(GoalHandler, "answer", busy)
        first = await cluster.ask_leader(message, world.within(), "")
    assert first.reason is Rejection.BUSY
    assert await deliver(world, cluster, sent[-1]) == first
    assert not state(world).drained
    assert (await cluster.ask_leader(message, world.within(), "")).accepted


@with_spares
async def test_duplicate_whose_outcome_was_dropped_is_refused(world, sent, monkeypatch):
    monkeypatch.setattr(changes, "OUTCOMES_MAX", 2)
    cluster, log = await admin(world), await world.log()
    await log.append(b"x")
    await log.trim(1)
    late = sent[-1]
    for _ in range(2):
        await drain(cluster)
    assert (await deliver(world, cluster, late)).may_be_applied


@with_spares
async def test_duplicate_of_a_retry_is_refused_once_the_first_attempts_outcome_was_dropped(
    world, sent, monkeypatch
):
    monkeypatch.setattr(changes, "OUTCOMES_MAX", 2)
    cluster, log = await admin(world), await world.log()
    await log.append(b"x")
    message = Trim(cluster.endpoint.new_request(), 1, False)
    with monkeypatch.context() as patch:
        patch.setattr(AdminChanges, "_fits", lambda *_: False)
        assert (await cluster.ask_leader(message, world.within(), "")).reason is Rejection.BUSY
    reached = await deliver(world, cluster, sent[-1])
    assert isinstance(reached, TrimReached)
    assert await cluster.ask_leader(message, world.within(), "") == reached
    attempts = sent[-2:]
    for _ in range(2):
        await drain(cluster)
    for late in attempts:
        assert await deliver(world, cluster, late) == ChangeOutdated(
            message.request, "the cluster", may_be_applied=True
        )


@with_spares
async def test_duplicate_transfer_does_not_move_the_leadership_again(world, sent):
    cluster = await admin(world)
    first, second = world.leader, world.follower
    for host in (second, first):
        request = Transfer(cluster.endpoint.new_request(), host.process.core.identity.replica)
        assert isinstance(await cluster.ask_leader(request, world.within(), ""), Transferring)
        await until(lambda host=host: host.process.core.tail is not None)
    assert isinstance(await deliver(world, cluster, sent[0]), Transferring)
    await asyncio.sleep(2)
    assert world.leader is first


@with_spares
async def test_duplicate_without_a_revision_is_recognized_by_the_next_leader(world):
    cluster = await admin(world)
    await asyncio.sleep(3)
    start, end = (
        SetMaintenance(cluster.endpoint.new_request(), action, (SPARE,), 60_000, False)
        for action in (MaintenanceAction.START, MaintenanceAction.END)
    )
    started = await deliver(world, cluster, start)
    await deliver(world, cluster, end)
    await change_leader(world)
    assert started.units
    assert await deliver(world, cluster, start) == started
    assert not world.leader.process.core.maintenance_handler.windows.expiries


@pytest.mark.parametrize("undo", [False, True])
@with_spares
async def test_change_succeeds_if_its_leader_fails_before_storing_the_reply(
    world, monkeypatch, undo
):
    cluster = await admin(world)
    if undo:
        await drain(cluster)
    old, answer = world.leader, GoalHandler.answer

    async def answer_and_fail(handler, request):
        reply = await answer(handler, request)
        if world.leader is old:
            await asyncio.sleep(60)
        return reply

    monkeypatch.setattr(GoalHandler, "answer", answer_and_fail)
    draining = asyncio.ensure_future(drain(cluster, undo=undo))
    await until(lambda: bool(state(world).drained) != undo)
    await change_leader(world)
    assert (await draining).accepted
    assert bool(state(world).drained) != undo


@with_spares
async def test_confirmed_plan_does_not_overwrite_a_newer_change(world, sent):
    first, second, plan = await admin(world), await admin(world), {}
    with planning(plan):
        await drain(first, dry_run=True)
    await drain(second)
    await drain(second, undo=True)
    with planning(plan), pytest.raises(PlanOutdatedError, match=f"has changed unit {SPARE}"):
        await drain(first)
    late = sent[-1]
    await change_leader(world)
    assert await deliver(world, first, late) == ChangeOutdated(late.request, f"unit {SPARE}", False)
    assert not state(world).drained


@with_spares
async def test_plan_survives_unrelated_changes_new_epochs_and_its_own_changes(world, monkeypatch):
    monkeypatch.setattr(changes, "OUTCOMES_MAX", 2)
    first, second, plan = await admin(world), await admin(world), {}
    with planning(plan):
        await drain(first, dry_run=True)
    for undo in (False, True, False):
        await drain(second, OTHER_SPARE, undo=undo)
    await change_leader(world)
    with planning(plan):
        for undo in (False, True, False):
            assert (await drain(await admin(world), undo=undo)).accepted
    assert state(world).drained == (SPARE, OTHER_SPARE)


@with_spares
async def test_plan_is_outdated_once_its_subject_has_been_dropped(world, monkeypatch):
    monkeypatch.setattr(changes, "SUBJECTS_MAX", 1)
    cluster, plan = await admin(world), {}
    with planning(plan):
        await drain(cluster, dry_run=True)
    await drain(cluster)
    await drain(cluster, OTHER_SPARE)
    with planning(plan), pytest.raises(PlanOutdatedError):
        await drain(cluster, undo=True)


@with_spares
async def test_concurrent_changes_of_one_subject_without_plans_all_succeed(world):
    clusters = [await admin(world) for _ in range(5)]
    assert all(each.accepted for each in await asyncio.gather(*map(drain, clusters)))


@with_spares
async def test_more_concurrent_changes_than_outcomes_succeed_and_leave_slots_for_tokens(
    world, monkeypatch
):
    monkeypatch.setattr(changes, "OUTCOMES_MAX", 100)
    cluster = await admin(world)
    open_slots, add = [], Proposals.add

    def count_and_add(proposals, *arguments):
        open_slots.append(len(proposals))
        return add(proposals, *arguments)

    monkeypatch.setattr(Proposals, "add", count_and_add)
    directory = await world.directory()
    await asyncio.gather(*(directory.enable_features(world.within(60)) for _ in range(200)))
    assert max(open_slots) < replication.PROPOSALS_MAX // 2
    assert (await drain(cluster)).accepted


@pytest.mark.rule("votes-fit-a-promise")
@cluster_test(spares=2, replica_journal_bytes=1 << 20)
async def test_change_blocks_no_trim_while_the_replicas_cannot_write_snapshots(
    world, sent, monkeypatch
):
    async def refuse(*_):
        raise RejectedError("x" * 300)

    cluster, log = await admin(world), await world.log()
    await log.append(b"x")
    await asyncio.sleep(3)
    monkeypatch.setattr(PaxosNode, "snapshot_wanted", lambda _: None)
    await drain(cluster, OTHER_SPARE)
    for module in (context, node):
        monkeypatch.setattr(module, "VOTES_BYTES_MAX", 0)
    goal = new_goal(GoalKind.DRAIN_UNIT, SPARE)
    message = SetGoal(cluster.endpoint.new_request(), goal, False, False)
    with monkeypatch.context() as patch:
        patch.setattr(GoalHandler, "answer", refuse)
        assert (await cluster.ask_leader(message, world.within(), "")).detail == "x" * 300
    assert (await deliver(world, cluster, sent[-1])).may_be_applied
    assert state(world).drained == (OTHER_SPARE,)
    request = cluster.endpoint.new_request()
    large = SetMaintenance(request, MaintenanceAction.END, tuple(range(1, 20)), 0, False)
    assert (await cluster.ask_leader(large, world.within(), "")).reason is Rejection.BUSY
    assert (await drain(cluster)).accepted
    await log.trim(1)


@with_spares
async def test_plan_may_begin_with_a_request_that_has_its_own_send_function(world):
    cluster, plan = await admin(world), {}
    request = GetLogBounds(cluster.endpoint.new_request())

    def ask(to, _message, budget_s):
        """Like the functions of appends and tails, this sends a message of its own."""
        return cluster.endpoint.ask(to, request, budget_s)

    with planning(plan):
        await cluster.ask_leader(request, world.within(), "", ask=ask)
    assert plan[cluster.layout.cluster] is not None


def example_of(kind):
    quick = settings(
        database=None, phases=[Phase.generate], suppress_health_check=list(HealthCheck)
    )
    return find(messages_of(kind), is_admin_change, settings=quick)


@pytest.fixture
def examples():
    return [example_of(kind) for kind in ROLES if is_change_type(kind)]


@with_spares
async def test_every_admin_request_that_changes_state_needs_a_current_revision(
    world, sent, examples, monkeypatch
):
    cluster = await admin(world)
    core = (await leader(world)).process.core
    of_admins = {kind for kind in core._handlers if ROLES.get(kind) is Role.ADMIN}
    changing = {type(each) for each in examples}
    # Only add a request here if a late duplicate of it can change nothing.
    assert of_admins - changing == {AdminChange, GetImage, GetState, ListAllKeys, ReportBackup}
    assert changing <= of_admins

    def refuse_all(change, _directory):
        return ChangeOutdated(change.request, "everything", may_be_applied=True)

    monkeypatch.setattr(changes.RecordChange, "conflict", refuse_all)
    for message in examples:
        with pytest.raises(UnavailableError, match="has changed everything"):
            await cluster.ask_leader(message, world.within(), "")
        assert sent[-1].change == pack_message(message)


@with_spares
async def test_envelope_carries_only_admin_changes(world):
    cluster = await admin(world)
    request = cluster.endpoint.new_request()
    basis = ChangeBasis(request, 0, 0)
    for message in (GetLogBounds(request), GetState(request)):
        envelope = AdminChange(request, basis, pack_message(message), 0)
        reply = await deliver(world, cluster, envelope)
        assert isinstance(reply, Rejected)
        assert "is not an admin change" in reply.detail


@keyed_test()
async def test_new_key_is_not_stored_and_a_writer_learns_which_action_is_denied(world):
    key = await world.create("shop")
    assert key.text().encode() not in world.leader.process.core.directory.pack()
    tool = world.tool(key)
    with pytest.raises(UsageError, match="trimming takes an admin's key"):
        await tool.ask_leader(Trim(tool.endpoint.new_request(), 1, False), world.within(), "")


def test_seeds_can_tell_the_targets_of_two_mirrors_apart():
    """With equal cluster ids, one target got the other's old changes, and executed them."""
    world = World(1, Options())
    targets = [_Peer(world), _Peer(world)]
    assert [world.clusters[each.cluster] for each in targets] == targets
    world.loop.close()


@pytest.mark.more
def test_seeds_deliver_old_changes_and_notice_their_execution(monkeypatch):
    options = Options(goals=("drain", "transfer"), spares=1, seconds=3.0)
    report = simulate(1, options)
    assert report.problem is None
    assert report.faults["late admin change"]
    monkeypatch.setattr(AdminChanges, "_earlier_reply", lambda *_: None)
    assert "changes-name-revision" in simulate(1, options).problem
