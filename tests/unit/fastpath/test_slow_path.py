"""No option takes a producer off the fast path, and no event keeps it off."""

import asyncio
import random
from collections import deque
from datetime import UTC, datetime
from itertools import product

import pytest

import corfu
from corfu.messages import GetToken, Write
from corfu.types import Offset, State
from tests.submitting import Submitting
from tests.unit.corfu.client_world import (
    CHAINS,
    DROP,
    NATIVE,
    REPLICAS,
    junk_at,
    make_layout,
    records_written,
    run,
)

TARGET = 1024
NOON = datetime(2001, 2, 3, 12, tzinfo=UTC)


@pytest.fixture(autouse=True)
def compiled(fast_path):
    before = NATIVE.set(fast_path)
    yield
    NATIVE.reset(before)


def settings(codec, ordered):
    compression = corfu.Compression(codec)
    return {"compression": compression, "ordered": ordered, "entry_bytes_target": TARGET}


def record(number):
    return b"%06d" % number + bytes(40)


def entries_of(cluster):
    return [each.entry for each in cluster.held.values() if each.state is State.DATA]


async def produce(submit, count, event=None):
    """Submit records so that the queue is never empty, with an event after the first third."""
    window, positions = deque(), []
    for number in range(count):
        window.append(submit(number))
        if number == count // 3 and event is not None:
            event()
        if len(window) >= count // 4:
            positions.append(await window.popleft())
    return positions + [await each for each in window]


@pytest.mark.parametrize("ordered", [False, True])
@pytest.mark.parametrize("codec", [None, "zstd", pytest.param("lz4", marks=pytest.mark.more)])
def test_no_combination_of_options_takes_the_slow_path(codec, ordered):
    async def test(cluster, log):
        labels = product((1, 3), (None, b"key"), (None, {"h": b"v"}), (None, 1.5, NOON))
        for number, (count, key, headers, time) in enumerate(labels):
            # The streams are new, so the first records are submitted before the ids are known.
            streams = [log.stream(f"s{number}-{each}") for each in range(count)]
            options = {"key": key, "headers": headers, "time": time}
            await produce(lambda n: streams[n % count].submit(record(n), **options), 24)  # noqa: B023
        await log.stream("a").append(record(0), key=b"k")
        await log.append_many([log.stream("b").record(record(0)), record(1)])
        await log.stream("c").submit(bytearray(record(0)), headers=iter([("h", None)]), time=-1)
        await produce(lambda n: log.submit(record(n)), 24)
        assert (log.stats.records_appended, log.stats.entries_slow_path) == (25 * 24 + 4, 0)
        assert any(each[1] for each in entries_of(cluster)) == (codec is not None)

    run(test, **settings(codec, ordered))


@pytest.mark.parametrize(("codec", "ordered"), [(None, False), ("zstd", True)])
def test_no_combination_of_options_takes_the_blocking_api_off_the_fast_path(codec, ordered):
    async def test(_cluster, log):
        blocking = Submitting(log, NATIVE.get())
        labels = product((1, 20), (None, b"key"), (None, {"h": b"v"}), (None, NOON))
        for number, (count, key, headers, time) in enumerate(labels):
            submits = [blocking.to(f"s{number}-{each}") for each in range(count)]
            options = {"key": key, "headers": headers, "time": time}
            futures = [submits[n % count](record(n), **options) for n in range(40)]
            await asyncio.gather(*map(asyncio.wrap_future, futures))
        assert (log.stats.records_appended, log.stats.entries_slow_path) == (16 * 40, 0)

    run(test, **settings(codec, ordered))


def drop_once(cluster, kind):
    async def script(_to, message):
        if isinstance(message, kind) and not dropped:
            dropped.append(message)
            return DROP
        return None

    dropped, cluster.script = [], script


def fill_next_offset(cluster, _log):
    for offset in map(Offset, range(cluster.tail, cluster.tail + len(CHAINS))):
        cluster.head[offset] = cluster.held[offset] = junk_at(offset)


def change_layout(cluster, _log):
    cluster.layout = make_layout(epoch=2, first_offset=cluster.tail)


def silence_leader(cluster, _log):
    async def script(to, _message):
        return DROP if to == REPLICAS[0] and cluster.now() < until else None

    until, cluster.script = cluster.now() + 2, script


def append_large_record(_cluster, log):
    return log.stream("a").append(random.Random(1).randbytes(100_000))


EVENTS = {
    "lost token request": lambda cluster, _: drop_once(cluster, GetToken),
    "lost write": lambda cluster, _: drop_once(cluster, Write),
    "fill": fill_next_offset,
    "new layout": change_layout,
    "silent leader": silence_leader,
    "large record": append_large_record,
}


@pytest.mark.parametrize(("codec", "ordered"), [(None, False), (None, True), ("zstd", True)])
@pytest.mark.parametrize("name", EVENTS)
def test_busy_producer_returns_to_the_fast_path_after_an_event(name, codec, ordered):
    async def test(cluster, log):
        def event():
            if (call := EVENTS[name](cluster, log)) is not None:
                calls.append(asyncio.ensure_future(call))

        stream, calls = log.stream("a"), []
        positions = await produce(lambda n: stream.submit(record(n), key=b"k"), 1200, event)
        await asyncio.gather(*calls)
        written = [each for entry in records_written(cluster) for each in entry if len(each) < 99]
        assert written == [record(number) for number in range(1200)]
        assert positions == sorted(positions)
        # Only the entries in flight, and the one that finds the leader, may take the slow path.
        least, most = (0, 0) if name == "large record" else (1, 5)
        assert least <= log.stats.entries_slow_path <= most
        assert log.stats.entries_appended > 15

    run(test, entries_in_flight_max=4, **settings(codec, ordered))


def test_backlog_of_many_interleaved_streams_has_one_call_per_stream():
    async def test(_cluster, log):
        streams = [log.stream(f"s{number}") for number in range(40)]
        for stream in streams:
            await stream.create()
        submitted = [stream.submit(record(0)) for _ in range(10) for stream in streams]
        # The records of one call share a future, which `abandon` returns.
        queued, _ = log._client.abandon()
        assert len(queued) <= len(streams) + TARGET // len(record(0)) < len(submitted) // 4

    run(test, **settings(None, ordered=False))


def test_producer_that_awaits_only_finished_records_lets_full_entries_be_sent():
    async def test(cluster, log):
        first = log.submit(record(0))
        position, later = await first, []
        for number in range(400):
            later.append(log.submit(record(number)))
            assert await first == position
        assert log._client.load()[1] > 5
        later += [log.submit(record(0)) for _ in range(100)]
        assert first.result() == position
        await asyncio.gather(*later)
        sizes = list(map(len, entries_of(cluster)))
        assert sum(size < TARGET - 100 for size in sizes) <= 4

    run(test, **settings(None, ordered=False))


def test_entries_count_as_slow_without_the_compiled_module():
    async def test(_cluster, log):
        await produce(lambda n: log.submit(record(n)), 100)
        assert log.stats.entries_slow_path == log.stats.entries_appended > 1

    NATIVE.set(None)
    run(test, **settings(None, ordered=False))
