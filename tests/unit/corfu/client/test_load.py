"""Clients of an overloaded unit, and processes whose own event loop is late."""

import asyncio

import pytest

from corfu.link.sender import DELAY_S_MAX
from corfu.messages import Read, ReadDelayed
from corfu.runtime.load import LoopDelay, TimeoutGrace
from corfu.runtime.udp import bind_udp
from tests.unit.corfu.link_world import A, B, World

pytestmark = pytest.mark.rule("delayed-read-waits")


def queued_read(notices):
    """Return a world in which a unit sends so many notices for a Read, and never answers it."""
    world = World(1)
    client, unit = world.host(A), world.host(B)
    read = Read(client.link.new_request(), 1, 0, 100, 1000, 0)

    def notify(*_):
        if len(unit.received) <= notices:
            client.link.on_read_delayed(ReadDelayed(read.request, 1, 0, 1000), B, world.now)

    unit.handler = notify
    client.ask(B, read, budget_s=0.5)
    world.run(lambda: client.expired)
    return world, unit


def test_delayed_read_is_retransmitted_once_per_notice_and_then_times_out():
    world, unit = queued_read(notices=5)
    assert 5.4 < world.now < 5.7
    assert len(unit.received) < 10


def test_delayed_read_times_out_even_if_notices_never_end():
    world, _ = queued_read(notices=1000)
    assert world.now == pytest.approx(DELAY_S_MAX + 0.5)


def test_timeout_is_postponed_only_after_a_stall_with_unread_input_and_not_forever():
    assert not TimeoutGrace(lambda: True).applies(0.001)
    assert not TimeoutGrace(lambda: False).applies(1.0)
    assert TimeoutGrace(lambda: False).applies(1.0, unsent=True)
    grace = TimeoutGrace(lambda: True)
    assert [grace.applies(1.0) for _ in range(9)] == [True] * 8 + [False]


def test_loop_delay_is_reported_for_five_to_ten_seconds():
    delay = LoopDelay()
    delay.record(0.3, 101.0)
    delay.record(0.1, 106.0)
    assert [delay.recent_s(now) for now in (107.0, 111.0, 116.0)] == [0.3, 0.1, 0.0]


async def test_socket_reports_unread_input_and_a_closed_port():
    own, peer = await bind_udp("127.0.0.1", 0), await bind_udp("127.0.0.1", 0)
    try:
        assert not own.has_input()
        peer.send([(b"x", own.address)])
        assert own.has_input()
        assert not await own.is_port_closed(peer.address)
        peer.close()
        await peer.wait_closed()
        assert await own.is_port_closed(peer.address)
    finally:
        for each in (own, peer):
            each.close()
        await asyncio.gather(own.wait_closed(), peer.wait_closed())
