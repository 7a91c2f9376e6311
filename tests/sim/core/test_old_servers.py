"""A client refuses replicas that are more than one release older, and names the remedy."""

import pickle
from contextlib import suppress

import pytest

from corfu.admin.admin_client import AdminClient
from corfu.cluster.features import OLDEST_VERSION
from corfu.errors import OldReplicaError, UnavailableError
from corfu.messages import FindGuarded, GetDirectory
from tests.sim.cluster import cluster_test, report_version

pytestmark = pytest.mark.rule("client-refuses-old-servers")

REMEDY = "before 0.6.*upgrade the servers to 0.6 first, or stop all of them and start 0.7"


def ignore(host, *kinds):
    for kind in kinds:
        host.process.core._handlers[kind] = lambda *_: []


def make_old(replica, release="0.5"):
    if release == "0.1":
        ignore(replica, GetDirectory)
    else:
        report_version(replica, OLDEST_VERSION - 1)


@pytest.mark.parametrize("release", ["0.1", "0.5"])
@cluster_test()
async def test_open_names_an_old_leader(world, release):
    await world.log()
    for host in world.replicas:
        make_old(host, release)
    began = world.loop.now
    with pytest.raises(OldReplicaError, match=REMEDY) as caught:
        await world.log()
    assert world.loop.now - began < 3
    (name,) = caught.value.replicas
    assert name.startswith("replica ")
    assert name.endswith(f" at {world.leader.address}")
    copy = pickle.loads(pickle.dumps(caught.value))
    assert (str(copy), copy.replicas) == (str(caught.value), (name,))


@cluster_test()
async def test_old_follower_does_not_keep_a_client_from_a_current_leader(world):
    await world.log()
    make_old(world.follower)
    for number in range(12):
        async with await world.log() as log:
            await log.stream("s").append(b"x")
            assert len([each async for each in log.stream("s").scan()]) == number + 1


@cluster_test()
async def test_trim_is_never_sent_to_an_old_leader_behind_current_followers(world):
    writer = await world.log()
    end = (await writer.append(b"kept")).offset + 1
    make_old(world.leader)
    logs = []
    for _ in range(12):
        with suppress(OldReplicaError):
            logs.append(await world.log())
    assert logs
    for log in logs:
        with pytest.raises(OldReplicaError, match=REMEDY):
            await log.trim(end)
    assert [each.data async for each in writer.scan()] == [b"kept"]


@cluster_test(replicas=1)
async def test_changes_wait_for_the_version_of_a_leader_that_is_briefly_silent(world):
    async def refuses(change):
        leader.pause()
        world.loop.call_later(0.7, leader.resume)
        with pytest.raises(OldReplicaError, match=REMEDY):
            await change

    log, leader = await world.log(), world.leader
    end = (await log.append(b"kept")).offset + 1
    admin = AdminClient(log.endpoint)
    (status,) = await admin.statuses((leader.address,), 1)
    make_old(leader)
    await refuses(admin.require_supported(status, 5))
    await refuses(log.trim(end))
    assert [each.data async for each in log.scan()] == [b"kept"]


@cluster_test(replicas=1)
async def test_timeout_after_a_downgrade_names_the_leader_until_it_is_upgraded(world):
    async def restart():
        leader.kill()
        leader.start()
        await log.append(b"learns the epoch")

    log, leader = await world.log(), world.replicas[0]
    await restart()
    make_old(leader)
    ignore(leader, FindGuarded)
    with pytest.raises(OldReplicaError, match=REMEDY):
        await log.guarded.find(["t"], world.within(3))
    await restart()
    ignore(leader, FindGuarded)
    with pytest.raises(UnavailableError, match="no leader answered in time"):
        await log.guarded.find(["t"], world.within(3))
