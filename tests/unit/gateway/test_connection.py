"""Order, memory and bad input of connections, with handlers that answer when the test says."""

import asyncio
import contextlib
import random

import pytest

from corfu.gateway.kafka import connection, wire
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.connection import CLIENT_TIMEOUT_S, ClientConnection, ConnectionManager
from corfu.gateway.state.errors import Code, RefusedError
from corfu.keys import Role
from corfu.tools.lab.sim.gateways import SimConnection
from corfu.tools.lab.sim.loop import VirtualLoop

LARGE = 200_000


class Front:
    def __init__(self, loop):
        self.loop = loop
        self.all = ConnectionManager(m.RESPONSES, self._take)
        self.started = []
        self.answers = []
        self.lines = []

    def _take(self, request, caller):
        self.started.append(request)
        self.answers.append(self.loop.create_future())
        return self.answers[-1]

    def connect(self, role=Role.ADMIN):
        async def opened():
            return SimConnection(ClientConnection(self.all, role), self.loop.group("gateway"), "")

        self.lines.append(self.loop.run(opened()))
        return self.lines[-1]

    def wait(self, seconds=0.1):
        """Let time pass; return how many requests have started."""
        self.loop.run(asyncio.sleep(seconds))
        return len(self.started)

    def answer(self, *numbers):
        for number in numbers:
            self.answers[number].set_result(m.RESPONSES[type(self.started[number])]())
        return self.wait()

    def unanswered(self):
        return [number for number, each in enumerate(self.answers) if not each.done()]


@pytest.fixture
def front(monkeypatch):
    """Has room for two large requests. Whatever a test does, nothing is held in the end."""
    monkeypatch.setattr(connection, "RESERVED_BYTES_MAX", 2 * LARGE + 10_000)
    with contextlib.closing(VirtualLoop()) as loop:
        front = Front(loop)
        yield front
        for line in front.lines:
            line.close()
        front.wait()
        while numbers := front.unanswered():
            front.answer(*numbers)
        assert (front.all.open, front.all.reserved_bytes, front.all.unsent_bytes) == ({}, 0, 0)


def produce(records=b"", acks=-1):
    topic = m.ProduceRequest.Topic("t", [m.ProduceRequest.Partition(0, records)])
    return m.ProduceRequest(acks=acks, topic_data=[topic])


def sent(request):
    return wire.write_request(request, request.versions[1], 1, "")


def test_only_produces_overlap_and_answers_keep_their_order(front):
    line = front.connect()
    asked = [line.ask(each) for each in (produce(), produce(), m.HeartbeatRequest(), produce())]
    assert front.wait() == front.answer(1) == 2
    assert not any(each.done() for each in asked)
    assert front.answer(0) == 3
    assert front.answer(2) == front.answer(3) == 4
    assert all(each.result() for each in asked)


@pytest.mark.parametrize("seed", range(2))
def test_requests_cut_anywhere_start_whole_in_order_and_within_the_bound(front, seed):
    chance = random.Random(seed)
    sizes = [1, 300, 30_000, *range(65_503, 65_510), LARGE, 2 * LARGE]
    records = [
        [bytes([n]) + chance.randbytes(s) for s in chance.choices(sizes, k=12)] for n in range(4)
    ]
    left = {front.connect(): b"".join(sent(produce(r, acks=0)) for r in own) for own in records}
    for _ in range(3000):
        line, count = chance.choice(front.lines), chance.choice([1, 3, 5000, 70_000])
        line.send(left[line][:count])
        left[line] = left[line][count:]
        if (numbers := front.unanswered()) and chance.random() < 0.2:
            front.answer(chance.choice(numbers))
        if front.wait(0.001) == 48:
            break
        assert front.all.reserved_bytes <= connection.RESERVED_BYTES_MAX
    came = [bytes(each.topic_data[0].partition_data[0].records) for each in front.started]
    assert [[each for each in came if each[0] == n] for n in range(4)] == records


def test_stalled_large_requests_hold_up_no_heartbeat_and_are_closed(front):
    large = sent(produce(bytes(LARGE)))
    for end in (100, -1, -1, None):
        front.connect().send(large[:end])
    assert front.wait() == 0
    front.connect().send(sent(m.HeartbeatRequest()))
    assert front.wait() == 1
    assert front.wait(CLIENT_TIMEOUT_S) == 2
    assert [line.is_closing() for line in front.lines] == [False, True, True, False, False]


def test_client_that_leaves_the_queue_for_memory_holds_up_nobody(front):
    for size in (LARGE, 2 * LARGE, LARGE):
        front.connect().send(sent(produce(bytes(size))))
    assert front.wait() == 1
    front.lines[1].close()
    assert front.wait() == 2


def test_client_that_does_not_read_starts_nothing_and_fetches_shrink(front):
    line = front.connect()
    line.get_write_buffer_size = lambda: connection.UNSENT_BYTES_MAX
    line.connection.pause_writing()
    for each in (line, front.connect()):
        each.send(sent(m.FetchRequest(max_bytes=1_000_000)))
    assert front.wait() == 1
    line.connection.resume_writing()
    front.wait()
    assert [each.max_bytes for each in front.started] == [connection.SMALL_BYTES_MAX, 1_000_000]


def test_closing_cancels_a_fetch_but_keeps_the_produces_behind_it(front):
    line = front.connect()
    line.send(sent(m.FetchRequest()) + sent(produce(acks=0)) * 3)
    line.close()
    assert front.wait() == 4
    assert [each.cancelled() for each in front.answers] == [True, False, False, False]


def test_refused_produce_is_answered_but_with_acks_0_closes(front):
    line = front.connect()
    asked = line.ask(produce())
    line.ask(produce(acks=0))
    front.wait()
    for answer, closes in zip(front.answers, (False, True), strict=True):
        answer.set_exception(RefusedError(Code.CORRUPT_MESSAGE))
        front.wait()
        assert line.is_closing() == closes
    assert asked.result().responses[0].partition_responses[0].error_code is Code.CORRUPT_MESSAGE


def test_bug_in_a_handler_is_reported_and_closes_only_its_connection(front):
    reported = []
    front.loop.set_exception_handler(lambda _, context: reported.append(context["exception"]))
    line, other = front.connect(), front.connect()
    asked = [each.ask(produce()) for each in (line, line, line, other)]
    front.wait()
    front.answers[1].set_exception(bug := KeyError())
    front.answer(0, 2, 3)
    assert [each.exception() is None for each in asked] == [True, False, False, True]
    assert reported == [bug]


@pytest.mark.parametrize(
    ("data", "why"),
    [
        (b"GET / HTTP/1.1\r\n", "the limit is 16777216"),
        (b"\xff" * 4, "the limit is 16777216"),
        (b"\x16\x03\x01\x02\x00", "it speaks TLS"),
        (bytes(4), "shorter than its header"),
        (b"\0\0\0\x0a\x03\xe7" + bytes(8), "request 999 is not offered"),
        (b"\0\0\0\x0a" + bytes(10), "ProduceRequest is not offered in version 0"),
        (b"\0\0\0\x0e\0\x03" + bytes(8) + b"\x7f\xff\xff\xff", "MetadataRequest 0 is malformed"),
    ],
)
def test_bad_bytes_close_the_connection_with_one_line_for_many(front, caplog, data, why):
    for _ in range(3):
        front.connect().send(data)
    assert front.wait() == 0
    assert not front.all.open
    (told,) = caplog.messages
    assert why in told


def test_client_that_has_not_logged_in_gets_little_time_and_memory(front):
    _, large, known = (front.connect(None) for _ in range(3))
    large.send(sent(produce(bytes(LARGE))))
    known.connection.session.role = Role.READER
    assert front.wait() == 0
    assert [line.is_closing() for line in front.lines] == [False, True, False]
    front.wait(CLIENT_TIMEOUT_S)
    assert [line.is_closing() for line in front.lines] == [True, True, False]


def test_connection_above_the_limit_is_closed(front, monkeypatch):
    monkeypatch.setattr(connection, "CONNECTIONS_MAX", 2)
    lines = [front.connect() for _ in range(3)]
    front.wait()
    assert [line.is_closing() for line in lines] == [False, False, True]
