"""When cluster features are enabled, and which replicas may then join."""

import asyncio
import random
from dataclasses import replace

import pytest

from corfu.admin.admin_client import AdminClient
from corfu.admin.goal_client import set_goal
from corfu.cluster.features import NEWEST_VERSION, OLDEST_VERSION, ClusterFeature
from corfu.cluster.goals import Goal, GoalKind
from corfu.cluster.version_skew import VERSION_REPLY_S, is_old_replica, runs_old_release, skew_text
from corfu.errors import UnavailableError
from corfu.messages import (
    AllowMixedWriters,
    Chosen,
    DirectoryIs,
    EnableFeatures,
    FindStreams,
    GetDirectory,
    HashedAccept,
    Inspect,
    KeyHash,
    Rejection,
    Shape,
)
from corfu.sequencer.handlers.features import INITIAL_FEATURES
from corfu.sequencer.paxos.storage import FORMAT_VERSION_MAX, IDENTITY_NAME
from corfu.sequencer.settings import SequencerSettings
from corfu.tools.lab.sim.first_offset import start_log_at
from corfu.tools.lab.sim.machine.network import NetworkSettings
from corfu.types import GoalId
from tests.health import texts
from tests.sim.cluster import (
    ClusterScenario,
    cluster_test,
    leave_out_features,
    report_version,
)
from tests.unit.sequencer.leader.term_harness import until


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


async def restart(*hosts):
    for host in hosts:
        host.kill()
    await asyncio.sleep(0.05)
    for host in hosts:
        host.start()


def has_all_features(host):
    return all(map(host.process.core.directory.is_enabled, INITIAL_FEATURES))


def logged(hosts, text):
    return any(text in line for host in hosts for line in host.log)


async def as_earlier_release(world, monkeypatch):
    """Write a log without any feature, stop the replicas, and return the log."""
    leave_out_features(monkeypatch, *ClusterFeature)
    log = await world.log()
    await log.append(b"old")
    await asyncio.sleep(0.5)
    assert not world.agreed().is_open
    for host in world.replicas:
        host.kill()
    monkeypatch.undo()
    return log


@pytest.mark.more
@pytest.mark.rule("features-come-first")
@pytest.mark.parametrize("is_restored", [False, True])
@pytest.mark.parametrize("seed", range(12))
def test_new_cluster_gets_every_feature_whatever_restarts_first(seed, is_restored):
    async def test_body(world):
        rng = random.Random(seed)
        *early, late = rng.sample(world.replicas, 3)
        late.kill()
        for _ in range(rng.randint(1, 3)):
            # Restart before, during or after the enabling, which waits for the silent replica.
            await until(lambda: any(host.process.core.leads for host in early), 20)
            await asyncio.sleep(rng.choice((0.0, 2 * VERSION_REPLY_S, 1.0)) + rng.random() / 100)
            await restart(*rng.sample(early, rng.randint(1, 2)))
        log = await world.log()
        await log.stream("orders").append(b"placed", key="1", unchanged_since=await log.tail())
        late.start()
        await asyncio.sleep(2)
        assert all(map(has_all_features, world.replicas))
        assert world.agreed().has_idle_archive is not is_restored

    world = ClusterScenario(seed)
    if is_restored:
        start_log_at(world, 1000)
    world.options = replace(world.options, idle_archive=True)
    world.play(test_body)


@pytest.mark.rule("features-come-first")
@cluster_test(idle_archive=True)
async def test_upgraded_cluster_gets_every_feature_but_no_archive_without_a_silent_replica(
    world, monkeypatch
):
    log = await as_earlier_release(world, monkeypatch)
    for host in world.replicas[:2]:
        host.start()
    await log.table("users").put("ada", "1")
    assert has_all_features(world.leader)
    assert not world.leader.process.core.directory.has_policies


@pytest.mark.rule("old-versions-stay-out")
@cluster_test(sequencer=SequencerSettings(enable_all_features=False))
async def test_features_of_this_release_are_enabled_only_once_every_replica_has_them(world):
    directory, follower = await world.directory(), world.follower
    report_version(follower, OLDEST_VERSION)
    with pytest.raises(UnavailableError, match=f"first upgrade replica . at {follower.address}"):
        await directory.enable_features(world.within(3))
    follower.kill()
    with pytest.raises(UnavailableError, match="every replica must run"):
        await directory.enable_features(world.within(5))
    assert world.leader.disk.read(IDENTITY_NAME, 8, 1)[0] == FORMAT_VERSION_MAX - 1
    follower.start()
    await directory.enable_features(world.within())
    await asyncio.sleep(2)
    assert world.agreed().is_enabled(ClusterFeature.RELEASE_0_7)


@pytest.mark.more
@pytest.mark.rule("features-come-first")
@pytest.mark.parametrize("is_first_release", [False, True])
@pytest.mark.parametrize("remedy", ["stop", "upgrade"])
@cluster_test()
async def test_leader_changes_nothing_while_an_old_replica_runs(
    world, monkeypatch, remedy, is_first_release
):
    log = await as_earlier_release(world, monkeypatch)
    *new, old = world.replicas
    for host in new:
        host.start()
    await until(lambda: world.leader.process.core.leads, 20)
    old.start()
    report_version(old, OLDEST_VERSION - 1)
    if is_first_release:
        del old.process.core._handlers[GetDirectory]
    core = world.leader.process.core
    applied = core.paxos.applied
    await asyncio.sleep(5)
    text = skew_text([f"replica 3 at {old.address}"])
    for kind, *fields in ((FindStreams, ("a",), True), (AllowMixedWriters, ""), (EnableFeatures,)):
        request = kind(log.endpoint.new_request(), *fields)
        reply = await log.endpoint.ask(world.leader.address, request, 1)
        assert (reply.reason, reply.detail) == (Rejection.BUSY, text)
    assert logged(new, text)
    assert (core.leads, core.paxos.applied, core.tail) == (True, applied, None)
    old.kill()
    if remedy == "upgrade":
        old.start()
    await log.stream("a").append(b"new", timeout=5)


@pytest.mark.rule("old-versions-stay-out")
@cluster_test()
async def test_old_replica_that_missed_the_enabling_cannot_catch_up(world, monkeypatch):
    log = await as_earlier_release(world, monkeypatch)
    *new, old = world.replicas
    for host in new:
        host.start()
    await log.stream("a").append(b"new")
    old.start()
    report_version(old, OLDEST_VERSION - 1)
    await asyncio.sleep(3)
    assert not old.process.core.directory.is_open
    assert logged(new, skew_text([f"replica 3 at {old.address}"]))
    await restart(old)
    await until(lambda: has_all_features(old), 5)


@pytest.mark.rule("replicas-know-all-commands")
@cluster_test()
async def test_replica_is_admitted_only_with_every_enabled_feature(world):
    cluster = (await world.directory())._cluster
    goal = replacement(world, NEWEST_VERSION - 1)
    assert "upgrade it first" in (await set_goal(cluster, goal, 8.0)).reason
    report_version(world.joining[-1], NEWEST_VERSION)
    assert (await set_goal(cluster, goal, 8.0)).accepted


def inspection(request):
    return Inspect(request, 0, 1)


@pytest.mark.rule("one-release-apart")
@pytest.mark.parametrize(
    ("version", "is_old"),
    [("0.1.1.dev20261231142953", True), ("0.6.0", False), ("0.10.0", False), ("unknown", False)],
)
@cluster_test()
async def test_start_check_compares_the_version_of_a_running_server(world, version, is_old):
    network, (unit,) = (await world.log()).endpoint, world.units
    unit.process._driver._version = version
    assert await runs_old_release(network, unit.address, inspection) is is_old
    unit.kill()
    assert not await runs_old_release(network, unit.address, inspection)


@pytest.mark.rule("one-release-apart")
@cluster_test()
async def test_start_check_takes_a_server_without_a_version_for_old(world, monkeypatch):
    network, (unit,) = (await world.log()).endpoint, world.units
    driver = unit.process._driver
    monkeypatch.setattr(driver, "_counts", lambda: ())
    assert await runs_old_release(network, unit.address, inspection)
    monkeypatch.undo()
    assert not await runs_old_release(network, unit.address, inspection)
    monkeypatch.setattr(driver, "_handle_intercepted", lambda *_: None)
    assert await runs_old_release(network, unit.address, inspection)


@pytest.mark.more
@pytest.mark.parametrize(("loss", "delay_s"), [(0.0, 0.125), (0.2, 0.1), (0.3, 0.001)])
@cluster_test()
async def test_current_server_behind_a_slow_and_lossy_link_is_not_taken_for_old(
    world, loss, delay_s
):
    network = (await world.log()).endpoint
    world.network.settings = NetworkSettings(
        loss=loss, delay_s_min=0.9 * delay_s, delay_s_max=1.1 * delay_s
    )
    found = [await is_old_replica(network, world.replicas[0].address) for _ in range(40)]
    for _ in range(40):
        assert not await runs_old_release(network, world.units[0].address, inspection)
    assert True not in found
    assert found.count(False) > len(found) / 2


@cluster_test()
async def test_version_reply_counts_even_if_it_is_much_slower_than_other_replies(world):
    network, host = (await world.log()).endpoint, world.follower
    core, driver = host.process.core, host.process._driver

    def reply_late(message, sender, _now):
        reply = DirectoryIs(message.request, core.identity.incarnation, NEWEST_VERSION, True)
        world.loop.call_later(4 * VERSION_REPLY_S, driver.send, sender, reply)

    core._handlers[GetDirectory] = reply_late
    assert await is_old_replica(network, host.address) is False


@pytest.mark.more
@cluster_test(snapshot_slots=1000)
async def test_status_reports_a_replica_only_while_it_stays_behind(world):
    async def problems_after_load(name):
        for number in range(12):
            await log.stream(f"{name}-{number}").create()
            await asyncio.sleep(0.5)
        return texts((await admin.health(",".join(map(str, world.sequencers)), 1)).problems)

    log = await world.log()
    admin = AdminClient(world.open_driver(None))
    await asyncio.sleep(1)
    stuck = world.follower
    handlers = stuck.process.core._handlers
    # An older replica drops the messages that carry an unknown command.
    dropped = {kind: handlers.pop(kind) for kind in (HashedAccept, Chosen)}
    (problem,) = await problems_after_load("a")
    assert f"{stuck.address} has been behind the leader" in problem
    handlers.update(dropped)
    assert await problems_after_load("b") == ()
