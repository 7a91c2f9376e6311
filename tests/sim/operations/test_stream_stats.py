"""Sizes, counts and rates of streams, compared with what stream readers receive."""

import asyncio
import sys

import pytest

from corfu.admin import index_totals
from corfu.admin.stream_stats import UNLIMITED, ReadBudget, StreamMeter
from corfu.formats import batches
from corfu.formats.batches import Codec
from corfu.formats.compression import Compression, EntryCodec
from corfu.formats.entry import encode_entry
from corfu.formats.labels import Label
from corfu.storage_units.handlers import totals
from tests.sim.archive.cluster import archive_test
from tests.sim.inspection import figures, meter_of, scanned
from tests.sim.large_appends import KEY, run_large
from tests.sim.members import simulated
from tests.unit.corfu.batching import RECORDS, entry_of


@pytest.mark.more
def test_figures_equal_a_scan_for_compressed_large_and_kafka_records_and_after_a_trim():
    async def steps(world, log, _):
        a, b = log.stream("a"), log.stream("b")
        await log.stream("empty").create()
        first = await a.append(b"x" * 5000)
        await log.append(b"no stream")
        # More runs than the uncompressed part of the labels can list.
        await log.append_many([(a, b)[n % 3 == 0].record(b"y" * n, key=b"k") for n in range(150)])
        await b.append(None, key=b"deleted")
        await log.append_many([a.record(b"z" * 900, key=KEY), b.record(b"z" * 70)])
        ids = log.directory.known
        await log.append_entry(
            entry_of((ids["a"], 0, RECORDS), (ids["b"], 0, RECORDS[:2]), codec=Codec.GZIP)
        )
        meter = meter_of(log)
        report = await meter.measure(ReadBudget())
        assert figures(report) == await scanned(log, "a", "b", "empty")
        assert (report.no_stream.records, report.no_stream.bytes) == (1, 9)
        assert report.notes == report.problems == ()
        await log.trim(first.offset + 1)
        after = await scanned(log, "a", "b", "empty")
        assert after != figures(report)
        assert figures(await meter.measure(ReadBudget())) == after
        assert figures(await meter_of(log).measure(UNLIMITED)) == after

    run_large(steps, {"compression": Compression("zstd", bytes_min=0)})


@simulated
async def test_rates_cover_the_last_minute_without_a_scan(log, world):
    stream = log.stream("s")
    await log.append_many([stream.record(b"old")] * 500)
    clock = log.endpoint.now
    # The entry of a writer whose clock is two minutes ahead stands for a later append.
    labels = [Label(log.directory.known["s"])] * 120
    entry = EntryCodec(Compression()).encode_labelled(
        [b"12345"] * 120, int(clock() + 120) * 10**6, labels
    )
    await log.append_entry(entry)
    meter = StreamMeter(log, lambda: clock() + 130)
    (stats,) = (await meter.measure(ReadBudget())).streams
    assert (stats.records, stats.records_s, stats.bytes_s) == (620, 2, 10)
    log.internals.backend.scan = None
    assert (await meter.measure(ReadBudget())).streams == (stats,)


NO_READS = ReadBudget(cost=0)


@pytest.mark.more
@archive_test(archivers=0, replicas=3)
async def test_entries_before_the_junk_of_an_epoch_change_do_not_count_in_rates(scenario):
    log = await scenario.log()
    await log.stream("s").append_many([b"old"] * 10)
    await asyncio.sleep(61)
    scenario.leaders()[0].kill()
    await log.stream("t").append_many([b"new"] * 12)
    report = await meter_of(log).measure(ReadBudget())
    assert [(each.records, each.records_s) for each in report.streams] == [(10, 0), (12, 0.2)]


async def fill(log, rounds):
    """Append to "a" and "b", with pauses in which the units write and merge posting files."""
    a, b = log.stream("a"), log.stream("b")
    for _ in range(rounds):
        for n in range(140):
            await log.append_many([a.record(bytes(n)), b.record(b"y", key=b"k"), a.record(b"z")])
        await asyncio.sleep(5)


@pytest.mark.more
@archive_test(archivers=0, chains=2)
async def test_indexes_alone_count_exactly_after_merges_and_restarts(scenario):
    log, names = await scenario.log(), ("a", "b", "rare", "empty")
    meter = meter_of(log)
    await log.stream("empty").create()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(index_totals, "_CACHED_REPLIES", 1)
        patch.setattr(totals, "TOTALS_PER_MESSAGE", 2)
        for _ in range(4):
            await fill(log, 1)
            rare = await log.stream("rare").append(b"rare")
            assert figures(await meter.measure(NO_READS)) == await scanned(log, *names)
    for host in scenario.units:
        host.kill()
        host.start()
    await asyncio.sleep(20)
    assert figures(await meter_of(log).measure(NO_READS)) == await scanned(log, *names)
    await log.trim(rare.offset - 70)
    found = figures(await meter.measure(NO_READS))
    assert found["empty"] == (0, 0, False)
    assert (found["rare"][0], found["a"][0]) == (1, pytest.approx(140, abs=6))


@pytest.mark.more
@archive_test()
async def test_archive_counts_without_a_read_also_after_compaction(scenario):
    log = await scenario.archive_on()
    await log.stream("rare").append(b"rare")
    await fill(log, 1)
    await log.stream("b").retain(compact=True)
    await scenario.run_archive(log)
    await log.stream("a").append(b"on the units")
    expected = await scanned(log, "a", "b", "rare")
    assert expected["b"] == (1, 1, False)
    assert figures(await meter_of(log).measure(NO_READS)) == expected


@pytest.mark.more
@simulated
async def test_units_without_totals_are_read_and_never_give_a_false_zero(log, world):
    async def not_indexed(_self, _unit, start, end):
        return index_totals._ChainTotals(start, end, None)

    await log.stream("s").append(b"x")
    await log.stream("t").append(b"x")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(index_totals.UnitTotals, "_ask_unit", not_indexed)
        assert figures(await meter_of(log).measure(ReadBudget())) == await scanned(log, "s", "t")
        report = await meter_of(log).measure(ReadBudget(cost=1))
    assert figures(report) == {"s": (1, 1, True), "t": (None, None, False)}
    assert "have not indexed" in report.problems[0]


@pytest.mark.more
@simulated
async def test_entries_that_cannot_be_decoded_are_reported(log, world):
    own = log.directory.known["s"]
    await log.append_entry(entry_of((own, 0, RECORDS), codec=Codec.SNAPPY))
    await log.append_entry(encode_entry([b"x"], 0, b"labels of a later version"))
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, "cramjam", None)
        batches._library.cache_clear()
        report = await meter_of(log).measure(ReadBudget())
    assert (report.streams[0].records, report.streams[0].estimated) == (len(RECORDS), True)
    assert "cannot be decompressed" in report.notes[0]
    assert report.problems == ("Not counted: 1 offset with lost or bad data.",)
    assert report.streams_json()[0]["incomplete"]


@pytest.mark.more
@simulated
async def test_streams_are_listed_without_figures_while_the_units_do_not_reply(log, world):
    await log.stream("s").append(b"x")

    for host in world.units:
        host.kill()
    report = await meter_of(log).measure(ReadBudget())
    assert figures(report) == {"s": (None, None, False)}
    assert "no reply in time at offset 0" in report.problems[0]
