"""Mirrors between two simulated clusters, which share one event loop."""

import asyncio
from collections import Counter

import pytest

import corfu
from corfu.errors import UsageError
from corfu.formats.large import LARGE_BYTES_MAX
from corfu.tools.lab.sim.clients.guarded_streams import guarded_stream
from corfu.tools.mirror.promotion import Promotion
from corfu.tools.mirror.state import (
    STATE_KEY,
    MirrorSpec,
    MirrorStoppedError,
    decode_state,
    state_table,
)
from corfu.tools.mirror.status import MirrorMonitor
from tests.sim.archive.cluster import lose_the_chain
from tests.sim.mirrors import (
    SHOP,
    catch_up,
    contents,
    mirror_test,
    opened,
    running,
    sell_all,
    two_clusters,
)
from tests.sim.queues.workers import ack_all, ack_one_half, with_jobs, worker


@pytest.mark.rule("entries-stay-whole")
@two_clusters
async def test_two_processes_copy_each_record_once_and_in_order(east, west):
    log, spec = await east.log(), MirrorSpec(("a", "b", "t"), (), "east.")
    a, b = log.stream("a"), await guarded_stream(log, "b")

    async def write(rounds):
        for n in range(rounds):
            await a.append_many(
                [a.record(None, key=b"%d" % k, headers={"h": bytes(9000)}) for k in range(4)]
            )
            await a.append(b"no key", time=n)
            await b.append(b"%d" % n)
            await log.table("t").put("k", str(n))
            await log.stream("other").append(b"not copied")

    await write(5)
    async with running(east, west, spec), running(east, west, None):
        await write(10)
        await asyncio.sleep(5)
    copy = await west.log()
    assert await contents(copy, spec.streams, "east.") == await contents(log, spec.streams)
    sizes = Counter([r.position.offset async for r in copy.stream("east.a").scan() if r.key])
    assert set(sizes.values()) == {4}
    assert await copy.table("east.t").items() == [(b"k", b"9")]
    assert await copy.streams() == ["east.a", "east.b", "east.t"]
    assert "east.b" in copy.directory.guarded


@pytest.mark.more
@pytest.mark.rule("entries-stay-whole")
@mirror_test(archivers=1)
async def test_largest_record_row_and_atomic_append_are_copied(east, west):
    log, spec = await east.log(), MirrorSpec(("a", "b", "t"), (), "east.")
    a, b, half = log.stream("a"), log.stream("b"), bytes(LARGE_BYTES_MAX // 2)
    await a.append(half + half, key=b"k", headers={"h": bytes(100_000)})
    await log.table("t").put("k", half + half)
    await log.append_many([a.record(half), b.record(half)])
    await catch_up(east, west, spec)
    copy = await west.log()
    assert await contents(copy, spec.streams, "east.") == await contents(log, spec.streams)
    assert len({r.position.offset async for r in copy.scan(streams=["east.a", "east.b"])}) == 2


@pytest.mark.more
@pytest.mark.rule("copies-are-not-copied")
@two_clusters
async def test_opposite_mirrors_copy_only_originals(east, west):
    logs = await east.log(), await west.log()
    for log in logs:
        await log.stream("a").append(log.cluster.encode())
    async with (
        running(east, west, MirrorSpec(("a",), (), "east.")),
        running(west, east, MirrorSpec(("a",), (), "west."), "west"),
    ):
        await asyncio.sleep(5)
        tail = await logs[0].tail()
        await asyncio.sleep(20)
        assert await logs[0].tail() == tail
    assert await contents(logs[0], ["a"], "west.") == await contents(logs[1], ["a"])
    with pytest.raises(UsageError, match="copies are not copied again"):
        await opened(west, east, MirrorSpec(("east.a",), (), ""), "back")
    with pytest.raises(UsageError, match="cannot be changed"):
        await opened(east, west, MirrorSpec(("a",), (), "other."))
    with pytest.raises(UsageError, match="a group cannot be named"):
        await opened(east, west, MirrorSpec(("a",), ("a b",), "other."), "other")
    assert await logs[1].streams() == ["a", "east.a"]
    with pytest.raises(MirrorStoppedError, match="copies the cluster"):
        await opened(west, west, None)


@pytest.mark.more
@pytest.mark.rule("gaps-stop")
@two_clusters
async def test_trimmed_records_stop_the_mirror_until_they_are_skipped(east, west):
    log, spec = await east.log(), MirrorSpec(("a",), (), "")
    for data in (b"before the mirror", b"copied", b"missed"):
        await log.stream("a").append(data)
        if data == b"copied":
            async with running(east, west, spec):
                await asyncio.sleep(2)
        else:
            await log.trim(corfu.LATEST, force=True)
    await log.stream("a").append(b"kept")
    with pytest.raises(MirrorStoppedError, match="Run it with --skip-lost"):
        await (await opened(east, west, spec)).run()
    async with running(east, west, spec, skips=True):
        await asyncio.sleep(2)
    assert [each[1] for each in await contents(await west.log(), ["a"])] == [b"copied", b"kept"]


@pytest.mark.more
@two_clusters
async def test_opposite_mirrors_continue_after_a_trim_unless_their_cursor_is_gone(east, west):
    log, copy, spec = await east.log(), await west.log(), MirrorSpec(("a",), (), "east.")
    for each in (log, copy):
        await each.stream("a").append(b"first")
    async with (
        running(east, west, spec),
        running(west, east, MirrorSpec(("a",), (), "west."), "west"),
    ):
        await asyncio.sleep(40)
    state = decode_state(await state_table(copy, "east").get(STATE_KEY))
    await log.trim(state.cursor.offset, force=True)
    await log.stream("a").append(b"second")
    async with running(east, west, None):
        await asyncio.sleep(2)
    assert [each[1] for each in await contents(copy, ["a"], "east.")] == [b"first", b"second"]

    await copy.trim(corfu.LATEST, force=True)
    for again in (opened(east, west, spec), Promotion(await west.log(), "east").run()):
        with pytest.raises(MirrorStoppedError, match="restore a backup"):
            await again


@pytest.mark.more
@pytest.mark.rule("copies-are-not-copied")
@two_clusters
async def test_copies_stay_known_after_a_trim_of_their_registration(east, west):
    log, copy, spec = await east.log(), await west.log(), MirrorSpec(("a",), (), "east.")
    await log.stream("a").append(b"first")
    async with running(east, west, spec):
        await asyncio.sleep(2)
        mark = await copy.tail()
        await log.stream("a").append(b"second")
        await asyncio.sleep(2)
    await copy.trim(mark, force=True)
    back = MirrorSpec(("east.a",), (), "west.")
    with pytest.raises(UsageError, match="copies are not copied again"):
        await opened(west, east, back, "back")
    with pytest.raises(UsageError, match="mirror east already writes"):
        await opened(east, west, spec, "second")
    await Promotion(await west.log(), "east").run()
    await opened(west, east, back, "back")


@pytest.mark.more
@two_clusters
async def test_mirror_restarts_and_is_promoted_after_its_target_has_lost_offsets(east, west):
    log, copy, warnings = await east.log(), await west.log(), []
    for handle in (log.stream("carts"), log.stream("sold"), log.table("stock")):
        await handle.create()
    async with running(east, west, SHOP):
        for n in range(6):
            await log.stream("carts").append(b"%d" % n)
            await sell_all(log, 3)
    await lose_the_chain(west, copy)
    await log.stream("carts").append(b"last")
    async with running(east, west, None, warn=warnings.append):
        await asyncio.sleep(5)
    assert "has trimmed or lost offsets" in warnings[0]
    copies = [record.data async for record in copy.stream("carts").scan(on_lost="skip")]
    assert copies == sorted({*copies, b"last"})
    _, (group,) = await Promotion(await west.log(), "east").run()
    assert group.is_created
    assert "may repeat records or lack outputs" in group.problem


@pytest.mark.more
@pytest.mark.rule("cursors-behind-outputs", "translate-exactly")
@two_clusters
async def test_each_copied_input_has_one_output_after_a_promotion_under_load(east, west):
    log = await east.log()
    for handle in (log.stream("carts"), log.stream("sold"), log.table("stock")):
        await handle.create()
    await (await west.log()).append_many([b"shifts all offsets"] * 3)

    async def write():
        for n in range(10_000):
            await log.stream("carts").append(b"%d" % n, key=None if n % 3 else str(n % 11))
            await asyncio.sleep(0.02)

    copying = asyncio.create_task((await opened(east, west, SHOP)).run())
    await asyncio.sleep(0.5)
    source = [asyncio.create_task(each) for each in (write(), sell_all(log, None))]
    await asyncio.sleep(1.9)
    copy = await west.log()
    _, groups = await Promotion(copy, "east").run()
    with pytest.raises(MirrorStoppedError, match="was promoted"):
        await copying
    for task in source:
        task.cancel()
    await asyncio.wait(source)
    assert groups == [("seller", True, "")]

    inputs = [each[1] for each in await contents(copy, ["carts"])]
    assert 20 < len(await contents(copy, ["sold"])) < len(inputs)
    await sell_all(copy, 2)
    assert (await Promotion(copy, "east").run())[1] == groups
    await sell_all(copy, 2)
    assert sorted(each[1] for each in await contents(copy, ["sold"])) == sorted(inputs)
    assert await copy.table("stock").get("n") == b"%d" % len(inputs)


@pytest.mark.more
@two_clusters
async def test_monitor_finds_the_last_commit_far_behind_the_tail(east, west):
    log, copy, spec = await east.log(), await west.log(), MirrorSpec(("a",), (), "")
    monitor = MirrorMonitor(copy)

    async def phases(budget_s=None):
        return [(each.name, each.phase, each.is_late) for each in await monitor.poll(budget_s)]

    await log.stream("a").create()
    assert await phases() == []
    await opened(east, west, spec)
    assert await phases(1e-9) == [("east", "unknown", False)]
    assert await phases() == [("east", "first_copy", False)]
    async with running(east, west, spec):
        for _ in range(20):
            await log.stream("a").append(b"x")
            await asyncio.sleep(0.2)
    assert await phases() == [("east", "following", False)]
    for _ in range(40):
        await copy.append(b"other")
    await asyncio.sleep(61)
    assert await phases() == [("east", "following", True)]
    stored = decode_state(await state_table(copy, "east").get(STATE_KEY))
    assert (await MirrorMonitor(copy).poll())[0].state == stored
    await Promotion(copy, "east").run()
    assert await phases() == [("east", "promoted", False)]


@pytest.mark.more
@pytest.mark.rule("translate-exactly")
@two_clusters
async def test_promoted_queue_skips_no_job_although_the_copies_have_other_slots(east, west):
    first = await ack_one_half(await with_jobs(east, 50))
    assert 0 < len(first) < 50
    async with running(east, west, MirrorSpec(("jobs",), ("q.queue",), "")):
        await asyncio.sleep(5)
    copy = await west.log()
    _, (group,) = await Promotion(copy, "east").run()
    async with worker(copy) as queue:
        assert sorted([*first, *await ack_all(queue)]) == list(range(50))
    assert not group.problem
