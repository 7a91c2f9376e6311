"""Ordering, memory limits and bad input on connections. The test decides when handlers respond."""

import asyncio
import contextlib
import random
import struct

import pytest

from corfu.gateway.core import connections
from corfu.gateway.core.memory import STALLED_S
from corfu.gateway.kafka import connection, wire
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.broker.scheduler import SliceScheduler
from corfu.gateway.kafka.connection import CLIENT_TIMEOUT_S, ClientConnection, ConnectionManager
from corfu.gateway.kafka.state.errors import Code, RefusedError
from corfu.keys import Role
from corfu.tools.lab.sim.gateway.kafka_hosts import SimConnection
from corfu.tools.lab.sim.machine.loop import VirtualLoop

LARGE = 200_000


class Harness:
    def __init__(self, loop):
        self.loop = loop
        self.all = ConnectionManager(m.RESPONSES, self._take, SliceScheduler())
        self.started = []
        self.answers = []
        self.clients = []

    def _take(self, request, context):
        self.started.append(request)
        self.answers.append(self.loop.create_future())
        return self.answers[-1]

    def connect(self, role=Role.ADMIN):
        async def opened():
            return SimConnection(ClientConnection(self.all, role), self.loop.group("gateway"), "")

        self.clients.append(self.loop.run(opened()))
        return self.clients[-1]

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
def harness(monkeypatch):
    """Provide memory for two large requests, and check that all of it is released afterwards."""
    monkeypatch.setattr(connections, "RESERVED_BYTES_MAX", 2 * LARGE + 40_000)
    with contextlib.closing(VirtualLoop()) as loop:
        harness = Harness(loop)
        yield harness
        for client in harness.clients:
            client.close()
        harness.wait()
        while numbers := harness.unanswered():
            harness.answer(*numbers)
        assert (harness.all.open, harness.all.reserved_bytes, harness.all.unsent_bytes) == (
            {},
            0,
            0,
        )


def produce(records=b"", acks=-1):
    topic = m.ProduceRequest.Topic("t", [m.ProduceRequest.Partition(0, records)])
    return m.ProduceRequest(acks=acks, topic_data=[topic])


def encoded(request):
    return wire.write_request(request, request.versions[1], 1, "")


def test_only_produces_overlap_and_responses_keep_their_order(harness):
    client = harness.connect()
    asked = [client.ask(each) for each in (produce(), produce(), m.HeartbeatRequest(), produce())]
    assert harness.wait() == harness.answer(1) == 2
    assert not any(each.done() for each in asked)
    assert harness.answer(0) == 3
    assert harness.answer(2) == harness.answer(3) == 4
    assert all(each.result() for each in asked)


@pytest.mark.parametrize("seed", range(2))
def test_requests_cut_anywhere_start_whole_in_order_and_within_the_bound(harness, seed):
    rng = random.Random(seed)
    sizes = [1, 300, 30_000, *range(65_503, 65_510), LARGE, 2 * LARGE]
    records = [[bytes([n]) + rng.randbytes(s) for s in rng.choices(sizes, k=12)] for n in range(4)]
    left = {
        harness.connect(): b"".join(encoded(produce(r, acks=0)) for r in own) for own in records
    }
    for _ in range(3000):
        client, count = rng.choice(harness.clients), rng.choice([1, 3, 5000, 70_000])
        client.send(left[client][:count])
        left[client] = left[client][count:]
        if (numbers := harness.unanswered()) and rng.random() < 0.2:
            harness.answer(rng.choice(numbers))
        if harness.wait(0.001) == 48:
            break
        assert harness.all.reserved_bytes <= connections.RESERVED_BYTES_MAX
    received = [bytes(each.topic_data[0].partition_data[0].records) for each in harness.started]
    assert [[each for each in received if each[0] == n] for n in range(4)] == records


@pytest.mark.more
def test_request_of_100_mib_fits_in_the_reserved_memory(harness, monkeypatch):
    monkeypatch.undo()
    harness.connect().send(encoded(produce(bytes((100 << 20) - 100))))
    assert harness.wait() == 1
    assert 100 << 20 < harness.all.reserved_bytes <= connections.RESERVED_BYTES_MAX


def test_stalled_large_requests_hold_up_no_heartbeat_and_are_closed(harness):
    large = encoded(produce(bytes(LARGE)))
    for end in (100, -1, -1, None):
        harness.connect().send(large[:end])
    assert harness.wait() == 0
    harness.connect().send(encoded(m.HeartbeatRequest()))
    assert harness.wait() == 1
    assert harness.wait(2 * STALLED_S) == 2
    assert sum(client.is_closing() for client in harness.clients) == 1
    harness.wait(connections.TRANSFER_S)
    assert [client.is_closing() for client in harness.clients] == [False, True, True, False, False]


@pytest.mark.parametrize(("count", "size"), [(2, 70_000_000), (9, (64 << 20) - 4096)])
def test_stalled_large_requests_do_not_delay_a_smaller_one(harness, monkeypatch, count, size):
    monkeypatch.undo()
    for _ in range(count):
        harness.connect().send(struct.pack(">ihhi", size, 0, 3, 1) + bytes(70_000))
    assert harness.wait(2) == 0
    harness.connect().send(encoded(produce(bytes(100_000))))
    assert harness.wait() == 1
    for client in harness.clients:
        harness.loop.call_soon(client.connection.abort)


def test_slow_request_has_the_whole_time_while_no_other_waits(harness):
    client = harness.connect()
    client.send(encoded(produce(bytes(LARGE)))[:-1])
    harness.wait(connections.TRANSFER_S - 1)
    assert not client.is_closing()
    harness.wait(2)
    assert client.is_closing()


def test_slow_request_is_kept_while_others_wait_only_for_handlers(harness):
    slow, frame = harness.connect(), encoded(produce(bytes(LARGE)))
    slow.send(frame[:-1])
    for _ in range(2):
        harness.connect().send(frame)
    assert harness.wait(3 * STALLED_S) == 1
    assert not slow.is_closing()


def test_overlapping_smaller_transfers_do_not_starve_a_large_request(harness):
    frame, previous = encoded(produce(bytes(70_000), acks=0)), harness.connect()
    previous.send(frame[:-1])
    harness.wait()
    asked = harness.connect().ask(produce(bytes(2 * LARGE)))
    for _ in range(4):
        harness.wait()
        (client := harness.connect()).send(frame[:-1])
        harness.wait()
        previous.send(frame[-1:])
        harness.wait()
        harness.answer(*harness.unanswered())
        previous = client
    assert asked.done()


def test_transfers_that_pass_a_request_together_leave_room_for_it(harness):
    for size in (LARGE, 300_000, 70_000, 70_000):
        harness.connect().send(encoded(produce(bytes(size)))[:-1])
        harness.wait()
    assert [each.connection.missing_bytes for each in harness.clients] == [1, 0, 1, 0]
    for client in harness.clients:
        harness.loop.call_soon(client.connection.abort)


def with_names(kind, names):
    if kind is m.JoinGroupRequest:
        return kind(protocols=[kind.Protocol(name, b"") for name in names])
    field = "topic" if kind is m.FetchRequest else "name"
    return kind(topics=[kind.Topic(**{field: name}) for name in names])


@pytest.mark.parametrize(
    ("names", "why"),
    [(["t" * 30_000] * 300, "the limit is 8388608"), (["t"] * 125_001, "limit of 125,000 items")],
    ids=["bytes", "items"],
)
@pytest.mark.parametrize(
    ("kind", "version"),
    [
        *((m.JoinGroupRequest, version) for version in m.JoinGroupRequest.versions),
        (m.FetchRequest, 7),
        (m.FetchRequest, 12),
        (m.MetadataRequest, 13),
    ],
)
def test_oversized_request_gets_an_error_code_and_the_next_one_starts(
    harness, monkeypatch, caplog, kind, version, names, why
):
    monkeypatch.undo()
    client = harness.connect()
    asked = client.ask(with_names(kind, names), version)
    client.send(encoded(m.HeartbeatRequest()))
    harness.wait()
    assert asked.result().error_code is Code.INVALID_REQUEST
    assert harness.started == [m.HeartbeatRequest()]
    assert why in caplog.text
    assert kind.__name__ in caplog.text


def test_limit_that_is_found_in_a_later_time_slice_also_gives_an_error_code(harness, monkeypatch):
    monkeypatch.undo()
    topic = m.FetchRequest.Topic("t", [m.FetchRequest.Partition()] * 1000)
    asked = harness.connect().ask(m.FetchRequest(topics=[topic] * 125), 7)
    assert harness.wait(1) == 0
    assert asked.result().error_code is Code.INVALID_REQUEST


def oversized_produce(monkeypatch, partitions, acks=-1):
    monkeypatch.setattr(m.ProduceRequest, "bytes_max", LARGE)
    data = [m.ProduceRequest.Partition(index, memoryview(bytes(LARGE))) for index in partitions]
    return m.ProduceRequest("id", acks, 1000, [m.ProduceRequest.Topic("t", data)])


@pytest.mark.parametrize("version", [3, 8, 9, 12])
def test_oversized_produce_to_one_partition_is_refused_after_earlier_requests(
    harness, monkeypatch, caplog, version
):
    client = harness.connect()
    earlier = client.ask(m.ProduceRequest(acks=-1), version)
    asked = client.ask(oversized_produce(monkeypatch, [7]), version)
    assert harness.wait() == 1
    assert not asked.done()
    harness.answer(0)
    (topic,) = asked.result().responses
    (partition,) = topic.partition_responses
    assert (topic.name, partition.index, partition.error_code) == ("t", 7, Code.MESSAGE_TOO_LARGE)
    assert version < 8 or f"the limit is {LARGE}" in partition.error_message
    assert f"the limit is {LARGE} for ProduceRequest" in caplog.text
    assert earlier.done()
    assert not client.is_closing()


@pytest.mark.parametrize(("partitions", "acks"), [([0, 1], -1), ([0], 0)])
def test_oversized_produce_without_a_response_is_logged(
    harness, monkeypatch, caplog, partitions, acks
):
    client = harness.connect()
    client.send(encoded(oversized_produce(monkeypatch, partitions, acks)))
    assert harness.wait() == 0
    assert client.is_closing() == (len(partitions) > 1)
    assert f"the limit is {LARGE} for ProduceRequest" in caplog.text


def test_assignments_of_a_group_may_exceed_the_usual_size(harness, monkeypatch):
    monkeypatch.undo()
    part = m.SyncGroupRequest.Assignment("a", bytes(m.Request.bytes_max))
    harness.connect().send(encoded(m.SyncGroupRequest(assignments=[part])))
    assert harness.wait() == 1


def test_request_that_makes_progress_keeps_its_memory(harness):
    client, frame = harness.connect(), encoded(produce(bytes(2 * LARGE), acks=0))
    for at in range(0, len(frame), 70_000):
        client.send(frame[at : at + 70_000])
        harness.wait(STALLED_S - 1)
        if not at:
            harness.connect().send(frame)
    assert not client.is_closing()
    assert harness.answer(0) == 2


def test_requests_that_wait_for_other_clients_do_not_keep_memory(harness):
    join = m.JoinGroupRequest(protocols=[m.JoinGroupRequest.Protocol("range", bytes(LARGE))])
    wide = m.FetchRequest.Topic("t", [m.FetchRequest.Partition()] * 3000)
    for request in join, join, join, m.FetchRequest(max_wait_ms=10**9, topics=[wide]):
        harness.connect().send(encoded(request))
    assert harness.wait() == 2
    for client in harness.clients[:2]:
        client.connection.session.release_request()
    assert harness.wait() == 4
    (fetch,) = [each for each in harness.started if type(each) is m.FetchRequest]
    assert fetch.max_wait_ms == STALLED_S * 1000


def test_client_that_leaves_the_memory_queue_blocks_no_other(harness):
    for size in (LARGE, 2 * LARGE, LARGE):
        harness.connect().send(encoded(produce(bytes(size))))
    assert harness.wait() == 1
    harness.clients[1].close()
    assert harness.wait() == 2


def test_client_that_does_not_read_starts_nothing_and_fetches_shrink(harness):
    client = harness.connect()
    client.get_write_buffer_size = lambda: connection.UNSENT_BYTES_MAX
    client.connection.pause_writing()
    for each in (client, harness.connect()):
        each.send(encoded(m.FetchRequest(max_bytes=1_000_000)))
    assert harness.wait() == 1
    client.connection.resume_writing()
    harness.wait()
    assert [each.max_bytes for each in harness.started] == [connection.SMALL_BYTES_MAX, 1_000_000]


def test_closing_cancels_a_fetch_but_keeps_the_produces_behind_it(harness):
    client = harness.connect()
    client.send(encoded(m.FetchRequest()) + encoded(produce(acks=0)) * 3)
    client.close()
    assert harness.wait() == 4
    assert [each.cancelled() for each in harness.answers] == [True, False, False, False]


def test_misdirected_produce_is_answered_but_with_acks_0_closes(harness):
    client = harness.connect()
    asked = client.ask(produce())
    client.ask(produce(acks=0))
    harness.wait()
    for answer, closes in zip(harness.answers, (False, True), strict=True):
        answer.set_exception(RefusedError(Code.NOT_LEADER_OR_FOLLOWER))
        harness.wait()
        assert client.is_closing() == closes
    assert (
        asked.result().responses[0].partition_responses[0].error_code is Code.NOT_LEADER_OR_FOLLOWER
    )


def test_bug_in_a_handler_is_reported_and_closes_only_its_connection(harness):
    reported = []
    harness.loop.set_exception_handler(lambda _, context: reported.append(context["exception"]))
    client, other = harness.connect(), harness.connect()
    asked = [each.ask(produce()) for each in (client, client, client, other)]
    harness.wait()
    harness.answers[1].set_exception(bug := KeyError())
    harness.answer(0, 2, 3)
    assert [each.exception() is None for each in asked] == [True, False, False, True]
    assert reported == [bug]


@pytest.mark.parametrize(
    ("data", "why"),
    [
        (b"GET / HTTP/1.1\r\n", "the limit is 104857600"),
        (b"\xff" * 4, "the limit is 104857600"),
        (b"\x16\x03\x01\x02\x00", "it speaks TLS"),
        (struct.pack(">ihh", 96_000_000, 3, 12), "the limit is 8388608 for MetadataRequest"),
        (struct.pack(">ihh", 96_000_000, 1, 6), "the limit is 8388608 for FetchRequest"),
        (struct.pack(">ih", 2_000_000_000, 0), "the limit is 104857600 for ProduceRequest"),
        (struct.pack(">ih", 200_000_000, 11), "the limit is 8388608 for JoinGroupRequest"),
        (struct.pack(">ihh23xihi", 37, 1, 4, 1, 0, 190_000), "the limit of 125,000 items"),
        (bytes(4), "shorter than its header"),
        (b"\0\0\0\x0a\x03\xe7" + bytes(8), "request 999 is not offered"),
        (b"\0\0\0\x0a" + bytes(10), "ProduceRequest is not offered in version 0"),
        (b"\0\0\0\x0e\0\x03" + bytes(8) + b"\x7f\xff\xff\xff", "MetadataRequest 0 is too large"),
        (b"\0\0\0\x0e\0\x03" + bytes(8) + b"\0\0\0\x01", "MetadataRequest 0 is malformed"),
    ],
)
def test_bad_bytes_close_the_connection_with_one_line_for_many(harness, caplog, data, why):
    for _ in range(3):
        harness.connect().send(data)
    assert harness.wait() == 0
    assert not harness.all.open
    (message,) = caplog.messages
    assert why in message


def test_client_that_has_not_logged_in_gets_little_time_and_memory(harness):
    _, large, known = (harness.connect(None) for _ in range(3))
    large.send(encoded(produce(bytes(LARGE))))
    known.connection.session.role = Role.READER
    assert harness.wait() == 0
    assert [client.is_closing() for client in harness.clients] == [False, True, False]
    harness.wait(CLIENT_TIMEOUT_S)
    assert [client.is_closing() for client in harness.clients] == [True, True, False]


def test_connection_above_the_limit_is_closed(harness, monkeypatch):
    monkeypatch.setattr(connection, "CONNECTIONS_MAX", 2)
    clients = [harness.connect() for _ in range(3)]
    harness.wait()
    assert [client.is_closing() for client in clients] == [False, False, True]
