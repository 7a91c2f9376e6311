"""Tests of the link: retransmission, transfers of large bodies, and memory bounds."""

from __future__ import annotations

import random

import pytest
from msgspec.structs import replace

from corfu.codec import HEADER_BYTES, NO_CLUSTER, encode
from corfu.config import BURST_BYTES_MAX, LinkSettings
from corfu.link.peers import RETRIES_PER_S
from corfu.link.sender import DELAY_S_MAX
from corfu.messages import (
    Entries,
    Entry,
    Forward,
    GetLayout,
    GetTail,
    LayoutIs,
    Message,
    Ping,
    Pong,
    Read,
    Write,
    Written,
)
from corfu.types import Address, ClusterId, Digest, Epoch, Offset, State
from tests.unit.corfu.link_world import ID, A, B, C, Faults, Host, World, answer, ping, write

MIB = 1 << 20


def test_request_without_faults_takes_two_datagrams() -> None:
    world = World(1)
    a, _ = world.host(A), world.host(B, handler=answer)
    request = ping(a)
    assert a.ask(B, request)
    world.run(lambda: bool(a.answered))
    assert a.answered == {request.request: Pong(request.request, request.unit)}
    assert world.datagrams == 2
    assert a.link.deadline is None
    assert a.link.window_usage(B, world.now)[0] == 0


@pytest.mark.more
@pytest.mark.rule("fragments-unmixed")
@pytest.mark.parametrize("seed", range(6))
def test_requests_are_answered_despite_loss_duplication_and_corruption(seed: int) -> None:
    faults = Faults(loss=0.2, duplicate=0.1, corrupt=0.02, delay_s=(0.0001, 0.02), long_delay=0.01)
    world = World(seed, faults)
    a, b = world.host(A), world.host(B, handler=answer)
    rng = random.Random(seed)
    requests: dict[object, Write] = {}
    for n in range(60):
        message = write(a, rng.randbytes(rng.choice((0, 10, 1000, 5000, 60_000))), n)
        requests[message.request] = message
        a.ask(B, message, 500)
    world.run(lambda: len(a.answered) == len(requests))
    assert not a.expired
    # No corrupt or mixed body was delivered.
    for received in b.received:
        assert received == requests[received.request]


@pytest.mark.more
def test_large_requests_under_loss_arrive_with_little_overhead() -> None:
    world = World(3, Faults(loss=0.2))
    settings = LinkSettings()
    a, b = world.host(A, settings), world.host(B, settings, answer)
    body = random.Random(3).randbytes(MIB)
    count = 10
    for n in range(count):
        a.ask(B, write(a, body, n), 120)
    world.run(lambda: len(a.answered) == count)
    assert not a.expired
    assert world.bytes_sent < 2.5 * count * MIB
    assert all(isinstance(m, Write) and m.entry == body for m in b.received)
    assert world.longest <= settings.datagram_bytes_max


@pytest.mark.parametrize(
    "datagram_bytes_max",
    [pytest.param(256, marks=pytest.mark.more), 1200, 8900, 32 << 10],
)
def test_large_forward_under_loss_is_delivered_once(datagram_bytes_max: int) -> None:
    """A one-way message has no reply, so only its fragments are acknowledged."""
    world = World(5, Faults(loss=0.05, duplicate=0.05, delay_s=(0.0001, 0.003)))
    settings = LinkSettings(datagram_bytes_max=datagram_bytes_max)
    a, b = world.host(A, settings), world.host(B, settings)
    entry = random.Random(1).randbytes(MIB - 100)
    message = Forward(a.link.new_request(), Epoch(2), Offset(3), ID, C, entry)
    a.send(B, message)
    world.run_for(8)
    assert b.received == [message]
    assert a.link.counters.abandoned == 0
    assert a.link.deadline is None
    assert a.link.window_usage(B, world.now)[0] == 0
    assert b.link._reassembly.bytes_held == 0


def test_large_forward_to_unreachable_peer_is_abandoned() -> None:
    world = World(6)
    settings = LinkSettings()
    a = world.host(A, settings)
    a.send(B, Forward(a.link.new_request(), Epoch(2), Offset(3), ID, C, bytes(MIB)))
    world.run_for(settings.transfer_s_max + 1)
    assert a.link.counters.abandoned == 1
    assert a.link.deadline is None
    assert a.link.window_usage(B, world.now)[0] == 0
    # Nothing but probes was sent beyond the initial window.
    assert world.bytes_sent < settings.window_bytes_initial + 20_000


def test_large_forward_resent_while_in_flight_is_not_duplicated() -> None:
    world = World(7)
    a, b = world.host(A), world.host(B)
    message = Forward(a.link.new_request(), Epoch(2), Offset(3), ID, C, bytes(200_000))
    a.send(B, message)
    a.send(B, message)
    world.run_for(1)
    assert b.received == [message]
    a.send(B, message)
    world.run_for(1)
    assert b.received == [message, message]


@pytest.mark.rule("fragments-unmixed")
def test_late_fragments_of_completed_transfer_deliver_nothing() -> None:
    world = World(8)
    a, b = world.host(A), world.host(B)
    old: list[bytes] = []
    world.tap = lambda datagram, sender, _: old.append(datagram) if sender == A else None
    a.send(B, Forward(a.link.new_request(), Epoch(2), Offset(3), ID, C, bytes(200_000)))
    world.run_for(1)
    for datagram in old:
        world.transmit(datagram, A, B)
    world.run_for(1)
    assert len(b.received) == 1
    assert b.link._reassembly.bytes_held == 0


def test_large_request_whose_reply_is_lost_is_retransmitted_in_full() -> None:
    world = World(9)
    replies = 0

    def ignore_first(host: Host, message: Message, sender: Address) -> None:
        nonlocal replies
        replies += 1
        if replies > 1:
            answer(host, message, sender)

    a, _ = world.host(A), world.host(B, handler=ignore_first)
    a.ask(B, write(a, bytes(200_000)))
    world.run(lambda: bool(a.answered))
    assert replies == 2


def test_large_reply_under_loss_arrives() -> None:
    world = World(10, Faults(loss=0.1))
    a, _ = world.host(A), world.host(B, handler=answer)
    request = a.link.new_request()
    a.ask(B, Read(request, Epoch(1), Offset(0), Offset(1), MIB, 0), 60)
    world.run(lambda: bool(a.answered))
    reply = a.answered[request]
    assert isinstance(reply, Entries)
    assert reply.entries[0].entry == bytes(MIB)


def test_transfer_restarts_after_the_receiver_evicts_its_fragments() -> None:
    """The answer to the latest probe overrides earlier acknowledgements."""
    world = World(11, Faults(loss=0.2))
    small = LinkSettings(reassembly_bytes_max=450_000, retransmit_s_initial=0.2)
    a, b = world.host(A), world.host(B, small, answer)
    for n in range(2):
        a.ask(B, write(a, bytes(200_000 + n), n), 300)
        world.run_for(0.002)
    c = world.host(C)
    c.send(B, Forward(c.link.new_request(), Epoch(2), Offset(3), ID, C, bytes(300_000)))
    world.run(lambda: len(a.answered) == 2)
    assert b.link.counters.drops["evicted"] > 0


@pytest.mark.more
def test_reassembly_of_endless_first_fragments_stays_bounded() -> None:
    settings = LinkSettings(reassembly_bytes_max=3 * MIB)
    world = World(12)
    b = world.host(B, settings)
    firsts: list[bytes] = []
    world.tap = lambda datagram, *_: firsts.append(datagram)
    for n in range(40):
        world.now += 0.001
        firsts.clear()
        a = world.host(A)
        a.link.send(B, Forward(a.link.new_request(), Epoch(1), Offset(n), ID, C, bytes(MIB)), 0.0)
        world.flush(a)
        b.link.receive(firsts[0], A, world.now)
        assert b.link._reassembly.bytes_held <= settings.reassembly_bytes_max
    deadline = b.link.deadline
    assert deadline is not None
    assert deadline <= world.now + settings.reassembly_s_max
    b.link.tick(world.now + settings.reassembly_s_max)
    assert b.link._reassembly.bytes_held == 0
    assert b.link.deadline is None


@pytest.mark.parametrize("size", [30_000, 200_000])
def test_request_expires_although_each_of_its_transfers_is_acknowledged(size) -> None:
    world = World(9, Faults(delay_s=(0.01, 0.01)))
    a, _ = world.host(A), world.host(B)
    a.ask(B, write(a, bytes(size)), 5.0)
    world.run(lambda: bool(a.expired), limit_s=20)
    assert 5.0 <= world.now < 6.0


def test_gap_report_does_not_send_a_request_that_waits_for_the_window() -> None:
    world = World(9)
    a = world.host(A, LinkSettings(window_bytes_initial=20_000, window_bytes_min=20_000))
    b, message, datagrams = world.host(B), write(a, bytes(10_000)), []
    world.faults.loss, world.tap = 1.0, lambda datagram, *_: datagrams.append(datagram)
    a.ask(B, message)
    a.link.cancel(message.request, world.now)
    first = datagrams[:]
    a.ask(B, write(a, bytes(15_000), offset=8))
    a.ask(B, message)
    for datagram in first[1:]:
        b.link.receive(datagram, A, world.now)
    for report, _ in b.link.outgoing():
        a.link.receive(report, B, world.now)
    world.flush(a)
    assert datagrams.count(first[0]) == 2
    world.run_for(1.0)
    assert datagrams.count(first[1]) == 1


def test_bursts_of_other_replies_prolong_a_read_for_a_limited_time() -> None:
    world = World(9)
    a, b = world.host(A), world.host(B)
    unanswered, other = (
        Read(a.link.new_request(), Epoch(1), Offset(0), Offset(1), 3000, 0) for _ in range(2)
    )
    a.ask(B, unanswered, 1.0)
    while not a.expired and world.now < 2 * DELAY_S_MAX:
        answer(b, replace(other, request=a.link.new_request()), A)
        world.run_for(0.2)
    assert DELAY_S_MAX < world.now < DELAY_S_MAX + 2


def test_request_to_silent_peer_backs_off_and_expires() -> None:
    world = World(13)
    a = world.host(A)
    message = ping(a)
    a.ask(B, message, 10.0)
    world.run(lambda: bool(a.expired))
    assert a.expired == [message.request]
    assert 10.0 <= world.now < 10.1
    # Exponential backoff from 0.1 s to 2 s with jitter, not one retransmission every 0.1 s.
    assert 5 <= a.link.counters.retransmits <= 9
    assert a.link.pending_count == 0


@pytest.mark.more
def test_retry_budget_with_silent_peer_stops_storm() -> None:
    settings = LinkSettings()
    world = World(14)
    a = world.host(A, settings)
    count, seconds = 2000, 10.0
    for _ in range(count):
        a.ask(B, ping(a), seconds)
    world.run(lambda: len(a.expired) == count)
    allowed = settings.retry_budget_burst + RETRIES_PER_S * seconds
    assert a.link.counters.retransmits <= allowed + count * settings.retry_budget_ratio
    assert a.link.counters.deferred > 0


@pytest.mark.more
def test_many_large_requests_stay_within_the_window() -> None:
    settings = LinkSettings(window_bytes_initial=128 << 10, window_bytes_max=256 << 10)
    world = World(15, Faults(loss=0.02))
    a, _ = world.host(A, settings), world.host(B, settings, answer)
    count = 50
    for n in range(count):
        a.ask(B, write(a, bytes(40_000 if n % 5 else 150_000), n), 60)
    highest = 0

    def all_answered() -> bool:
        nonlocal highest
        in_flight, window = a.link.window_usage(B, world.now)
        highest = max(highest, in_flight)
        assert settings.window_bytes_min <= window <= settings.window_bytes_max
        return len(a.answered) == count

    world.run(all_answered)
    assert highest <= settings.window_bytes_max
    assert a.link.window_usage(B, world.now)[0] == 0


@pytest.mark.more
def test_window_without_loss_grows_and_with_timeouts_halves() -> None:
    world = World(16)
    settings = LinkSettings()
    a, _ = world.host(A, settings), world.host(B, settings, answer)
    for n in range(200):
        a.ask(B, write(a, bytes(30_000), n))
    world.run(lambda: len(a.answered) == 200)
    grown = a.link.window_usage(B, world.now)[1]
    assert grown > settings.window_bytes_initial
    del world.hosts[B]
    a.ask(B, write(a, bytes(30_000)), 5.0)
    world.run(lambda: bool(a.expired))
    assert a.link.window_usage(B, world.now)[1] < grown / 2


def test_requests_beyond_the_pending_limit_are_refused() -> None:
    world = World(17)
    a = world.host(A, LinkSettings(asks_max=3))
    assert [a.ask(B, ping(a)) for _ in range(4)] == [True, True, True, False]


def send_two_requests(host: Host, second: Message) -> Ping:
    """Send B a Ping, and `second` 20 ms later. Return the Ping."""
    first = ping(host)
    assert host.link.ask(B, first, 0.0, 5.0)
    assert host.link.ask(B, second, 0.02, 5.0)
    return first


def test_retransmission_is_postponed_while_the_peer_answers_earlier_requests() -> None:
    """Replies are slow under load, and retransmitting every request would slow them further."""
    host = World(1).host(A)
    link, first = host.link, send_two_requests(host, ping(host))
    assert link.complete(first.request, 0.09)
    link.outgoing()
    link.tick(0.15)
    assert (link.outgoing(), link.counters.retransmits) == ([], 0)
    # No further reply has arrived for longer than the timeout.
    link.tick(0.6)
    assert (len(link.outgoing()), link.counters.retransmits) == (1, 1)


def test_reply_to_a_later_request_does_not_postpone_retransmission() -> None:
    host = World(1).host(A)
    link, second = host.link, ping(host)
    send_two_requests(host, second)
    assert link.complete(second.request, 0.05)
    link.outgoing()
    link.tick(0.13)
    assert (len(link.outgoing()), link.counters.retransmits) == (1, 1)


def test_reply_to_a_large_request_does_not_postpone_retransmission() -> None:
    """A large request has no send number, so its reply implies nothing about other requests."""
    host = World(1).host(A)
    link, large = host.link, write(host, bytes(MIB))
    send_two_requests(host, large)
    assert link.complete(large.request, 0.09)
    link.outgoing()
    link.tick(0.15)
    assert (len(link.outgoing()), link.counters.retransmits) == (1, 1)


def test_cancelled_request_is_not_retransmitted() -> None:
    world = World(18)
    a = world.host(A)
    message = ping(a)
    a.ask(B, message)
    a.link.cancel(message.request, world.now)
    world.run_for(5)
    assert a.link.counters.retransmits == 0
    assert not a.expired


def test_retransmitted_requests_give_no_round_trip_sample() -> None:
    world = World(19, Faults(delay_s=(0.010, 0.010)))
    a, b = world.host(A), world.host(B, handler=answer)
    a.ask(B, ping(a))
    world.run(lambda: len(a.answered) == 1)
    assert a.link.round_trip(B, world.now) == pytest.approx(0.020)
    # The round trip now exceeds the timeout, so the request is retransmitted and not sampled.
    world.faults.delay_s = (0.3, 0.3)
    a.ask(B, ping(a))
    world.run(lambda: len(a.answered) == 2)
    assert a.link.counters.retransmits > 0
    assert a.link.round_trip(B, world.now) == pytest.approx(0.020)
    # The backoff lasts until a request is answered without retransmission, which gives a sample.
    for n in range(6):
        a.ask(B, ping(a))
        world.run(lambda n=n: len(a.answered) == 3 + n)  # type: ignore[misc]
    round_trip = a.link.round_trip(B, world.now)
    assert round_trip is not None
    assert round_trip > 0.05
    assert b.received


def test_reply_from_a_third_party_gives_a_round_trip_sample_for_the_destination() -> None:
    world = World(20, Faults(delay_s=(0.010, 0.010)))

    def forward(host: Host, message: Message, sender: Address) -> None:
        assert isinstance(message, Write)
        host.send(C, Forward(message.request, message.epoch, message.offset, ID, sender, b"x"))

    def reply(host: Host, message: Message, _: Address) -> None:
        assert isinstance(message, Forward)
        host.send(message.client, Written(message.request, message.epoch, message.offset, ID))

    a = world.host(A)
    world.host(B, handler=forward)
    world.host(C, handler=reply)
    a.ask(B, write(a, b"x"))
    world.run(lambda: bool(a.answered))
    assert a.link.round_trip(B, world.now) == pytest.approx(0.030)
    assert a.link.round_trip(C, world.now) is None


def test_parked_read_is_not_retransmitted_during_its_wait_time() -> None:
    world = World(21)
    a, b = world.host(A), world.host(B)
    a.ask(B, Read(a.link.new_request(), Epoch(1), Offset(0), Offset(9), 100, 1000), 10)
    world.run_for(1.0)
    assert len(b.received) == 1
    world.run_for(1.0)
    assert len(b.received) > 1


def test_frames_to_one_peer_share_a_datagram_in_order() -> None:
    world = World(22)
    a, b = world.host(A), world.host(B)
    pings = [ping(a) for _ in range(5)]
    for message in pings:
        a.link.send(B, message, 0.0)
    a.link.send(C, pings[0], 0.0)
    world.flush(a)
    assert world.datagrams == 2
    world.run_for(1)
    assert b.received == pings


def test_frame_of_other_cluster_drops_the_datagram() -> None:
    world = World(23)
    a, b = world.host(A, cluster=ClusterId(b"strange!")), world.host(B)
    a.send(B, ping(a))
    world.run_for(1)
    assert not b.received
    assert b.link.counters.drops["cluster"] == 1


def test_link_without_a_cluster_id_may_request_only_the_layout() -> None:
    world = World(24)

    def reply_with_layout(host: Host, message: Message, sender: Address) -> None:
        zero = Offset(0)
        host.send(sender, LayoutIs(message.request, Epoch(1), None, None, zero, zero, ()))

    a, b = world.host(A, cluster=None), world.host(B, handler=reply_with_layout)
    a.ask(B, GetLayout(a.link.new_request(), Epoch(0)))
    world.run(lambda: bool(a.answered))
    a.send(B, GetTail(a.link.new_request(), linearizable=True))
    world.run_for(0.1)
    assert b.link.counters.drops["cluster"] == 1
    a.link.cluster = b.link.cluster or NO_CLUSTER
    a.send(B, GetTail(a.link.new_request(), linearizable=True))
    world.run_for(0.1)
    assert isinstance(b.received[-1], GetTail)


@pytest.mark.rule("fragments-unmixed")
def test_fragments_of_two_attempts_at_different_offsets_never_mix() -> None:
    """The misassembly of RFC 4963: the entry id and request id match, but the offsets differ."""
    world = World(25)
    a, b = world.host(A), world.host(B)
    request = a.link.new_request()
    kept: dict[int, list[bytes]] = {1: [], 2: []}
    for offset, fill in ((1, b"x"), (2, b"y")):
        world.tap = lambda datagram, *_, offset=offset: kept[offset].append(datagram)
        entry = fill * 3000
        a.link.send(B, Write(request, Epoch(1), Offset(offset), ID, Offset(9), entry), 0.0)
        world.flush(a)
        world.tap = None
    whole = kept[1][:1] + kept[2][1:]
    assert [b.link.receive(datagram, A, 0.0) for datagram in whole] == [[]] * len(whole)


@pytest.mark.rule("repeated-burst-is-transfer")
@pytest.mark.parametrize("length", [3000, 3001])
def test_changed_message_arrives_intact_after_a_part_of_its_predecessor(length):
    world = World(25)
    a, b = world.host(A), world.host(B)
    head = a.link.new_request(), Epoch(1), Offset(1), ID, Offset(9)
    a.link.send(B, Write(*head, b"x" * 3000), 0.0)
    b.link.receive(a.link.outgoing()[0][0], A, 0.0)
    a.send(B, changed := Write(*head, b"y" * length))
    world.run_for(1)
    assert changed in b.received
    assert all(len(set(each.entry)) == 1 for each in b.received)


def test_body_of_burst_size_is_no_transfer() -> None:
    world = World(26)
    a, b = world.host(A), world.host(B)
    overhead = len(encode(write(a, b"")).body)
    a.send(B, write(a, bytes(BURST_BYTES_MAX - overhead)))
    sent = world.datagrams
    world.run_for(1)
    assert len(b.received) == 1
    assert world.datagrams == sent
    assert sent == -(-BURST_BYTES_MAX // (1200 - HEADER_BYTES))


def test_fragment_of_a_late_reply_does_not_begin_a_second_transfer() -> None:
    """The Write stands for any request above 16 KiB whose reply has several fragments."""
    world = World(9, Faults(delay_s=(0.01, 0.01)))
    a, b = world.host(A), world.host(B, handler=answer)
    a.ask(B, Read(a.link.new_request(), Epoch(1), Offset(0), Offset(1), 20_000, 0))
    world.run_for(1.0)
    a.answered.clear()
    b.handler = None
    message = write(a, bytes(30_000))
    a.ask(B, message, 10.0)
    pending = a.link._sender._pending[message.request]
    world.run(lambda: pending.transfer is not None)
    entry = Entry(Offset(0), State.DATA, ID, Digest(0), bytes(3000))
    reply = Entries(message.request, Epoch(1), Offset(0), Offset(1), Offset(0), (entry,))
    b.link.send(A, reply, world.now)
    datagrams = list(b.link.outgoing())
    for datagram, _ in datagrams[:-1]:
        a.link.receive(datagram, B, world.now)
    world.faults.loss = 1.0
    world.run_for(1.0)
    world.faults.loss = 0.0
    world.run_for(30.0)
    assert a.expired or a.answered
