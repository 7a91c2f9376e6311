"""The reservation of ids for new replicas and units."""

import asyncio

import pytest

from corfu.errors import UsageError
from corfu.messages import LAST_ID_COUNTERS, DirectoryIs, ReserveServerIds
from tests.sim.cluster import cluster_test


async def reserve(world, log, replicas=(), units=()):
    message = ReserveServerIds(log.endpoint.new_request(), replicas, units)
    await log.directory.expect(DirectoryIs, message, world.within(), "reserve")


def last_ids(world):
    counts = world.leader.process.core.counts(world.leader.clock)
    return [counts.get(name) for name in LAST_ID_COUNTERS.values()]


@cluster_test()
async def test_one_of_two_operators_gets_an_id_and_may_repeat_its_request(world):
    logs = await world.log(), await world.log()
    calls = (reserve(world, log, units=(2, 3)) for log in logs)
    results = await asyncio.gather(*calls, return_exceptions=True)
    assert {*map(type, results)} == {type(None), UsageError}
    winner, loser = logs if results[0] is None else logs[::-1]
    world.leader.kill()
    await reserve(world, winner, units=(2, 3))
    for replicas, units in ((4,), (3,)), ((3,), (4,)):
        with pytest.raises(UsageError, match="another operator"):
            await reserve(world, loser, replicas, units)
    assert last_ids(world) == [3, 3]
    await reserve(world, loser, (4,))
    assert last_ids(world) == [4, 3]
