"""Tests of keepalives, which keep firewalls open for every server that may reply to a client."""

from __future__ import annotations

import itertools

import pytest

from corfu.client.cluster import NEW_CLIENT_S
from corfu.cluster.layout import Segment
from corfu.link.control import FRAGMENT_PROBE
from corfu.link.keepalive import KEEPALIVE_RETRY_S, KEEPALIVE_S, Keepalives
from corfu.types import Address, Offset, UnitId
from tests.unit.corfu.client_world import REPLICAS, FakeCluster, address_of, make_layout, run
from tests.unit.corfu.link_world import A, B, C, World

KIND_AT = 3
"""The position of the kind byte in a frame."""

CONNTRACK_TIMEOUT_S = 30.0
"""Linux drops an unanswered UDP flow after this time."""


def record_keepalives(world: World) -> dict[Address, list[float]]:
    """Return a dict that collects the times of A's keepalives, by destination."""
    times: dict[Address, list[float]] = {}

    def tap(datagram: bytes, sender: Address, to: Address) -> None:
        if sender == A and datagram[KIND_AT] == FRAGMENT_PROBE:
            times.setdefault(to, []).append(world.now)

    world.tap = tap
    return times


@pytest.mark.rule("greet-through-firewalls")
def test_keepalives_are_sent_immediately_and_before_each_firewall_timeout() -> None:
    world = World(1)
    a, _, _ = world.host(A), world.host(B), world.host(C)
    times = record_keepalives(world)
    a.link.keep_alive((B, C), world.now)
    world.flush(a)
    assert set(times) == {B, C}
    world.run_for(100.0)
    for at in times.values():
        assert max(after - before for before, after in itertools.pairwise(at)) < CONNTRACK_TIMEOUT_S
        # An idle client sends no extra keepalives, and wakes up once for all destinations.
        assert len(at) == 1 + int(100 / KEEPALIVE_S)
    assert times[B] == times[C]
    assert world.longest < 200


def test_unanswered_keepalive_is_retried_with_backoff() -> None:
    world = World(2)
    a = world.host(A)
    times = record_keepalives(world)
    a.link.keep_alive((B,), world.now)
    world.flush(a)
    world.run_for(KEEPALIVE_RETRY_S * 1.5)
    assert times[B] == [0.0, KEEPALIVE_RETRY_S]
    world.run_for(100.0)
    assert len(times[B]) < 14
    # Once the server is back, it gets keepalives at the normal interval.
    world.host(B)
    world.run_for(KEEPALIVE_S + 1)
    times.clear()
    world.run_for(4 * KEEPALIVE_S)
    assert len(times[B]) == 4


def test_timeouts_renew_keepalives_with_backoff() -> None:
    keepalives = Keepalives()
    keepalives.set_targets((B,), 0.0)
    for start in (0, 15):
        sent = []
        for now in (start + step / 8 for step in range(64)):
            keepalives.on_timeout(now)
            if keepalives.take_due(now):
                sent.append(now - start)
                keepalives.on_ack(B, 1, now, has_route=False)
        assert sent == [0, 0.25, 0.75, 1.75, 3.75, 5.75, 7.75]


def test_removed_target_gets_no_more_keepalives() -> None:
    world = World(3)
    a, _, _ = world.host(A), world.host(B), world.host(C)
    a.link.keep_alive((B,), world.now)
    world.run_for(1.0)
    times = record_keepalives(world)
    a.link.keep_alive((C,), world.now)
    world.run_for(2 * KEEPALIVE_S + 1)
    assert set(times) == {C}
    a.link.keep_alive((), world.now)
    assert a.link.deadline is None


@pytest.mark.rule("greet-through-firewalls")
@pytest.mark.parametrize("appends", [False, True])
def test_client_adds_keepalives_to_replicas_and_heads_soon_or_at_its_first_append(appends):
    chains = ((UnitId(1), UnitId(2), UnitId(3)), (UnitId(4),))
    layout = make_layout(segments=(Segment(Offset(0), None, chains),))
    leader = next(each.address for each in layout.replicas if each.id == layout.leader.replica)

    async def scenario(cluster, log):
        assert set(cluster.greeted) == {leader, *map(address_of, (3, 4))}
        started = cluster.now()
        await (log.append(b"x") if appends else cluster.sleep(1.1 * NEW_CLIENT_S))
        assert (cluster.now() - started < NEW_CLIENT_S) == appends
        assert set(cluster.greeted) == {*REPLICAS, *map(address_of, (1, 3, 4))}

    run(scenario, FakeCluster(layout))
