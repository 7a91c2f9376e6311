"""Watchers that share a reader, the end of their present rows, and embedded followers."""

import asyncio

import pytest

from corfu.embedded.reader import LocalReader
from corfu.errors import TableDroppedError, UsageError
from corfu.transactional import change_feed
from tests.sim.archive.cluster import archive_test
from tests.sim.embedded.logs import Folder
from tests.sim.harness import calls_of

pytestmark = [pytest.mark.more, pytest.mark.rule("watchers-share-reader")]


async def take(changes, count):
    return [await anext(changes) for _ in range(count)]


async def loaded_watches(table, prefixes):
    watches = [table.watch(prefix, mark_loaded=True) for prefix in prefixes]
    assert await asyncio.gather(*map(anext, watches)) == [None] * len(watches)
    return watches


@archive_test(archivers=0)
async def test_watchers_share_one_scan_and_get_only_their_prefixes(scenario):
    writer, log = await scenario.log(), await scenario.log()
    await writer.table("t").create()
    prefixes, keys = ["", "a", "a", "ab", "abc", "b"], ["a", "ab", "b", "abcd", "c"]
    watches = await loaded_watches(log.table("t"), prefixes)
    scans = calls_of(log.internals.backend, "scan")
    expected = [[(k.encode(), b"1") for k in keys if k.startswith(each)] for each in prefixes]
    taking = asyncio.gather(*map(take, watches, map(len, expected)))
    for key in keys:
        await writer.table("t").put(key, "1")
    assert await taking == expected
    assert len(scans) == 1
    await writer.table("t").drop()
    for changes, rows in zip(watches, expected, strict=True):
        assert await take(changes, len(rows)) == [(key, None) for key, _ in rows]
        with pytest.raises(TableDroppedError):
            await anext(changes)
    assert not log.internals.table_cache.feeds


@archive_test(archivers=0)
async def test_slow_watcher_delays_no_other_and_gets_each_change_once(scenario, monkeypatch):
    monkeypatch.setattr(change_feed, "_BUFFER_BYTES_MAX", 1000)
    writer, log = await scenario.log(), await scenario.log()
    slow, fast = await loaded_watches(log.table("t"), ["k", "k"])
    expected = [(b"k", b"%d" % n) for n in range(40)]
    first, taking = asyncio.ensure_future(anext(slow)), asyncio.ensure_future(take(fast, 40))
    for row in expected:
        await writer.table("t").put(*row)
    assert await taking == expected
    (feed,) = log.internals.table_cache.feeds.values()
    assert len(feed._buffers[1][b"k"]) == 1
    assert [await first, *await take(slow, 39)] == expected
    await writer.table("t").delete("k")
    assert [await anext(each) for each in (slow, fast)] == [(b"k", None)] * 2
    waiting = asyncio.gather(anext(slow), anext(fast), return_exceptions=True)
    await asyncio.sleep(1)
    await log.close()
    assert list(map(type, await waiting)) == [UsageError] * 2


@archive_test(archivers=0)
async def test_end_of_the_present_rows_follows_the_changes_since_the_call(scenario):
    log = await scenario.log()
    table = log.table("t")
    for key in "ab":
        await table.put(key, "0")
    changes = table.watch(mark_loaded=True)
    await table.put("a", "1")
    assert await take(changes, 3) == [(b"b", b"0"), (b"a", b"1"), None]
    await table.put("b", "2")
    assert await anext(changes) == (b"b", b"2")
    await changes.aclose()


def test_embedded_append_wakes_only_the_followers_of_its_key(monkeypatch):
    loads, load = [], LocalReader._load

    def counted(reader, *arguments):
        loads.append(arguments)
        return load(reader, *arguments)

    monkeypatch.setattr(LocalReader, "_load", counted)

    async def steps(folder):
        stream = (log := await folder.log()).stream("s")
        await stream.create()
        waits = [asyncio.ensure_future(take(stream.follow(key=str(n)), 2)) for n in range(100)]
        await asyncio.sleep(1)
        for number in range(40):
            await stream.append(b"%d" % number, key=str(number % 20))
        for number, records in enumerate(await asyncio.gather(*waits[:20])):
            assert [int(each.data) for each in records] == [number, number + 20]
        assert len(loads) < 5 * 40
        await log.close()
        errors = await asyncio.gather(*waits[20:], return_exceptions=True)
        assert set(map(type, errors)) == {UsageError}

    Folder().play(steps)
