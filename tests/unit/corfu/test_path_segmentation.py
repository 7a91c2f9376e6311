"""Probing of segmented sends."""

import pytest

from corfu.link import path_segmentation
from corfu.messages import Pong
from corfu.runtime.serving import link_settings
from tests.unit.corfu.link_world import A, B, C, Faults, World, write

pytestmark = pytest.mark.rule("segmentation-is-probed")


class SegmentingWorld(World):
    """Host A can segment. Its path loses `lost_segments` of this share of the segmented probes."""

    def __init__(self, lost_share=0.0, lost_segments=2, delay_s=0.001, loss=0.0, size=None):
        super().__init__(1, Faults(delay_s=(delay_s, delay_s), loss=loss))
        self.lost_share, self.lost_segments = lost_share, lost_segments
        self.a = self.host(A, link_settings(A, size))
        self.host(B)
        self.changes, self.rounds = [], 0
        self.prober = self.a.link.paths.segmentation
        self.prober.on_change = lambda _to, is_enabled: self.changes.append(is_enabled)
        self.prober.send_probes = self._send_probes

    def _send_probes(self, to, segments, single):
        self.rounds += 1
        lost = self.lost_segments if self.rng.random() < self.lost_share else 0
        for datagram in (*segments[lost:], single):
            self.transmit(datagram, A, to)

    def flush(self, host):
        super().flush(host)
        if host.link.paths.sizes.large_sent and not host.link.paths.is_scheduled:
            host.link.paths.schedule(self.now)

    def send_for(self, seconds, to=B):
        for _ in range(round(seconds / 0.1)):
            self.a.send(to, write(self.a, bytes(3000), 0))
            self.run_for(0.1)


@pytest.mark.parametrize("lost_segments", [1, 2])
@pytest.mark.parametrize(
    ("options", "within_s"),
    [({}, 0.1), ({"delay_s": 0.1}, 0.7), ({"size": 1200}, 1.1), ({"size": 800}, 1.1)],
)
def test_segmentation_is_suspended_until_the_path_recovers(lost_segments, options, within_s):
    world = SegmentingWorld(1, lost_segments, **options)
    world.send_for(within_s)
    assert world.prober.suspended == {B}
    world.send_for(5)
    world.run_for(60)
    assert (world.changes, world.a.link.deadline) == ([False], None)
    world.lost_share = 0
    world.send_for(8)
    assert (world.changes, world.prober.suspended) == ([False, True], set())


def test_path_that_loses_half_of_the_segmented_sends_is_suspended():
    world = SegmentingWorld(0.5)
    world.send_for(30)
    assert world.changes == [False]


@pytest.mark.parametrize("loss", [0, 0.01, 1])
def test_ordinary_loss_suspends_nothing(loss):
    world = SegmentingWorld(loss=loss)
    world.send_for(30)
    assert world.changes == []
    assert 20 <= world.rounds <= 35


def test_loopback_and_unvalidated_addresses_get_no_probes():
    world = SegmentingWorld()
    world.host(local := B._replace(host="127.0.0.1"))
    world.send_for(1, to=local)
    for _ in range(10):
        world.a.link.send(B, Pong(world.a.link.new_request(), 1), world.now)
    world.flush(world.a)
    assert world.a.link.paths.is_scheduled
    world.run_for(3)
    assert world.rounds == 0


def test_oldest_path_is_forgotten_and_resumed(monkeypatch):
    monkeypatch.setattr(path_segmentation, "PATHS_MAX", 1)
    world = SegmentingWorld(1)
    world.host(C)
    world.send_for(0.1)
    world.send_for(1, to=C)
    assert (world.changes, world.prober.suspended) == ([False, True, False], {C})
