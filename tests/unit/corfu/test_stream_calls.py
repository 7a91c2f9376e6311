"""The stream API: on a cluster with and without the fast path, and on an embedded log."""

import asyncio
import random
import sys
from datetime import UTC, datetime

import pytest

import corfu
from corfu import NotAppendedError, Position, UnknownStreamError, UsageError
from corfu.formats.entry import encode_entry, headers_of
from corfu.formats.labels import slot_of, summary_of
from corfu.messages import FindStreams, GetToken, StreamsAre, Write
from corfu.types import State
from tests.unit.corfu.client_world import DROP, data, junk_at, marked, records_written, run


@pytest.fixture(params=["cluster", "zstd", "embedded"])
def with_log(request, tmp_path, each_way):
    """Runs a test with a log of each kind."""

    async def embedded(test):
        async with corfu.local(tmp_path, file_bytes=4 << 20) as log:
            await test(log)

    if request.param == "embedded":
        return lambda test: asyncio.run(embedded(test))
    compression = corfu.Compression("zstd" if request.param == "zstd" else None)
    return lambda test: run(lambda _, log: test(log), compression=compression)


pytestmark = pytest.mark.usefixtures("each_way")


async def all_of(records):
    return [record async for record in records]


async def data_of(records):
    return [record.data async for record in records]


async def created(log, names):
    for name in names:
        await log.stream(name).create()
    return [log.stream(name) for name in names]


def test_record_is_read_back_with_all_its_metadata(with_log):
    async def test(log):
        clicks, noon = log.stream("clicks"), datetime(2001, 2, 3, 12, tzinfo=UTC)
        pairs = (("a", b"1"), ("a", None), ("é", b""))
        first = await clicks.append(b"one", key=b"user-9", headers=iter(pairs), time=noon)
        rest = [
            clicks.submit(None, key=b"", headers=list(pairs), time=1.5),
            log.submit(b"bare"),
            clicks.submit(b"", headers={"b": b"2"}),
            clicks.submit(bytearray(b"old"), key=memoryview(b"k"), time=-1),
        ]
        null, bare, empty, old = [await each for each in rest]
        found = await all_of(clicks.scan())
        assert [(r.stream, r.position, r.data, r.key, r.headers, r.time) for r in found] == [
            ("clicks", first, b"one", b"user-9", pairs, noon.timestamp()),
            ("clicks", null, None, b"", pairs, 1.5),
            ("clicks", empty, b"", None, (("b", b"2"),), (await log.read(empty)).time),
            ("clicks", old, b"old", b"k", (), -1.0),
        ]
        assert [each.slot for each in found[:2]] == [496, slot_of(b"")]
        batches = await all_of(log.scan_batches())
        whole = [record for batch in batches for record in batch]
        assert whole == [(first, b"one"), (null, b""), (bare, b"bare"), (empty, b""), (old, b"old")]
        assert sum(batch.bytes for batch in batches) == 10

    with_log(test)


def test_several_streams_are_appended_as_one_entry_and_read_in_their_order(with_log):
    async def test(log):
        a, b, c = map(log.stream, "abc")
        for _ in range(2):
            records = [(a, b, c)[n % 3].record(b"%d" % n) for n in range(99)]
            places = await log.append_many([*records, b"bare"])
            assert places == [Position(places[0].offset, n) for n in range(100)]
        found = await all_of(log.scan(places[1], places[6], streams=["c", "a", "a"]))
        assert [(r.stream, r.data) for r in found] == [("c", b"2"), ("a", b"3"), ("c", b"5")]
        following = b.follow(places[95])
        assert (await anext(following)).data == b"97"
        await a.append(b"other")
        await b.append_many([b"new"])
        assert (await anext(following)).data == b"new"
        await following.aclose()

    with_log(test)


def test_records_without_a_key_share_one_slot_in_an_entry_and_not_across_entries(with_log):
    async def test(log):
        for _ in range(8):
            await log.stream("a").append_many([b"1", b"2"])
        slots = [each.slot async for each in log.stream("a").scan()]
        assert slots[::2] == slots[1::2]
        assert len(set(slots)) > 5

    with_log(test)


def test_submitted_keys_beyond_the_room_of_one_entry_go_into_several(with_log):
    async def test(log):
        (a,) = await created(log, "a")
        keys = [b"%1000d" % n for n in range(150)]
        positions = await asyncio.gather(*[a.submit(b"", key=key) for key in keys])
        assert len({each.offset for each in positions}) >= 3
        assert [each.key async for each in a.scan()] == keys

    with_log(test)


def test_stream_that_is_not_there_is_named_with_the_nearest_one(with_log):
    async def test(log):
        (clicks,) = await created(log, ["clicks"])
        assert await all_of(clicks.scan()) == []
        for records in (log.stream("klicks").scan(), log.follow(streams=["clicks", "klicks"])):
            with pytest.raises(UnknownStreamError, match="did you mean 'clicks'"):
                await anext(records)

    with_log(test)


def test_text_is_stored_as_utf_8_in_call_order(with_log):
    async def test(log):
        for handle in (log, *await created(log, "a")):
            await asyncio.gather(*[handle.submit(each) for each in (b"a", "é", b"b")])
            await handle.append("a")
            await handle.append_many(["é", b"b"])
        assert await data_of(log.scan()) == [b"a", "é".encode(), b"b"] * 4

    with_log(test)


def test_close_appends_what_waits_for_its_stream(with_log):
    async def test(log):
        stream = log.stream("new")
        submitted = stream.submit(b"1")
        await log.close()
        assert await submitted == (0, 0)
        with pytest.raises(UsageError, match="closed"):
            stream.submit(b"2")

    with_log(test)


def test_mistakes_are_refused_and_nothing_is_appended():
    async def test(cluster, log):
        a, b = await created(log, "ab")
        for text, mistake in [
            ("name", lambda: log.stream("a b")),
            ("name", lambda: log.stream(["a"])),
            ("list of names", lambda: log.scan(streams="ab")),
            ("at least one", lambda: log.follow(streams=[])),
            ("record must be bytes", lambda: a.submit(7)),
            ("key must be bytes", lambda: a.submit(b"", key=7)),
            ("not valid Unicode", lambda: a.submit(b"", key="\ud800")),
            ("value of a header", lambda: a.submit(b"", headers={"a": 7})),
            ("must be a pair", lambda: a.submit(b"", headers=("ab", b"1"))),
            ("must be a pair", lambda: a.submit(b"", headers=[(b"a", b"1")])),
            ("not valid Unicode", lambda: a.submit(b"", headers=[("\ud800", b"")])),
            ("pairs or a mapping", lambda: a.submit(b"", headers=5)),
            ("name of a header", lambda: a.submit(b"", headers={"a" * 70_000: None})),
            ("out of range", lambda: a.submit(b"", time=9e11)),
            ("out of range", lambda: a.submit(b"", time=float("nan"))),
            ("timeout", lambda: a.submit(b"", timeout=0)),
        ]:
            with pytest.raises(UsageError, match=text):
                mistake()
        with pytest.raises(UsageError, match="several streams"):
            await a.append_many([b.record(b"")])
        assert not log.appending

    run(test)


# While the id of a stream is not known.


def test_calls_keep_their_order_behind_one_that_waits_for_its_stream():
    async def test(cluster, log):
        ways = [log, log.stream("a"), log, log.stream("b"), log.stream("a")]
        await asyncio.gather(*[way.submit(b"%d" % n) for n, way in enumerate(ways)])
        assert await data_of(log.scan()) == [b"0", b"1", b"2", b"3", b"4"]
        assert len(cluster.requests(FindStreams)) == 2

    run(test)
    run(test, ordered=True)


@pytest.mark.parametrize("ordered", [False, True])
@pytest.mark.parametrize("error", [NotAppendedError, corfu.LimitError])
def test_stream_that_cannot_be_made_fails_its_calls_and_others_only_if_ordered(ordered, error):
    async def script(to, message):
        if isinstance(message, FindStreams):
            return DROP if error is NotAppendedError else StreamsAre(message.request, (), 0)
        return None

    async def test(cluster, log):
        cluster.script, before = script, cluster.script
        calls = [log.stream("a").submit(b"1", timeout=0.2), log.submit(b"2")]
        ends = await asyncio.gather(*calls, return_exceptions=True)
        assert [*map(type, ends)] == [error, NotAppendedError if ordered else Position]
        cluster.script = before
        await log.stream("a").append(b"3")
        assert await data_of(log.scan()) == [b"2", b"3"][ordered:]

    run(test, ordered=ordered)


@pytest.mark.parametrize("turns", range(5))
def test_records_that_waited_for_their_stream_are_not_passed_by_the_next_ones(turns):
    async def test(cluster, log):
        a, answered = log.stream("a"), asyncio.Event()

        async def script(to, message):
            answered.set()

        cluster.script = script
        calls = [a.submit(b"first")]
        await answered.wait()
        for _ in range(turns):
            await asyncio.sleep(0)
        for _ in range(12):
            calls += [a.submit(bytes(600)), a.submit(bytes(600))]
            await asyncio.sleep(0)
        places = await asyncio.gather(*calls)
        assert places == sorted(places)

    run(test, entry_bytes_target=1024)


def test_cancelled_call_that_waits_for_its_stream_holds_up_nobody():
    async def script(to, message):
        return DROP if isinstance(message, FindStreams) else None

    async def test(cluster, log):
        cluster.script = script
        waiting = asyncio.ensure_future(log.stream("a").append(b"1"))
        await asyncio.sleep(0.01)
        behind = log.submit(b"2", timeout=0.1)
        await asyncio.sleep(0.01)
        waiting.cancel()
        await behind
        assert records_written(cluster) == [(b"2",)]

    run(test)


def test_labels_stay_when_an_entry_is_made_again_without_a_call_that_gave_up():
    async def test(cluster, log):
        (a,) = await created(log, "a")
        until = cluster.now() + 2

        async def script(to, message):
            return DROP if isinstance(message, GetToken) and cluster.now() < until else None

        cluster.script = script
        hasty, patient = a.submit(b"1", timeout=1), a.submit(None, key=b"k", headers={"h": b"v"})
        with pytest.raises(NotAppendedError):
            await hasty
        await patient
        (found,) = await all_of(a.scan())
        assert (found.data, found.key, found.headers) == (None, b"k", (("h", b"v"),))

    run(test)


# Sorting.


@pytest.mark.parametrize("call", ["submit", "append"])
def test_entries_are_mostly_of_one_stream_when_much_waits(call):
    async def test(cluster, log):
        streams = await created(log, "abc")
        await asyncio.gather(*[getattr(streams[n % 3], call)(b"%100d" % n) for n in range(300)])
        runs = [summary_of(headers_of(each.entry)).runs for each in cluster.requests(Write)]
        assert sum(map(len, runs)) <= len(runs) + 2 < 26

    run(test, entry_bytes_target=2000)


@pytest.mark.rule("sorted-by-stream")
@pytest.mark.parametrize(("ordered", "target"), [(False, 1024), (True, 1024), (False, 60_000)])
def test_only_calls_of_single_streams_change_places_and_only_when_much_waits(ordered, target):
    async def test(cluster, log):
        rng, streams = random.Random(1), await created(log, "abc")
        ways = rng.choices([*streams, log, None], [20, 20, 20, 1, 1], k=400)
        calls = []
        for way in ways:
            if way is None:
                calls.append(asyncio.create_task(log.append_many([s.record(b"") for s in streams])))
                await asyncio.sleep(0)
            else:
                calls.append(way.submit(bytes(50)))
        places = [each[0] if type(each) is list else each for each in await asyncio.gather(*calls)]
        assert (places == sorted(places)) == (ordered or target > 1024)
        pairs = list(zip(ways, places, strict=True))
        for stream in streams:
            kept = [place for way, place in pairs if way in (stream, log, None)]
            assert kept == sorted(kept)
            own = {each.position async for each in stream.scan() if each.data}
            assert own == {place for way, place in pairs if way is stream}

    run(test, ordered=ordered, entry_bytes_target=target, entries_in_flight_max=1)


# Reading.


def test_reader_of_some_slots_gets_their_records_and_its_progress():
    async def test(cluster, log):
        a, keys = log.stream("a"), [b"%d" % n for n in range(200)]
        await a.append_many([a.record(b"", key=key) for key in keys])
        await log.append_many([b"bare", b"too"])
        for end, reached in [(None, (2, 0)), (Position(1, 1), (1, 1))]:
            got = await all_of(
                log.internals.scanner.read_streams(["a"], 0, end, follow=False, slots=range(5, 300))
            )
            found = [record.key for batch in got for record in batch.records]
            assert found == [key for key in keys if 5 <= slot_of(key) < 300]
            assert got[-1].reached == reached

    run(test)


@pytest.mark.parametrize(
    ("bad", "error"),
    [
        (marked(2, State.LOST), corfu.LostError),
        (data(2, encode_entry([b""], 0, b"\2" * 30)), corfu.ConflictError),
    ],
)
def test_records_before_a_bad_offset_come_before_its_error(bad, error):
    async def test(cluster, log):
        a = log.stream("a")
        await a.append(b"before")
        cluster.put(junk_at(1))
        cluster.put(bad)
        await a.append(b"after")
        records = a.scan()
        assert (await anext(records)).data == b"before"
        with pytest.raises(error):
            await anext(records)
        if error is corfu.LostError:
            assert await data_of(a.scan(on_lost="skip")) == [b"before", b"after"]
        await log.trim(3)
        assert await data_of(a.scan()) == [b"after"]
        with pytest.raises(corfu.TrimmedError):
            await anext(a.scan(0))

    run(test)


def test_keys_are_compressed_and_only_their_readers_need_the_codec(monkeypatch):
    async def test(cluster, log):
        a, b = await created(log, "ab")
        await a.append(b"", key=bytes(5000))
        await b.append(b"small")
        assert len(cluster.held[0].entry) < 200
        monkeypatch.setitem(sys.modules, "lz4.block", None)
        assert await data_of(b.scan()) == [b"small"]
        with pytest.raises(corfu.MissingCodecError, match="lz4"):
            await anext(a.scan())

    run(test, compression=corfu.Compression("lz4"))
