"""Lost fragments of a burst are retransmitted, whichever end uses the fast path."""

from __future__ import annotations

import random
from types import ModuleType
from typing import TYPE_CHECKING

import pytest

from corfu import codec
from corfu.config import LinkSettings
from corfu.link import Link
from corfu.messages import Grant, Write
from corfu.types import Epoch, Offset
from tests.unit.fastpath.client_bench import CLUSTER, HEAD, LEADER, SESSION, SETTINGS, World

if TYPE_CHECKING:
    from corfu.fastpath._native import Endpoint

DATAGRAM_BYTES_MAX = 300


def endpoint(fast_path: ModuleType) -> Endpoint:
    found: Endpoint = fast_path.Endpoint(
        CLUSTER,
        datagram_bytes_max=DATAGRAM_BYTES_MAX,
        reassembly_bytes_max=1 << 20,
        reassembly_s_max=1.0,
    )
    return found


@pytest.fixture
def link() -> Link:
    settings = LinkSettings(datagram_bytes_max=DATAGRAM_BYTES_MAX)
    return Link(cluster=CLUSTER, session=SESSION, settings=settings, rng=random.Random(1))


@pytest.mark.parametrize("lost", [{0}, {1, 3}])
def test_python_link_retransmits_what_the_fast_path_reports_missing(
    fast_path: ModuleType, link: Link, lost: set[int]
) -> None:
    receiver = endpoint(fast_path)
    write = Write(link.new_request(), Epoch(1), Offset(7), bytes(16), Offset(9), bytes(1000))
    link.ask(HEAD, write, 0.0, 5.0)
    for number, (datagram, _) in enumerate(link.outgoing()):
        if number not in lost:
            receiver.receive(datagram, LEADER)
    assert receiver.next(None, 0.0) is None
    ((ack, to),) = receiver.outgoing()
    assert to == LEADER
    assert link.receive(ack, HEAD, 0.01) == []
    again = link.outgoing()
    assert link.counters.retransmits == len(lost)
    for datagram, _ in again:
        receiver.receive(datagram, LEADER)
    found = receiver.next(None, 0.02)
    assert found is not None
    (frame,) = codec.decode_untrusted(found[0]).frames
    assert frame.payload == codec.encode(write).body


def test_fast_path_retransmits_what_the_python_link_reports_missing(
    fast_path: ModuleType, link: Link
) -> None:
    world = World(fast_path)
    world.endpoint = endpoint(fast_path)
    world.client.submit(bytes(900))
    ((_, asked),) = world.pump()
    world.answer(Grant(asked.request, Epoch(1), Offset(7), 1, Offset(99), 1, 1))
    sent = world.endpoint.outgoing()
    for datagram, _ in sent[:2] + sent[3:]:
        assert link.receive(datagram, LEADER, 0.0) == []
    ((ack, _),) = link.outgoing()
    world.endpoint.receive(ack, HEAD)
    assert world.endpoint.next(world.handler, 0.01) is None
    assert world.endpoint.outgoing() == sent[2:3]
    ((message, _),) = link.receive(sent[2][0], LEADER, 0.02)
    assert isinstance(message, Write)


@pytest.mark.parametrize(("arrived", "sends_more"), [(0.9, True), (0.1, False)])
def test_heavy_reported_loss_shrinks_the_window_of_the_fast_path(
    fast_path: ModuleType, link: Link, arrived: float, sends_more: bool
) -> None:
    world = World(fast_path, (SETTINGS[0], 41_000, *SETTINGS[2:]))
    world.endpoint = endpoint(fast_path)

    def write(offset: int) -> list[tuple[bytes, object]]:
        world.client.submit(bytes(40_000))
        ((_, asked),) = world.pump()
        world.answer(Grant(asked.request, Epoch(1), Offset(offset), 1, Offset(99), 1, 1))
        return world.endpoint.outgoing()

    sent = write(7)
    for datagram, _ in [*sent[: int(arrived * len(sent))], sent[-1]]:
        link.receive(datagram, LEADER, 0.0)
    for ack, _ in link.outgoing():
        world.endpoint.receive(ack, HEAD)
    assert world.endpoint.next(world.handler, 0.01) is None
    assert world.endpoint.outgoing()
    assert bool(write(8)) == sends_more


@pytest.mark.rule("count-determines-length")
@pytest.mark.parametrize("limit", [DATAGRAM_BYTES_MAX, 350, 1000])
def test_both_senders_split_a_burst_alike(fast_path: ModuleType, link: Link, limit: int) -> None:
    sender = endpoint(fast_path)
    sender.clock = lambda: 0.0
    sender.set_path_size(HEAD, limit)
    link.paths.sizes.raised[HEAD] = limit
    for size in range(1, 3000, 7):
        write = Write(link.new_request(), Epoch(1), Offset(7), bytes(16), Offset(9), bytes(size))
        sender.send_request(HEAD, codec.encode(write))
        link.send(HEAD, write, 0.0)
        assert sender.outgoing() == link.outgoing()
