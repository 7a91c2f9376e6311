"""Tests of the committer with a fast path that starts its own commits."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator

import pytest

from corfu.core.effects import Send
from corfu.messages import Entries, Entry, Pong
from corfu.ports import DiskOperation, Sync
from corfu.runtime.committer import DEFERRED_READ_BYTES_MAX, MARK_IDLE_S, Committer
from corfu.tools.lab.sim.machine.loop import VirtualLoop
from corfu.types import Address, Incarnation, RequestId, State, UnitId
from tests.unit.corfu.fake_commits import FakeJournal, FakeWorker

REPLY = Send(Address("10.0.0.2", 2), Pong(RequestId(Incarnation(b"p" * 16), 1), UnitId(1)))


class Bench:
    """Starts each commit as the fast path would, for either its own thread or the worker."""

    def __init__(self, loop: VirtualLoop, *, thread: bool) -> None:
        self.loop = loop
        self.journal = FakeJournal()
        self.worker = FakeWorker()
        self.released: list[Send] = []
        self.fast_path_active = True
        self._thread = thread
        self.committer = Committer(
            self.journal,
            self.worker,
            loop,
            release=self.released.append,
            flush=self._flush,
            guarded=lambda step: step(),
            begin_fast_path=self._begin_fast_path,
        )

    def append(self, record: str) -> None:
        self.journal.appended.append(record)
        self.committer.send_when_durable(REPLY)
        self._flush()

    def finish_thread_commit(self) -> None:
        self.journal.committed()
        self.committer.on_fast_path_commit()

    def advance(self, seconds: float) -> None:
        self.loop.run(asyncio.sleep(seconds))

    def _flush(self) -> None:
        self.committer.work()

    def _begin_fast_path(self) -> tuple[DiskOperation, ...]:
        if not self.fast_path_active or self.journal.committing or not self.journal.dirty:
            return ()
        operations = self.journal.cut()
        return () if self._thread else operations


MakeBench = Callable[[bool], Bench]


@pytest.fixture
def make() -> Iterator[MakeBench]:
    loop = VirtualLoop()
    yield lambda thread: Bench(loop, thread=thread)
    loop.finish()


def test_commit_left_to_the_worker_is_executed(make: MakeBench) -> None:
    bench = make(False)
    bench.append("a")
    bench.append("b")
    assert bench.released == []
    assert bench.worker.finish() == "a"
    assert bench.released == [REPLY]
    assert bench.worker.finish() == "b"
    assert bench.released == [REPLY, REPLY]


def test_no_commit_starts_while_the_disk_thread_is_committing(make: MakeBench) -> None:
    bench = make(True)
    bench.append("a")
    bench.fast_path_active = False
    bench.append("b")
    assert bench.worker.runs == []
    assert bench.released == []
    bench.finish_thread_commit()
    assert bench.released == [REPLY]
    assert bench.worker.finish() == "b"
    assert bench.released == [REPLY, REPLY]


def test_clean_mark_follows_the_disk_thread_commit(make: MakeBench) -> None:
    bench = make(True)
    bench.append("a")
    bench.committer.finish()
    bench.committer.work()
    assert not bench.committer.finished
    bench.finish_thread_commit()
    assert bench.worker.finish() == "clean"
    assert bench.committer.finished


def test_mark_is_written_once_the_disk_thread_is_idle(make: MakeBench) -> None:
    bench = make(True)
    bench.append("a")
    bench.advance(2 * MARK_IDLE_S)
    assert bench.worker.runs == []
    bench.finish_thread_commit()
    bench.advance(2 * MARK_IDLE_S)
    ((operations, _),) = bench.worker.runs
    assert operations == (Sync("mark"),)


def test_backlog_of_read_replies_lasts_until_their_commit(make: MakeBench) -> None:
    bench = make(False)
    entry = Entry(0, State.DATA, bytes(16), 0, bytes(DEFERRED_READ_BYTES_MAX // 2))
    reply = Send(REPLY.to, Entries(REPLY.message.request, 1, 0, 1, 0, (entry,)))
    bench.append("a")
    for _ in range(1000):
        bench.committer.send_when_durable(REPLY)
    bench.committer.send_when_durable(reply)
    assert not bench.committer.is_backlogged
    bench.append("b")
    bench.committer.send_when_durable(reply)
    assert bench.committer.is_backlogged
    assert bench.worker.finish() == "a"
    assert not bench.committer.is_backlogged
