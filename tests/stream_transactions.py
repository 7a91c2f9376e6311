"""Checks of conditions and transactions on streams, which a cluster and an embedded log must pass.

Each takes two clients, or the same embedded log twice.
"""

import asyncio

import pytest

import corfu
from corfu.errors import ChangedError, TrimmedError, UsageError
from corfu.tools.lab.sim.clients.guarded_streams import guarded_stream
from tests.function_writes import unrelated


async def history(log, stream="orders", key="a", **options):
    records = await log.transact(lambda tx: tx.scan(stream, key=key, **options), timeout=120)
    return [each.data for each in records]


async def append_count(tx, key="a"):
    tx.append("orders", b"%d" % len(await tx.scan("orders", key=key)), key=key)


async def one_handle_writes_both_stored_kinds(log, other):
    await other.stream("plain").create()
    await guarded_stream(other, "guarded")
    for name in ("plain", "guarded"):
        stream = log.stream(name)
        await stream.create()
        seen = await log.tail()
        await other.stream(name).submit(b"1", key="a")
        with pytest.raises(ChangedError, match="the key b'a'"):
            await stream.append(b"refused", key="a", unchanged_since=seen)
        with pytest.raises(ChangedError):
            await stream.append_many([b"refused"], unchanged_since=seen)
        await stream.append(b"2", key="b", unchanged_since=seen)
        await stream.submit(b"3")
        await stream.append(b"4")
        await log.transact(lambda tx, own: tx.append(own, b"5"), stream)
        assert await history(other, name, None) == [b"1", b"2", b"3", b"4", b"5"]
        assert (name in log.internals.backend.guarded) == (name == "guarded")


async def condition_covers_records_of_several_streams(log, other):
    orders, jobs = await guarded_stream(log, "orders"), log.stream("jobs")
    records = [orders.record(b"paid", key="a"), jobs.record(b"ship", key="a")]
    for name in ("orders", "jobs"):
        changed = await other.stream(name).append(b"new", key="a")
        with pytest.raises(ChangedError, match=f"stream {name}"):
            await log.append_many(records, unchanged_since=changed.offset)
    for since in (changed.offset + 1, None):
        first, second = await log.append_many(records, unchanged_since=since)
        assert first.offset == second.offset
    assert await history(other) == [b"new", b"paid", b"paid"]


async def events_rows_and_jobs_share_one_entry(log, other):
    await other.stream("orders").append(b"new", key="a")

    async def pay(tx):
        (await tx.scan("orders", key="a")).clear()
        tx.append("orders", b"paid", key="a", headers={"by": "card"}, time=5)
        tx.append("orders", b"new", key="b")
        tx.append("jobs", b"ship", key="a")
        tx.put(log.table("totals"), "a", "1")
        return await tx.scan(log.stream("orders"), key="a")

    old, own = await log.transact(pay)
    first, *rest = [each async for each in other.scan(streams=["orders", "jobs", "totals"])]
    assert (first, len(rest), len({each.position.offset for each in rest})) == (old, 4, 1)
    for field in ("stream", "data", "key", "headers", "time", "slot"):
        assert getattr(own, field) == getattr(rest[1], field)


async def only_a_record_that_the_scan_would_return_is_a_conflict(log, other):
    async def attempts(read, written):
        calls = []

        async def command(tx):
            calls.append(await tx.scan("orders", key=read))
            if len(calls) == 1:
                await unrelated(other.stream("orders").append(b"x", key=written))
            tx.append("jobs", b"x")

        await log.transact(command)
        return len(calls)

    pairs = [("a", "a"), ("a", "b"), ("a", None), (None, "b")]
    assert [await attempts(*each) for each in pairs] == [2, 1, 1, 2]


async def rows_and_records_have_one_snapshot(log, _other):
    counts = log.table("counts")

    async def write(tx):
        tx.put(counts, "a", await tx.get(counts, "a", b"") + b"x")
        tx.append("orders", b"x", key="a")

    async def from_items(tx):
        return (await tx.items(counts))[0][1]

    async def compare(tx, first, second, writes):
        count = len(await first(tx))
        if writes:
            await unrelated(log.transact(writes.pop()))
        assert len(await second(tx)) == count

    await log.transact(write)
    for row in (lambda tx: tx.get(counts, "a"), from_items):
        reads = row, lambda tx: tx.scan("orders", key="a")
        await log.transact(compare, *reads, [write])
        await log.transact(compare, *reversed(reads), [write])


async def failed_condition_ends_a_transaction(log, other):
    async def pay(tx, key, since, racing):
        await tx.scan("jobs", key=key)
        if racing:
            await unrelated(other.stream("orders").append(racing.pop(), key=key))
        tx.append("orders", b"paid", key=key, unchanged_since=since)
        tx.append("jobs", b"ship")

    await log.transact(pay, "a", 0, [])
    for key, racing in (("a", []), ("b", [b"cancelled"])):
        with pytest.raises(ChangedError, match=f"the key b'{key}' of stream orders"):
            await log.transact(pay, key, 0, racing)
    with pytest.raises(UsageError, match="unchanged_since=99999 is above the tail"):
        await log.transact(pay, "c", 99999, [])
    assert await history(other, "jobs", None) == [b"ship"]


async def handlers_see_the_appends_of_their_batch(log, other):
    await other.stream("in").append_many([b"a", b"b", b"a"])

    async def handle(tx, record):
        await append_count(tx)
        tx.append("unique", record.data, key=record.data, unchanged_since=0)

    async with log.group("g", streams=["in"]) as member:
        with pytest.raises(ChangedError, match="stream unique"):
            await member.process(handle)
    assert await history(other) == [b"0", b"1"]
    assert await history(other, "unique", None) == [b"a", b"b"]


async def invalid_arguments_are_refused(log, other):
    await other.table("t").create()
    with pytest.raises(UsageError, match="is a table"):
        await history(log, "t")
    with pytest.raises(UsageError, match="is a table"):
        await log.stream("t").append(b"x", unchanged_since=0)
    for options in ({"start": corfu.LATEST}, {"start": 99999}, {"key": 1}, {"on_lost": "x"}):
        with pytest.raises(UsageError):
            await history(log, **options)
    with pytest.raises(UsageError, match="needs records of streams"):
        await log.append_many([b"x"], unchanged_since=0)


async def busy_plain_writer_of_the_key_starves_no_transaction(log, other):
    async def commands():
        for _ in range(3):
            await log.transact(slow_command)

    async def slow_command(tx):
        await append_count(tx)
        for key in "bc":
            await tx.scan("orders", key=key)
        await asyncio.sleep(0)

    async def write():
        for _ in range(200):
            await other.stream("orders").append(b"plain", key="a")
            if running.done():
                return
        pytest.fail("the transactions have starved")

    await other.stream("orders").append(b"plain", key="a")
    running = asyncio.ensure_future(commands())
    await asyncio.gather(running, write(), write())
    counts = [(n, data) for n, data in enumerate(await history(log)) if data != b"plain"]
    assert [int(data) - n for n, data in counts] == [0, 0, 0]


async def trimmed_history_needs_an_explicit_start(log, other):
    orders = other.stream("orders")
    for trim in (orders.trim, other.trim):
        await orders.append(b"paid", key="a")
        kept = await orders.append(b"shipped", key="a")
        await trim(kept.offset, force=True, timeout=120)
        with pytest.raises(TrimmedError, match=f"incomplete.*start={kept.offset}"):
            await history(log)
        for start in (kept, kept.offset, corfu.EARLIEST):
            assert await history(log, start=start) == [b"shipped"]


async def history_begins_with_the_creation(log, other):
    await other.stream("old").append(b"x", key="a")
    await other.trim(corfu.LATEST, timeout=120)
    await other.stream("orders").append(b"plain", key="a")
    await log.transact(append_count)
    assert await history(log) == [b"plain", b"1"]
    await log.stream("orders").append(b"first", key="b", unchanged_since=0)
    await log.transact(lambda tx: tx.append("orders", b"first", key="c", unchanged_since=0))
    for name in ("old", "orders"):
        with pytest.raises(ChangedError):
            await log.stream(name).append(b"again", key="a", unchanged_since=0)
    with pytest.raises(TrimmedError):
        await history(log, "old")


async def deletion_begins_a_new_history(log, other):
    await other.append(b"offset 0")
    for stream in (other.stream("plain"), await guarded_stream(other, "guarded")):
        await stream.create()
        own = log.stream(stream.name)
        for _ in range(2):
            old = await own.append(b"first", key="a", unchanged_since=0)
            assert await history(log, own) == [b"first"]
            await stream.delete(timeout=120)
        assert await history(log, own) == []
        with pytest.raises(TrimmedError):
            await history(log, own, start=old)
        with pytest.raises(ChangedError):
            await own.append(b"late", key="a", unchanged_since=old.offset)
        await own.append(b"trimmed", key="a")
        await stream.trim(corfu.LATEST, force=True, timeout=120)
        with pytest.raises(TrimmedError):
            await history(log, own)


async def trim_after_a_newer_snapshot_row_is_a_conflict(log, other):
    await other.stream("orders").append(b"old", key="a")

    async def load(tx):
        if not (start := int(await tx.get(log.table("snapshots"), "a", b"0"))):
            kept = await unrelated(other.stream("orders").append(b"new", key="a"))
            await unrelated(other.table("snapshots").put("a", str(kept.offset)))
            await unrelated(other.stream("orders").trim(kept.offset, timeout=120))
        return [each.data for each in await tx.scan("orders", key="a", start=start)]

    assert await log.transact(load, timeout=200) == [b"new"]


async def erasure_leaves_whole_histories_but_compaction_does_not(log, other):
    orders = other.stream("orders")
    for key in "abab":
        await other.transact(append_count, key)
    await orders.erase_key("b", timeout=120)
    await log.transact(append_count, "b")
    for _ in range(2):
        assert (await history(log), await history(log, key="b")) == ([b"0", b"1"], [b"0"])
    await orders.retain(compact=True)
    await other.purge("orders", timeout=200)
    with pytest.raises(TrimmedError, match="because compaction"):
        await history(log)
    assert await history(log, start=corfu.EARLIEST) == [b"1"]
    await orders.retain(forever=True)
    with pytest.raises(TrimmedError, match="because compaction"):
        await history(log)
    await orders.delete(timeout=120)
    assert await history(log) == []


async def compaction_beyond_the_snapshot_hides_no_key(log, other):
    orders = other.stream("orders")
    await orders.append(b"old", key="a")
    await orders.retain(compact=True, timeout=120)

    async def read(tx):
        await tx.scan("jobs")
        await unrelated(orders.append(b"new", key="a"))
        await other.purge("orders", timeout=200)
        return [each.data for each in await tx.scan("orders", key="a", start=corfu.EARLIEST)]

    assert await log.transact(read, timeout=300) == [b"new"]


async def count_conflicts(logs, tasks, commands):
    """Run commands on one key, check their result, and return the number of repeated attempts."""
    left, attempts = iter(range(commands)), 0

    async def command(tx):
        nonlocal attempts
        attempts += 1
        await append_count(tx)

    async def run(log):
        for _ in left:
            await log.transact(command, timeout=120)

    await asyncio.gather(*(run(logs[n % len(logs)]) for n in range(tasks)))
    assert await history(logs[0]) == [b"%d" % n for n in range(commands)]
    return attempts - commands


CHECKS = (
    one_handle_writes_both_stored_kinds,
    condition_covers_records_of_several_streams,
    events_rows_and_jobs_share_one_entry,
    only_a_record_that_the_scan_would_return_is_a_conflict,
    rows_and_records_have_one_snapshot,
    failed_condition_ends_a_transaction,
    handlers_see_the_appends_of_their_batch,
    invalid_arguments_are_refused,
    busy_plain_writer_of_the_key_starves_no_transaction,
)
DELETION_CHECKS = (
    history_begins_with_the_creation,
    deletion_begins_a_new_history,
    trimmed_history_needs_an_explicit_start,
    trim_after_a_newer_snapshot_row_is_a_conflict,
    erasure_leaves_whole_histories_but_compaction_does_not,
    compaction_beyond_the_snapshot_hides_no_key,
)
