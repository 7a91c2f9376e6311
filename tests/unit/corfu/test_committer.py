"""The committer beside a compiled path that begins commits by itself."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator

import pytest

from corfu.effects import Send
from corfu.messages import Pong
from corfu.ports import DiskOperation, Sync
from corfu.runtime.committer import MARK_IDLE_S, Committer
from corfu.tools.lab.sim.loop import VirtualLoop
from corfu.types import Address, Incarnation, RequestId, UnitId
from tests.unit.corfu.fake_commits import FakeJournal, FakeWorker

ANSWER = Send(Address("10.0.0.2", 2), Pong(RequestId(Incarnation(b"p" * 16), 1), UnitId(1)))


class Bench:
    """Begins each commit as a role would: for its own thread, or for the worker."""

    def __init__(self, loop: VirtualLoop, *, thread: bool) -> None:
        self.loop = loop
        self.journal = FakeJournal()
        self.worker = FakeWorker()
        self.left: list[Send] = []
        self.plain = True
        self._thread = thread
        self.committer = Committer(
            self.journal,
            self.worker,
            loop,
            release=self.left.append,
            flush=self._flush,
            guarded=lambda step: step(),
            begin_fast_path=self._begun,
        )

    def append(self, what: str) -> None:
        self.journal.appended.append(what)
        self.committer.send_when_durable(ANSWER)
        self._flush()

    def thread_is_done(self) -> None:
        self.journal.committed()
        self.committer.on_fast_path_commit()

    def rest(self, seconds: float) -> None:
        self.loop.run(asyncio.sleep(seconds))

    def _flush(self) -> None:
        self.committer.work()

    def _begun(self) -> tuple[DiskOperation, ...]:
        if not self.plain or self.journal.committing or not self.journal.dirty:
            return ()
        operations = self.journal.cut()
        return () if self._thread else operations


MakeBench = Callable[[bool], Bench]


@pytest.fixture
def make() -> Iterator[MakeBench]:
    loop = VirtualLoop()
    yield lambda thread: Bench(loop, thread=thread)
    loop.finish()


def test_commit_that_is_left_to_the_worker_is_carried_out(make: MakeBench) -> None:
    bench = make(False)
    bench.append("a")
    bench.append("b")
    assert bench.left == []
    assert bench.worker.finish() == "a"
    assert bench.left == [ANSWER]
    assert bench.worker.finish() == "b"
    assert bench.left == [ANSWER, ANSWER]


def test_nothing_is_cut_while_the_thread_has_a_commit(make: MakeBench) -> None:
    bench = make(True)
    bench.append("a")
    bench.plain = False
    bench.append("b")
    assert bench.worker.runs == []
    assert bench.left == []
    bench.thread_is_done()
    assert bench.left == [ANSWER]
    assert bench.worker.finish() == "b"
    assert bench.left == [ANSWER, ANSWER]


def test_clean_mark_comes_after_the_commit_of_the_thread(make: MakeBench) -> None:
    bench = make(True)
    bench.append("a")
    bench.committer.finish()
    bench.committer.work()
    assert not bench.committer.finished
    bench.thread_is_done()
    assert bench.worker.finish() == "clean"
    assert bench.committer.finished


def test_mark_is_written_once_the_thread_has_nothing_more(make: MakeBench) -> None:
    bench = make(True)
    bench.append("a")
    bench.rest(2 * MARK_IDLE_S)
    assert bench.worker.runs == []
    bench.thread_is_done()
    bench.rest(2 * MARK_IDLE_S)
    ((operations, _),) = bench.worker.runs
    assert operations == (Sync("mark"),)
