"""When cluster features are enabled, and which replicas may then join."""

import asyncio

import pytest

from corfu.cluster_features import NEWEST_VERSION, ClusterFeature
from corfu.errors import UnavailableError
from corfu.goals import Goal, GoalKind
from corfu.messages import Accept, Chosen, KeyHash, Shape
from corfu.sequencer.handlers.features import INITIAL_FEATURES
from corfu.sequencer.paxos.storage import FORMAT_VERSION_MAX, IDENTITY_NAME
from corfu.sequencer.state.directory import required_version
from corfu.sequencer.state.model import AddGoal
from corfu.tools.cli.clients.admin_client import AdminClient
from corfu.tools.cli.clients.goal_client import set_goal
from corfu.types import GoalId
from tests.sim.cluster import FIRST_USE, ClusterScenario, cluster_test, report_version


def propose(world, command):
    host = world.leader
    effects = host.process.core.propose(command, lambda _: None, host.process._driver.now())
    host.group.run(host.process._driver.run, effects)


def replacement(world, version):
    """Start a replica that reports `version`, and return the goal in which it joins."""
    new = world.join_replica(world.leader.process.core)
    report_version(world.joining[-1], version)
    old = world.follower.process.core.identity.replica
    return Goal(GoalId(world.entropy(16)), GoalKind.REPLACE_REPLICA, (), new, old)


@pytest.mark.parametrize("replicas", [1, 3])
def test_new_cluster_enables_its_features_and_has_no_gateway(replicas):
    async def test_body(world):
        await world.log()
        await asyncio.sleep(1)
        assert all(map(world.agreed().is_enabled, INITIAL_FEATURES))
        assert not world.agreed().has_gateways
        assert {h.disk.read(IDENTITY_NAME, 8, 1)[0] for h in world.replicas} == {FORMAT_VERSION_MAX}

    ClusterScenario(replicas=replicas).play(test_body)


@pytest.mark.parametrize("role", ["leader", "follower"])
@cluster_test()
async def test_first_use_in_a_new_cluster_needs_only_a_majority(world, role):
    log = await world.log()
    await log.append(b"first")
    getattr(world, role).kill()
    await log.table("users").put("ada", "1")
    await log.table("users").drop()
    await log.directory.shape_streams({"t": Shape(2, KeyHash.MURMUR2, False, 0)}, world.within())
    await log.directory.open_removal(world.within())


@pytest.mark.rule("all-know-the-directory")
@cluster_test()
async def test_new_cluster_waits_for_a_late_replica_across_a_change_of_leader(world):
    late = world.replicas[2]
    late.kill()
    await (await world.log()).append(b"first")
    await asyncio.sleep(1)
    first = world.leader
    assert not first.process.core.directory.is_open
    first.kill()
    await asyncio.sleep(1)
    first.start()
    late.start()
    await asyncio.sleep(3)
    assert required_version(world.agreed()) == NEWEST_VERSION


@pytest.mark.rule("all-know-the-directory")
@pytest.mark.parametrize("index", range(3))
@cluster_test()
async def test_new_cluster_of_mixed_releases_enables_features_at_first_use(world, index):
    old = world.replicas[index]
    report_version(old, ClusterFeature.TENANTS.version)
    log = await world.log()
    await log.table("users").put("ada", "1")
    old.kill()
    old.start()
    await asyncio.sleep(2)
    assert required_version(world.agreed()) == ClusterFeature.GUARDED.version


@cluster_test()
async def test_upgrade_of_an_existing_cluster_enables_nothing(world):
    for host in world.replicas:
        report_version(host, ClusterFeature.TENANTS.version)
    log = await world.log()
    await asyncio.sleep(0.5)
    for host in world.replicas:
        host.kill()
        host.start()
    await log.append(b"upgraded")
    await asyncio.sleep(1)
    assert not world.agreed().is_open


@pytest.mark.rule("replicas-know-all-commands")
@pytest.mark.parametrize("feature", ClusterFeature)
@cluster_test(sequencer=FIRST_USE)
async def test_replica_is_admitted_only_with_every_enabled_feature(world, feature):
    cluster = (await world.directory())._cluster
    world.leader.process.core.feature_handler._propose((feature,), world.loop.time())
    goal = replacement(world, feature.version - 1)
    # The first attempt arrives while the command is in flight.
    for _ in range(2):
        refused = await set_goal(cluster, goal, 8.0)
        assert f"a version without {feature.title}" in refused.reason
        await asyncio.sleep(0.2)
    report_version(world.joining[-1], feature.version)
    assert (await set_goal(cluster, goal, 8.0)).accepted


@pytest.mark.rule("replicas-know-all-commands")
@cluster_test(sequencer=FIRST_USE)
async def test_feature_waits_for_a_replica_that_is_about_to_join(world):
    directory = await world.directory()
    goal = replacement(world, 0)
    world.joining[-1].kill()
    propose(world, AddGoal(goal))
    await asyncio.sleep(0.5)
    with pytest.raises(UnavailableError, match="not every replica has answered"):
        await directory.stream_ids(["a"], world.within(1), create=True)


@pytest.mark.more
@cluster_test(snapshot_slots=1000)
async def test_status_reports_a_replica_only_while_it_stays_behind(world):
    async def problems_after_load(name):
        for number in range(12):
            await log.stream(f"{name}-{number}").create()
            await asyncio.sleep(0.5)
        return (await admin.health(",".join(map(str, world.sequencers)), 1)).problems

    log = await world.log()
    admin = AdminClient(world.open_driver(None))
    await asyncio.sleep(1)
    stuck = world.follower
    handlers = stuck.process.core._handlers
    # An older replica drops the messages that carry an unknown command.
    dropped = {kind: handlers.pop(kind) for kind in (Accept, Chosen)}
    (problem,) = await problems_after_load("a")
    assert f"{stuck.address} has been behind the leader" in problem
    handlers.update(dropped)
    assert await problems_after_load("b") == ()
