"""Many concurrent calls and followers on one connection."""

import asyncio
import random
from dataclasses import replace

import pytest

from corfu.client.appends import commit_window
from corfu.client.reads import followers, shared_scan
from corfu.client.settings import ClientSettings
from corfu.errors import NotAppendedError, TrimmedError, UnavailableError, UsageError
from corfu.formats.compression import Compression
from corfu.messages import CreateGuarded
from corfu.tools.lab.sim.options import RELIABLE_NETWORK
from corfu.types import Position
from tests.sim.archive.cluster import archive_test
from tests.sim.harness import calls_of
from tests.sim.held_offsets import FAULTS, PROMPT_S, hold_offset

pytestmark = pytest.mark.more

reliable_test = archive_test(network=RELIABLE_NETWORK)
shares_scans = pytest.mark.rule("followers-share-scans")
passes_writers = pytest.mark.rule("shared-scan-passes")


async def fill(log, count, size=100):
    rng = random.Random(1)
    rows = {str(n): rng.randbytes(size) for n in range(count)}
    await log.transact(lambda tx: [tx.put(log.table("t"), *row) for row in rows.items()])
    return rows


async def open_log(scenario, **settings):
    scenario.options = replace(scenario.options, client=ClientSettings(**settings))
    return await scenario.log()


def bytes_in(log):
    return log.endpoint.counters().bytes_in


def collect(iterator):
    """Return a list that gets an iterator's items, and the task that adds them."""
    found = []

    async def run():
        async for item in iterator:
            found.append(item)  # noqa: PERF401 - the test reads the list meanwhile

    return found, asyncio.ensure_future(run())


@pytest.mark.rule("reads-fit-the-queue")
@reliable_test
async def test_concurrent_gets_never_wait_for_the_retry_budget(scenario):
    rows = await fill(await scenario.log(), 500, size=10)
    log = await scenario.log()
    began = scenario.loop.now
    assert await asyncio.gather(*map(log.table("t").get, rows)) == list(rows.values())
    assert scenario.loop.now - began < 0.5
    assert log.endpoint.counters().deferred == 0


@reliable_test
async def test_concurrent_first_uses_of_a_table_share_its_creation(scenario):
    log = await scenario.log()
    requests = calls_of(log.directory, "ask")
    await asyncio.gather(*[log.table("t").put(str(n), "x") for n in range(100)])
    assert sum(isinstance(message, CreateGuarded) for message, *_ in requests) == 1


@pytest.mark.parametrize("has_leader", [True, False])
@reliable_test
async def test_commits_beyond_the_window_wait_until_the_log_is_closed(
    scenario, monkeypatch, has_leader
):
    monkeypatch.setattr(commit_window, "COMMITS_IN_FLIGHT_MAX", 4)
    log = await scenario.log()
    table = log.table("t")
    await table.put("first", "x")
    if not has_leader:
        scenario.leaders()[0].kill()
    puts = asyncio.gather(*[table.put(str(n), "x") for n in range(30)], return_exceptions=True)
    await asyncio.sleep(0)
    assert log.internals.backend.appends.entries_in_flight == 4
    if not has_leader:
        with pytest.raises(NotAppendedError, match="earlier commits"):
            await table.put("late", "x", timeout=0.1)
    await log.close()
    results = await asyncio.wait_for(puts, 0.1)
    assert {type(each) for each in results} == {Position if has_leader else NotAppendedError}


@pytest.mark.parametrize("codec", [None, "zstd"])
@pytest.mark.parametrize("is_archived", [False, True])
@reliable_test
async def test_read_of_one_row_transfers_only_that_row(scenario, is_archived, codec):
    admin = await scenario.archive_on(hot_s=3600)
    rows = await fill(await open_log(scenario, compression=Compression(codec)), 1000)
    if is_archived:
        await scenario.run_archive(admin)
    log = await scenario.log()
    for key in ("0", "500", "999"):
        before = bytes_in(log)
        assert await log.table("t").get(key) == rows[key]
        await asyncio.sleep(1)
        assert bytes_in(log) - before < 4000
    assert (await log.stream("t").last(key="77")).position.index == 77


@reliable_test
async def test_read_of_one_row_omits_most_parts_of_a_large_append(scenario):
    rows = await fill(await open_log(scenario, part_bytes=10_000), 1000, size=1500)
    log = await scenario.log()
    assert await log.table("t").get("500") == rows["500"]
    await asyncio.sleep(1)
    assert bytes_in(log) < 150_000
    keys = list(rows)[::-9]
    assert await asyncio.gather(*map(log.table("t").get, keys)) == [rows[each] for each in keys]
    assert await log.stream("t").last(key="missing") is None


@shares_scans
@pytest.mark.parametrize("kind", ["key", "stream", "log", "table"])
@reliable_test
async def test_traffic_of_followers_does_not_grow_with_their_number(scenario, kind):
    writer, log, count = await scenario.log(), await scenario.log(), 200
    names = [f"s{n if kind == 'stream' else 0}" for n in range(count)]
    await asyncio.gather(*[writer.stream(name).create() for name in dict.fromkeys(names)])
    await writer.table("t").put("other", "1")
    tail = await log.tail()
    follow = {
        "key": lambda n: log.stream("s0").follow(tail, key=f"{n}."),
        "stream": lambda n: log.stream(names[n]).follow(tail),
        "log": lambda n: log.follow(tail),
        "table": lambda n: log.table("t").watch(f"{n}."),
    }[kind]
    lists, tasks = zip(*[collect(follow(n)) for n in range(count)], strict=True)
    await asyncio.sleep(2)
    before = log.endpoint.counters().messages_in
    await asyncio.sleep(1)
    if kind == "table":
        table = writer.table("t")
        await writer.transact(lambda tx: [tx.put(table, f"{n}.", "x") for n in range(count)])
    else:
        records = [writer.stream(name).record(b"x", key=f"{n}.") for n, name in enumerate(names)]
        await writer.append_many(records)
    await asyncio.sleep(0.1)
    assert {len(each) for each in lists} == {count if kind == "log" else 1}
    assert log.endpoint.counters().messages_in - before < count
    await log.close()
    assert {type(e) for e in await asyncio.gather(*tasks, return_exceptions=True)} == {UsageError}


@shares_scans
@archive_test(archivers=0, replicas=3, chains=2)
async def test_late_and_slow_followers_get_each_record_once_across_a_failover(
    scenario, monkeypatch
):
    monkeypatch.setattr(followers, "OWN_SCANS_MAX", 0)
    monkeypatch.setattr(shared_scan, "BUFFER_BYTES_MAX", 1000)
    writer, log, rng = await scenario.log(), await scenario.log(), random.Random(1)
    records = [(rng.choice("abc"), rng.choice("xy"), b"%d" % n) for n in range(200)]
    await asyncio.gather(*[writer.stream(name).create() for name in "abc"])

    async def follow(name, key):
        await asyncio.sleep(rng.uniform(0, 3))
        iterator = log.follow(0) if name is None else log.stream(name).follow(0, key=key)
        for own_name, own_key, data in records:
            if name in (None, own_name) and key in (None, own_key):
                assert (await anext(iterator)).data == data
                await asyncio.sleep(0.5 * (rng.random() < 0.05))
        await iterator.aclose()

    wanted = [(None, None), *[(name, key) for name in "abc" for key in (None, "x", "y")]]
    following = asyncio.gather(*[follow(*each) for each in wanted * 2])
    for number, (name, key, data) in enumerate(records):
        if number == 100:
            scenario.leaders()[0].kill()
        await writer.stream(name).append(data, key=key)
        await asyncio.sleep(0.02)
    await asyncio.wait_for(following, 30)
    await asyncio.sleep(1)
    assert log.endpoint.link.pending_count == 0


@shares_scans
@pytest.mark.parametrize("is_archived", [False, True])
@reliable_test
async def test_only_a_paused_follower_notices_removed_offsets(scenario, monkeypatch, is_archived):
    monkeypatch.setattr(followers, "OWN_SCANS_MAX", 0)
    monkeypatch.setattr(shared_scan, "BUFFER_BYTES_MAX", 1)
    log = await (scenario.archive_on() if is_archived else scenario.log())
    stream = log.stream("s")
    await stream.append(b"0")
    paused, (idle, task) = stream.follow(0), collect(stream.follow(0, key="k"))
    await anext(paused)
    for number in range(1, 6):
        await stream.append(b"%d" % number)
        await asyncio.sleep(0.1)
    await (scenario.run_archive(log) if is_archived else log.trim(await log.tail()))
    await stream.append(b"6", key="k")
    resumed, resuming = collect(paused)
    await asyncio.sleep(2)
    assert [each.data for each in idle] == [b"6"]
    assert [int(each.data) for each in resumed] == ([1, 2, 3, 4, 5, 6] if is_archived else [1])
    assert resuming.cancel() if is_archived else isinstance(resuming.exception(), TrimmedError)
    assert task.cancel()


async def follow_streams(scenario, names, key=None):
    """Return a writer, a reader, and the records and the task of a follower for each name."""
    writer, log = await scenario.log(), await scenario.log()
    await asyncio.gather(*[writer.stream(name).create() for name in dict.fromkeys(names)])
    tail = await log.tail()
    started = [collect(log.stream(name).follow(tail, key=key)) for name in names]
    await asyncio.sleep(0.5)
    return writer, log, *zip(*started, strict=True)


def data_of(lists):
    return [[record.data for record in each] for each in lists]


@passes_writers
@FAULTS
@pytest.mark.parametrize("key", [None, "k"])
@pytest.mark.parametrize("count", [10, 40, 300])
@reliable_test
async def test_writer_delays_only_the_followers_of_its_stream(scenario, count, key, fault):
    names = [f"s{n}" for n in range(count)]
    writer, log, lists, tasks = await follow_streams(scenario, names, key)
    expected = [[] for _ in names]
    for held in (count - 2, count // 2):
        await hold_offset(scenario, fault, names[held])
        await writer.append_many([writer.stream(name).record(b"x", key="k") for name in names])
        await asyncio.sleep(PROMPT_S)
        for number, own in enumerate(expected):
            own += [b"x"] * (number != held)
        assert data_of(lists) == expected
        await asyncio.sleep(1)
        expected[held] += [b"held", b"x"] if (fault, key) == ("stalled", None) else [b"x"]
        assert data_of(lists) == expected
    await log.close()
    await asyncio.gather(*tasks, return_exceptions=True)


@passes_writers
@reliable_test
async def test_many_dead_writers_delay_no_other_stream_and_share_one_hole_timeout(
    scenario, monkeypatch
):
    monkeypatch.setattr(followers, "OWN_SCANS_MAX", 0)
    writer, _, lists, tasks = await follow_streams(scenario, ["a", "b"])
    for name in ("a", "unfollowed") * 5:
        await hold_offset(scenario, "killed", name)
    await writer.append_many([writer.stream(name).record(b"x") for name in "ab"])
    await asyncio.sleep(PROMPT_S)
    assert data_of(lists) == [[], [b"x"]]
    await asyncio.sleep(1.5 * writer.settings.hole_timeout_s)
    assert data_of(lists) == [[b"x"], [b"x"]]
    assert all(task.cancel() for task in tasks)


@passes_writers
@FAULTS
@reliable_test
async def test_busy_followers_of_one_stream_share_the_wait_for_its_writer(
    scenario, monkeypatch, fault
):
    monkeypatch.setattr(followers, "OWN_SCANS_MAX", 0)
    writer, log, lists, tasks = await follow_streams(scenario, ["s"] * 200)
    before = log.endpoint.counters().messages_in
    await hold_offset(scenario, fault, "s")
    for _ in range(20):
        await writer.stream("s").append(b"x")
        await asyncio.sleep(0.05)
    assert data_of(lists) == [[b"held"] * (fault == "stalled") + [b"x"] * 20] * 200
    assert log.endpoint.counters().messages_in - before < 100
    for task in tasks:
        task.cancel()
    await asyncio.sleep(0.1)
    assert log.endpoint.link.pending_count == 0


@passes_writers
@pytest.mark.parametrize("event", ["error", "overflow", "close"])
@reliable_test
async def test_follower_that_waits_for_a_writer_loses_nothing(scenario, monkeypatch, event):
    async def unavailable(*_):
        await asyncio.sleep(PROMPT_S)
        raise UnavailableError("no answer")

    monkeypatch.setattr(followers, "OWN_SCANS_MAX", 0)
    monkeypatch.setattr(shared_scan, "BUFFER_BYTES_MAX", 1000)
    writer, log, lists, tasks = await follow_streams(scenario, ["a", "b"])
    if event == "error":
        monkeypatch.setattr(log.internals.backend.reader, "read_offset", unavailable)
    await hold_offset(scenario, "stalled", "a")
    (scan,) = log.internals.backend.followers._shared
    buffers, sent = list(scan.buffers), [b"%d" % n for n in range(2 if event == "error" else 9)]
    for data in sent:
        await writer.append_many([writer.stream(name).record(data) for name in "ab"])
        await asyncio.sleep(0.005)
    assert data_of(lists) == [[], sent]
    assert max(each.size_bytes for each in buffers) < 1500
    if event != "close":
        await asyncio.sleep(1)
        assert data_of(lists) == [[b"held", *sent], sent]
    await log.close()
    assert {type(e) for e in await asyncio.gather(*tasks, return_exceptions=True)} == {UsageError}


@shares_scans
@pytest.mark.parametrize("key", [None, "k"])
@reliable_test
async def test_followers_in_a_shared_scan_get_large_appends(scenario, monkeypatch, key):
    monkeypatch.setattr(followers, "OWN_SCANS_MAX", 0)
    writer, log, lists, tasks = await follow_streams(scenario, ["a", "a", "b"], key)
    large = random.Random(1).randbytes(2 << 20)
    appending = asyncio.ensure_future(writer.stream("a").append(large, key="k"))
    await log.stream("b").append(b"b", key="k")
    await appending
    await writer.stream("a").append(b"a", key="k")
    await asyncio.sleep(1)
    assert data_of(lists) == [[large, b"a"], [large, b"a"], [b"b"]]
    assert all(task.cancel() for task in tasks)


@pytest.mark.rule("condition-follows-queue")
@reliable_test
async def test_conditional_append_and_transaction_follow_the_submitted_records(scenario):
    log = await open_log(scenario, entry_bytes_target=1024, entries_in_flight_max=2)
    stream = log.stream("s")
    await stream.create()
    tail = await log.tail()
    submitted = [stream.submit(bytes(900), key="a") for _ in range(20)]
    position = await stream.append(b"conditional", key="b", unchanged_since=tail)
    assert max([await each for each in submitted]) < position
    submitted = [stream.submit(bytes(900), key="a") for _ in range(20)]
    await log.transact(lambda tx: tx.append(stream, b"transaction"))
    await asyncio.gather(*submitted)
    assert [each.data async for each in stream.scan()][-1] == b"transaction"


@pytest.mark.rule("condition-follows-queue")
@reliable_test
async def test_output_of_process_follows_the_submitted_records(scenario):
    log = await open_log(scenario, entry_bytes_target=1024, entries_in_flight_max=1)
    stream = log.stream("s")
    await stream.create()
    await log.stream("in").append(b"output")

    def copy(tx, record):
        assert not submitted[-1].done()
        tx.append(stream, record.data)
        member.stop()

    async with log.group("g", streams=["in"]) as member:
        submitted = [stream.submit(bytes(900)) for _ in range(200)]
        await member.process(copy)
    await asyncio.gather(*submitted)
    assert [each.data async for each in stream.scan()].index(b"output") == 200


@pytest.mark.rule("condition-follows-queue")
@reliable_test
async def test_transaction_commits_beside_a_busy_plain_writer_of_the_same_log(scenario):
    log = await open_log(scenario)
    stream, is_busy = log.stream("s"), True

    async def append_without_gaps():
        while is_busy:
            await stream.append(b"plain", key="k")

    async def read_and_append(tx):
        await tx.scan(stream, key="k")
        tx.append(stream, b"transaction", key="k")

    await stream.append(b"first", key="k")
    writer = asyncio.create_task(append_without_gaps())
    for _ in range(3):
        await log.transact(read_and_append, timeout=1.5)
    is_busy = False
    await writer
    assert [each.data async for each in stream.scan()].count(b"transaction") == 3


@pytest.mark.rule("condition-follows-queue")
@reliable_test
async def test_batch_with_a_lock_does_not_wait_for_the_appends_that_it_pauses(scenario):
    log = await open_log(scenario)
    stream, is_busy, calls = log.stream("s"), True, []

    async def append_without_gaps():
        while is_busy:
            await stream.append(b"plain", key="k")

    async def read_and_append(tx, record):
        calls.append(record.data)
        await tx.scan(stream, key="k")
        tx.append(stream, record.data, key="k")

    await stream.append(b"first", key="k")
    await log.stream("in").create()
    writer = asyncio.create_task(append_without_gaps())
    async with log.group("g", streams=["in"]) as member:
        processing = asyncio.create_task(member.process(read_and_append))
        for number in range(4):
            await log.stream("in").append(b"%d" % number)
            await anext(each async for each in stream.follow(0) if each.data == b"%d" % number)
        member.stop()
        await processing
    is_busy = False
    await writer
    assert calls.count(b"0") > 1
    assert [each for each in calls if each != b"0"] == [b"1", b"2", b"3"]


@pytest.mark.rule("row-writes-in-order")
@reliable_test
async def test_close_waits_for_all_writes_of_a_row(scenario):
    log = await open_log(scenario)
    table = log.table("t")
    await table.put("k", b"first")
    puts = [asyncio.create_task(table.put(key, b"%d" % n)) for n in range(3) for key in "kl"]
    await asyncio.sleep(0)
    await log.close()
    await asyncio.gather(*puts)
    table = (await open_log(scenario)).table("t")
    assert [await table.get(key) for key in "kl"] == [b"2", b"2"]
