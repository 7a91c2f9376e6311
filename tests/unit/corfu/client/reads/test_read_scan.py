"""Scans, argument checks and opening a log, against a fake cluster."""

from __future__ import annotations

import asyncio

import pytest
from msgspec.structs import replace

import corfu.log
from corfu.client.log_client import LogClient
from corfu.cluster.layout import Segment
from corfu.errors import LostError, TrimmedError, UnavailableError, UnwrittenError, UsageError
from corfu.messages import Entries, Fill, Message, Read
from corfu.types import Address, Offset, Position, State
from tests.unit.corfu.client_world import (
    CHAINS,
    DROP,
    Drop,
    FakeCluster,
    address_of,
    entry,
    filled_cluster,
    junk_at,
    make_layout,
    marked,
    run,
)


async def collect(
    log: LogClient, start: corfu.log.Place | corfu.log.Edge, end: corfu.log.Place | None = None
) -> list[bytes]:
    return [record.data async for record in log.scan(start, end)]


def test_scan_merges_chains_in_order_and_skips_junk() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        cluster.put(junk_at(3))
        expected = [b"%d" % i for i in range(500) if i != 3]
        assert await collect(log, 0) == expected
        assert await collect(log, 490, 9999) == expected[-10:]
        assert await collect(log, 5, 5) == []
        assert await collect(log, corfu.log.LATEST) == []

    run(test, filled_cluster(500))


def test_scan_with_positions_cuts_inside_entries() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        cluster.put(entry(0, b"a", b"b", b"c"))
        cluster.put(entry(1, b"d", b"e"))
        start, end = Position(Offset(0), 1), Position(Offset(1), 1)
        assert await collect(log, start, end) == [b"b", b"c", b"d"]
        assert await collect(log, start, Position(Offset(1), 0)) == [b"b", b"c"]
        assert await collect(log, start, Position(Offset(0), 2)) == [b"b"]

    run(test)


def test_scan_range_waits_once_for_its_holes() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        for offset in (3, 8, 9, 14, 20):
            del cluster.held[Offset(offset)]
            del cluster.head[Offset(offset)]
        assert len(await collect(log, 0)) == 35
        assert cluster.now() < 0.35

    # With small reads, the holes are discovered one at a time.
    run(test, filled_cluster(40), read_bytes=100)


def test_scan_raises_at_a_lost_offset_or_skips_it() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        cluster.put(marked(2, State.LOST))
        scan = log.scan(0)
        assert [(await anext(scan)).data, (await anext(scan)).data] == [b"0", b"1"]
        with pytest.raises(LostError, match="offset 2"):
            await anext(scan)
        skipped = [r.data async for r in log.scan(0, on_lost="skip")]
        assert skipped == [b"0", b"1", b"3", b"4"]

    run(test, filled_cluster(5))


def test_scan_from_earliest_begins_at_the_mark_and_from_below_is_trimmed() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        cluster.trim_mark = 3
        assert await collect(log, corfu.log.EARLIEST) == [b"3", b"4"]
        with pytest.raises(TrimmedError):
            await collect(log, 0)

    run(test, filled_cluster(5))


def test_scan_large_entries_stay_within_window_budget() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        assert len(await collect(log, 0)) == 40
        largest = max(message.bytes_max for message in cluster.requests(Read))
        assert largest <= 20_000

    cluster = FakeCluster()
    for offset in range(40):
        cluster.put(entry(offset, bytes(15_000)))
    run(test, cluster, window_bytes=40_000, read_bytes=20_000)


async def read_window(cluster: FakeCluster, log: LogClient, end: int) -> list[bytes]:
    deadline = cluster.now() + 2.0
    values, reached = await log.internals.backend.reader.read_window(
        Offset(0), Offset(end), deadline
    )
    assert reached == end
    return [value.records[0] for value in values]


@pytest.mark.rule("parts-joined")
def test_window_joins_parts_and_requests_only_the_lost_ones_again() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        lost: set[Offset] = set()

        def lose(part: Message) -> bool:
            assert isinstance(part, Entries)
            found = {each.offset for each in part.entries} & {8, 15} - lost
            lost.update(found)
            return bool(found)

        cluster.lose = lose
        assert await read_window(cluster, log, 20) == records
        asked = [(message.offset, message.end) for message in cluster.requests(Read)]
        # Each part has two entries. The second chain lost its second-to-last part.
        assert sorted(asked) == [(0, 20), (1, 20), (8, 12), (13, 17)]

    records = [bytes([number]) * 20_000 for number in range(20)]
    cluster = FakeCluster(part_bytes=45_000)
    for number, record in enumerate(records):
        cluster.put(entry(number, record))
    run(test, cluster)


@pytest.mark.rule("parts-joined")
def test_window_times_out_without_its_first_part_and_keeps_the_others() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        cluster.lose = lambda part: isinstance(part, Entries) and part.offset == 0
        with pytest.raises(UnavailableError, match="for offset 0 was lost"):
            await read_window(cluster, log, 10)
        asked = [(message.offset, message.end) for message in cluster.requests(Read)]
        assert sorted(asked[:2]) == [(0, 10), (1, 10)]
        assert len(asked) > 4
        assert set(asked[2:]) == {(0, 2)}

    cluster = FakeCluster(part_bytes=1)
    for number in range(10):
        cluster.put(entry(number, b"%d" % number))
    run(test, cluster)


def test_scan_uses_the_chains_of_each_segment() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        assert await collect(log, 0) == [b"%d" % i for i in range(30)]

    cluster = filled_cluster(30)
    segments = (
        Segment(Offset(0), Offset(11), (CHAINS[0],)),
        Segment(Offset(11), None, (CHAINS[1], CHAINS[0])),
    )
    cluster.layout = make_layout(2, 11, segments)
    run(test, cluster)


def test_window_reads_no_further_than_its_segment() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        await log.read(Offset(2))
        chains, asked = log.internals.backend.reader.chains, []
        read = chains.read

        def recording_read(span, start, end, **more):
            asked.append((start, end))
            return read(span, start, end, **more)

        chains.read = recording_read
        await log.internals.backend.reader.read_window(Offset(0), Offset(4), log.endpoint.now() + 5)
        assert asked == [(0, 1)]

    cluster = filled_cluster(4)
    segments = (Segment(Offset(0), Offset(1), (CHAINS[0],)), Segment(Offset(1), None, (CHAINS[1],)))
    cluster.layout = make_layout(2, 1, segments)
    run(test, cluster)


def test_scan_continues_across_a_new_epoch() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        seen = 0
        async for _ in log.scan(0):
            seen += 1
            if seen == 100:
                cluster.layout = make_layout(2, 1000)
        assert seen == 1000

    run(test, filled_cluster(1000))


def test_scan_closed_early_leaves_no_task() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        before = len(asyncio.all_tasks())
        scan = log.scan(0)
        async for _ in scan:
            break
        await scan.aclose()
        assert len(asyncio.all_tasks()) == before

    run(test, filled_cluster(300))


def test_scan_accepts_earliest_and_latest_as_its_end() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        assert len([r async for r in log.scan(corfu.EARLIEST, corfu.LATEST)]) == 3
        assert [r async for r in log.scan(0, corfu.EARLIEST)] == []

    run(test, filled_cluster(3))


def test_scan_from_above_the_tail_reports_the_tail() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        for end in (None, corfu.LATEST):
            with pytest.raises(UnwrittenError, match="at 4: the tail is 3"):
                await anext(log.scan(4, end))
        # A scan from the tail is empty. An explicit range may lie anywhere, like a slice.
        for start, end in ((3, None), (4, 8), (4, corfu.EARLIEST)):
            assert [r async for r in log.scan(start, end)] == []

    run(test, filled_cluster(3))


def test_log_bad_arguments_are_usage_errors() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        for place in (-1, 2**63, "3", True, Position(Offset(0), -1)):
            with pytest.raises(UsageError):
                await log.read(place)  # type: ignore[arg-type]
        with pytest.raises(UsageError):
            log.scan(-5)
        with pytest.raises(UsageError):
            log.follow("now")  # type: ignore[arg-type]
        with pytest.raises(UsageError, match="on_lost"):
            log.scan(on_lost="ignore")  # type: ignore[arg-type]
        for timeout in (0, -1, float("nan"), "5", True):
            for call in (
                lambda t: log.tail(timeout=t),
                lambda t: log.append(b"x", timeout=t),
                lambda t: log.read(0, timeout=t),
            ):
                with pytest.raises(UsageError, match="timeout"):
                    await call(timeout)
            for begun in (
                lambda t: log.submit(b"x", timeout=t),
                lambda t: log.scan(timeout=t),
            ):
                with pytest.raises(UsageError, match="timeout"):
                    begun(timeout)

    run(test)


def test_open_without_cluster_names_the_addresses_tried() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        raise AssertionError("never opened")

    async def silent(to: Address, message: Message) -> Message | Drop | None:
        return DROP

    cluster = FakeCluster()
    cluster.script = silent
    with pytest.raises(UnavailableError, match=r"127\.0\.0\.1:9700, 127\.0\.0\.1:9701"):
        run(test, cluster, timeout_s=2.0)


@pytest.mark.more
def test_scan_timeout_excludes_the_time_spent_by_the_caller() -> None:
    """Time that the caller spends processing records does not count towards the timeout."""

    async def test(cluster: FakeCluster, log: LogClient) -> None:
        unreachable = True

        async def script(to: Address, message: Message) -> Message | Drop | None:
            return DROP if unreachable and isinstance(message, Read) and message.end > 64 else None

        cluster.script = script
        found = []
        async for batch in log.scan_batches(0, timeout=2.0):
            found += [record.data for record in batch]
            if unreachable:
                await asyncio.sleep(100)
                unreachable = False
        assert found == [b"%d" % number for number in range(3000)]

    run(test, filled_cluster(3000))


def test_scan_raises_promptly_at_its_timeout() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        async def script(to: Address, message: Message) -> Message | Drop | None:
            return DROP if isinstance(message, Read) else None

        cluster.script = script
        began = cluster.now()
        with pytest.raises(UnavailableError, match="no answer in time"):
            await collect(log, 0)
        assert 9.9 < cluster.now() - began < 10.5

    run(test, filled_cluster(30), timeout_s=10.0)


def test_scan_yields_the_records_before_a_gap_then_reports_its_offset() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        is_down = True

        async def script(to: Address, message: Message) -> Message | Drop | None:
            # The second chain does not answer for offsets from 7 onwards.
            if not is_down or not isinstance(message, Read) or to != address_of(4):
                return None
            end = Offset(min(message.end, 7))
            return DROP if message.offset >= end else await cluster.read(replace(message, end=end))

        cluster.script = script
        scan, began = log.scan(0, timeout=3.0), cluster.now()
        found = [(await anext(scan)).data for _ in range(7)]
        assert found == [b"%d" % number for number in range(7)]
        assert cluster.now() - began < 1.0
        with pytest.raises(UnavailableError, match=r"offset 7: the unit at .*:9804 did not answer"):
            await anext(scan)
        assert 3.0 < cluster.now() - began < 4.0
        # If the unit recovers in time, the scan continues without duplicates.
        is_down, found = True, []
        async for record in log.scan(0, timeout=3.0):
            found.append(record.data)
            is_down = is_down and record.data != b"6"
        assert found == [b"%d" % number for number in range(300)]

    run(test, filled_cluster(300), read_bytes=700, cache_bytes=0)


@pytest.mark.more
def test_scan_over_very_many_holes_asks_for_a_bounded_number_at_a_time() -> None:
    async def test(cluster: FakeCluster, log: LogClient) -> None:
        cluster.tail = 10_000
        reader = log.internals.backend.reader
        windows = [reader.read_window(at, at + 64, None) for at in range(0, 64 * 40, 64)]
        reading, peak_tasks = asyncio.gather(*windows), 0
        while not cluster.requests(Fill):
            await asyncio.sleep(0.0001)
            peak_tasks = max(peak_tasks, len(asyncio.all_tasks()))
        await reading
        assert 1024 <= peak_tasks < 1200

    run(test)
