"""Probing of datagram sizes, and bodies whose fragments change their size."""

import random
from itertools import pairwise

import pytest

from corfu.codec import encode
from corfu.config import CIPHER_OVERHEAD_BYTES, LinkSettings
from corfu.link import path_raising
from corfu.link.path_sizes import PathSizes, usable_sizes
from corfu.link.transfer import fragment_frame, fragments_of
from corfu.messages import Pong
from corfu.runtime.serving import link_settings
from tests.unit.corfu.link_world import CLUSTER, A, B, C, Faults, World, answer, write

JUMBO = LinkSettings(datagram_bytes_max=8900)


class LimitedWorld(World):
    """Drops datagrams above `limit`, and schedules the probes as a driver does."""

    limit = 65_000
    dropped_share = 1.0

    def flush(self, host):
        super().flush(host)
        if host.link.paths.sizes.large_sent and not host.link.paths.is_scheduled:
            host.link.paths.schedule(self.now)

    def transmit(self, datagram, sender, to):
        if len(datagram) <= self.limit or self._is_spared():
            super().transmit(datagram, sender, to)

    def _is_spared(self):
        return self.dropped_share < 1 and self.rng.random() >= self.dropped_share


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


@pytest.mark.parametrize(("limit", "ticks_max"), [(65_000, 1), (0, 8)])
def test_probe_of_a_sound_path_or_a_stopped_peer_needs_few_timers(monkeypatch, limit, ticks_max):
    world = LimitedWorld(1)
    a, _ = world.host(A, JUMBO), world.host(B, JUMBO, answer)
    a.ask(B, write(a, bytes(5000), 0))
    world.run(lambda: bool(a.answered), limit_s=1)
    world.limit, ticks, tick = limit, [], a.link.paths.tick
    monkeypatch.setattr(a.link.paths, "tick", lambda now: ticks.append(tick(now)))
    world.run_for(10)
    assert 1 <= len(ticks) <= ticks_max
    assert a.link.deadline is None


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


class RaisingWorld(LimitedWorld):
    """Host A has a server's settings, and a kernel that reports the limit `route`."""

    def __init__(self, route=8972, faults=None, datagram_bytes=None):
        super().__init__(1, faults)
        self.route = route
        self.a, self.b = self.host(A, link_settings(A, datagram_bytes)), self.host(B)
        paths = self.a.link.paths
        self.sizes, self.changes, self.warnings = paths.sizes, [], []
        paths.on_change = lambda _to, size: self.warnings.append(size)
        if paths.raiser is not None:
            paths.raiser.unfragmented_bytes_max = lambda _to: self.route
            paths.raiser.on_change = lambda _to, size: self.changes.append(size)

    def send_for(self, seconds, *, size=3000, gap_s=0.02, to=B):
        for _ in range(round(seconds / gap_s)):
            self.a.send(to, write(self.a, bytes(size), 0))
            self.run_for(gap_s)

    def raise_path(self):
        self.send_for(0.04, gap_s=0.005)
        assert B in self.sizes.raised


@pytest.mark.rule("bulk-paths-are-raised")
@pytest.mark.parametrize(("route", "size"), [(1422, 1422), (8972, 8972), (65_507, 8972)])
def test_bulk_path_is_raised_promptly_and_needs_no_timer_when_idle(route, size):
    world = RaisingWorld(route)
    world.raise_path()
    world.send_for(2)
    world.run_for(3)
    assert (world.changes, world.warnings, world.a.link.deadline) == ([size], [], None)
    before, world.b.received = world.a.link.counters.datagrams_out, []
    world.a.send(B, message := write(world.a, random.Random(1).randbytes(6 * size), 0))
    assert world.a.link.counters.datagrams_out - before == 7
    world.run_for(1)
    assert (world.b.received, world.longest) == ([message], size)


@pytest.mark.parametrize(
    ("host", "traffic"),
    [
        ({"datagram_bytes": 1200}, {}),
        ({"route": 0}, {}),
        ({}, {"size": 1000}),
        ({}, {"gap_s": 0.5}),
    ],
    ids=["explicit size", "unknown MTU", "small messages", "rare messages"],
)
def test_other_paths_get_no_larger_probe(host, traffic):
    world = RaisingWorld(**host)
    world.send_for(3, **traffic)
    assert world.longest <= 1200


def test_unvalidated_address_gets_no_larger_probe():
    world = RaisingWorld()
    reply = encode(Pong(world.a.link.new_request(), 1))
    for _ in range(20):
        world.sizes.record(B, 1200, world.a.link._outbox.burst(B, reply)[0])
        world.flush(world.a)
        world.run_for(0.01)
    assert world.datagrams == 0


def test_acknowledged_probe_above_the_kernels_path_mtu_proves_nothing():
    world = RaisingWorld()

    def report_smaller_mtu(datagram, _sender, _to):
        if len(datagram) > 1472:
            world.route = 1472

    world.tap = report_smaller_mtu
    world.send_for(3)
    assert world.changes == [1472]
    world.route = 1372
    world.send_for(0.3)
    assert world.changes == [1472, None]


def test_busy_path_follows_a_growing_mtu():
    world = RaisingWorld(1472)
    world.raise_path()
    world.route = 8972
    world.send_for(3)
    assert world.changes == [1472, None, 8972]


@pytest.mark.parametrize(
    ("limit", "share", "within_s"), [(1472, 1, 0.5), (1472, 0.5, 3), (0, 1, 1.3)]
)
def test_raised_path_that_drops_datagrams_is_lowered_silently(limit, share, within_s):
    world = RaisingWorld()
    world.raise_path()
    world.limit, world.dropped_share = limit, share
    world.send_for(within_s)
    assert world.changes[:2] == [8972, None]
    world.send_for(5)
    assert world.warnings == []


def test_raised_path_can_be_reduced_and_raised_again():
    world = RaisingWorld()
    world.raise_path()
    world.limit = 1072
    world.send_for(3)
    assert world.sizes.limit(B) == 512
    world.limit = 9000
    world.send_for(3)
    assert (world.changes, world.warnings) == ([8972, None, 8972], [512, None])


def test_failed_raise_is_retried_with_backoff():
    world, sizes = RaisingWorld(), []
    world.limit = 1472
    world.tap = lambda datagram, _sender, _to: sizes.append(len(datagram))
    world.send_for(28, gap_s=0.1)
    assert [size for size in sizes if size > 1200] == [8972] * 2 * 4
    assert world.changes == world.warnings == []


def test_distant_path_stays_raised():
    world = RaisingWorld(faults=Faults(delay_s=(0.17, 0.17)))
    world.send_for(10, gap_s=0.1)
    assert world.changes == [8972]


def test_idle_path_makes_room_for_another(monkeypatch):
    monkeypatch.setattr(path_raising, "RAISED_PATHS_MAX", 1)
    world = RaisingWorld()
    world.host(C)
    world.raise_path()
    world.send_for(1, to=C)
    assert list(world.sizes.raised) == [B]
    world.send_for(15, gap_s=0.1, to=C)
    assert list(world.sizes.raised) == [C]


@pytest.mark.rule("count-determines-length")
@pytest.mark.parametrize("overhead", [0, CIPHER_OVERHEAD_BYTES])
def test_bursts_with_the_same_fragment_count_have_the_same_fragments(overhead):
    sizes = PathSizes(1200 - overhead, overhead)
    for size in (*range(1, 6000), *range(6000, 70_000, 37)):
        lengths = {}
        for limit in (512, 1200, 1232, 1452, 1472, 8868, 8972):
            count, length = sizes.burst_layout(size, limit - overhead)
            assert length <= fragments_of(size, limit - overhead)[1]
            assert 0 < size - (count - 1) * length <= length
            assert count == 1 or lengths.setdefault(count, length) == length


@pytest.mark.parametrize(("size", "limits"), [(1500, (1472, 1200)), (10_000, (8972, 8868))])
def test_burst_that_is_repeated_with_another_limit_is_completed(size, limits):
    world, bursts = RaisingWorld(), []
    message = write(world.a, random.Random(1).randbytes(size), 0)
    for limit in limits:
        world.sizes.raised[B] = limit
        bursts.append(world.a.link._outbox.burst(B, encode(message)))
    frames = [bursts[0][-1], *reversed(bursts[1])]
    received = [each.message for frame in frames for each in world.b.link.receive(frame, A, 0)]
    assert received == [message]
