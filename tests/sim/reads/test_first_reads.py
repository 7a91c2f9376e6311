"""The sequential round trips from a client's start to its first result."""

from dataclasses import replace
from statistics import median

import pytest

from corfu.tools.lab.sim.machine.disk_worker import DiskLatency
from corfu.tools.lab.sim.options import RELIABLE_NETWORK
from tests.sim.cluster import Keyed

ROUND_TRIP_S = 0.008
"""Far above the servers' own delays, and below the first retransmission."""

DISTANT = replace(RELIABLE_NETWORK, delay_s_min=ROUND_TRIP_S / 2, delay_s_max=ROUND_TRIP_S / 2)


async def first_scanned(records):
    (record,) = [each async for each in records]
    return record.data


async def last_of_key(log):
    return (await log.stream("s").last(key="k")).data


READS = {
    "scan": lambda log: first_scanned(log.stream("s").scan()),
    "scan by key": lambda log: first_scanned(log.stream("s").scan(key="k")),
    "last": last_of_key,
    "row": lambda log: log.table("t").get("k"),
}


@pytest.mark.more
@pytest.mark.parametrize("read", READS)
@pytest.mark.parametrize(("replicas", "round_trips_max"), [(1, 6), (3, 7)])
def test_first_read_with_keys_is_as_fast_as_in_release_0_5(replicas, round_trips_max, read):
    """The version check overlaps the layout, and the units' handshakes overlap the tail."""

    async def steps(world):
        writer = await world.log()
        await writer.stream("s").append(b"x", key="k")
        await writer.table("t").put("k", b"x")
        world.network.settings = DISTANT
        counts = []
        for _ in range(7):
            began = world.loop.now
            async with await world.log() as log:
                assert await READS[read](log) == b"x"
                counts.append(round((world.loop.now - began) / ROUND_TRIP_S))
        # A confirmed tail sometimes waits for a heartbeat round that is in flight.
        assert median(counts) <= round_trips_max, counts

    Keyed(replicas=replicas, chains=2, latency=DiskLatency(stall_probability=0)).play(steps)
