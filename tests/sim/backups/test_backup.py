"""Backups of a simulated cluster, and restores into a new one."""

import asyncio
from contextlib import suppress

import pytest

from corfu.archiver.stores.store import StoreError
from corfu.cluster.skips import first_number
from corfu.errors import JunkError, LostError, TrimmedError, UsageError
from corfu.gateway.kafka.broker.recovery import BrokerSettings
from corfu.messages import PolicyOwner
from corfu.sequencer.process import format_replica
from corfu.sequencer.state.directory import Kind
from corfu.sequencer.state.groups import RangeTable
from corfu.tools.backup.catalog import read_catalog, verify
from corfu.tools.backup.files import BackupFileError, is_listed_kind, read_image
from corfu.tools.lab.sim.gateway.kafka_transactions import stable_offset
from corfu.tools.lab.sim.machine.disk import SimDisk
from corfu.types import Position, Range
from tests.sim.archive.cluster import fill, read, whole
from tests.sim.archived_topics import consume as fetch_all
from tests.sim.archived_topics import produce
from tests.sim.backup import Restored, Source, ignore, select
from tests.sim.kafka_transactions import client, consumed, native, started

more = pytest.mark.more
NO_ARCHIVERS = {"archivers": 0}


def below(records, end):
    return [record for record in records if record[0].offset < end]


async def everything(scenario):
    return await whole(await scenario.log())


async def consume(log, count, stream="a"):
    """Return the next records of the group, which is left with its cursors committed."""
    async with log.group("g", streams=[stream]) as member:
        records = aiter(member)
        found = [await anext(records) for _ in range(count)]
        with suppress(TimeoutError):
            # Asking for the next record marks the last one as done.
            await asyncio.wait_for(anext(records), 2)
    return found


def cursors(scenario):
    rows = scenario.leaders()[0].process.core.directory.entries(Kind.RANGES).values()
    return {each.cursor for row in rows for each in RangeTable.unpack(row).ranges}


def ranges_of(planner):
    return [each[:2] for each in planner.ranges()]


async def problems(store):
    return [each.name for each in await verify(store, await read_catalog(store), ignore)]


@pytest.mark.parametrize(
    "hot_s", [None, pytest.param(0, marks=more), pytest.param(3600, marks=more)]
)
def test_restore_equals_the_prefix_on_other_chains(hot_s):
    async def write(source):
        log = await (source.log() if hot_s is None else source.archive_on(hot_s=hot_s))
        await fill(log, rounds=10)
        if hot_s is not None:
            await source.run_archive(log)
        await fill(log, rounds=5)
        await source.back_up()
        junk = await log.tail()
        source.units[0].kill()
        source.units[0].start()
        middle = (await fill(log, rounds=10, size=2000))[-8].position.offset
        await log.stream("late").append(b"a stream that the first point lacks")
        await log.append(b"the last")
        point = await source.back_up()
        records = await whole(log)
        await log.append(b"after the backup")
        assert await problems(source.store) == source.warnings == []
        return records, junk, middle, point.end

    source = Source(chains=2, units_per_chain=2)
    records, junk, middle, end = source.play(write)

    async def check(restored):
        log, prefix = await restored.log(), below(records, restored.plan.end)
        assert log.cluster != source.cluster.hex()
        assert await whole(log) == prefix
        with pytest.raises(JunkError):
            await log.read(junk + 1)
        assert (await log.stream("a").append(b"new")).offset == restored.first_offset
        if restored.plan.end > middle:
            assert len(await read(log, "late")) == 1
        if hot_s is not None:
            await restored.run_archive(log)
        # Every unit has its chain's entries, not only the tail units.
        restored.units[1].kill()
        assert (await everything(restored))[:-1] == prefix

    for offset in (None, middle, end - 1):
        restored = Restored(source, offset=offset, chains=3, units_per_chain=2, replicas=3)
        assert restored.plan.end == (offset or end)
        restored.play(check)


@pytest.mark.more
@pytest.mark.parametrize("has_earlier_point", [True, False])
def test_restored_group_has_no_cursor_above_the_end_and_continues(has_earlier_point):
    async def write(source):
        log = await source.log()
        positions = [await log.stream("a").append(b"%d" % n) for n in range(3)]
        await consume(log, 3)
        if has_earlier_point:
            await source.back_up()
        positions += [await log.stream("a").append(b"%d" % n) for n in range(3, 9)]
        fence = (await consume(log, 6))[-1].fence
        await source.back_up()
        assert min(cursors(source)) > positions[-1]
        return positions[5].offset, fence

    source = Source(**NO_ARCHIVERS)
    end, fence = source.play(write)

    async def check(restored):
        log = await restored.log()
        assert max(cursors(restored)) <= Position(end, 0)
        await log.stream("a").append(b"new")
        expected = [b"3", b"4", b"new"] if has_earlier_point else [b"new"]
        records = await consume(log, len(expected))
        assert [record.data for record in records] == expected
        assert records[0].fence > fence

    Restored(source, offset=end, **NO_ARCHIVERS).play(check)


@more
def test_large_append_that_the_end_would_cut_keeps_its_parts():
    data = bytes(range(256)) * 6000

    async def write(source):
        log, other = await source.log(), await source.log()
        await source.back_up()
        large = asyncio.ensure_future(log.stream("big").append(data))
        while not large.done():
            await other.append(b"small")
        await source.back_up()
        return large.result().offset, await whole(log)

    source = Source(chains=2)
    main, records = source.play(write)
    for end in (main, main + 1):
        restored = Restored(source, offset=end)
        assert (restored.plan.tail > end) == (end > main)
        assert restored.play(everything) == below(records, end)


@more
def test_policies_and_starts_are_restored_and_a_time_undoes_a_deletion():
    async def write(source):
        log = await source.archive_on()
        records = await fill(log, rounds=10)
        await log.stream("a").retain(time=5000)
        await log.stream("a").trim(records[12].position.offset, timeout=100)
        kept = await read(log, "a"), await read(log, "b")
        await source.back_up()
        await asyncio.sleep(5)
        time = source.loop.now
        await log.stream("b").delete(timeout=100)
        await source.back_up()
        return kept, time, records[0].position

    source = Source()
    (a, b), time, trimmed = source.play(write)

    async def check(restored):
        log = await restored.log()
        state = await log.archive.state_of(log.directory.known.get("a", 1), restored.deadline())
        assert (state.owner, state.policy.time_s) == (PolicyOwner.ADMIN, 5000)
        assert (await log.archive.status(restored.deadline())).config.is_paused
        with pytest.raises(TrimmedError):
            await read(log, "a", start=trimmed)
        await asyncio.sleep(10)
        assert restored.data_files(0) == restored.data_files(1) != []
        assert all(name.startswith(log.cluster) for name in restored.data_files(0))
        return await read(log, "a"), await read(log, "b")

    assert Restored(source, time=time, archivers=2).play(check) == (a, b)
    assert Restored(source, archivers=2).play(check) == (a, [])


@pytest.mark.more
def test_restore_to_a_time_stops_at_the_first_later_entry():
    async def write(source):
        log, times = await source.log(), []
        for n in range(6):
            await asyncio.sleep(1)
            await log.append(b"%d" % n)
            times.append(source.loop.now + 0.5)
            if n in (2, 5):
                await asyncio.sleep(0.7)
                await source.back_up()
        planner = await source.planner()
        plans = [(await select(source.store, time=each)).plan for each in times]
        assert [plan.end for plan in plans] == [1, 2, 3, 4, 5, 6]
        with pytest.raises(UsageError, match="its oldest restore point"):
            await select(source.store, time=0)
        with pytest.raises(UsageError, match="nearest possible offset is 6"):
            planner.to_offset(7)

    Source(**NO_ARCHIVERS).play(write)


@more
@pytest.mark.parametrize("archive", [False, True])
def test_kafka_transactions_stay_atomic_at_every_offset(archive):
    async def write(source):
        log = await (source.archive_on(hot_s=3600) if archive else source.log())
        slow, quick = await started(source, "slow"), await started(source, "quick")
        for data in (b"first", b"aborted"):
            await quick.write(0, data)
            await quick.end(commits=data == b"first")
        if archive:
            await source.run_archive(log)
        await slow.write(0, b"slow-1")
        first = await source.back_up()
        await slow.write(0, b"slow-2")
        await slow.commit_offset(5)
        await slow.end(commits=True)
        # The gateway writes a checkpoint meanwhile, which no restore before it may use.
        await asyncio.sleep(35)
        return first.end, (await source.back_up()).end, await consumed(source)

    options = {"settings": BrokerSettings(page_extents=4)}
    source = Source(1, **options)
    first, last, committed = source.play(write)
    assert list(committed.values()) == [b"first", b"slow-1", b"slow-2"]

    async def check(restored):
        # A transaction that is open at the end times out.
        await asyncio.sleep(35)
        if archive:
            await restored.run_archive(await restored.log())
        found = await consumed(restored)
        assert await native(restored) == list(found.values())
        assert found in (committed, {0: b"first"})
        assert await stable_offset(client(restored), "slow") == (5 if found == committed else 0)
        producer = await started(restored, "quick")
        await producer.write(0, b"new")
        await producer.end(commits=True)
        assert list((await consumed(restored)).values()) == [*found.values(), b"new"]
        return found == committed

    ends = range(first, last + 1)
    outcomes = [Restored(source, 1, offset=end, **options).play(check) for end in ends]
    assert outcomes == sorted(outcomes)
    assert (outcomes[0], outcomes[-1]) == (False, True)


@more
def test_kafka_offsets_stay_the_same_when_the_units_evict_between_points():
    async def write(source):
        log = await source.archive_on()
        await source.create("t")
        manifests = set()
        for batch in range(3):
            for n in range(10):
                await produce(source, (b"k", b"%d-%d" % (batch, n), 1))
            if batch < 2:
                await source.run_archive(log)
            manifests.add((await source.back_up()).manifest)
        assert len(manifests) > 1
        return await fetch_all(source)

    options = {"settings": BrokerSettings(page_extents=4)}
    source = Source(1, **options)
    records = source.play(write)
    assert list(records) == list(range(30))

    async def check(restored):
        assert await fetch_all(restored) == records
        await produce(restored, (b"k", b"new", 1))
        await restored.run_archive(await restored.log())
        floor = first_number(restored.first_offset)
        assert await fetch_all(restored) == {**records, floor: (b"k", b"new")}

    Restored(source, 1, **options).play(check)


@pytest.mark.more
def test_trim_that_overtakes_the_backup_is_recorded_as_a_gap():
    async def write(source):
        log = await source.log()
        for count in (3, 5):
            for _ in range(count):
                await log.append(b"x")
            await log.trim(await log.tail() - 2)
            point = await source.back_up()
        assert (point.missed_from, point.log_start) == (3, 6)
        assert ranges_of(await source.planner()) == [(1, 3), (6, 8)]
        assert (await source.back_up()).missed_from is None
        return await whole(log)

    source = Source(**NO_ARCHIVERS)
    records = source.play(write)
    assert len(records) == 2
    assert Restored(source, **NO_ARCHIVERS).play(everything) == records


@more
def test_follow_stays_within_90_seconds_through_evictions_and_outages():
    async def write(source):
        log = await source.archive_on()
        following = asyncio.ensure_future((await source.writer()).follow("s3://b", ignore))

        def age_s():
            core = source.replicas[0].process.core
            return core.counts(source.loop.now)["backup_age_s"]

        for second in range(0, 440, 20):
            await asyncio.sleep(20)
            source.store.outages = 100 <= second < 200
            source.store.error_share = 0.1 * (300 <= second < 350)
            if second == 240:
                for host in (*source.hosts, *source.archivers):
                    host.kill()
                await asyncio.sleep(25)
                source.start()
            await log.stream("a").append(b"%d" % second * 100, timeout=30)
            if second < 100 or second >= 400:
                assert age_s() <= 90
        await asyncio.sleep(45)
        assert not following.done()
        following.cancel()
        assert any("falling behind" in text for text in source.warnings)
        assert await problems(source.store) == []
        return await whole(log)

    source = Source()
    records = source.play(write)
    assert Restored(source).play(everything) == records


@more
def test_backup_that_is_interrupted_at_any_write_leaves_a_valid_one():
    async def write(source):
        log, store, put = await source.archive_on(), source.store, source.store.put
        await fill(log, rounds=3)
        first = await source.back_up()
        await fill(log, rounds=10, size=1000)
        await source.run_archive(log)
        await fill(log, rounds=10, size=1000)
        before = dict(store.objects)
        for allowed in range(100):
            store.objects, names = dict(before), []

            async def put_some(name, data, allowed=allowed, names=names):
                if len(names) == allowed:
                    raise StoreError("interrupted")
                names.append(name)
                await put(name, data)

            store.put = put_some
            with suppress(StoreError):
                await source.back_up()
                break
            assert (await source.planner()).to_end().point == first
            assert await problems(store) == []
            store.put = put
            assert (await source.back_up()).end == await log.tail()
            assert await problems(store) == []
        assert allowed > 5

    Source().play(write)


@pytest.mark.more
def test_second_backup_copies_only_new_entries_and_verify_names_bad_files():
    async def write(source):
        log, objects = await source.log(), source.store.objects
        await fill(log, rounds=10, size=1000)
        await source.back_up()
        writer = await source.writer()
        await log.append(b"new")
        first = await writer.add_point()
        assert writer.bytes_written < 1500
        await asyncio.sleep(5)
        await log.append(b"newer")
        assert (await writer.add_point()).image == first.image
        damaged, missing, *_ = sorted(name for name in objects if name.endswith(".entries"))
        objects[damaged] = objects[damaged][:-1] + b"?"
        del objects[missing]
        assert await problems(source.store) == [damaged, missing]
        return damaged

    source = Source(**NO_ARCHIVERS)
    damaged = source.play(write)
    with pytest.raises(BackupFileError, match=damaged):
        Restored(source, **NO_ARCHIVERS)


@more
def test_next_backup_replaces_missing_files_and_survives_a_damaged_index():
    async def write(source):
        log, objects = await source.archive_on(hot_s=3600), source.store.objects
        await fill(log, rounds=3)
        await source.run_archive(log)
        await fill(log, rounds=3)
        await source.back_up()
        for name in [name for name in objects if is_listed_kind(name)]:
            del objects[name]
        await source.back_up(rechecks=True)
        assert await problems(source.store) == []
        await source.back_up()
        index = max(name for name in objects if name.endswith(".index"))
        objects[index] = objects[index][:-1]
        await log.append(b"new")
        await source.back_up()
        assert index in await problems(source.store)
        assert index in source.warnings[-1]
        return await whole(log)

    source = Source()
    records = source.play(write)
    assert Restored(source).play(everything) == records


@more
def test_keep_deletes_only_what_earlier_times_need_and_small_files_are_merged():
    async def write(source):
        log, times = await source.log(), []
        source.store.objects["somebody else's"] = b""
        for n in range(30):
            await log.append(b"%d" % n)
            point = await source.back_up(keep_s=100, series_s=50, small_files_max=3)
            times.append(point.time_ms)
            await asyncio.sleep(20)
        catalog = await read_catalog(source.store)
        assert 100_000 <= times[-1] - catalog.points()[0].time_ms < 250_000
        assert sum(name.endswith(".entries") for name in source.store.objects) < 18
        assert "somebody else's" in source.store.objects
        assert await problems(source.store) == []
        return await whole(log)

    source = Source(**NO_ARCHIVERS)
    records = source.play(write)
    for end in (30, 26):
        assert Restored(source, offset=end, **NO_ARCHIVERS).play(everything) == records[:end]


@more
def test_backup_has_no_keys_and_belongs_to_one_cluster():
    async def write(source):
        log = await source.log()
        await log.stream("a").append(b"x")
        image = await read_image(source.store, (await source.back_up()).image)
        assert not any(image.entries(kind) for kind in (Kind.KEY, Kind.KEY_RULES))
        assert (await source.planner()).to_end().requires_keys
        return await whole(log)

    source = Source(keys="on", **NO_ARCHIVERS)
    records = source.play(write)

    async def check(restored):
        assert await everything(restored) == records
        restored.warnings = []
        with pytest.raises(UsageError, match=f"backup of cluster {source.cluster.hex()}"):
            await (await Source.writer(restored)).add_point()

    Restored(source, keys="on", **NO_ARCHIVERS).play(check)


@more
def test_replica_that_is_formatted_later_fetches_the_restored_directory():
    async def write(source):
        await fill(await source.log(), rounds=2)
        await source.back_up()

    source = Source(**NO_ARCHIVERS)
    source.play(write)

    async def check(restored):
        log, host = await restored.log(), restored.replicas[2]
        await log.append(b"new")
        host.kill()
        host.disk = SimDisk()
        format_replica(
            host.disk, replica=3, incarnation=restored.bootstrap.replicas[2].incarnation,
            bootstrap=restored.bootstrap, settings=restored._sequencer_settings(),
        )  # fmt: skip
        host.start()
        await asyncio.sleep(10)
        assert host.process.core.directory.stream_id("b") is not None

    Restored(source, replicas=3, **NO_ARCHIVERS).play(check)


@more
def test_lost_offsets_stay_lost():
    async def write(source):
        log = await source.log()
        for n in range(4):
            await log.append(b"%d" % n)
        await asyncio.sleep(3)
        source.units[0].process.core.store.put_lost([Range(1, 2)])
        await source.back_up()
        assert "LOST" in source.warnings[0]

    source = Source(**NO_ARCHIVERS)
    source.play(write)

    async def check(restored):
        log = await restored.log()
        with pytest.raises(LostError):
            await log.read(1)
        assert (await log.read(Position(2, 0))).data == b"2"
        assert restored.states()[0].lost == (Range(1, 2),)

    Restored(source, chains=2, **NO_ARCHIVERS).play(check)


@more
def test_table_created_between_two_points_is_restored_and_stays_guarded():
    async def write(source):
        log = await source.log()
        await log.stream("plain").append(b"0")
        await source.back_up()
        kept = await log.table("t").put("a", "1")
        await log.table("t").put("a", "2")
        await source.back_up()
        return kept.offset + 1

    async def check(restored):
        log = await restored.log()
        assert await log.table("t").items() == [(b"a", b"1")]
        with pytest.raises(UsageError, match="is a table"):
            await log.stream("t").append(b"x")

    source = Source(**NO_ARCHIVERS)
    Restored(source, offset=source.play(write), **NO_ARCHIVERS).play(check)
