"""Append and token jobs, without a cluster."""

# ruff: noqa: ASYNC109 - the log's own methods have it.

from __future__ import annotations

import asyncio
import itertools
import random
import time
from types import ModuleType

import pytest

from corfu.client.log_client import LogClient
from corfu.codec import decode_untrusted, encode, encode_whole
from corfu.config import LinkSettings
from corfu.errors import NotAppendedError
from corfu.link import Link
from corfu.messages import GetToken, Grant, Message, NotLeader, Rejected, Rejection
from corfu.tools.lab.bench.commands.tokens import distribute
from corfu.tools.lab.bench.jobs.append import AppendJob
from corfu.tools.lab.bench.jobs.base import JobKind, JobSpec
from corfu.tools.lab.bench.jobs.tokens import BUDGET_S, FastPathSession, LeaderInfo, TokenSession
from corfu.tools.lab.bench.stats.meter import Meter
from corfu.types import Address, ClusterId, Epoch, Incarnation, Offset, Position, RequestId

TAG = "0011223344556677"
LEADER = Address("127.0.0.1", 9)


class FakeLog(LogClient):
    """Acknowledges on the next loop iteration, and stops the job after `calls_max` calls."""

    def __init__(self, stop: asyncio.Event, calls_max: int, *, fails: bool = False) -> None:
        self.calls: list[list[bytes]] = []
        self.in_flight = self.max_in_flight = 0
        self._stop = stop
        self._calls_max = calls_max
        self._fails = fails

    async def append(self, data: bytes, *, timeout: float | None = None) -> Position:
        return (await self.append_many([data]))[0]

    async def append_many(
        self, records: list[bytes] | tuple[bytes, ...], *, timeout: float | None = None
    ) -> list[Position]:
        self.calls.append(list(records))
        self.in_flight += 1
        self.max_in_flight = max(self.max_in_flight, self.in_flight)
        if len(self.calls) >= self._calls_max:
            self._stop.set()
        await asyncio.sleep(0)
        self.in_flight -= 1
        if self._fails:
            raise NotAppendedError("no")
        return [Position(Offset(0), index) for index in range(len(records))]


class Producer(AppendJob):
    """An append job on a fake log."""

    def __init__(self, spec: JobSpec, log: FakeLog) -> None:
        super().__init__(spec)
        self._log = log
        rng = random.Random(1)
        size = spec.size - (16 if spec.tag else 0)
        self._records = itertools.cycle([rng.randbytes(size) for _ in range(100)])


async def _produce(spec: JobSpec, calls_max: int, *, fails: bool = False) -> tuple[FakeLog, Meter]:
    stop = asyncio.Event()
    log = FakeLog(stop, calls_max, fails=fails)
    producer = Producer(spec, log)
    meter = producer.meter()
    meter.begin(time.monotonic_ns())
    await producer.work(meter, stop)
    meter.end(time.monotonic_ns())
    return log, meter


async def test_producer_keeps_inflight_calls_in_flight() -> None:
    spec = JobSpec(kind=JobKind.APPEND, size=100, inflight=7)
    log, meter = await _produce(spec, 50)
    assert log.max_in_flight == 7
    assert meter.stats("append").records == len(log.calls)
    assert meter.stats("append").bytes == 100 * len(log.calls)


async def test_producer_of_batches_counts_records_and_ends_at_its_limit() -> None:
    spec = JobSpec(kind=JobKind.APPEND, size=100, inflight=3, batch=10, limit=95)
    log, _ = await _produce(spec, 1000)
    assert sorted(map(len, log.calls)) == [5] + [10] * 9
    spec = JobSpec(kind=JobKind.APPEND, size=100, batch=10)
    log, meter = await _produce(spec, 4)
    assert meter.stats("append").records == 40


async def test_tagged_records_have_the_requested_size_and_a_timestamp() -> None:
    before = time.monotonic_ns()
    log, _ = await _produce(JobSpec(kind=JobKind.APPEND, size=100, tag=TAG), 5)
    for (record,) in log.calls:
        assert len(record) == 100
        assert record[:8].hex() == TAG
        assert before <= int.from_bytes(record[8:16], "little") <= time.monotonic_ns()


async def test_rate_is_kept_and_being_late_counts_as_waiting() -> None:
    started = time.monotonic()
    log, meter = await _produce(JobSpec(kind=JobKind.APPEND, size=20, rate=500.0, inflight=4), 20)
    passed = time.monotonic() - started
    assert passed >= (len(log.calls) - 4) / 500
    assert meter.stats("append").latency.count == len(log.calls)


async def test_failed_append_is_an_error_and_no_record() -> None:
    _, meter = await _produce(JobSpec(kind=JobKind.APPEND, size=20), 2, fails=True)
    stats = meter.stats("append")
    assert stats.records == 0
    assert stats.errors == {"NotAppendedError: no": 2}


def _session(inflight: int) -> tuple[TokenSession, Link, Meter]:
    link = Link(
        cluster=ClusterId(bytes(8)),
        session=Incarnation(bytes(16)),
        settings=LinkSettings(),
        rng=random.Random(1),
    )
    session = TokenSession(link, LeaderInfo(ClusterId(bytes(8)), LEADER, Epoch(3)), inflight)
    meter = Meter(records=1)
    meter.begin(0)
    return session, link, meter


def _grant(sequence: int) -> Grant:
    request = RequestId(Incarnation(bytes(16)), sequence)
    return Grant(request, Epoch(3), Offset(sequence), 1, Offset(9999), 0, 0)


def _records(meter: Meter) -> int:
    meter.end(1)
    return meter.stats("tokens").records


def test_session_asks_again_for_each_grant() -> None:
    session, link, meter = _session(3)
    session.start(meter, 1.0)
    assert link.pending_count == 3
    for sequence in (2, 1, 4):
        session.handle(_grant(sequence), LEADER, 1.1)
        assert link.pending_count == 3
    session.handle(_grant(4), LEADER, 1.2)
    assert link.pending_count == 3, "a second answer to one request makes no second request"
    session.stop()
    for sequence in (3, 5, 6):
        session.handle(_grant(sequence), LEADER, 1.3)
    assert (link.pending_count, session.waits) == (0, False)
    assert _records(meter) == 6


def test_session_reports_its_oldest_pending_request(monkeypatch: pytest.MonkeyPatch) -> None:
    session, link, meter = _session(2)
    asked: list[GetToken] = []
    ask = link.ask

    def note(to: Address, message: GetToken, now: float, budget_s: float) -> bool:
        asked.append(message)
        return ask(to, message, now, budget_s)

    monkeypatch.setattr(link, "ask", note)
    session.start(meter, 1.0)
    session.handle(_grant(1), LEADER, 1.1)
    session.handle(_grant(3), LEADER, 1.2)
    assert [(each.request.sequence, each.oldest) for each in asked] == [
        *((1, 1), (2, 1), (3, 2), (4, 2))
    ]
    assert {(each.epoch, each.count) for each in asked} == {(Epoch(3), 1)}


def test_fast_path_session_asks_again_for_each_grant_and_passes_refusals_to_python(
    fast_path: ModuleType,
) -> None:
    _, link, meter = _session(3)
    session = FastPathSession(fast_path, link, LeaderInfo(ClusterId(bytes(8)), LEADER, Epoch(3)), 3)
    endpoint = fast_path.Endpoint(
        bytes(8), datagram_bytes_max=1200, reassembly_bytes_max=1, reassembly_s_max=1.0
    )
    session.release = lambda role: endpoint.release(role, 0.0)

    def asked() -> list[int]:
        ((datagram, to),) = endpoint.outgoing()
        assert to == LEADER
        return [frame.request.sequence for frame in decode_untrusted(datagram).frames]

    def answer(message: Message) -> None:
        endpoint.receive(encode_whole(encode(message), ClusterId(bytes(8))), LEADER)
        if endpoint.next(session.active_handler(), 0.0) is not None:
            session.handle(message, LEADER, 1.1)

    session.start(meter, 1.0)
    assert asked() == [1, 2, 3]
    answer(_grant(2))
    answer(_grant(2))
    assert (asked(), len(session.requester.take_latencies_ns())) == ([4], 1)
    of = RequestId(Incarnation(bytes(16)), 1)
    answer(Rejected(of, Epoch(4), Rejection.WRONG_EPOCH, ""))
    assert (session.is_stale, sum(meter.errors.values()), endpoint.outgoing()) == (True, 1, [])
    session.tick(1.2)
    assert asked() == [5]
    session.stop()
    for sequence in (3, 4, 5):
        answer(_grant(sequence))
    assert (endpoint.outgoing(), session.waits) == ([], False)


def test_refused_session_waits_for_new_leader_info() -> None:
    session, link, meter = _session(2)
    session.start(meter, 1.0)
    of = RequestId(Incarnation(bytes(16)), 1)
    session.handle(Rejected(of, Epoch(4), Rejection.WRONG_EPOCH, ""), LEADER, 1.1)
    assert session.is_stale
    assert link.pending_count == 1, "not asked at once: the answer would be the same"
    of = RequestId(Incarnation(bytes(16)), 2)
    session.is_stale = False
    session.handle(NotLeader(of, Epoch(4), None), LEADER, 1.1)
    assert session.is_stale
    session.tick(1.2)
    assert link.pending_count == 2
    assert _records(meter) == 0
    assert sum(meter.errors.values()) == 2


def test_busy_leader_is_asked_again_at_the_next_tick() -> None:
    session, link, meter = _session(1)
    session.start(meter, 1.0)
    of = RequestId(Incarnation(bytes(16)), 1)
    session.handle(Rejected(of, Epoch(3), Rejection.BUSY, ""), LEADER, 1.1)
    assert (session.is_stale, link.pending_count) == (False, 0)
    session.tick(1.2)
    assert link.pending_count == 1


def test_request_that_is_never_answered_fails_and_is_replaced(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    session, _, meter = _session(2)
    session.start(meter, 1.0)
    later = time.monotonic_ns() + int((BUDGET_S + 1) * 1e9)
    monkeypatch.setattr(time, "monotonic_ns", lambda: later)
    session.tick(1.0 + BUDGET_S + 1)
    assert sum(meter.errors.values()) == 2
    session.handle(_grant(1), LEADER, 9.0)
    session.handle(_grant(3), LEADER, 9.0)
    assert _records(meter) == 1, "late answers count for nothing"


@pytest.mark.parametrize(
    ("count", "processes", "shares"), [(64, 2, [32, 32]), (5, 3, [2, 2, 1]), (2, 8, [1, 1])]
)
def test_clients_are_spread_evenly(count: int, processes: int, shares: list[int]) -> None:
    assert distribute(count, processes) == shares
