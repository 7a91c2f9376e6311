"""Native readers of a simulated cluster whose units evict to an archive."""

import asyncio
from contextlib import aclosing

import pytest
from msgspec.structs import replace

import corfu
from corfu.client.directory.keys import KeyAdmin
from corfu.errors import ArchiveFileError, JunkError, LostError, TrimmedError, UsageError
from corfu.keys import ClusterKey
from corfu.tools.cli.reports.key_status import key_lines
from corfu.types import Position
from tests.sim.archive.cluster import archive_test, fill, read, whole


def of(records, stream):
    return [record for record in records if record.stream == stream]


@pytest.mark.rule("stop-entry")
@archive_test(archivers=3, chains=2, units_per_chain=2)
async def test_readers_get_the_same_records_from_the_archive_and_the_units(scenario):
    log = await scenario.archive_on(hot_s=3600)
    records = await fill(log, size=3000)
    everything = await whole(log)
    await scenario.run_archive(log)
    later = await log.stream("a").append(b"on the units")

    reader = await scenario.log()
    assert (await read(reader, "a", "b"))[:-1] == records
    assert (await whole(await scenario.log()))[:-1] == everything
    assert (await read(await scenario.log(), "b", start=records[50].position)) == of(
        records[50:], "b"
    )
    assert (await (await scenario.log()).read(records[2].position)).data == records[2].data
    assert (await reader.read(later)).data == b"on the units"
    assert all(unit.process.core.store.unit_state.trim_mark for unit in scenario.units)
    assert scenario.data_files(0) == scenario.data_files(1) == scenario.data_files(2) != []


@pytest.mark.more
@archive_test()
async def test_follower_and_group_continue_while_the_units_evict(scenario):
    log = await scenario.archive_on()
    records = await fill(log)
    async with (
        aclosing((await scenario.log()).follow(corfu.EARLIEST, streams=["a"])) as follower,
        (await scenario.log()).group("g", streams=["b"]) as member,
    ):
        members = aiter(member)
        for _ in range(3):
            await scenario.run_archive(log)
            expected = of(records, "a"), of(records, "b")
            assert [await anext(follower) for _ in expected[0]] == expected[0]
            assert [replace(await anext(members), fence=None) for _ in expected[1]] == expected[1]
            records = (await fill(log))[-len(records) :]


@pytest.mark.more
@archive_test()
async def test_seek_and_junk_are_answered_from_the_archive(scenario):
    log = await scenario.archive_on()
    records, junk = await fill(log), await log.tail()
    scenario.units[0].kill()
    scenario.units[0].start()
    await log.append(b"after a new epoch")
    await scenario.run_archive(log)
    wanted = of(records, "a")[30]
    reader = await scenario.log()
    assert await reader.seek(wanted.time) == wanted.position.offset
    assert await reader.seek(wanted.time + 10_000) == await reader.tail()
    with pytest.raises(JunkError):
        await reader.read(junk + 1)


@pytest.mark.more
@archive_test()
async def test_large_append_is_joined_in_the_archive(scenario):
    log = await scenario.archive_on()
    data = bytes(range(256)) * 6000
    position = await log.stream("big").append(data, key="k")
    await scenario.run_archive(log)
    reader = await scenario.log()
    assert [(r.position, r.data, r.key) for r in await read(reader, "big")] == [
        (position, data, b"k")
    ]
    assert (await reader.read(position)).data == data
    assert [each[1] for each in await whole(reader)] == [data]


@pytest.mark.more
@pytest.mark.rule("start-after-last-removed")
@archive_test()
async def test_retention_of_one_stream_keeps_the_others_at_their_positions(scenario):
    log = await scenario.archive_on()
    records, everything = await fill(log), await whole(log)
    await log.stream("b").retain(time=100)
    await scenario.run_archive(log)
    assert await read(log, "a", "b") == records
    await asyncio.sleep(200)
    await scenario.run_archive(log)

    reader = await scenario.log()
    assert await read(reader, "a", "b") == of(records, "a")
    assert await whole(reader) == [each for each in everything if not each[1].startswith(b"secret")]
    assert b"secret" not in scenario.stored_bytes()
    last = of(records, "b")[-1].position
    with pytest.raises(TrimmedError, match=f"stream b begins at {last.offset + 1}"):
        await read(reader, "a", "b", start=last)
    assert await read(reader, "b", start=last.offset + 1) == []
    with pytest.raises(TrimmedError, match="deleted by the retention"):
        await reader.read(last)
    assert (await reader.read(Position(last.offset, 2))).data.startswith(b"mixed-plain")


@pytest.mark.more
@archive_test()
async def test_log_retention_spares_a_stream_that_is_kept_forever(scenario):
    log = await scenario.archive_on()
    records = await fill(log)
    await log.stream("a").retain(forever=True)
    await log.directory.set_retention(60, 0, scenario.deadline())
    await asyncio.sleep(200)
    await scenario.run_archive(log)
    assert [each[0] for each in await whole(log)] == [r.position for r in of(records, "a")]
    with pytest.raises(TrimmedError, match="records without a stream"):
        await whole(log, 0)


@pytest.mark.more
@pytest.mark.parametrize("hot_s", [0, 3600])
@archive_test(archiver={"cut_s": 3600, "policy_s": 3600})
async def test_log_retention_does_not_wait_for_the_cut_interval_or_the_hot_time(scenario, hot_s):
    log = await scenario.archive_on(hot_s=hot_s)
    await log.directory.set_retention(300, 0, scenario.deadline())
    await log.stream("a").append(b"first")
    await asyncio.sleep(200)
    await log.stream("a").append(b"second")
    for pause_s, kept in (90, [b"first", b"second"]), (200, [b"second"]), (200, []):
        await asyncio.sleep(pause_s)
        assert [record.data for record in await read(await scenario.log(), "a")] == kept


@pytest.mark.more
@archive_test()
async def test_size_limit_keeps_at_least_that_many_bytes(scenario):
    log = await scenario.archive_on()
    stream = log.stream("s")
    for n in range(600):
        await stream.append(b"%04d" % n * 250)
    await stream.retain(size=100_000)
    await scenario.run_archive(log)
    kept = await read(log, "s")
    assert 90 <= len(kept) <= 110
    assert kept[-1].data.startswith(b"0599")


@pytest.mark.more
@pytest.mark.rule("name-keeps-id")
@archive_test()
async def test_deleted_stream_is_unreadable_at_once_and_returns_with_a_record(scenario):
    log = await scenario.archive_on(hot_s=3600)
    records, writer = await fill(log), await scenario.log()
    await writer.stream("b").append(b"secret too")
    assert await log.stream("a").trim(records[100].position.offset) == records[100].position.offset
    await log.stream("b").delete()

    reader = await scenario.log()
    kept = [r for r in of(records, "a") if r.position.offset >= records[100].position.offset]
    assert await read(reader, "a", "b") == kept
    assert not [each for each in await whole(reader) if each[1].startswith(b"secret")]
    assert await reader.streams() == ["a"]
    await writer.stream("b").append(b"new")
    await scenario.run_archive(log)
    assert [r.data for r in await read(reader, "b")] == [b"new"]
    assert await reader.streams() == ["a", "b"]
    await log.stream("b").delete()
    await log.stream("b").create()
    assert await reader.streams() == ["a", "b"]


@pytest.mark.more
@pytest.mark.rule("skip-by-stream")
@archive_test()
async def test_group_accepts_earlier_deletions_and_reports_later_ones(scenario):
    log = await scenario.archive_on()
    records = await fill(log)
    for name in ("strict", "lenient"):
        async with log.group(name, streams=["a", "b"]):
            pass
    with pytest.raises(UsageError, match="reads the stream"):
        await log.stream("b").delete()
    await log.stream("b").trim(corfu.LATEST)

    async def consume(name, **options):
        async with log.group(name, streams=["a", "b"], idle_timeout=20, **options) as member:
            return sorted([record.position async for record in member])

    positions = [record.position for record in of(records, "a")]
    with pytest.raises(TrimmedError, match="stream b begins"):
        await consume("strict")
    assert await consume("lenient", on_trimmed="skip") == positions
    assert await consume("new") == positions


@pytest.mark.more
@archive_test()
async def test_trim_of_the_log_cuts_the_archive_too(scenario):
    log = await scenario.archive_on()
    records = await fill(log)
    await scenario.run_archive(log)
    mark = records[80].position.offset
    assert await log.trim(mark) == mark
    assert await read(await scenario.log(), "a", "b") == [
        r for r in records if r.position.offset >= mark
    ]
    with pytest.raises(TrimmedError, match=f"the log begins at {mark}"):
        await read(await scenario.log(), "a", start=0)
    await fill(log)
    await log.trim(corfu.LATEST)
    await scenario.run_archive(log)
    assert (await whole(log), scenario.data_files()) == ([], [])


@pytest.mark.more
@pytest.mark.rule("compaction-keeps-views")
@pytest.mark.rule("tombstone-goes-last")
@pytest.mark.parametrize("keys_max", [1000, 6])
def test_compaction_keeps_the_last_record_of_each_key_and_later_drops_tombstones(keys_max):
    @archive_test(archiver={"keys_max": keys_max})
    async def play(scenario):
        log = await scenario.archive_on()
        await fill(log)
        stream = log.stream("a")
        await stream.append(b"no key")
        await stream.append(None, key="k0")
        records = await read(log, "a", "b")
        latest = {record.key: record for record in of(records, "a")}
        compacted = [r for r in records if r.stream == "b" or latest[r.key] is r]
        await stream.retain(compact=True, tombstones=600)
        await scenario.run_archive(log)
        assert await read(await scenario.log(), "a", "b") == compacted
        table = await log.to_arrow(records[5].position, streams=["a", "b"])
        positions = list(map(Position, table["offset"].to_pylist(), table["index"].to_pylist()))
        assert positions == [r.position for r in compacted if r.position >= records[5].position]
        await asyncio.sleep(400)
        assert await read(log, "a", "b") == compacted
        await asyncio.sleep(1000)
        assert await read(log, "a", "b") == [r for r in compacted if r.data is not None]

    play()


@pytest.mark.more
@archive_test()
async def test_scan_that_compaction_passes_extends_its_end(scenario):
    log = await scenario.archive_on()
    stream = log.stream("s")
    for n in range(1500):
        await stream.append(b"." * 1000, key=f"k{n}")
    await stream.retain(compact=True)
    await scenario.run_archive(log)
    async with aclosing((await scenario.log()).scan(streams=["s"])) as scan:
        await anext(scan)
        await stream.append(b"newer", key="k1499")
        await scenario.run_archive(log)
        assert [r.data async for r in scan if r.key == b"k1499"] == [b"newer"]


@pytest.mark.more
@pytest.mark.rule("missing-is-loud")
@archive_test(archivers=2)
async def test_damaged_file_is_repaired_and_without_a_copy_named_until_abandoned(scenario):
    log = await scenario.archive_on()
    records = await fill(log)
    await scenario.run_archive(log)
    name = max(scenario.data_files(), key=scenario.archivers[0].disk.size)
    intact = scenario.stored_bytes()

    async def damage(*hosts):
        for host in hosts:
            host.kill()
            host.disk.write(name, host.disk.size(name) - 20, b"damage")
            host.start()
        await asyncio.sleep(10)

    await damage(scenario.archivers[0])
    assert await read(await scenario.log(), "a", "b") == records
    assert scenario.stored_bytes() == intact
    await damage(*scenario.archivers)
    with pytest.raises(ArchiveFileError, match=name):
        await read(log, "a")
    assert all(
        name in each.problem for each in (await log.archive.report(scenario.deadline())).archivers
    )
    await log.archive.abandon(name, scenario.deadline())
    await scenario.run_archive(log)
    with pytest.raises(LostError):
        await read(log, "a")


@pytest.mark.more
@pytest.mark.rule("trim-behind-archive", "stored-before-named")
@archive_test(archivers=2, units_per_chain=2)
async def test_units_keep_everything_while_too_few_archivers_run(scenario):
    log = await scenario.archive_on()
    scenario.archivers[1].kill()
    await asyncio.sleep(10)
    before = (await log.archive.status(scenario.deadline())).archived
    records = await fill(log)
    await asyncio.sleep(60)
    report = await log.archive.report(scenario.deadline())
    assert report.status.trim_mark <= report.status.archived == before
    assert "1 of the 2 archivers" in report.archivers[0].problem
    scenario.archivers[1].start()
    await scenario.run_archive(log)
    scenario.archivers[0].kill()
    assert await read(await scenario.log(), "a", "b") == records


@pytest.mark.more
@archive_test(archivers=2, keys="on")
async def test_archive_works_with_access_keys(scenario):
    log = await scenario.archive_on()
    records = await fill(log)
    await scenario.run_archive(log)
    assert await read(await scenario.log(), "a", "b") == records


@archive_test(archivers=2, keys="open")
async def test_only_an_archiver_without_the_cluster_key_is_reported_as_keyless(scenario):
    keyless = scenario.archivers[0]
    keyless.keys = ()
    keyless.kill()
    keyless.start()
    await asyncio.sleep(2)
    cluster = (await scenario.log()).internals.backend.cluster
    status = await KeyAdmin(cluster).list(scenario.deadline())
    assert [use.address for use in status.keyless] == [keyless.address]


@pytest.mark.more
@pytest.mark.rule("all-have-the-key")
@pytest.mark.parametrize("was_down", [False, True])
@archive_test(archivers=2, keys="on", idle_archive=True)
async def test_key_rotation_waits_for_the_archivers(scenario, was_down):
    (old,), new = scenario.cluster_keys, ClusterKey.new(scenario.cluster, scenario.entropy)
    late = scenario.archivers[0]
    name = f"archiver {late.address}"

    async def restart_with_both_keys(host):
        host.keys = old, new
        host.kill()
        host.start()
        await asyncio.sleep(3)

    await asyncio.sleep(3)
    if was_down:
        await (await scenario.log()).archive.activate(scenario.deadline())
        await asyncio.sleep(3)
        late.kill()
    for host in (*scenario.replicas, *scenario.units, scenario.archivers[1]):
        await restart_with_both_keys(host)
    scenario.clients_key = new
    admin = KeyAdmin((await scenario.log()).internals.backend.cluster)
    if was_down:
        plan = await admin.revoke(old.id.hex(), scenario.deadline(), dry_run=True)
        assert f"no answer from {name}" in plan.warnings[-1]
        late.start()
        await asyncio.sleep(3)
    status = await admin.list(scenario.deadline())
    assert status.current == (new if was_down else old).id
    assert f"(not yet: {name})" in key_lines(status)[1]
    with pytest.raises(UsageError, match=f"restart {name} with the same cluster.key"):
        await admin.revoke(old.id.hex(), scenario.deadline())
    await restart_with_both_keys(late)
    await admin.revoke(old.id.hex(), scenario.deadline())
    await asyncio.sleep(3)
    status = await admin.list(scenario.deadline())
    assert key_lines(status) == ["required"]
    assert all(new.id in each.cluster_keys for each in status.servers)


@pytest.mark.more
@archive_test(archiver={"cut_s": 1})
async def test_small_files_are_merged(scenario):
    log = await scenario.archive_on()
    for n in range(100):
        await log.stream("s").append(b"%d" % n)
        await asyncio.sleep(3)
    assert len(scenario.data_files()) < 16
    assert [int(r.data) for r in await read(log, "s")] == list(range(100))


@archive_test()
async def test_policies_are_refused_while_the_archive_is_off(scenario):
    log = await scenario.log()
    await log.stream("s").append(b"x")
    for call in (log.stream("s").retain, log.stream("s").delete):
        with pytest.raises(UsageError, match="archive is off"):
            await call()
