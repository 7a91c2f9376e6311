"""Closing a log: the wait for submitted records, and the failures that nobody has observed."""

from __future__ import annotations

import asyncio
import gc
import threading

import pytest

import corfu.sync
from corfu.errors import AppendError, AppendUnknownError, NotAppendedError, UsageError
from corfu.messages import GetToken, Write
from tests.unit.corfu.client_world import DROP, records_written, run

pytestmark = pytest.mark.usefixtures("each_way")


def drop(cluster, kinds, seconds=1e9):
    """Drop all requests of these kinds for some time."""
    until = cluster.now() + seconds

    async def script(_to, message):
        return DROP if isinstance(message, kinds) and cluster.now() < until else None

    cluster.script = script


def test_close_waits_beyond_the_default_timeout_for_records_with_a_longer_one():
    async def test(cluster, log):
        drop(cluster, GetToken, 50)
        for _ in range(3):
            log.submit(b"x", timeout=100)
        await log.close()
        assert records_written(cluster) == [(b"x",) * 3]

    run(test)


def test_close_ends_soon_after_the_last_timeout():
    async def test(cluster, log):
        drop(cluster, GetToken)
        began = cluster.now()
        for timeout in (9, 3):
            log.stream("new").submit(b"x", timeout=timeout)
        with pytest.raises(NotAppendedError, match="2 submitted records are not confirmed"):
            await log.close()
        assert 9 <= cluster.now() - began < 10
        await log.close()

    run(test)


def test_close_does_not_wait_for_the_timeout_of_a_cancelled_append():
    async def test(cluster, log):
        drop(cluster, Write)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(log.append(b"x"), 0.1)
        began = cluster.now()
        await log.close()
        assert cluster.now() - began < 2

    run(test)


@pytest.mark.parametrize(
    ("dropped", "kind", "counts"),
    [(GetToken, NotAppendedError, "2 not appended, 0"), (Write, AppendUnknownError, "0 not.*, 2")],
)
def test_close_raises_for_each_record_whose_error_was_not_retrieved(dropped, kind, counts):
    async def test(cluster, log):
        drop(cluster, dropped)
        submitted = [log.submit(b"x", timeout=0.5) for _ in range(5)]
        for _ in range(2):
            with pytest.raises(kind):
                await submitted[0]
        with pytest.raises(kind):
            submitted[1].result()
        assert isinstance(submitted[2].exception(), kind)
        assert submitted[3].done()
        with pytest.raises(kind, match=counts):
            await log.close()

    run(test)


@pytest.mark.parametrize("close_timeout", [None, 0])
def test_failures_that_tasks_and_callbacks_wait_for_do_not_raise_from_close(close_timeout):
    async def test(cluster, log):
        await log.stream("s").append(b"x")
        drop(cluster, GetToken)
        seen, submit = [], log.stream("s").submit
        waiting = asyncio.ensure_future(submit(b"x"))
        submit(b"x").add_done_callback(lambda done: seen.append(done.exception()))
        await log.close(timeout=close_timeout)
        assert {type(waiting.exception()), *map(type, seen)} == {NotAppendedError}

    run(test)


def test_failure_after_a_cancelled_wait_raises_from_close():
    async def test(cluster, log):
        drop(cluster, GetToken)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(log.stream("s").submit(b"x"), 0.1)
        with pytest.raises(NotAppendedError, match="1 submitted record is not confirmed"):
            await log.close()

    run(test)


def test_records_that_a_fatal_error_fails_are_all_counted():
    async def test(cluster, log):
        asyncio.get_running_loop().set_exception_handler(lambda *_: None)
        drop(cluster, Write)
        submitted = [log.submit(b"sent") for _ in range(3)]
        await asyncio.sleep(0.001)
        submitted += [log.submit(b"queued") for _ in range(4)]
        log.fail(RuntimeError("broken"))
        with pytest.raises(AppendUnknownError, match="4 not appended, 3 possibly"):
            await log.close()

    run(test)


def test_cancelled_close_fails_the_records_and_logs_their_number(caplog):
    async def test(cluster, log):
        drop(cluster, GetToken)
        submitted = [log.submit(b"x") for _ in range(1200)]
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(log.close(), 0.1)
        assert "1,200 submitted records are not confirmed" in caplog.text
        assert {type(each.exception()) for each in submitted} == {NotAppendedError}

    run(test)


def test_exception_that_leaves_the_block_is_not_replaced(caplog):
    async def test(cluster, log):
        drop(cluster, GetToken)
        log.submit(b"x")
        raise KeyError("own")

    with pytest.raises(KeyError, match="own"):
        run(test)
    assert "1 submitted record is not confirmed" in caplog.text


def test_open_log_warns_of_discarded_failures_at_most_once_a_minute(caplog):
    async def test(cluster, log):
        drop(cluster, GetToken)
        for _ in range(8):
            log.submit(b"x", timeout=0.1)
            await asyncio.sleep(10)
            gc.collect(1)
        assert caplog.text.count("not confirmed") == 2
        with pytest.raises(AppendError, match="8 submitted records"):
            await log.close()

    run(test)


def test_blocking_close_raises_only_for_the_futures_that_were_not_checked(tmp_path):
    log = corfu.sync.local(tmp_path, file_bytes=4 << 20)
    with pytest.raises(UsageError, match="timeout"):
        log.close(timeout="soon")
    futures = [log.submit(b"x", timeout=-1) for _ in range(3)] + [log.submit(7), log.submit(b"y")]
    with pytest.raises(UsageError):
        futures[0].result(30)
    assert isinstance(futures[1].exception(30), UsageError)
    with pytest.raises(NotAppendedError, match="2 submitted records are not confirmed"):
        log.close()
    assert futures[-1].result(0) == (0, 0)
    log.close()


def test_blocking_callback_may_cancel_a_future(tmp_path):
    results, added = [], threading.Event()

    def cancel_another(_future):
        results.append(log.submit(b"cancelled").cancel())

    with corfu.sync.local(tmp_path, file_bytes=4 << 20) as log:
        log._thread.loop.call_soon_threadsafe(added.wait)
        first = log.submit(b"first")
        first.add_done_callback(cancel_another)
        added.set()
        first.result(30)
        assert [each.data for each in log.scan()] == [b"first"]
    assert results == [True]
