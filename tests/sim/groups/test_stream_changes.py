"""The streams of queues and groups change, in a cluster and in an embedded log."""

import asyncio
import math

import pytest

import corfu
from corfu.groups.heartbeat import StreamsChangedError
from corfu.messages import GROUP_SLOTS, GetGroup, OpenGroup, RangeCursor, ResetGroup
from corfu.queues import stream_change
from corfu.queues.follower import QueueFollower
from corfu.queues.ranges import RangeChange
from corfu.queues.table import QueueTable
from corfu.tools.mirror.groups import read_groups
from corfu.tools.mirror.promotion import Promotion
from corfu.tools.mirror.state import MirrorSpec
from tests.sim.archive.cluster import archive_test, read
from tests.sim.backup import Restored, Source
from tests.sim.embedded.logs import embedded_test
from tests.sim.mirrors import catch_up, mirror_test
from tests.sim.parity import on_both

pytestmark = pytest.mark.rule("streams-keep-progress")

KINDS = ("queue", "group")


async def append(log, text, **options):
    """Append each word to the stream that is its first letter. Return the last position."""
    for word in text.split():
        position = await log.stream(word[0]).append(word.encode(), key=word[1:], **options)
    return position


def join(log, kind, streams, **options):
    return getattr(log, kind)("x", streams=list(streams), idle_timeout=2, **options)


async def drain(consumer):
    seen = []
    await consumer.run(lambda record: seen.append(record.data.decode()))
    return " ".join(sorted(seen))


async def consume(log, kind, streams, **options):
    async with join(log, kind, streams, **options) as consumer:
        return await drain(consumer)


@pytest.mark.more
@on_both
async def test_each_stream_continues_where_it_was_left(place, log):
    for appended, streams, expected in (
        ("b1 a1 b2 a2", "a", "a1 a2"),
        ("a3 b3", "ab", "a3 b1 b2 b3"),
        ("a4 b4", "b", "b4"),
        ("a5 c1 b5", "bc", "b5 c1"),
        ("c2", "abc", "a4 a5 c2"),
    ):
        await append(log, appended)
        log = await place.log()
        for kind in KINDS:
            assert await consume(log, kind, streams) == expected, kind


@on_both
async def test_added_stream_begins_at_start(place, log):
    await append(log, "b1 a1")
    for kind in KINDS:
        assert await consume(log, kind, "a") == "a1"
    await append(log, "b2 a2 b3")
    start = await append(log, "b4")
    for kind in KINDS:
        assert await consume(log, kind, "ab", start=start) == "a2 b4", kind


@pytest.mark.rule("streams-change-when-empty")
@on_both
async def test_rolling_restart_changes_the_streams_after_the_last_old_consumer(place, log):
    for kind, (a, b) in zip(KINDS, ("ab", "cd"), strict=True):
        await append(log, f"{b}1 {a}1")
        old = await join(log, kind, a).__aenter__()
        async with join(log, kind, a + b) as first, join(log, kind, a + b) as second:
            assert (await drain(first), await drain(old)) == ("", f"{a}1")
            await old.__aexit__(None, None, None)
            await append(log, f"{a}2 {b}2")
            seen = " ".join(await asyncio.gather(drain(first), drain(second)))
            assert sorted(seen.split()) == [f"{a}2", f"{b}1", f"{b}2"]
            assert await consume(log, kind, a) == ""


@on_both
async def test_removed_stream_keeps_delays_tries_cancellations_and_replays(place, log):
    await append(log, "a1 b1 b2")
    await append(log, "b3", delay=60)
    async with join(log, "queue", "ab", dead="dead") as queue:
        async for job in queue:
            job.retry(after=4) if job.data == b"b1" else job.reject()
    assert await log.cancel_job("x", await append(log, "b4 b5"))
    assert await log.replay_dead_letters("x") == 2
    await append(log, "a2")
    await asyncio.sleep(4)
    assert await consume(log, "queue", "a") == "a1 a2"
    async with join(await place.log(), "queue", "ab") as queue:
        tries = {job.data: job.deliveries async for job in queue if job.ack() is None}
        assert tries == {b"b1": 2, b"b2": 1, b"b4": 1}
        await asyncio.sleep(55)
        assert await drain(queue) == "b3"


@pytest.mark.more
@pytest.mark.parametrize("commits", range(7))
@embedded_test()
async def test_interrupted_change_is_completed_by_any_worker(folder, monkeypatch, commits):
    log, change, left = await folder.log(), QueueTable.change, iter(range(commits))
    await append(log, "a1 b1")
    await append(log, "b2 c1", delay=20)
    assert await consume(log, "queue", "ab") == "a1 b1"
    await append(log, "b3 c2 a2")
    assert await consume(log, "queue", "ac") == "a2 c2"

    async def interrupted(table, function):
        result = await change(table, function)
        if next(left, None) is None:
            raise corfu.UnavailableError("interrupted")
        return result

    with monkeypatch.context() as patch:
        patch.setattr(QueueTable, "change", interrupted)
        with pytest.raises(corfu.UnavailableError):
            await consume(log, "queue", "ab")
    await asyncio.sleep(20)
    assert await consume(await folder.log(), "queue", "abc") == "b2 b3 c1"


@pytest.mark.more
@on_both
async def test_process_stays_exactly_once_if_cursors_were_not_stored(place, log):
    def copy(tx, record):
        if record.data == failing:
            raise ValueError
        tx.append(log.stream("out"), record.data)

    await log.stream("out").create()
    words = ["b1", "a1", "b2", "a2", "b3", "a3"]
    await log.append_many([log.stream(w[0]).record(w.encode(), key="same") for w in words])
    for streams, failing in (("a", b"a3"), ("ab", b"b2"), ("b", b"b3")):  # noqa: B007
        with pytest.raises(ValueError, match="group x"):
            async with join(log, "group", streams) as member:
                await member.process(copy)
    failing = None
    async with join(log, "group", "ab") as member:
        await member.process(copy)
    assert b" ".join(each.data for each in await read(log, "out")) == b"a1 a2 b1 b2 b3 a3"


@on_both
async def test_group_with_unequal_cursors_repeats_nothing(place, log):
    words = [f"{stream}{number}" for number in range(10) for stream in "ab"]
    await append(log, " ".join(words))
    async with join(log, "group", "a") as busy, join(log, "group", "a"):
        await asyncio.sleep(2)
        seen = (await drain(busy)).split()
    assert 0 < len(seen) < 10
    assert sorted(seen + (await consume(log, "group", "ab")).split()) == sorted(words)


@embedded_test()
async def test_refused_change_leaves_the_queue_unchanged(folder, monkeypatch):
    monkeypatch.setattr(stream_change, "ADDED_JOBS_MAX", 1)
    await append(log := await folder.log(), "b1 b2 a1")
    await consume(log, "queue", "a")
    for streams, text in (("b", "add the new streams first"), ("ab", "pass a later start=")):
        with pytest.raises(corfu.UsageError, match=text):
            await consume(log, "queue", streams)
    assert await consume(log, "queue", "ab", start=corfu.LATEST) == ""


@on_both
async def test_consumers_from_before_a_change_are_fenced(place, log):
    await append(log, "a1 b1")
    await consume(log, "queue", "a")
    late = join(log, "queue", "a")
    await late._connection.open_group("x.queue", ("a",), None, log.internals.deadline(None))
    await consume(log, "queue", "ab")
    with pytest.raises(StreamsChangedError):
        await late._connection.send_heartbeats(late._context.membership, pytest.fail)
    table = QueueFollower(log.internals, "x", "raise", lambda: None, ["a"])
    await table.load()
    with pytest.raises(StreamsChangedError):
        await table.commit(RangeChange([], []))


@pytest.mark.more
@archive_test(archivers=0)
async def test_changed_group_with_older_clients_mirrors_and_resets(scenario):
    async def ask(kind, *fields):
        message = kind(log.endpoint.new_request(), "x", *fields)
        return await log.directory.ask(message, scenario.deadline(), "")

    log, origin = await scenario.log(), corfu.Position(0, 0)
    spec = MirrorSpec(("a", "b"), ("x",), "")
    await append(log, "b1 a1")
    await consume(log, "group", "a")
    async with join(log, "group", "ab") as member:
        assert "upgrade corfu-log" in (await ask(OpenGroup, ("a", "b"), None)).detail
        assert (await read_groups(log, spec))["x"].is_changing
        assert await drain(member) == "b1"
        info = await ask(GetGroup)
        assert not (await read_groups(log, spec))["x"].is_changing
        to = RangeCursor(0, GROUP_SLOTS, info.fence, origin)
        await ask(ResetGroup, info.summary.group, to, False, 7)
        assert await drain(member) == "a1 b1"


@embedded_test()
async def test_removal_warns_of_the_unread_and_delayed_jobs(folder, monkeypatch):
    log, warnings = await folder.log(), []
    monkeypatch.setattr(stream_change, "warn_always", lambda text, *v: warnings.append(text % v))
    await append(log, "a1 b1 c1")
    await append(log, "b2", delay=1000)
    await consume(log, "queue", "abc")
    assert await log.cancel_job("x", await append(log, "b3 b4 b5"))
    await consume(log, "queue", "a")
    (warning,) = warnings
    assert warning.startswith("queue x: the removed stream b has 3 unfinished jobs.")
    assert await consume(log, "queue", "ab") == "b3 b4"
    assert not await stream_change.removed_streams(log.internals, "x", math.inf)


@pytest.mark.more
@pytest.mark.parametrize("last_point", ["before the queue", "before the changes", "after them"])
def test_restored_queue_keeps_its_progress_and_can_change_again(last_point):
    """The groups come from the last point before the restored offset, but the table does not."""
    source, ends = Source(archivers=0), []

    async def original(source):
        await append(log := await source.log(), "a1 b1 c1")
        await append(log, "b2", delay=30)
        await source.back_up()
        assert await consume(log, "queue", "ab") == "a1 b1"
        if last_point == "before the changes":
            await source.back_up()
        await append(log, "b3 a2")
        assert await consume(log, "queue", "a") == "a2"
        assert await consume(log, "queue", "ac") == "c1"
        if last_point == "after them":
            await source.back_up()
        ends.append((await append(log, "a3 c2 a4")).offset)
        await source.back_up()

    async def restored(cluster):
        assert await consume(log := await cluster.log(), "queue", "ac") == "a3 c2"
        await asyncio.sleep(25)
        assert await consume(log, "queue", "abc") == "b2 b3"

    source.play(original)
    Restored(source, offset=ends[0], archivers=0).play(restored)


@pytest.mark.more
@mirror_test()
async def test_mirror_continues_after_changes_and_its_promotion_names_what_is_missing(east, west):
    await append(log := await east.log(), "a1 b1 c1 d1")
    for kind in KINDS:
        await consume(log, kind, "ab")
    await catch_up(east, west, MirrorSpec(("a", "b", "c"), ("x", "x.queue"), ""))
    for kind in KINDS:
        assert await consume(log, kind, "acd") == "c1 d1"
    await append(log, "a2 c2")
    await catch_up(east, west)
    _, results = await Promotion(copy := await west.log(), "east").run()
    assert [each.problem for each in results] == [
        "it has added or removed b, d, and has no progress there"
    ] * 2
    for kind in KINDS:
        assert await consume(copy, kind, "ac") == "a2 c2"
