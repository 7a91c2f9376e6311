"""Tests of loss recovery and congestion control.

A lost datagram should cost about one round trip, not a timeout or a full retransmission.
"""

from __future__ import annotations

import random
from collections.abc import Callable

import pytest

from corfu.config import LinkSettings
from corfu.link.peers import FAR_S, SHORTEST_S, SPARE_BYTES_MAX, WINDOW_STEP_BYTES, Peer
from corfu.messages import Forward, Read
from corfu.types import Address, Epoch, Offset
from tests.unit.corfu.link_world import ID, A, B, C, Faults, World, answer, ping, write

ONE_WAY_S = 0.01
ROUND_TRIP_S = 2 * ONE_WAY_S


def distant_world(*, lost: Callable[[int], bool] = lambda _: False) -> World:
    """Return a world with two distant hosts. `lost(n)` drops A's datagram n, counted from 0."""
    world = World(1, Faults(delay_s=(ONE_WAY_S, ONE_WAY_S)))
    world.host(A)
    world.host(B, handler=answer)
    transmit, sent = world.transmit, 0

    def lossy(datagram: bytes, sender: Address, to: Address) -> None:
        nonlocal sent
        number = sent
        sent += sender == A
        if sender != A or not lost(number):
            transmit(datagram, sender, to)

    world.transmit = lossy
    return world


def timed_write(world: World, size: int) -> float:
    """Send one Write, and return the seconds until its reply."""
    a, began = world.hosts[A], world.now
    before = len(a.answered)
    a.ask(B, write(a, random.Random(size).randbytes(size)))
    world.run(lambda: len(a.answered) > before)
    return world.now - began


@pytest.mark.rule("missing-named")
@pytest.mark.parametrize("lost", [{0}, {5}, {3, 4, 20}])
def test_lost_burst_fragments_are_resent_selectively_within_one_round_trip(lost: set[int]) -> None:
    world = distant_world(lost=lost.__contains__)
    assert timed_write(world, 32_000) == pytest.approx(2 * ROUND_TRIP_S)
    assert world.hosts[A].link.counters.retransmits == len(lost)
    assert len(world.hosts[B].received) == 1


@pytest.mark.rule("missing-named")
def test_loss_of_the_last_burst_fragment_is_detected_by_the_next_message() -> None:
    world = distant_world(lost={28}.__contains__)
    a = world.hosts[A]
    request = write(a, bytes(32_000))
    a.ask(B, request)
    world.run_for(0.002)
    a.ask(B, ping(a))
    world.run(lambda: request.request in a.answered)
    assert world.now == pytest.approx(0.002 + 2 * ROUND_TRIP_S)
    assert a.link.counters.retransmits == 1


def test_reordered_burst_is_not_retransmitted() -> None:
    world = World(2, Faults(delay_s=(ONE_WAY_S, ONE_WAY_S + 0.001)))
    a, b = world.host(A), world.host(B)
    a.send(B, Forward(a.link.new_request(), Epoch(2), Offset(3), ID, C, bytes(60_000)))
    world.run_for(1)
    assert len(b.received) == 1
    assert a.link.counters.retransmits == 0


def test_late_fragments_of_a_duplicated_burst_cause_no_gap_report() -> None:
    a, b = World(5).host(A).link, World(5).host(B).link
    a.send(B, Forward(a.new_request(), Epoch(2), Offset(3), ID, C, bytes(32_000)), 0.0)
    sent = [datagram for datagram, _ in a.outgoing()]
    for datagram in [*sent[:5], *sent[6:], *sent[:5], *sent[6:-1]]:
        assert b.receive(datagram, A, 0.0) == []
    assert len(b.outgoing()) == 1
    found = [b.receive(datagram, A, 0.1) for datagram in sent]
    assert [bool(messages) for messages in found] == [number == 5 for number in range(len(sent))]
    assert b.outgoing() == []


@pytest.mark.rule("missing-named")
def test_gap_reports_resend_at_most_as_many_fragments_as_the_burst_has() -> None:
    """Acks with a forged source address must not cause a flood of retransmissions."""
    world = distant_world()
    a, b = world.hosts[A], world.hosts[B]
    sent: list[bytes] = []
    world.tap = lambda datagram, *_: sent.append(datagram)
    world.transmit = lambda *_: None
    a.send(B, Forward(a.link.new_request(), Epoch(2), Offset(3), ID, C, bytes(32_000)))
    fragments = len(sent)
    b.link.receive(sent[-1], A, world.now)
    world.flush(b)
    ack = sent[-1]
    for _ in range(10):
        a.link.receive(ack, B, world.now)
        world.flush(a)
    assert a.link.counters.retransmits == fragments


@pytest.mark.rule("overtaken-is-lost")
@pytest.mark.parametrize("lost", [{3}, {100, 101, 150}, {260}])
def test_lost_transfer_fragments_cost_about_one_round_trip(lost: set[int]) -> None:
    usual = timed_write(distant_world(), 300_000)
    world = distant_world(lost=lost.__contains__)
    assert timed_write(world, 300_000) <= usual + 1.3 * ROUND_TRIP_S
    counters = world.hosts[A].link.counters
    assert (counters.probes, counters.retransmits) == (0, len(lost))


@pytest.mark.parametrize("count", [1, 3])
def test_transfers_expire_on_a_path_that_carries_only_short_datagrams(count):
    world = distant_world()
    a, transmit = world.hosts[A], world.transmit
    world.transmit = lambda datagram, *route: len(datagram) < 500 and transmit(datagram, *route)
    for offset in range(count):
        a.ask(B, write(a, bytes(300_000), offset), 1.0)
    world.run_for(count * 3.0)
    assert len(a.expired) == count
    assert a.link.deadline is None


def test_transfer_continues_when_round_trips_exceed_the_maximum_timeout() -> None:
    world = distant_world()
    timed_write(world, 200_000)
    sent = world.bytes_sent
    world.faults.delay_s = (1.7, 1.7)
    timed_write(world, 200_000)
    assert world.bytes_sent - sent < 1.5 * 200_000


@pytest.mark.rule("time-from-leaving")
def test_queued_request_does_not_expire_while_others_are_answered() -> None:
    settings = LinkSettings(window_bytes_initial=64 << 10, window_bytes_max=64 << 10)
    world = World(3, Faults(delay_s=(ONE_WAY_S, ONE_WAY_S)))
    a, _ = world.host(A, settings), world.host(B, handler=answer)
    for number, size in enumerate([60_000, 90_000] * 15):
        a.ask(B, write(a, bytes(size), number), 0.15)
    world.run(lambda: len(a.answered) == 30)
    assert not a.expired
    assert world.now > 4 * 0.15


@pytest.mark.more
@pytest.mark.rule("time-from-leaving")
def test_large_replies_over_a_slow_path_are_sent_once_and_do_not_expire() -> None:
    world = World(1)
    a, b = world.host(A), world.host(B, handler=answer)
    transmit, free_at, sent = world.transmit, 0.0, 0

    def slow(datagram: bytes, sender: Address, to: Address) -> None:
        nonlocal free_at, sent
        if sender == B:
            sent += len(datagram)
            free_at = max(free_at, world.now) + len(datagram) / 2e6
        one_way_s = free_at - world.now if sender == B else ONE_WAY_S
        world.faults.delay_s = (one_way_s, one_way_s)
        transmit(datagram, sender, to)

    world.transmit = slow
    size, count = 900_000, 8
    for _ in range(count):
        a.ask(B, Read(a.link.new_request(), Epoch(1), Offset(0), Offset(1), size, 0), 0.5)
    world.run(lambda: len(a.answered) + len(a.expired) == count)
    assert not a.expired
    assert sent < 1.2 * count * size
    # Once replies stop arriving, the next request expires after its normal timeout.
    b.handler, began = None, world.now
    a.ask(B, Read(a.link.new_request(), Epoch(1), Offset(0), Offset(1), size, 0), 0.5)
    world.run(lambda: bool(a.expired))
    assert world.now - began < 1.1


@pytest.mark.rule("time-from-leaving")
def test_queued_request_to_a_silent_peer_expires() -> None:
    world = World(4)
    a = world.host(A)
    for number in range(30):
        a.ask(B, write(a, bytes(60_000 + 2_000 * number), number), 0.5)
    world.run(lambda: len(a.expired) == 30)
    # The requests expire together, not one window at a time.
    assert world.now < 1.5 * 0.5


# The congestion window. `corfu/fastpath/src/link/peer.rs` has the same tests.


def peer_with(window: int) -> Peer:
    settings = LinkSettings(window_bytes_initial=window, window_bytes_min=10_000)
    return Peer(settings, random.Random(1), 0.0)


def round_trip(peer: Peer, size: int, took_s: float, now: float) -> None:
    peer.on_send(size)
    peer.sample(took_s, now)
    peer.release(size, answered=True)


@pytest.mark.rule("window-yields")
def test_window_doubles_until_first_halved_and_then_grows_additively() -> None:
    peer = peer_with(100_000)
    round_trip(peer, 40_000, 0.01, 1.0)
    assert peer.window == 100_000
    peer.on_send(40_000)
    round_trip(peer, 30_000, 0.01, 1.0)
    assert peer.window == 130_000
    peer.on_loss(SPARE_BYTES_MAX, 1.0)
    assert peer.window == 130_000
    peer.on_loss(10, 1.0)
    peer.on_loss(10, 1.005)
    assert peer.window == 65_000
    round_trip(peer, 6_500, 0.01, 1.02)
    assert peer.window == 65_000 + WINDOW_STEP_BYTES // 10


@pytest.mark.rule("window-yields")
@pytest.mark.parametrize(
    ("window", "is_transfer", "step"),
    [
        (1 << 20, True, 1 << 20),
        (1 << 20, False, WINDOW_STEP_BYTES),
        (2 << 20, True, WINDOW_STEP_BYTES),
    ],
)
def test_window_of_a_near_peer_doubles_only_for_transfers_and_up_to_a_limit(
    window, is_transfer, step
):
    peer = peer_with(window)
    peer.sample(0.001, 1.0)
    peer.on_send(window)
    peer.release(window, answered=True, is_transfer=is_transfer)
    assert peer.window == window + step


@pytest.mark.rule("window-yields")
def test_window_does_not_grow_while_round_trips_indicate_queueing() -> None:
    peer = peer_with(100_000)
    round_trip(peer, 10, 0.03, 1.0)
    peer.on_send(90_000)
    for _ in range(30):
        round_trip(peer, 10, 0.14, 2.0)
    window = peer.window
    round_trip(peer, 10_000, 0.14, 3.0)
    assert peer.window == window
    # The shortest round trip has expired, so the route now counts as longer.
    round_trip(peer, 10_000, 0.14, 3.0 + SHORTEST_S)
    assert peer.window == window + 10_000


@pytest.mark.parametrize(("local", "step"), [(True, WINDOW_STEP_BYTES // 10), (False, 0)])
def test_window_of_a_near_peer_grows_despite_queueing_only_on_loopback(local, step) -> None:
    peer = Peer(LinkSettings(window_bytes_initial=100_000), random.Random(1), 0.0, local=local)
    round_trip(peer, 10, 0.001, 1.0)
    peer.on_send(90_000)
    round_trip(peer, 10_000, 0.9, 2.0)
    assert peer.window == 100_000 + step


def test_backoff_for_a_far_peer_starts_with_the_second_timeout() -> None:
    peer = peer_with(100_000)
    round_trip(peer, 10, 0.08, 1.0)
    usual = 0.24
    for number, expected in enumerate([usual, usual, 2 * usual, 4 * usual]):
        assert expected <= peer.interval(0) <= 1.25 * expected
        peer.timed_out(10, 2.0 + number)
    peer.on_nack(10, 6.0)
    assert peer.interval(0) <= 1.25 * usual


@pytest.mark.parametrize(("usual_s", "least_s"), [(0.004, 0.03), (0.006, 0.01)])
def test_only_a_far_peer_gets_the_lower_minimum_timeout(usual_s: float, least_s: float) -> None:
    peer = peer_with(100_000)
    for number in range(50):
        round_trip(peer, 10, usual_s, float(number))
    assert least_s <= peer.interval(0) <= 1.25 * least_s
    # A near peer's reply is late rather than lost, so its timeout doubles.
    peer.timed_out(10, 100.0)
    least_s *= 2 if usual_s < FAR_S else 1
    assert least_s <= peer.interval(0) <= 1.25 * least_s


def test_resending_missing_fragments_does_not_inflate_the_round_trip_estimate() -> None:
    world = distant_world(lost={40}.__contains__)
    a = world.hosts[A]
    for _ in range(2):
        timed_write(world, 32_000)
    assert a.link.counters.retransmits == 1
    assert a.link.round_trip(B, world.now) == pytest.approx(ROUND_TRIP_S)


def test_timeout_before_the_first_sample_does_not_shrink_the_window() -> None:
    peer = peer_with(100_000)
    peer.timed_out(60_000, 0.5)
    assert peer.window == 100_000
    round_trip(peer, 10, 0.02, 1.0)
    peer.timed_out(60_000, 2.0)
    assert peer.window == 50_000
