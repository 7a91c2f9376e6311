"""Tests of the driver over fake ports: no send before its commit, and no activity after stop."""

from __future__ import annotations

import asyncio
import errno
import random
from collections.abc import Iterator
from dataclasses import dataclass, field
from types import ModuleType

import pytest

from corfu.config import LinkSettings
from corfu.core.effects import Effect, Fetch, Persist, Send
from corfu.fastpath import native
from corfu.messages import Entries, Entry, GetSpace, GetStatus, Message, Ping, Pong, SpaceIs
from corfu.ports import UnansweredError
from corfu.runtime.committer import MARK_IDLE_S, SPARE_RETRY_S
from corfu.runtime.driver import Driver
from corfu.runtime.endpoint import fast_path_endpoint
from corfu.tools.lab.sim.machine.loop import VirtualLoop
from corfu.types import (
    Address,
    Digest,
    EntryId,
    Epoch,
    Incarnation,
    Offset,
    RequestId,
    State,
    UnitId,
)
from tests.unit.corfu.fake_commits import FakeJournal, FakeWorker
from tests.unit.corfu.fake_datagrams import CLUSTER, OWN, PEER, FakeDatagrams, new_link


@dataclass
class FakeCore:
    """Core that replies to each Ping, after a journal append if the unit id is odd."""

    journal: FakeJournal | None
    deadline: float | None = None
    ticks: list[float] = field(default_factory=list)
    tick_effects: list[Effect] = field(default_factory=list)
    handled: list[Message] = field(default_factory=list)
    data: list[bytes | None] = field(default_factory=list)
    failure: Exception | None = None

    def handle(self, message: Message, sender: Address, now: float) -> list[Effect]:
        self.handled.append(message)
        if self.failure is not None:
            raise self.failure
        if isinstance(message, GetStatus):
            return [Fetch(5, "file", 0, 10)]
        assert isinstance(message, Ping)
        reply = Send(sender, Pong(message.request, message.unit), ordered=message.unit != 100)
        if not message.unit % 2:
            return [reply]
        assert self.journal is not None
        self.journal.appended.append(str(message.unit))
        return [Persist(), reply]

    def tick(self, now: float) -> list[Effect]:
        self.ticks.append(now)
        self.deadline = None
        return self.tick_effects

    def fetched(self, ticket: int, data: bytes | None, now: float) -> list[Effect]:
        assert ticket == 5
        self.data.append(data)
        return []


@dataclass
class Bench:
    loop: VirtualLoop
    datagrams: FakeDatagrams = field(default_factory=FakeDatagrams)
    worker: FakeWorker = field(default_factory=FakeWorker)
    journal: FakeJournal = field(default_factory=FakeJournal)
    failures: list[Exception] = field(default_factory=list)
    requests: int = 0
    native: ModuleType | None = None

    def __post_init__(self) -> None:
        self.core = FakeCore(self.journal)
        self.driver = self.make(self.core)

    def make(self, core: FakeCore | None) -> Driver:
        return Driver(
            core=core,
            link=new_link(1),
            datagrams=self.datagrams,
            worker=self.worker if core else None,
            loop=self.loop,
            on_fatal=self.failures.append,
            fast_path=fast_path_endpoint(self.native, CLUSTER, LinkSettings()),
        )

    def ping(self, *units: int) -> None:
        """Receive a Ping of each unit, in one datagram, and end the loop turn."""
        messages = []
        for unit in units:
            self.requests += 1
            messages.append(Ping(RequestId(Incarnation(b"p" * 16), self.requests), UnitId(unit)))
        self.datagrams.deliver(*messages)
        self.turn()

    def turn(self, seconds: float = 0.001) -> None:
        self.loop.run(asyncio.sleep(seconds))

    @property
    def answered(self) -> list[int]:
        return [message.unit for message in self.datagrams.sent if isinstance(message, Pong)]


@pytest.fixture(params=["python", "compiled"])
def bench(request: pytest.FixtureRequest) -> Iterator[Bench]:
    module = native() if request.param == "compiled" else None
    if module is None and request.param == "compiled":
        pytest.skip("the compiled path was not built, or is turned off")
    loop = VirtualLoop()
    bench = Bench(loop, native=module)
    bench.driver.start()
    yield bench
    bench.driver.stop()
    loop.finish()


@pytest.mark.rule("durable-first")
def test_send_after_persist_waits_for_its_commit(bench: Bench) -> None:
    bench.ping(1)
    assert bench.answered == []
    assert bench.worker.finish() == "1"
    bench.turn()
    assert bench.answered == [1]


def test_send_is_released_by_an_external_commit(bench: Bench) -> None:
    bench.ping(1)
    bench.worker.finish()
    bench.journal.appended.append("held")
    bench.journal.committing = True
    bench.driver.run([Send(PEER, Pong(RequestId(Incarnation(b"p" * 16), 9), UnitId(8)))])
    assert bench.answered == [1]
    bench.journal.appended.clear()
    bench.journal.committed()
    bench.journal.commits_done += 1
    bench.turn()
    assert bench.answered == [1, 8]


def test_send_without_pending_appends_is_immediate(bench: Bench) -> None:
    bench.ping(2, 4)
    assert bench.answered == [2, 4]
    assert bench.datagrams.datagrams == 1


def test_ordered_send_behind_uncommitted_record_waits_and_keeps_order(bench: Bench) -> None:
    """This includes a read of a record that is not synced yet: ordering alone defers it."""
    bench.ping(1, 2, 3, 4)
    bench.ping(6)
    assert bench.answered == []
    assert bench.worker.finish() == "1+3"
    bench.turn()
    assert bench.answered == [1, 2, 3, 4, 6]


def test_unordered_send_overtakes_the_commit(bench: Bench) -> None:
    bench.ping(1, 100)
    assert bench.answered == [100]


def test_synchronous_commit_releases_its_sends_in_the_same_turn(bench: Bench) -> None:
    bench.worker.synchronous = True
    bench.ping(1, 2, 3)
    assert bench.answered == [1, 2, 3]
    assert bench.datagrams.datagrams == 1
    assert bench.worker.synchronous_runs == 1
    bench.turn(MARK_IDLE_S + 0.001)
    assert bench.worker.synchronous_runs == 2
    assert not bench.journal.committing


def test_drain_with_synchronous_commits_ends_with_a_clean_mark(bench: Bench) -> None:
    bench.worker.synchronous = True
    bench.ping(1)
    bench.loop.run(bench.driver.drain())
    assert bench.worker.synchronous_runs == 2
    assert bench.datagrams.closed


class CommitHookCore(FakeCore):
    """Core that sends a message after each commit."""

    def durable(self, now: float) -> list[Effect]:
        request = RequestId(Incarnation(b"core".ljust(16, b"-")), len(self.handled))
        return [Send(PEER, Pong(request, UnitId(200)), ordered=False)]


def test_durable_hook_sends_after_the_deferred_messages(bench: Bench) -> None:
    bench.driver.stop()
    other = Bench(bench.loop)
    other.core = CommitHookCore(other.journal)
    other.driver = other.make(other.core)
    other.driver.start()
    other.ping(2, 1)
    assert other.answered == [2]
    other.worker.finish()
    other.turn()
    assert other.answered == [2, 1, 200]
    other.driver.stop()


class AppendingCore(FakeCore):
    """Core that appends again when its first record is durable, and sends an ordered message."""

    def durable(self, now: float) -> list[Effect]:
        assert self.journal is not None
        if self.journal.appended or len(self.handled) > 1:
            return []
        self.handled.append(self.handled[0])
        self.journal.appended.append("more")
        request = RequestId(Incarnation(b"core".ljust(16, b"-")), 1)
        return [Persist(), Send(PEER, Pong(request, UnitId(200)))]


def test_record_appended_after_a_synchronous_commit_is_committed_too(bench: Bench) -> None:
    bench.driver.stop()
    other = Bench(bench.loop)
    other.worker.synchronous = True
    other.core = AppendingCore(other.journal)
    other.driver = other.make(other.core)
    other.driver.start()
    other.ping(1)
    assert other.answered == [1, 200]
    assert other.worker.synchronous_runs == 2
    other.driver.stop()


def test_send_is_deferred_even_without_a_persist_effect(bench: Bench) -> None:
    bench.journal.appended.append("forgotten")
    bench.driver.run([Send(PEER, Pong(bench.driver.new_request(), UnitId(8)))])
    bench.turn()
    assert bench.answered == []
    bench.worker.finish()
    bench.turn()
    assert bench.answered == [8]


def test_records_appended_during_a_commit_share_the_next_one(bench: Bench) -> None:
    bench.ping(1)
    bench.ping(3)
    bench.ping(5, 2)
    assert len(bench.worker.runs) == 1
    assert bench.worker.finish() == "1"
    bench.turn()
    # A reply that follows records of the second commit waits for that commit, not the first.
    assert bench.answered == [1]
    assert len(bench.worker.runs) == 1
    assert bench.worker.finish() == "3+5"
    bench.turn()
    assert bench.answered == [1, 3, 5, 2]


@pytest.mark.rule("durable-first")
@pytest.mark.parametrize("seed", range(20))
def test_random_order_of_events_never_releases_a_send_early(bench: Bench, seed: int) -> None:
    rng = random.Random(seed)
    units = iter(range(1, 10_000))
    expected: list[int] = []
    durable: set[str] = set()
    for _ in range(100):
        if bench.worker.runs and rng.random() < 0.4:
            durable.update(bench.worker.finish().split("+"))
            bench.turn(0.0)
        else:
            batch = [
                unit for unit in (next(units) for _ in range(rng.randint(1, 4))) if unit != 100
            ]
            expected += batch
            bench.ping(*batch)
        answered = bench.answered
        assert answered == expected[: len(answered)]
        assert all(str(unit) in durable for unit in answered if unit % 2)


@pytest.mark.rule("mark-in-next-batch")
def test_mark_is_written_after_idle_time_only(bench: Bench) -> None:
    bench.ping(1)
    bench.worker.finish()
    bench.turn(MARK_IDLE_S / 2)
    assert not bench.worker.runs
    bench.ping(3)
    bench.worker.finish()
    bench.turn(MARK_IDLE_S * 0.9)
    assert not bench.worker.runs
    bench.turn(MARK_IDLE_S)
    assert bench.worker.finish() == "mark"
    bench.turn(1)
    assert not bench.worker.runs


def test_stop_during_commit_prevents_all_further_activity(bench: Bench) -> None:
    bench.ping(1)
    bench.driver.stop()
    bench.worker.finish()
    bench.driver.run([Send(PEER, Pong(bench.driver.new_request(), UnitId(2)))])
    bench.driver.send(PEER, Ping(bench.driver.new_request(), UnitId(2)))
    bench.datagrams.deliver(Ping(bench.driver.new_request(), UnitId(2)))
    bench.turn(10)
    assert bench.answered == []
    assert bench.datagrams.closed
    assert len(bench.core.handled) == 1
    assert not bench.failures


def test_drain_commits_answers_and_marks_clean(bench: Bench) -> None:
    bench.ping(1)
    bench.ping(3)
    drained = bench.loop.create_task(bench.driver.drain())
    bench.turn()
    bench.ping(2)
    assert [bench.worker.finish()] == ["1"]
    bench.turn()
    assert bench.worker.finish() == "3"
    bench.turn()
    assert not drained.done()
    assert bench.worker.finish() == "clean"
    bench.turn()
    assert drained.done()
    # The message that arrived during the drain was ignored.
    assert bench.answered == [1, 3]
    assert bench.datagrams.closed


def test_drain_of_driver_without_core_ends(bench: Bench) -> None:
    client = bench.make(None)
    client.start()
    bench.loop.run(client.drain())
    assert bench.datagrams.closed


def test_fetch_result_is_returned_with_its_ticket(bench: Bench) -> None:
    bench.datagrams.deliver(GetStatus(bench.driver.new_request()))
    for done, data in zip(list(bench.worker.fetches), (b"abc",), strict=True):
        done(data)
    assert bench.core.data == [b"abc"]


def test_core_is_ticked_at_its_deadline_not_before(bench: Bench) -> None:
    bench.core.deadline = 0.5
    bench.ping(2)
    bench.turn(0.4)
    assert not bench.core.ticks
    bench.turn(0.2)
    (ticked,) = bench.core.ticks
    assert 0.5 <= ticked < 0.502


def test_messages_from_a_tick_are_sent_in_the_same_turn(bench: Bench) -> None:
    bench.turn()
    events = [bench.loop.events]
    ping = Ping(RequestId(Incarnation(b"p" * 16), 1), UnitId(2))
    bench.core.tick_effects.append(Send(PEER, ping, ordered=False))
    for deadline in (None, 0.5):
        bench.core.deadline = deadline
        bench.ping(2)
        bench.turn(0.4)
        events.append(bench.loop.events)
    assert bench.core.ticks
    assert bench.datagrams.sent[-1] == ping
    # The timer is the only additional event: the send needs no extra turn.
    assert events[2] - events[1] == events[1] - events[0] + 1


def test_timer_that_would_fire_much_too_early_does_not_wake_the_process(bench: Bench) -> None:
    bench.core.deadline = 0.1
    bench.ping(2)
    bench.core.deadline = 0.5
    bench.ping(2)
    events = [bench.loop.events]
    for seconds in (0.05, 0.3):
        bench.turn(seconds)
        events.append(bench.loop.events)
    assert events[2] - events[1] == events[1] - events[0]
    bench.turn(0.2)
    assert len(bench.core.ticks) == 1


def test_coalesced_sleep_lasts_its_full_time_when_idle(bench: Bench) -> None:
    bench.loop.run(bench.driver.sleep_coalesced(0.5))
    assert bench.loop.now == 0.5


def test_coalesced_sleep_ends_slightly_early_when_the_process_is_awake(bench: Bench) -> None:
    ended: list[float] = []

    async def sleep_coalesced(seconds: float) -> None:
        await bench.driver.sleep_coalesced(seconds)
        ended.append(bench.loop.now)

    sleepers = [bench.loop.create_task(sleep_coalesced(seconds)) for seconds in (1.0, 1.1, 2.0)]
    bench.turn(0.7)
    bench.ping(2)
    assert ended == []
    bench.turn(0.2)
    bench.ping(2)
    assert ended == [pytest.approx(0.9, abs=0.01)] * 2
    bench.loop.run(asyncio.wait_for(sleepers[2], 2.0))
    assert ended[2] == 2.0


def test_failing_core_stops_the_driver_and_is_reported_once(bench: Bench) -> None:
    bench.core.failure = RuntimeError("broken")
    bench.ping(2, 4)
    assert [str(failure) for failure in bench.failures] == ["broken"]
    assert bench.datagrams.closed
    assert len(bench.core.handled) == 1


def test_failing_core_without_on_fatal_raises_out_of_the_callback(bench: Bench) -> None:
    core = FakeCore(bench.journal, failure=RuntimeError("broken"))
    driver = Driver(
        core=core,
        link=new_link(3),
        datagrams=bench.datagrams,
        worker=bench.worker,
        loop=bench.loop,
    )
    driver.start()
    with pytest.raises(RuntimeError, match="broken"):
        bench.ping(2)


def test_ask_returns_the_reply_and_the_core_sees_nothing(bench: Bench) -> None:
    request = bench.driver.new_request()
    asked = bench.loop.create_task(bench.driver.ask(PEER, Ping(request, UnitId(7)), 5.0))
    bench.turn()
    reply = Pong(request, UnitId(7))
    bench.datagrams.deliver(reply)
    bench.turn()
    assert asked.result() == reply
    assert not bench.core.handled
    bench.core.failure = None
    assert bench.driver.link.pending_count == 0


def test_unexpected_reply_goes_to_the_core(bench: Bench) -> None:
    request = bench.driver.new_request()
    bench.core.failure = RuntimeError("seen")
    bench.datagrams.deliver(Pong(request, UnitId(7)))
    assert bench.core.handled == [Pong(request, UnitId(7))]


def test_ask_without_reply_raises_unanswered_after_its_budget(bench: Bench) -> None:
    async def ask() -> float:
        message = Ping(bench.driver.new_request(), UnitId(7))
        with pytest.raises(UnansweredError):
            await bench.driver.ask(PEER, message, 3.0)
        return bench.driver.now()

    assert 3.0 <= bench.loop.run(ask()) < 3.01
    assert len(bench.datagrams.sent) > 3


def test_cancelled_ask_is_not_retransmitted(bench: Bench) -> None:
    message = Ping(bench.driver.new_request(), UnitId(7))
    asked = bench.loop.create_task(bench.driver.ask(PEER, message, 60.0))
    bench.turn()
    asked.cancel()
    bench.turn(10)
    assert len(bench.datagrams.sent) == 1
    assert bench.driver.link.pending_count == 0


def test_reply_parts_go_to_the_caller_until_the_last_one(bench: Bench) -> None:
    request = bench.driver.new_request()
    received: list[Message] = []

    def on_reply(message: Message) -> bool:
        received.append(message)
        return len(received) == 3

    work = bench.driver.ask_parts(PEER, Ping(request, UnitId(7)), 5.0, 0.1, on_reply)
    asked = bench.loop.create_task(work)
    bench.turn()
    parts = [Pong(request, UnitId(number)) for number in range(4)]
    bench.datagrams.deliver(parts[0])
    bench.datagrams.deliver(parts[1])
    bench.turn()
    assert not asked.done()
    assert bench.driver.link.pending_count == 0  # a reply stops the retransmissions
    bench.datagrams.deliver(*parts[2:])
    bench.turn()
    assert asked.result() is True
    assert received == parts[:3]
    # A part that arrives after the call has returned goes to the core, like any late reply.
    bench.core.failure = RuntimeError("seen")
    bench.datagrams.deliver(parts[3])
    assert bench.core.handled == [parts[3]]


def test_ask_parts_returns_after_one_gap_without_a_part(bench: Bench) -> None:
    request = bench.driver.new_request()

    async def ask() -> float:
        work = bench.driver.ask_parts(PEER, Ping(request, UnitId(7)), 5.0, 0.1, lambda _: False)
        asked = bench.loop.create_task(work)
        for _ in range(3):
            await asyncio.sleep(0.07)
            bench.datagrams.deliver(Pong(request, UnitId(7)))
        assert await asked is False
        return bench.driver.now()

    # Each part restarts the gap, which is checked only when a wait expires.
    assert 0.21 + 0.05 < bench.loop.run(ask()) < 0.21 + 0.2 + 0.01


def test_ask_parts_keeps_waiting_while_a_large_reply_arrives(bench: Bench) -> None:
    request = bench.driver.new_request()
    entry = Entry(Offset(0), State.DATA, EntryId(b"e" * 16), Digest(0), bytes(900_000))

    def entries(*found: Entry) -> Entries:
        return Entries(request, Epoch(1), Offset(0), Offset(1), Offset(0), found)

    def on_reply(message: Message) -> bool:
        return isinstance(message, Entries) and bool(message.entries)

    async def ask() -> bool:
        datagrams, peer = bench.datagrams, bench.datagrams.peer
        assert datagrams.receive is not None
        work = bench.driver.ask_parts(PEER, Ping(request, UnitId(7)), 0.5, 0.1, on_reply)
        asked = bench.loop.create_task(work)
        await asyncio.sleep(0.001)
        # This part is small, so it overtakes the previous one.
        datagrams.deliver(entries())
        await asyncio.sleep(0.001)
        peer.send(OWN, entries(entry), 0.0)
        waiting: list[bytes] = []
        while not asked.done():
            # 700 datagrams in total, which take 0.7 s.
            await asyncio.sleep(0.01)
            waiting += [data for data, _ in peer.outgoing()]
            for data in waiting[:10]:
                datagrams.receive(data, PEER)
            del waiting[:10]
        return await asked

    assert bench.loop.run(ask()) is True


def test_parts_without_any_reply_raise_unanswered(bench: Bench) -> None:
    message = Ping(bench.driver.new_request(), UnitId(7))
    with pytest.raises(UnansweredError):
        bench.loop.run(bench.driver.ask_parts(PEER, message, 3.0, 0.1, lambda _: True))


def test_spare_is_allocated_in_background_and_tried_again_later(bench: Bench) -> None:
    bench.journal.spares_missing = 2
    bench.ping(2)
    assert len(bench.worker.spares) == 1
    bench.worker.spares.pop()(None)
    bench.turn()
    assert len(bench.worker.spares) == 1
    bench.worker.spares.pop()(OSError(28, "full"))
    bench.turn(SPARE_RETRY_S / 2)
    assert not bench.worker.spares
    bench.turn(SPARE_RETRY_S)
    assert len(bench.worker.spares) == 1


def test_server_reports_why_it_cannot_allocate_a_journal_file(bench: Bench) -> None:
    first, second = (RequestId(Incarnation(b"p" * 16), number) for number in (1, 2))
    bench.datagrams.deliver(GetSpace(first))
    bench.turn()
    bench.journal.spare_refused = OSError(errno.EMFILE, "Too many open files")
    bench.datagrams.deliver(GetSpace(second))
    bench.turn()
    assert bench.datagrams.sent == [SpaceIs(first, ""), SpaceIs(second, "Too many open files")]
