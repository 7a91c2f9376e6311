"""Sizes, counts and rates of streams, compared with what stream readers receive."""

import asyncio
import sys

import pytest

from corfu.backend import Edges
from corfu.formats import batches
from corfu.formats.batches import Codec
from corfu.formats.compression import Compression, EntryCodec
from corfu.formats.entry import ENTRY_HEAD_BYTES, RECORD_LENGTH_BYTES, encode_entry
from corfu.formats.labels import Label, encode_headers
from corfu.formats.value import Value
from corfu.tools.cli.clients.stream_stats import UNLIMITED, ReadBudget, StreamMeter
from corfu.types import State
from tests.sim.inspection import figures, meter_of, scanned
from tests.sim.large_appends import KEY, run_large
from tests.sim.members import simulated
from tests.unit.corfu.batching import RECORDS, entry_of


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
async def test_rates_cover_the_last_minute_and_old_entries_are_not_read_again(log, world):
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
    cost = meter.cost
    assert (await meter.measure(ReadBudget())).streams == (stats,)
    assert meter.cost == cost


def replace_contents(log, tail, junk=range(0)):
    """Let the log end at `tail`, with "s" in its first three quarters and "t" in the last one.

    Entries have the timestamp 0, or 1,000 s after the offsets in `junk` if there are any. Return
    the list of the ranges that are scanned from now on.
    """
    ranges, ids = [], log.directory.known
    headers = [encode_headers([Label(ids[name])]) for name in "st"]

    async def edges(*_):
        return Edges(0, tail)

    async def read(offset, _):
        if offset in junk:
            return Value(offset, State.JUNK)
        labels, time_us = headers[offset >= tail * 3 // 4], 10**9 * (0 < junk.stop <= offset)
        size = ENTRY_HEAD_BYTES + len(labels) + RECORD_LENGTH_BYTES + 40_000
        return Value(offset, State.DATA, (), size, time_us, headers=labels, omitted=(1, size))

    async def scan(start, end, _, rules):
        ranges.append(range(start, end))
        for offset in range(start, end):
            yield [await read(offset, None)]

    log.internals.backend.edges, log.internals.backend.scan, log.internals.scanner.read_value = (
        edges,
        scan,
        read,
    )
    return ranges


@pytest.mark.more
@simulated
async def test_entries_before_the_junk_of_an_epoch_change_do_not_count_in_rates(log, world):
    await log.stream("t").create()
    replace_contents(log, 8192, junk=range(10, 8180))
    report = await StreamMeter(log, lambda: 1001).measure(ReadBudget())
    assert [(each.records, each.records_s) for each in report.streams] == [(10, 0), (12, 0.2)]


@simulated
async def test_long_log_is_estimated_within_the_budget_and_refined_by_later_calls(log, world):
    await log.stream("t").create()
    ranges = replace_contents(log, 10**9)
    report = await StreamMeter(log, lambda: 1001).measure(ReadBudget())
    assert sum(map(len, ranges)) < 4000
    assert "--exact" in report.notes[0]
    assert [each.estimated for each in report.streams] == [True, True]
    assert [each.records for each in report.streams] == pytest.approx([75e7, 25e7], rel=0.03)
    ranges, meter = replace_contents(log, 400), StreamMeter(log, lambda: 1001)
    for _ in range(5):
        report = await meter.measure(ReadBudget(4 << 20))
    assert figures(report) == {"s": (300, 12_000_000, False), "t": (100, 4_000_000, False)}
    assert sum(map(len, ranges)) == 400


@pytest.mark.more
def test_large_appends_are_estimated_from_their_parts():
    async def steps(world, log, _):
        data = bytes(300_000)
        for _ in range(12):
            await log.stream("a").append(data, key=KEY)
        (stats,) = (await StreamMeter(log, lambda: 1e6).measure(ReadBudget(2 << 20))).streams
        assert stats.estimated
        assert stats.records == pytest.approx(12, abs=2)

    run_large(steps, {"compression": Compression("zstd")})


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

    async def silent(*_, rules):
        await asyncio.Event().wait()
        yield []

    log.internals.backend.scan = silent
    report = await meter_of(log).measure(ReadBudget())
    assert figures(report) == {"s": (None, None, False)}
    assert "no reply in time at offset 0" in report.problems[0]
