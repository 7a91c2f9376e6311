"""Plain and conditional writers of one stream: upgrades, failovers, deletions and progress."""

import asyncio

import pytest

from corfu.errors import ChangedError, NotAppendedError
from corfu.formats.conditions import Condition
from corfu.tools.lab.sim.clients.guarded_streams import guarded_stream
from corfu.tools.lab.sim.fault.client_processes import connect_without_token_streams
from corfu.tools.lab.sim.machine.disk_worker import DiskLatency
from tests.sim.archive.cluster import archive_test
from tests.sim.cluster import cluster_test

pytestmark = pytest.mark.more


async def create_guarded(log, name="s"):
    stream = await guarded_stream(log, name)
    assert name in log.directory.guarded
    return stream


@pytest.mark.rule("plain-writers-recorded")
@cluster_test()
async def test_condition_on_a_guarded_stream_sees_plain_appends_at_every_leader(world):
    log, other = await world.log(), await world.log()
    stream = await create_guarded(log)
    for has_failover in (False, True):
        if has_failover:
            world.leader.kill()
        at = await other.stream("s").submit(b"plain", key="k")
        with pytest.raises(ChangedError):
            await stream.append(b"late", key="k", unchanged_since=at.offset)
        await stream.append(b"unrelated", key="j", unchanged_since=at.offset)


@archive_test()
async def test_plain_writer_restores_a_deleted_guarded_stream(scenario):
    log, other = await scenario.archive_on(), await scenario.log()
    stream = await create_guarded(log)
    await stream.append(b"deleted")
    await stream.delete()
    await other.stream("s").submit(b"new")
    assert await log.streams() == ["s"]
    assert [each.data async for each in stream.scan()] == [b"new"]


@pytest.mark.rule("lock-pauses-stream")
@pytest.mark.parametrize("writer", ["named", "unnamed", "same client", "guarded"])
@cluster_test(latency=DiskLatency(stall_probability=0))
async def test_conditional_writer_commits_beside_busy_plain_writers(world, writer, monkeypatch):
    advance, waits = Condition.advance, []

    async def advance_slowly(condition, until, deadline):
        await advance(condition, until, deadline)
        await asyncio.sleep(0.02)

    async def write():
        while not committing.done():
            began = other.internals.now()
            await other.stream("s").submit(b"plain", key="busy")
            waits.append(other.internals.now() - began)

    async def commit():
        for key in "abc":
            await asyncio.sleep(0.01)
            await stream.append(b"first", key=key, unchanged_since=0, timeout=1)
        await log.transact(count, timeout=1)

    async def count(tx):
        records = await tx.scan(stream, key="busy")
        await asyncio.sleep(0.01)
        tx.append(stream, b"%d" % len(records), key="busy")

    monkeypatch.setattr(Condition, "advance", advance_slowly)
    log = await world.log()
    if writer == "unnamed":
        other = await connect_without_token_streams(world, ordered=False)
    else:
        other = log if writer == "same client" else await world.log()
    stream = await create_guarded(log) if writer == "guarded" else log.stream("s")
    await other.stream("s").submit(b"plain", key="busy")
    committing = asyncio.ensure_future(commit())
    await asyncio.gather(committing, write())
    assert 0.01 < max(waits) < 0.08
    values = [each.data async for each in stream.scan(key="busy")]
    (counted,) = set(values) - {b"plain"}
    assert values.index(counted) == int(counted)


@pytest.mark.rule("pause-is-bounded")
@pytest.mark.parametrize(
    ("function_s", "round_trip_s", "key", "advice"),
    [
        (0.5, 0.02, "own", None),
        (0.5, 0.14, "own", None),
        (0.5, 0, "busy", "shorten the function, which took 0.5"),
        (0, 0.25, "own", "nearer to the cluster"),
    ],
)
@cluster_test(latency=DiskLatency(stall_probability=0), replicas=1, units_per_chain=1)
async def test_slow_or_distant_client_commits_or_learns_why_not(
    world, function_s, round_trip_s, key, advice
):
    log, other, send = await world.log(), await world.log(), world.network._send

    def send_later(source, target, data):
        delay_s = round_trip_s / 2 if log.endpoint.address in (source, target) else 0
        world.loop.call_later(delay_s, send, source, target, data)

    async def command(tx):
        await tx.scan("s", key=key)
        await asyncio.sleep(function_s)
        tx.append("s", b"decided", key=key)

    await other.stream("s").create()
    world.network._send = send_later
    committing = asyncio.ensure_future(log.transact(command, timeout=8))
    while not committing.done():
        await other.stream("s").append(b"plain", key="busy", timeout=0.35)
        await asyncio.sleep(0.01)
    if advice is None:
        await committing
    else:
        with pytest.raises((ChangedError, NotAppendedError), match=f"Plain appends.*{advice}"):
            await committing
