"""The steps of the commands for the archive and for streams, in a simulated cluster."""

import asyncio

import pytest

from corfu.admin.archive_settings import ArchiveChange, HotLimits, apply_plan, plan_change
from corfu.admin.errors import AdminError
from corfu.admin.stream_stats import UNLIMITED, ReadBudget
from corfu.messages import ArchiveConfig
from corfu.tools.cli.streams import stream_deletion
from corfu.tools.cli.streams.stream import _last
from tests.sim.archive.cluster import archive_test, whole
from tests.sim.inspection import figures, meter_of, scanned


@archive_test(archivers=2)
async def test_wrong_store_or_too_few_archivers_leave_the_archive_off(scenario):
    log = await scenario.log()

    async def change(**settings):
        await apply_plan(log, await plan_change(log, ArchiveChange(**settings), 30), 30)
        return (await log.archive.status(scenario.deadline())).config

    with pytest.raises(AdminError, match="3 copies need as many archivers"):
        await change(copies=3)
    with pytest.raises(AdminError, match=r"cannot use s3://wrong: .*there is no store"):
        await change(store="s3://wrong")
    assert not await log.archive.is_on()
    assert await change(hot=HotLimits(60, 0)) == ArchiveConfig(1, "", 60, 0, 2)
    with pytest.raises(AdminError, match="stays in the archivers' folders"):
        await change(store="s3://other")

    await log.archive.configure(ArchiveConfig(2, "", 60, 0, 2, True), scenario.deadline())
    assert await change(copies=1) == ArchiveConfig(3, "", 60, 0, 1, True)
    assert await change(resumes=True) == ArchiveConfig(4, "", 60, 0, 1, False)


@pytest.mark.more
@archive_test()
async def test_stream_figures_follow_trims_deletions_and_compaction_in_the_archive(scenario):
    log = await scenario.archive_on()
    a, b, gone = map(log.stream, ("a", "b", "gone"))
    places = []
    for n in range(20):
        records = [a.record(b"x" * n), b.record(b"y" * n, key=b"%d" % (n % 3)), gone.record(b"z")]
        places += await log.append_many(records)
    await log.append(b"the last record has no stream")
    await scenario.run_archive(log)
    meter = meter_of(log)
    assert figures(await meter.measure(ReadBudget())) == await scanned(log, "a", "b", "gone")

    await a.trim(places[30].offset)
    await gone.delete()
    assert figures(await meter.measure(ReadBudget())) == await scanned(log, "a", "b")
    await b.retain(compact=True)
    await meter.measure(ReadBudget())
    await scenario.run_archive(log)
    kept = await scanned(log, "a", "b")
    assert (kept["a"][0], kept["b"][0]) == (10, 3)
    assert figures(await meter.measure(ReadBudget())) == kept
    assert figures(await meter_of(log).measure(UNLIMITED)) == kept
    assert (await _last(log, "a", 0))["last"]["position"] == str(places[-3])
    assert (await _last(log, "gone", 0))["last"] is None

    scenario.archivers[0].kill()
    await asyncio.sleep(10)
    assert "no archiver is running" in (await meter_of(log).measure(ReadBudget())).problems[0]


@pytest.mark.more
@archive_test(archiver={"cut_s": 3600})
async def test_cut_leaves_out_the_records_of_a_deleted_stream(scenario):
    log = await scenario.archive_on()
    large, small = log.stream("large"), log.stream("small")
    await log.append_many([large.record(bytes(50_000)), small.record(b"kept")])
    await large.append(bytes(50_000))
    await large.delete()
    await asyncio.sleep(5)
    assert 0 < scenario.archivers[0].process.archive.publisher.bytes_written < 5000
    assert [each.data async for each in small.scan()] == [b"kept"]


@archive_test()
async def test_archive_is_not_reported_as_off_after_an_outage_of_all_replicas(scenario):
    log = await scenario.log()
    await scenario.archive_on()
    for host in scenario.replicas:
        host.kill()
        scenario.loop.call_later(10, host.start)
    assert (await log.archive.status(scenario.deadline())).config.revision == 1


@pytest.mark.parametrize("drops", [False, True])
@archive_test()
async def test_no_unit_serves_deleted_records_once_trim_or_drop_returns(scenario, drops):
    log = await scenario.archive_on(hot_s=3600)
    for attempt in range(8):
        old = await log.stream("a").append(b"old")
        # The leader's probes also carry the trim mark, so try at various points of their period.
        await asyncio.sleep(0.07 * attempt)
        reader = await scenario.log()
        plan = await stream_deletion._plan(
            log, "a", None if drops else await log.tail(), force=False
        )
        await stream_deletion._apply(log, plan)
        assert await whole(reader, old.offset) == []
