"""Iterators after a cancelled or interrupted wait, and their idle timeout."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import corfu
from corfu.scans.iterators import ResumableIterator
from corfu.sync import thread
from corfu.sync.iterators import blocking
from tests.sim.members import join, simulated


def data_of(item):
    records = [item] if isinstance(item, corfu.Record | corfu.StreamRecord) else item
    return [record.data for record in records]


@pytest.mark.more
@simulated
async def test_followers_continue_after_cancelled_waits_and_idle_timeouts(log, world):
    for source in (log, log.stream("s")):
        for follow in (source.follow, source.follow_batches):
            polled, idle = follow(), follow(idle_timeout=0.2)
            for data in (b"1", b"2"):
                with pytest.raises(TimeoutError):
                    await asyncio.wait_for(anext(polled), 0.1)
                assert [each async for each in idle] == []
                await source.append(data)
                assert data_of(await anext(polled)) == [data]
                assert [data_of(each) async for each in idle] == [[data]]
            await polled.aclose()
            await idle.aclose()
            assert await anext(polled, None) is None


@pytest.mark.more
@simulated
async def test_scans_and_members_lose_nothing_if_most_waits_are_cancelled(log, world):
    expected = [b"%d" % number for number in range(5)]
    for data in expected:
        await log.stream("s").append(data)

    async def poll(records):
        found, timeouts = [], 0
        while len(found) < len(expected):
            try:
                found += data_of(await asyncio.wait_for(anext(records), 2e-5))
            except TimeoutError:
                timeouts += 1
        assert (found, timeouts > 0) == (expected, True)

    await poll(log.scan())
    await poll(log.stream("s").scan_batches())
    async with join(log) as member:
        await poll(aiter(member))


async def test_error_during_a_cancelled_wait_is_raised_by_the_next_call():
    release = asyncio.Event()

    async def chunks():
        await release.wait()
        raise corfu.LostError(7)
        yield

    records = ResumableIterator(chunks(), idle_timeout=1e-9)
    assert await anext(records, None) is None
    release.set()
    with pytest.raises(corfu.LostError):
        await anext(records)


async def test_abandoned_iterator_stops_reading():
    closed = asyncio.Event()

    async def chunks():
        try:
            yield await asyncio.Future()
        finally:
            closed.set()

    assert await anext(ResumableIterator(chunks(), idle_timeout=1e-9), None) is None
    await asyncio.wait_for(closed.wait(), 30)


def test_blocking_follower_continues_after_ctrl_c_and_idle_timeout(tmp_path, monkeypatch):
    with corfu.sync.local(tmp_path, file_bytes=4 << 20) as log:
        records, idle = log.follow(0), log.follow(0, idle_timeout=1e-3)
        assert list(idle) == []

        def interrupted(_call):
            monkeypatch.undo()
            # Calls start in order, so the follower is waiting after this one.
            log.tail()
            raise KeyboardInterrupt

        monkeypatch.setattr(thread._Call, "result", interrupted)
        with pytest.raises(KeyboardInterrupt):
            next(records)
        log.append_many([b"1", b"2", b"3"])
        assert [next(records).data, next(records).data] == [b"1", b"2"]
        records.close()
        assert list(records) == []
        while not (found := list(idle)):
            pass
        assert data_of(found) == [b"1", b"2", b"3"]
        with pytest.raises(corfu.UsageError, match="idle_timeout must be above 0"):
            log.follow(idle_timeout=0)


def test_blocking_iterator_ends_for_a_reader_while_another_thread_closes_it():
    is_closing, may_finish = threading.Event(), asyncio.Event()

    async def chunks():
        try:
            yield [1]
        finally:
            is_closing.set()
            await may_finish.wait()

    log_thread = thread.LogThread()
    items = blocking(log_thread, ResumableIterator(chunks()))
    assert next(items) == 1
    with ThreadPoolExecutor(1) as pool:
        closing = pool.submit(items.close)
        try:
            assert is_closing.wait(60)
            assert list(items) == []
        finally:
            log_thread.loop.call_soon_threadsafe(may_finish.set)
            closing.result()
            log_thread.stop()


def test_blocking_iterator_may_be_closed_while_another_thread_decodes_a_record():
    def decode():
        yield 1
        pool.submit(items.close).result(60)
        yield from (2, 3)

    async def chunks():
        yield decode()

    log_thread = thread.LogThread()
    items = blocking(log_thread, ResumableIterator(chunks()))
    try:
        with ThreadPoolExecutor(1) as pool:
            assert list(items) == [1]
    finally:
        log_thread.stop()
