"""The blocking API: the same as the async one, without its event loop."""

from __future__ import annotations

import asyncio
import inspect
import os
import queue
import signal
import threading
import time
import weakref
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import corfu
import corfu.sync
from corfu.errors import UnavailableError, UnwrittenError, UsageError
from corfu.sync.thread import LogThread
from corfu.types import Position


def public(kind: type) -> dict[str, inspect.Signature]:
    return {
        name: inspect.signature(member)
        for name, member in inspect.getmembers(kind, inspect.isfunction)
        if not name.startswith("_")
    }


def test_sync_has_each_method_of_the_async_log_with_its_parameters() -> None:
    asynchronous, blocking = public(corfu.Log), public(corfu.sync.SyncLog)
    assert asynchronous.keys() == blocking.keys()
    for name, signature in asynchronous.items():
        expected = dict(signature.parameters)
        if name == "transact":
            function = "Callable[[sync_tables.SyncTransaction, *Ts], T]"
            expected["function"] = expected["function"].replace(annotation=function)
        assert list(blocking[name].parameters.values()) == list(expected.values())
    for name in ("connect", "local"):
        signature = inspect.signature(getattr(corfu, name))
        other = inspect.signature(getattr(corfu.sync, name))
        assert list(signature.parameters.values()) == list(other.parameters.values())


def test_sync_append_read_scan_follow(tmp_path: Path) -> None:
    with corfu.sync.local(tmp_path / "log") as log:
        position = log.append(b"a")
        log.append_many([b"b", b"c"])
        assert log.read(position).data == b"a"
        assert len(log.read(1)) == 2
        assert [record.data for record in log.scan()] == [b"a", b"b", b"c"]
        assert [len(batch) for batch in log.scan_batches(1)] == [2]
        assert log.tail() == 2
        follower = log.follow(position)
        assert [next(follower).data for _ in range(3)] == [b"a", b"b", b"c"]
        follower.close()
        assert log.trim(1) == 1
        with pytest.raises(UnwrittenError):
            log.read(Position(log.tail(), 0))
        with pytest.raises(UsageError, match="integer"):
            log.scan("x")  # type: ignore[arg-type]
    with pytest.raises(UsageError, match="closed"):
        log.append(b"late")
    log.close()


def test_last_returns_a_list_if_it_has_a_count(tmp_path: Path) -> None:
    with corfu.sync.local(tmp_path / "log") as log:
        stream = log.stream("s")
        stream.append_many([stream.record(f"{n}", key=f"{n % 2}") for n in range(5)])
        for count, wanted in ((0, b""), (1, b"4"), (2, b"24"), (10**30, b"024")):
            assert b"".join(each.data for each in stream.last(count, key="0")) == wanted
        assert stream.last(1) == [stream.last()]
        assert stream.last(3, key="absent") == []
        for count in (-1, 1.5, True, "0"):
            with pytest.raises(UsageError, match="count must be"):
                stream.last(count)


def test_sync_calls_from_many_threads_are_all_appended(tmp_path: Path) -> None:
    with corfu.sync.local(tmp_path / "log") as log:
        threads = [
            threading.Thread(target=lambda: [log.append(b"x") for _ in range(20)]) for _ in range(8)
        ]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert len(list(log.scan())) == 160


def test_sync_broken_off_iterators_leave_no_thread(tmp_path: Path) -> None:
    before = threading.active_count()
    with corfu.sync.local(tmp_path / "log") as log:
        log.append_many([b"a", b"b"])
        for _ in log.scan():
            break
        follower = log.follow(0)
        next(follower)
    assert threading.active_count() == before


def test_sync_interrupt_ends_a_waiting_call_and_the_log_goes_on(tmp_path: Path) -> None:
    with corfu.sync.local(tmp_path / "log") as log:
        follower = log.follow()
        interrupt = threading.Timer(0.2, os.kill, (os.getpid(), signal.SIGINT))
        interrupt.start()
        began = time.monotonic()
        with pytest.raises(KeyboardInterrupt):
            next(follower)
        assert time.monotonic() - began < 5
        assert log.append(b"still here").offset == 0


def test_sync_open_failure_is_raised_and_leaves_no_thread() -> None:
    before = threading.active_count()
    with pytest.raises(UsageError, match="invalid port"):
        corfu.sync.connect("127.0.0.1:none")
    # Nobody listens there.
    with pytest.raises(UnavailableError, match=r"tried 127\.0\.0\.1:9"):
        corfu.sync.connect("127.0.0.1:9", timeout=0.3)
    assert threading.active_count() == before


def test_sync_after_fork_is_refused(tmp_path: Path) -> None:
    with corfu.sync.local(tmp_path / "log") as log:
        log._thread._pid += 1
        with pytest.raises(UsageError, match="fork"):
            log.append(b"x")
        log._thread._pid -= 1


def test_sync_stream_has_each_method_of_the_async_one(tmp_path: Path) -> None:
    asynchronous, blocking = (
        {name: list(each.parameters.values()) for name, each in public(kind).items()}
        for kind in (corfu.Stream, corfu.sync.SyncStream)
    )
    assert asynchronous == blocking
    with corfu.sync.local(tmp_path, file_bytes=4 << 20) as log:
        a, b, headers = log.stream("a"), log.stream("b"), {"h": b"1"}
        b.create()
        assert list(b.scan()) == []
        submitted = a.submit(b"1", key=b"k", headers=headers, time=5)
        headers.clear()
        a.append(None)
        log.append_many([b.record(b"2"), b"bare"])
        a.append_many([b"3"])
        first = next(a.follow(submitted.result()))
        assert (first.key, first.headers, first.time) == (b"k", (("h", b"1"),), 5)
        assert [each.data for each in log.scan(streams=["a", "b"])] == [b"1", None, b"2", b"3"]


def test_call_that_still_waits_when_the_log_closes_raises_a_usage_error():
    thread, is_waiting = LogThread(), threading.Event()

    async def wait_for_a_lock():
        is_waiting.set()
        await asyncio.Event().wait()

    with ThreadPoolExecutor(1) as pool:
        call = pool.submit(thread.call, wait_for_a_lock())
        assert is_waiting.wait(10)
        thread.stop()
        with pytest.raises(UsageError, match="the log is closed"):
            call.result()


def test_task_of_a_call_is_freed_in_the_event_loop():
    """That runs a callback of asyncio, in which the main thread would ignore Ctrl-C."""
    thread, in_loop = LogThread(), queue.SimpleQueue()

    async def watch_task():
        weakref.finalize(asyncio.current_task(), lambda: in_loop.put(thread.is_current))

    try:
        for _ in range(20):
            thread.call(watch_task())
            assert in_loop.get(timeout=10)
    finally:
        thread.stop()
