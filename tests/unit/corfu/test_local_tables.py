"""Guarded streams, tables and processing in an embedded log, with the async and blocking API."""

import ast
import asyncio
import re
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from pathlib import Path

import pytest

import corfu
from corfu.embedded import names
from corfu.errors import ChangedError, TrimmedError, UsageError
from corfu.tools.lab.sim.clients.guarded_streams import guarded_stream

SMALL = {"file_bytes": 4 << 20}


async def test_conditions_and_tables_survive_reopening(tmp_path):
    async with corfu.local(tmp_path, **SMALL) as log:
        await log.stream("plain").append(b"0")
        orders, seen = await guarded_stream(log, "orders"), await log.tail()
        appends = (orders.append(b"%d" % n, key="a", unchanged_since=seen) for n in range(5))
        results = await asyncio.gather(*appends, return_exceptions=True)
        assert [type(each) for each in results] == [corfu.Position] + [ChangedError] * 4
        await log.table("t").put("a", "1")
    async with corfu.local(tmp_path, **SMALL) as log:
        assert await log.streams() == ["orders", "plain", "t"]
        assert await log.table("t").items() == [(b"a", b"1")]
        await log.stream("orders").append(b"x")
        with pytest.raises(UsageError, match=r"log\.table"):
            await log.stream("t").append(b"x")
        with pytest.raises(UsageError, match="not a table"):
            await log.table("plain").put("a", "1")
        await log.trim(corfu.LATEST, force=True)
    async with corfu.local(tmp_path, **SMALL) as log:
        with pytest.raises(TrimmedError, match="may have had rows"):
            await log.table("t").get("a")


def test_blocking_transactions_of_several_threads_all_count(tmp_path):
    with corfu.sync.local(tmp_path, **SMALL) as log, ThreadPoolExecutor(4) as pool:
        table, events = log.table("t"), log.stream("events")

        def increment(tx):
            value = int(tx.get(table, "n", b"0")) + 1
            tx.put(table, "n", str(value))
            tx.append(events, b"%d" % value)
            return value

        results = pool.map(lambda _: log.transact(increment, timeout=60), range(12))
        assert sorted(results) == [int(r.data) for r in events.scan()] == list(range(1, 13))
        assert next(table.watch()) == (b"n", b"12")
        with pytest.raises(ChangedError):
            events.append(b"late", unchanged_since=0)
        assert events.submit(b"queued").result() == events.last().position

        async def not_blocking(tx):
            raise AssertionError

        with pytest.raises(UsageError, match="cannot call an `async` function"):
            log.transact(not_blocking)


def test_blocking_member_skips_what_it_has_committed_before_a_failure(tmp_path):
    with corfu.sync.local(tmp_path, **SMALL) as log:
        log.stream("in").append_many([b"1", b"2", b"3"])
        fails = [b"3"]

        def copy(tx, record):
            tx.append("out", record.data)
            if record.data in fails:
                raise KeyError(fails.pop())
            if record.data == b"3":
                member.stop()

        with log.group("g", streams=["in"]) as member, pytest.raises(KeyError):
            member.process(copy)
        with log.group("g", streams=["in"]) as member:
            member.process(copy)
        assert [record.data for record in log.stream("out").scan()] == [b"1", b"2", b"3"]
        assert log.streams() == ["in", "out"]


@pytest.mark.more
async def test_recipes_of_the_guide_run_as_written(tmp_path):
    guide = (Path(__file__).parents[3] / "docs" / "python/transactions.md").read_text()
    _program, *recipes = re.findall(r"^```python\n(.*?)^```", guide, re.MULTILINE | re.DOTALL)
    assert len(recipes) == 6
    async with corfu.local(tmp_path, **SMALL) as log:
        for recipe in recipes:
            code = compile(recipe, "python/transactions.md", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
            await eval(code, {"log": log, "corfu": corfu, "asyncio": asyncio})
        assert [record.data async for record in log.stream("jobs").scan()] == [b"job-1"]


def test_prefix_selects_rows_changes_and_buffered_writes(tmp_path):
    with corfu.sync.local(tmp_path, **SMALL) as log:
        table = log.table("t")
        log.transact(lambda tx: [tx.put(table, key, "") for key in ("a", "a/1", "b/1")])
        changes = table.watch("a/")
        assert [next(changes)] == table.items("a/") == table.items(prefix=b"a/", stale=True)

        def change(tx):
            tx.put(table, "b/2", "")
            tx.delete(table, "a/1")
            tx.put(table, "a/2", "")
            return tx.items(table, "a/")

        assert log.transact(change) == [(b"a/2", b"")]
        assert [next(changes), next(changes)] == [(b"a/1", None), (b"a/2", b"")]
        with pytest.raises(UsageError, match="prefix must be bytes or str"):
            table.items(1)


@pytest.mark.more
def test_dropped_tables_and_queues_free_their_names_and_stay_dropped(tmp_path, monkeypatch):
    monkeypatch.setattr(names, "STREAMS_MAX", 2)
    for key in (b"a", b"b", b"c"):
        with corfu.sync.local(tmp_path, **SMALL) as log:
            table = log.table("t")
            table.put(key, "1")
            changes = table.watch()
            assert table.items() == [next(changes)] == [(key, b"1")]
            table.drop()
            assert table.items(stale=True) == log.streams() == []
            assert next(changes) == (key, None)
            with pytest.raises(corfu.TableDroppedError):
                next(changes)
    for name in ("q", "q", "other"):
        with corfu.sync.local(tmp_path, **SMALL) as log:
            log.stream("t").append(name.encode())
            with log.queue(name, streams=["t"]) as queue:
                job = next(queue)
                assert (job.data, job.position) == (b"q", next(log.stream("t").scan()).position)
                job.ack()
                with pytest.raises(UsageError, match="has members"):
                    log.drop_queue(name)
            log.drop_queue(name)


@pytest.mark.more
async def test_increments_beside_drops_count_from_one_in_each_table(tmp_path):
    async with corfu.local(tmp_path, **SMALL) as log:
        table = log.table("t")

        async def increment(tx):
            value = b"%d" % (int(await tx.get(table, "n", b"0")) + 1)
            tx.put(table, "n", value)
            tx.append("values", value)

        async def work(number):
            for step in range(20):
                await log.transact(increment)
                await (table.drop() if step % 7 == number else table.put("other", ""))

        await asyncio.gather(*map(work, range(8)))
        values = [int(each.data) async for each in log.stream("values").scan()]
        assert len(values) == 160
        assert 1 < values.count(1) <= 21
        assert all(value in (1, before + 1) for before, value in pairwise(values))


def test_table_larger_than_the_row_cache_keeps_all_rows(tmp_path):
    with pytest.raises(UsageError, match="row_cache_bytes must be 0 or more"):
        corfu.sync.local(tmp_path, row_cache_bytes=-1)
    with corfu.sync.local(tmp_path, row_cache_bytes=2000, **SMALL) as log:
        table, keys = log.table("t"), [b"%d" % n for n in range(30)]
        for _ in range(2):
            log.transact(lambda tx: [tx.put(table, k, tx.get(table, k, b"") + k) for k in keys])
        assert [table.get(key) for key in keys] == [2 * key for key in keys]
        assert log._log.internals.row_cache.cached("t", "raise").rows.size_bytes <= 2000


async def test_process_stops_after_the_record_in_progress(tmp_path):
    def handle(tx, record):
        tx.append("out", record.data)
        if record.data == b"2":
            member.stop()

    async with corfu.local(tmp_path, **SMALL) as log:
        await log.stream("in").append_many([b"%d" % n for n in range(100)])
        async with log.group("g", streams=["in"]) as member:
            await member.process(handle)
        assert [each.data async for each in log.stream("out").scan()] == [b"0", b"1", b"2"]
        assert await log.group_lag("g") == 97


def test_blocking_process_continues_after_ctrl_c_and_stops_after_the_record_in_progress(tmp_path):
    calls = []

    def handle(tx, record):
        calls.append(record.data)
        tx.append("out", record.data)
        if len(calls) == 2:
            raise KeyboardInterrupt
        if record.data == b"2":
            member.stop()

    with corfu.sync.local(tmp_path, **SMALL) as log:
        log.stream("in").append_many([b"%d" % n for n in range(100)])
        with log.group("g", streams=["in"]) as member:
            with pytest.raises(KeyboardInterrupt):
                member.process(handle)
            member.process(handle)
        assert [each.data for each in log.stream("out").scan()] == [b"0", b"1", b"2"]
        assert (calls[-1], log.group_lag("g")) == (b"2", 97)
