"""Probing of datagram sizes, and bodies whose fragments change their size."""

import random
from itertools import pairwise

import pytest

from corfu.codec import encode
from corfu.config import CIPHER_OVERHEAD_BYTES, LinkSettings
from corfu.link.path_sizes import usable_sizes
from corfu.link.transfer import fragment_frame, fragments_of
from corfu.messages import Pong
from tests.unit.corfu.link_world import CLUSTER, A, B, Faults, World, answer, write

JUMBO = LinkSettings(datagram_bytes_max=8900)


class LimitedWorld(World):
    """Drops datagrams above `limit`, and schedules the probes as a driver does."""

    limit = 65_000

    def flush(self, host):
        super().flush(host)
        if host.link.paths.sizes.large_sent and not host.link.paths.is_scheduled:
            host.link.paths.schedule(self.now)

    def transmit(self, datagram, sender, to):
        if len(datagram) <= self.limit:
            super().transmit(datagram, sender, to)


@pytest.mark.rule("large-datagrams-are-probed")
@pytest.mark.parametrize("delay_s", [0.001, 0.3])
@pytest.mark.parametrize(("limit", "chosen"), [(1472, 1200), (1072, 512)])
@pytest.mark.parametrize("size", [2000, 9000, 70_000])
def test_pending_request_is_repeated_in_smaller_datagrams(size, limit, chosen, delay_s):
    world = LimitedWorld(1, Faults(delay_s=(delay_s, delay_s)))
    world.limit = limit
    a, b = world.host(A, JUMBO), world.host(B, JUMBO, answer)
    message = write(a, random.Random(1).randbytes(size), 0)
    a.ask(B, message)
    world.run(lambda: bool(a.answered), limit_s=10)
    assert b.received[0] == message
    assert a.link.paths.sizes.reduced == {B: chosen}
    assert a.link.window_usage(B, world.now)[0] == 0
    # A peer that has stopped is forgotten.
    world.limit = 0
    world.run_for(30)
    assert (a.link.paths.sizes.reduced, a.link.deadline) == ({}, None)


@pytest.mark.rule("large-datagrams-are-probed")
def test_reduced_path_causes_probes_of_other_servers_but_not_of_clients():
    world = LimitedWorld(1)
    world.limit = 1472
    leader, client = B._replace(host="10.0.0.3"), B._replace(host="10.0.0.4")
    a, _ = world.host(A, JUMBO), world.host(client, JUMBO)
    a.link._sender.peer(client, world.now)
    for to, size in ((leader, 100), (B, 5000)):
        world.host(to, JUMBO, answer)
        a.ask(to, write(a, bytes(size), 0))
    world.run_for(3)
    assert a.link.paths.sizes.reduced == {B: 1200, leader: 1200}


@pytest.mark.more
@pytest.mark.parametrize(("loss", "reduced_s_max"), [(0.2, 0), (0.5, 30), (1, 0)])
def test_ordinary_loss_does_not_keep_the_size_low(loss, reduced_s_max):
    world = LimitedWorld(1, Faults(loss=loss))
    a, _ = world.host(A, JUMBO), world.host(B, JUMBO)
    reduced_s = 0
    for second in range(300):
        a.send(B, write(a, bytes(5000), second))
        world.run_for(1)
        reduced_s += len(a.link.paths.sizes.reduced)
    assert reduced_s <= reduced_s_max


def test_short_replies_to_an_unvalidated_address_cause_no_probe():
    world = LimitedWorld(1)
    a = world.host(A)
    for _ in range(10):
        a.link.send(B, Pong(a.link.new_request(), 1), 0)
    world.flush(a)
    assert a.link.paths.is_scheduled
    world.run_for(5)
    assert world.datagrams == 1


@pytest.mark.rule("sizes-differ-by-half")
@pytest.mark.parametrize("overhead", [0, CIPHER_OVERHEAD_BYTES])
def test_fragmented_body_has_another_fragment_count_at_each_size(overhead):
    for configured in range(256, 3000):
        for smaller, larger in pairwise(usable_sizes(configured - overhead, overhead)):
            shortest = fragments_of(1, larger)[1] + 1
            assert fragments_of(shortest, smaller)[0] > fragments_of(shortest, larger)[0]


@pytest.mark.parametrize(("second_size", "deliveries"), [(512, 2), (1024, 0)])
def test_fragments_of_two_sizes_are_never_combined(second_size, deliveries):
    host = World(1).host(B)
    message = write(host, random.Random(1).randbytes(1500), 0)
    wire = encode(message)

    def fragments(size):
        layout, body = fragments_of(wire.size, size), memoryview(wire.body)
        return [fragment_frame(wire, body, CLUSTER, 0, n, layout) for n in range(layout[0])]

    frames = [fragments(1200)[-1], *2 * fragments(second_size)]
    received = [each.message for frame in frames for each in host.link.receive(frame, A, 0)]
    assert received == [message] * deliveries
