"""Tests of `ThreadDiskWorker`."""

from __future__ import annotations

import asyncio
import errno
import os
import queue
import threading
from collections.abc import Callable
from pathlib import Path

import pytest

from corfu.ports import (
    Allocate,
    DiskWorker,
    Remove,
    Sync,
    WriteAt,
)
from corfu.runtime.disk import FileDisk
from corfu.runtime.disk_worker import ThreadDiskWorker
from corfu.tools.lab.sim.machine.disk import SimDisk


class Loop:
    """Fake event loop that queues callbacks from other threads until `run` is called."""

    def __init__(self) -> None:
        self._calls: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()

    def call_soon_threadsafe(self, call: Callable[[], None]) -> None:
        self._calls.put(call)

    def run(self, count: int) -> None:
        for _ in range(count):
            self._calls.get(timeout=10)()

    def empty(self) -> bool:
        return self._calls.empty()


class FailingDisk(SimDisk):
    """Disk on which every sync fails."""

    def sync(self, name: str) -> None:
        raise OSError(errno.EIO, f"sync of {name}")


def test_worker_runs_in_order_and_calls_back_on_the_loop() -> None:
    loop, disk, order = Loop(), SimDisk(), list[str]()
    made = ThreadDiskWorker(disk, loop.call_soon_threadsafe, lambda error: order.append("fatal"))
    worker: DiskWorker = made
    worker.run([WriteAt("one", 0, b"1"), Sync("one")], lambda: order.append("first"))
    worker.run([WriteAt("one", 1, b"2"), Sync("one")], lambda: order.append("second"))
    assert order == []
    loop.run(2)
    assert order == ["first", "second"]
    read: list[bytes | None] = []
    worker.fetch("one", 0, 9, read.append)
    worker.fetch("none", 0, 9, read.append)
    worker.fetch("one", 1, 9, read.append, fresh=True)
    worker.fetch("none", 0, 9, read.append, fresh=True)
    loop.run(4)
    assert read == [b"12", None, b"2", None]
    made.close()
    made.close()
    assert not [thread for thread in threading.enumerate() if thread.name.startswith("disk")]


class RecordingDisk(SimDisk):
    """Disk that records which thread writes, and blocks syncs until `resume` is set."""

    def __init__(self) -> None:
        super().__init__()
        self.writers: list[str] = []
        self.resume = threading.Event()

    def write(self, name: str, position: int, data: bytes) -> None:
        self.writers.append(threading.current_thread().name)
        super().write(name, position, data)

    def sync(self, name: str) -> None:
        assert self.resume.wait(10)
        super().sync(name)


def test_worker_writes_inline_without_sync_unless_work_is_queued() -> None:
    loop, disk, order = Loop(), RecordingDisk(), list[str]()
    worker = ThreadDiskWorker(disk, loop.call_soon_threadsafe, lambda _: order.append("fatal"))
    caller = threading.current_thread().name
    assert worker.run([WriteAt("one", 0, b"1")], lambda: order.append("first"))
    assert disk.read("one", 0, 9) == b"1"
    assert not worker.run([WriteAt("one", 1, b"2"), Sync("one")], lambda: order.append("second"))
    # Queued behind a commit in flight, in submission order.
    assert not worker.run([WriteAt("one", 2, b"3")], lambda: order.append("third"))
    disk.resume.set()
    loop.run(2)
    assert order == ["second", "third"]
    # Too large to write on the event loop.
    worker.run([WriteAt("one", 3, bytes(2 << 20))], lambda: order.append("fourth"))
    loop.run(1)
    assert [writer == caller for writer in disk.writers] == [True, False, False, False]
    worker.close()


class SlowAllocation(SimDisk):
    """Disk that blocks allocations until `resume` is set."""

    def __init__(self) -> None:
        super().__init__()
        self.resume = threading.Event()

    def allocate(self, name: str, length: int, *, written: bool = True) -> None:
        assert self.resume.wait(10)
        super().allocate(name, length, written=written)


def test_worker_that_allocates_a_spare_still_commits_and_reads() -> None:
    loop, disk, order = Loop(), SlowAllocation(), list[str]()
    disk.write("old", 0, b"1")
    worker = ThreadDiskWorker(disk, loop.call_soon_threadsafe, lambda _: order.append("fatal"))
    worker.background([Allocate("spare", 4096)], lambda _: order.append("spare"))
    worker.fetch("old", 0, 1, lambda data: order.append(f"read {data!r}"))
    loop.run(1)
    worker.run([WriteAt("one", 0, b"1"), Sync("one")], lambda: order.append("committed"))
    loop.run(1)
    assert order == ["read b'1'", "committed"]
    disk.resume.set()
    loop.run(1)
    assert order[-1] == "spare"
    worker.close()


def test_worker_failed_sync_is_fatal_once_and_ends_all_commits() -> None:
    loop, disk = Loop(), FailingDisk()
    done: list[str] = []
    fatal: list[OSError] = []
    worker = ThreadDiskWorker(disk, loop.call_soon_threadsafe, fatal.append)
    worker.run([WriteAt("one", 0, b"1"), Sync("one"), Remove("one")], lambda: done.append("1"))
    worker.run([WriteAt("two", 0, b"2")], lambda: done.append("2"))
    worker.close()
    loop.run(1)
    assert loop.empty()
    assert [error.errno for error in fatal] == [errno.EIO]
    assert done == []
    assert disk.names() == ["one"]


def test_worker_background_error_goes_to_its_caller() -> None:
    loop, disk = Loop(), SimDisk(capacity_bytes=1000)
    fatal: list[OSError] = []
    results: list[OSError | None] = []
    worker = ThreadDiskWorker(disk, loop.call_soon_threadsafe, fatal.append)
    worker.background([Allocate("big", 2000)], results.append)
    worker.background([Allocate("small", 500)], results.append)
    worker.close()
    loop.run(2)
    failed, fine = results
    assert failed is not None
    assert failed.errno == errno.ENOSPC
    assert fine is None
    assert not fatal


def test_worker_closes_without_error_after_its_event_loop(tmp_path: Path) -> None:
    """A server that fails while allocating a spare file does not wait for the allocation."""
    loop = asyncio.new_event_loop()
    disk = FileDisk(tmp_path)
    worker = ThreadDiskWorker(disk, loop.call_soon_threadsafe, lambda _: None)
    loop.close()
    worker.background([Allocate("spare", 4096)], lambda _: None)
    worker.close()
    assert disk.names() == ["spare"]
    disk.close()


@pytest.mark.parametrize(
    ("cached", "fresh", "thread_reads"),
    [(4, False, 0), (4, True, 1), (3, False, 1), (errno.EAGAIN, False, 1), (errno.EIO, False, 1)],
    ids=["cached", "fresh", "partly cached", "not cached", "error"],
)
def test_only_a_read_that_is_wholly_cached_bypasses_the_thread(
    tmp_path, monkeypatch, cached, fresh, thread_reads
):
    def preadv(descriptor, buffers, position, flags):
        assert flags == os.RWF_NOWAIT
        if cached > len(buffers[0]):
            raise OSError(cached, os.strerror(cached))
        buffers[0][:cached] = os.pread(descriptor, cached, position)
        return cached

    loop, disk, threads, found = Loop(), FileDisk(tmp_path), [], []
    read = disk.read
    monkeypatch.setattr("corfu.runtime.disk.native", lambda: None)
    monkeypatch.setattr(os, "RWF_NOWAIT", 8, raising=False)
    monkeypatch.setattr(os, "preadv", preadv, raising=False)
    monkeypatch.setattr(disk, "read", lambda *at: threads.append(at) or read(*at))
    disk.write("file", 0, b"abcdef")
    worker = ThreadDiskWorker(disk, loop.call_soon_threadsafe, found.append)
    worker.fetch("file", 1, 4, found.append, fresh=fresh)
    assert not found
    loop.run(1)
    worker.close()
    disk.close()
    assert (found, len(threads)) == ([b"bcde"], thread_reads)


def test_cached_read_on_the_fast_path_equals_the_fallback(tmp_path, monkeypatch):
    disk = FileDisk(tmp_path)
    disk.write("file", 0, b"abcdef")
    disk.write("file", 1 << 32, b"ghi")
    ranges = [(1, 4), (2, 1), (1 << 32, 3), (1 << 32, 4), (1 << 33, 1)]
    found = [disk.read_cached("file", *each) for each in ranges]
    monkeypatch.setattr("corfu.runtime.disk.native", lambda: None)
    assert found == [disk.read_cached("file", *each) for each in ranges]
    disk.close()
