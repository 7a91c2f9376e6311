"""Restores that end at offsets which the backup has only in archive files."""

import asyncio
import re
from datetime import datetime

import pytest

from corfu.archiver.worker.cutter import Cutter
from corfu.cluster.skips import first_number
from corfu.errors import LostError, UsageError
from corfu.formats.archived_entry import NO_DETAILS, TransactionSpan
from corfu.gateway.kafka import messages as m
from corfu.tools.backup.catalog import read_catalog
from corfu.tools.cli.common.failure import CommandError
from corfu.tools.cli.local import restoring
from corfu.tools.lab.sim.gateway.kafka_transactions import TOPIC
from tests.sim.archive.cluster import fill, read, whole
from tests.sim.archived_topics import consume, produce
from tests.sim.backup import Restored, Source, select
from tests.sim.kafka_transactions import started

pytestmark = pytest.mark.more


async def everything(restored):
    """Return all records, after checking that they survive an append and a run of the archiver."""
    log = await restored.log()
    records = await whole(log)
    assert (await log.stream("a").append(b"new")).offset >= restored.plan.end
    await restored.run_archive(log)
    assert (await whole(log))[:-1] == records
    return records


@pytest.mark.parametrize("is_on_first", [True, False])
def test_time_before_a_deletion_restores_all_streams_and_names_the_gap(is_on_first):

    async def write(source):
        log = await (source.archive_on(hot_s=3600) if is_on_first else source.log())
        await fill(log, rounds=2)
        if is_on_first:
            await source.run_archive(log)
        await fill(log, rounds=2)
        await log.stream("b").append(bytes(1_100_000))
        first = await source.back_up()
        if not is_on_first:
            await source.archive_on(hot_s=3600)
        await fill(log, rounds=3)
        records, time = await whole(log), await source.moment()
        await log.stream("a").append(b"too late")
        await log.stream("b").delete(timeout=100)
        await source.run_archive(log)
        (gap,) = (await source.back_up()).gaps
        assert (gap.stream, gap.start, gap.is_deleted) == ("b", first.end, True)
        kept = [r for r in records if r[0].offset < first.end or not r[1].startswith(b"secret")]
        return kept, time, first.end

    source = Source()
    kept, time, start = source.play(write)
    restored = Restored(source, time=time, chains=2)
    assert restored.play(everything) == kept
    (warning,) = restored.warnings
    assert warning.endswith(f"any records of b at offsets {start} to {restored.plan.end - 1}")


def test_deleted_stream_that_is_used_again_between_two_points_is_listed():
    async def write(source):
        log = await source.archive_on(hot_s=3600)
        await log.stream("a").append(b"old")
        await log.stream("a").delete(timeout=100)
        await source.back_up()
        await (await source.log()).stream("a").append(b"new")
        assert "a" in await log.streams()
        time = await source.moment()
        await source.back_up()
        return time

    async def check(restored):
        assert "a" in await (await restored.log()).streams()

    source = Source()
    Restored(source, time=source.play(write)).play(check)


def test_every_offset_in_and_after_the_archive_is_restored():
    async def write(source):
        log = await source.archive_on(hot_s=3600)
        for _ in range(2):
            await fill(log, rounds=1)
            await source.run_archive(log)
            await log.append(b"archived, and still on the units")
            await source.run_archive(log, purges=False)
            await log.append(b"only on the units")
            await source.back_up()
        return await whole(log)

    source = Source()
    records = source.play(write)
    for end in sorted({record[0].offset + 1 for record in records}):
        restored = Restored(source, offset=end)
        assert restored.play(everything) == [each for each in records if each[0].offset < end]
        assert restored.warnings == []


@pytest.mark.parametrize("is_table", [True, False])
def test_compaction_after_the_time_is_named_and_refused_for_a_table(is_table):
    async def write(source):
        log = await source.archive_on(hot_s=3600)

        def put(value):
            return (
                log.table("t").put("k", value)
                if is_table
                else log.stream("t").append(value, key="k")
            )

        await put(b"1")
        if not is_table:
            await log.stream("t").retain(compact=True)
        first = await source.back_up()
        await put(b"2")
        await log.append(b"other")
        time = await source.moment()
        await put(b"3")
        after = await source.moment()
        await source.run_archive(log)
        second = await source.back_up()
        assert (await select(source.store, time=after)).warnings == []
        if not is_table:
            (warning,) = (await select(source.store, time=time)).warnings
            assert re.search(r"because of a compaction .*: t at offsets", warning)
            return
        with pytest.raises(UsageError, match=r"tables had then \(t\)") as refusal:
            await select(source.store, time=time)
        named = re.findall(r"(\S+) \(offset", str(refusal.value))
        times = [datetime.fromisoformat(each).timestamp() for each in named]
        assert [(await select(source.store, time=t)).plan.point for t in times] == [first, second]

    Source().play(write)


def test_end_within_an_abandoned_file_keeps_its_offsets_lost():
    async def write(source):
        log = await source.archive_on(hot_s=3600)
        # The epoch change that turns the archive on leaves junk offsets.
        await asyncio.sleep(5)
        start = (await fill(log, rounds=3))[0].position.offset
        await source.run_archive(log)
        for name in source.data_files():
            await log.archive.abandon(name, source.deadline())
        await source.run_archive(log)
        await source.back_up()
        assert "LOST" in source.warnings[0]
        return start

    async def check(restored):
        with pytest.raises(LostError):
            await read(await restored.log(), "a", start=start + 2)

    source = Source()
    start = source.play(write)
    Restored(source, offset=start + 5).play(check)


def test_kafka_records_keep_their_offsets_when_a_deletion_is_undone():
    async def write(source):
        log, found = await source.archive_on(hot_s=3600), []
        await source.create("t")
        await log.stream("b").append(b"deleted by mistake")
        await produce(source, (b"k", b"0", 1))
        await source.back_up()
        for deletes in (True, False):
            await produce(source, (b"k", b"1", 1), (b"k", b"2", 1))
            await log.stream("t").append(b"native", key="k")
            found.append((await source.moment(), await consume(source)))
            await produce(source, (b"k", b"later", 1))
            if deletes:
                await log.stream("b").delete(timeout=100)
        assert (await source.back_up()).gaps == ()
        return found

    async def check(restored):
        log, records = await restored.log(), await consume(restored)
        assert [each.data for each in await read(log, "b")] == [b"deleted by mistake"]
        await produce(restored, (b"k", b"new", 1))
        await restored.run_archive(log)
        floor = first_number(restored.first_offset)
        assert await consume(restored) == {**records, floor: (b"k", b"new")}
        return records

    source = Source(1)
    for time, records in source.play(write):
        assert Restored(source, 1, time=time).play(check) == records


@pytest.mark.parametrize("has_spans", [True, False], ids=["as cut", "without spans"])
def test_evicted_markers_and_aborted_batches_are_left_out(monkeypatch, has_spans):
    for_kafka = Cutter._for_kafka

    def as_an_earlier_archiver_rewrites(*arguments):
        row = for_kafka(*arguments)
        is_affected = row is not None and TransactionSpan in map(type, row.details.spans)
        return row._replace(details=NO_DETAILS) if is_affected else row

    async def write(source):
        log, producer = await source.archive_on(hot_s=3600), await started(source)
        await source.back_up()
        await produce(source, (None, b"before", 1), topic=TOPIC)
        await producer.write(0, b"aborted")
        await producer.end(commits=False)
        await produce(source, (None, b"after", 1), topic=TOPIC, partition=1)
        time = await source.moment()
        await log.append(b"later")
        await source.run_archive(log)
        assert b"aborted" in source.stored_bytes()
        await source.back_up()
        return time

    async def check(restored):
        assert restored.plan.evicted is not None
        records = await read(await restored.log(), TOPIC)
        assert [each.data for each in records] == [b"before", b"after"]
        assert await consume(restored, topic=TOPIC) == {0: (None, b"before")}
        assert await consume(restored, topic=TOPIC, partition=1) == {0: (None, b"after")}

    if not has_spans:
        monkeypatch.setattr(Cutter, "_for_kafka", as_an_earlier_archiver_rewrites)
    source = Source(1)
    Restored(source, 1, time=source.play(write)).play(check)


@pytest.mark.parametrize("reason", ["a Kafka transaction", "was created or changed"])
def test_kafka_offsets_that_need_evicted_commands_are_refused(reason):
    async def write(source):
        log = await source.archive_on(hot_s=3600)
        producer = await started(source, "one")
        first = await source.back_up()
        if "transaction" in reason:
            await producer.write(0, b"x")
            await producer.end(commits=True)
            await asyncio.sleep(2)
        else:
            await source.create("new")
            await produce(source, (b"k", b"x", 1), topic="new")
        time = await source.moment()
        await log.append(b"later")
        await source.run_archive(log)
        second = await source.back_up()
        with pytest.raises(UsageError, match=reason) as refusal:
            await select(source.store, time=time)
        assert all(point.time_text in str(refusal.value) for point in (first, second))

    Source(1).play(write)


def test_time_before_a_trim_restores_the_earlier_point_and_names_the_trimmed_offsets():
    async def write(source):
        log = await source.log()
        await log.append(b"saved")
        await source.back_up()
        await log.append(b"in no backup")
        time = await source.moment()
        await log.trim(2)
        await source.back_up()
        plan, _, (warning,) = await select(source.store, time=time)
        assert (plan.trim_mark, plan.end) == (0, 1)
        assert re.fullmatch(r"not restored, because of a trim .*: offset 1", warning)

    Source(archivers=0).play(write)


def test_records_that_expire_between_two_points_are_a_gap_of_their_stream():
    async def write(source):
        log = await source.archive_on(hot_s=3600)
        for name in ("a", "saved"):
            await log.stream(name).append(b"early")
            await log.stream(name).retain(time=1)
        first = await source.back_up()
        missed = await log.stream("a").append(b"missed")
        await log.stream("kept").append(b"x")
        await asyncio.sleep(60)
        await source.run_archive(log)
        assert await read(log, "a", "saved") == []
        (gap,) = (await source.back_up()).gaps
        assert (gap.stream, gap.start, gap.end) == ("a", first.end, missed.offset + 1)
        assert not gap.is_deleted
        assert (await source.back_up()).gaps == ()

    Source().play(write)


def test_records_that_retention_bytes_deletes_from_one_partition_are_a_gap():
    async def write(source):
        log = await source.archive_on(hot_s=3600)
        await source.create("t", 2, {"retention.bytes": "5000"})
        # The quiet partition keeps the stream's start below the first point.
        await produce(source, (None, b"quiet", 0), partition=1)
        first = await source.back_up()
        for _ in range(40):
            await produce(source, (None, bytes(1000), 0))
        await source.run_archive(log)
        kept = await read(log, "t")
        (gap,) = (await source.back_up()).gaps
        assert (kept[0].data, gap.stream, gap.start) == (b"quiet", "t", first.end)
        assert first.end < gap.end <= kept[1].position.offset

    Source(1).play(write)


def test_deleted_topic_is_told_apart_from_one_whose_records_have_expired():
    async def write(source):
        log = await source.archive_on(hot_s=3600)
        await source.back_up()
        for name in ("deleted", "expired"):
            await source.create(name, 1)
            await produce(source, (None, b"missed", 0), topic=name)
        await source.ask(m.DeleteTopicsRequest([m.DeleteTopicsRequest.Topic("deleted")]))
        await log.directory.set_retention(1, 0, source.deadline())
        await asyncio.sleep(60)
        await source.run_archive(log)
        gaps = {gap.stream: gap.is_deleted for gap in (await source.back_up()).gaps}
        assert gaps == {"deleted": True, "expired": False}

    Source(1).play(write)


async def planned(source, monkeypatch, **end):
    async def open_backup(*_):
        return source.store, await read_catalog(source.store)

    monkeypatch.setattr(restoring, "open_backup", open_backup)
    return await restoring.plan_restore("backup", restoring.RestoreEnd(**end), lambda _: None)


@pytest.mark.parametrize("cause", ["deletion", "process"])
def test_command_restores_with_missing_records_only_on_request(cause, monkeypatch):
    async def write(source):
        log = await source.archive_on(hot_s=3600)
        if cause == "deletion":
            await source.back_up()
        await log.stream("b").append(b"in")
        time = await source.moment()
        await log.append(b"too late")
        if cause == "deletion":
            await log.stream("b").delete(timeout=100)
            await source.run_archive(log)
        else:
            async with log.group("g", streams=["b"], idle_timeout=1) as member:
                await member.process(lambda tx, record: tx.append("out", record.data))
        await source.back_up()
        await planned(source, monkeypatch)
        with pytest.raises(CommandError, match="--skip-lost"):
            await planned(source, monkeypatch, time=time)
        await planned(source, monkeypatch, time=time, skips_lost=True)

    Source().play(write)
