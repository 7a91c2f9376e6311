"""Clients behind a link with a long round trip or a low rate."""

import asyncio

import pytest

from corfu.tools.lab.sim.machine.disk_worker import DiskLatency
from tests.sim.archive.cluster import archive_test
from tests.sim.slow_link import SlowLink
from tests.sim.tables.counters import increment

pytestmark = pytest.mark.more


def cluster_test(**options):
    return archive_test(
        archivers=0, latency=DiskLatency(stall_probability=0), datagram_bytes_max=1200, **options
    )


async def append_clicks(log, numbers, data=b""):
    stream = log.stream("in")
    await stream.append_many([stream.record(data, key=f"user-{n % 500}") for n in numbers])


async def scan_slowly(scenario, queue_s, streams):
    writer = await scenario.log()
    for _ in range(6):
        await append_clicks(writer, range(50), bytes(1000))
    link = SlowLink(scenario, 0.04, bytes_per_s=100_000, queue_s=queue_s)
    reader = await scenario.log()
    assert len([record async for record in reader.scan(streams=streams)]) == 300
    assert link.received_bytes < 5 * 300_000


@pytest.mark.rule("repeated-burst-is-transfer")
@pytest.mark.parametrize("native_share", [0, 1])
@pytest.mark.parametrize("queue_s", [0.1, 1.0])
@pytest.mark.parametrize("streams", [None, ["in"]])
def test_scan_ends_although_a_burst_outlasts_the_timeout(native_share, queue_s, streams):
    cluster_test(native_share=native_share)(scan_slowly)(queue_s=queue_s, streams=streams)


async def append_slowly(scenario):
    SlowLink(scenario, 0.05, bytes_per_s=125_000, queue_s=0.1)
    log = await scenario.log()
    for _ in range(3):
        await log.append(bytes(64_000), timeout=15)


@pytest.mark.rule("repeated-burst-is-transfer")
@pytest.mark.parametrize("native_share", [0, 1])
def test_append_succeeds_although_its_burst_overflows_the_links_queue(native_share):
    cluster_test(native_share=native_share)(append_slowly)()


@pytest.mark.rule("slow-link-reads-single-parts")
@cluster_test()
async def test_long_scan_on_a_congested_link_repeats_few_replies(scenario):
    writer = await scenario.log()
    for _ in range(300):
        await append_clicks(writer, range(3), bytes(1000))
    link = SlowLink(scenario, 0.04, bytes_per_s=100_000, queue_s=0.1)
    reader = await scenario.log()
    assert len([record async for record in reader.scan(streams=["in"])]) == 900
    assert link.received_bytes < 2.5 * 900_000


@cluster_test()
async def test_bursts_of_other_replies_do_not_prolong_the_wait_for_a_lost_part(scenario):
    log = await scenario.log()
    position = await log.append(bytes(5000))
    reader = await scenario.log()
    await reader.read(position)
    cluster = reader.archive._cluster
    endpoint, units = cluster.endpoint, [unit.address for unit in cluster.layout.units]
    assert not any(endpoint.is_receiving(at, endpoint.new_request(), 1.0) for at in units)
    requests = {at: endpoint.link._sender.peer(at, 0).burst_request for at in units}
    assert any(endpoint.is_receiving(at, request, 1.0) for at, request in requests.items())


@pytest.mark.parametrize("round_trip_s", [0.2, 0.3])
@cluster_test()
async def test_distant_member_keeps_up_with_new_keys(scenario, round_trip_s):
    writer = await scenario.log()
    await writer.stream("in").create()
    SlowLink(scenario, round_trip_s)
    log = await scenario.log()

    async def handle(tx, record):
        await increment(tx, log.table("counts"))
        await increment(tx, log.table("counts"), key=record.key)

    async with log.group("g", streams=["in"]) as member:
        running = asyncio.create_task(member.process(handle))
        for first in range(0, 600, 10):
            await append_clicks(writer, range(first, first + 10))
            await asyncio.sleep(0.1)
        await asyncio.sleep(12)
        member.stop()
        await running
    assert await writer.table("counts").get("n") == b"600"
