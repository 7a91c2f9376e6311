"""Probe scheduling, and what counts as a reply or as a miss."""

from __future__ import annotations

import itertools

import pytest
from msgspec.structs import replace

from corfu.core.effects import Send
from corfu.messages import Probe
from corfu.sequencer.events import PendingEffects
from corfu.sequencer.state.model import first_state
from corfu.sequencer.units.tracker import Prober, UnitLocator, UnitTracker
from corfu.types import Address, ReplicaId, RequestId, UnitId
from tests.unit.sequencer.replica_bench import SETTINGS, bootstrap, incarnation, probed

STATE = first_state(bootstrap().layout())
ONE, TWO = STATE.active.units


class Bench:
    """Probes the two units of the layout, on a clock that the test controls."""

    def __init__(self) -> None:
        self.views = UnitTracker(dead_s=1.0, dead_s_max=5.0, grace_s=30.0)
        self.outbox = PendingEffects()
        self.every = 1
        self.state = STATE
        self.places: set[Address] = set()
        numbers = itertools.count(1)
        self.probing = Prober(
            SETTINGS,
            self.views,
            UnitLocator(),
            self.outbox,
            lambda: RequestId(incarnation(9), next(numbers)),
            0.0,
        )

    def tick(self, now: float) -> list[Probe]:
        """Return what is sent at that time."""
        self.probing.tick(self.state, now, every=self.every)
        sends = [effect for effect in self.outbox.drain() if isinstance(effect, Send)]
        self.places.update(send.to for send in sends)
        return [send.message for send in sends if isinstance(send.message, Probe)]

    @property
    def deadline(self) -> float:
        return self.probing.deadline(every=self.every)

    def answer(self, probes: list[Probe], now: float) -> None:
        for probe in probes:
            self.probing.handle_reply(probed(probe), now)

    def asked(self, until: float) -> list[tuple[float, Probe]]:
        """Let time pass from deadline to deadline; returns what was sent when."""
        found = []
        while (now := self.deadline) <= until:
            found += [(now, probe) for probe in self.tick(now)]
        return found


def test_unit_that_is_listed_elsewhere_while_it_is_silent_is_asked_there() -> None:
    bench = Bench()
    bench.asked(1.0)
    moved = replace(ONE, address=Address("10.0.2.99", 9800))
    bench.state = replace(STATE, active=replace(STATE.active, units=(moved, TWO)))
    bench.asked(2.0)
    bench.places.clear()
    bench.asked(3.0)
    assert bench.places == {moved.address, TWO.address}


def test_units_that_answer_are_all_asked_once_in_each_interval() -> None:
    bench = Bench()
    for number in range(4):
        now = bench.deadline
        assert now == pytest.approx(number * SETTINGS.probe_s)
        probes = bench.tick(now)
        assert [probe.unit for probe in probes] == [ONE.id, TWO.id]
        bench.answer(probes, now + 0.001)
        assert bench.probing.probe_overdue_since is None


def test_round_begins_a_little_earlier_where_the_replica_is_awake_but_not_much() -> None:
    bench = Bench()
    bench.answer(bench.tick(0.0), 0.001)
    assert not bench.tick(0.7 * SETTINGS.probe_s)
    assert len(bench.tick(0.9 * SETTINGS.probe_s)) == 2


def test_silent_unit_is_asked_again_and_again_and_missed_after_each_budget() -> None:
    bench = Bench()
    sent: list[tuple[float, Probe]] = []
    while (now := bench.deadline) < 0.75:
        for probe in bench.tick(now):
            if probe.unit == TWO.id:
                sent.append((now, probe))
            else:
                bench.answer([probe], now)
        assert bench.views.has_suspects == (now >= SETTINGS.probe_budget_s)
    assert [at for at, _ in sent] == pytest.approx([0, 0.05, 0.1, 0.2, 0.4, 0.45, 0.5, 0.6])
    # This identifies which transmission was answered, and its latency.
    assert len({probe.request for _, probe in sent}) == len(sent)
    bench.answer([sent[-1][1]], 0.76)
    assert not bench.views.has_suspects


def test_units_are_asked_seldom_while_that_is_enough_and_at_once_when_it_is_not() -> None:
    bench = Bench()
    bench.answer(bench.tick(0.0), 0.0)
    bench.every = 6
    assert bench.deadline == pytest.approx(6 * SETTINGS.probe_s)
    assert not bench.tick(4 * SETTINGS.probe_s)
    bench.every = 1
    now = 5 * SETTINGS.probe_s
    assert bench.deadline < now
    assert len(bench.tick(now)) == 2
    # A unit that the leader already misses expires here at the same time.
    assert bench.probing.probe_overdue_since == pytest.approx(now - SETTINGS.heartbeat_s)
    assert bench.deadline == pytest.approx(now + SETTINGS.heartbeat_s)


def test_answer_that_comes_after_its_time_proves_life_when_it_was_asked_for() -> None:
    bench = Bench()
    late = bench.tick(0.0)
    bench.asked(SETTINGS.probe_budget_s + 0.01)
    assert bench.views.has_suspects
    bench.answer(late, 0.42)
    assert not bench.views.has_suspects
    assert bench.views.silent_s(ONE, 0.42) == pytest.approx(0.42)


def test_units_that_answer_late_are_waited_for_longer() -> None:
    bench = Bench()
    late = bench.tick(0.0)
    bench.asked(1.5)
    bench.answer(late[:1], 1.5)
    # A single late unit may have a fault of its own.
    assert bench.views.dead_timeout_s(1.5) == 1.0
    bench.answer(late[1:], 1.6)
    assert bench.views.dead_timeout_s(1.6) == pytest.approx(2 * 1.5)
    assert bench.views.dead_timeout_s(1.6 + 60) == 1.0


def test_units_of_silent_hosts_are_waited_for_longer_where_units_answer_slowly() -> None:
    views = UnitTracker(dead_s=1.0, host_dead_s=0.5, dead_s_max=5.0, grace_s=30.0)
    views.record_latency(ONE.id, 0.12)
    # A single slow unit may have a fault of its own, and extends only its own timeout.
    assert views.host_down_timeout_s(0.0, TWO.id) == 0.5
    assert views.host_down_timeout_s(0.0, ONE.id) == pytest.approx(6 * 0.12)
    views.record_latency(TWO.id, 0.4)
    assert views.host_down_timeout_s(0.0, ONE.id) == pytest.approx(6 * 0.12)
    assert views.host_down_timeout_s(0.0, TWO.id) == 1.0
    for _ in range(30):
        views.record_latency(ONE.id, 0.001)
        views.record_latency(TWO.id, 0.001)
    assert views.host_down_timeout_s(0.0, TWO.id) == 0.5


def test_probe_of_a_unit_that_answers_quickly_is_missed_sooner() -> None:
    bench = Bench()
    bench.views = UnitTracker(dead_s=1.0, host_dead_s=0.5, grace_s=30.0)
    bench.probing._tracker = bench.views
    bench.answer(bench.tick(0.0), 0.001)
    asked_at = bench.deadline
    bench.asked(asked_at + 0.19)
    assert not bench.views.has_suspects
    bench.asked(asked_at + 0.21)
    assert bench.views.has_suspects


@pytest.mark.rule("silent-host-sooner")
def test_unit_is_left_out_sooner_if_its_whole_host_is_silent() -> None:
    views = UnitTracker(dead_s=1.0, host_dead_s=0.5, grace_s=30.0)
    other = UnitTracker(dead_s=1.0, host_dead_s=0.5, grace_s=30.0)
    answer = probed(Probe(RequestId(incarnation(9), 1), ONE.id, ONE.incarnation, 0, 0, 0))
    for each in (views, other):
        each.retain((ONE,), 0.0)
        each.record_reply(answer, 0.0, 0.0)
        each.record_miss(ONE, 0.1)
        each.record_miss(ONE, 0.1)

    def dead(now: float, *, host_down: bool) -> bool:
        views.record_remote_views(ReplicaId(2), other.local_views(now), now)
        return views.is_dead(ONE, now, STATE.replicas, ReplicaId(1), host_down=host_down)

    assert not dead(0.49, host_down=True)
    assert dead(0.51, host_down=True)
    # A process may be restarted there.
    assert not dead(0.99, host_down=False)
    assert dead(1.01, host_down=False)


def test_unit_that_was_left_out_and_answers_was_merely_late() -> None:
    bench = Bench()
    late = bench.tick(0.0)
    bench.asked(1.0)
    bench.state = replace(STATE, active=replace(STATE.active, units=()))
    bench.asked(2.0)
    bench.answer(late, 9.0)
    assert bench.views.dead_timeout_s(9.0) == 5.0
    assert bench.views.last_reply(ONE) is None


def test_answer_of_another_incarnation_is_none() -> None:
    bench = Bench()
    (one, _) = bench.tick(0.0)
    bench.probing.handle_reply(replace(probed(one), incarnation=incarnation(77)), 0.001)
    assert bench.probing.probe_overdue_since == 0.0


def test_unit_that_is_known_no_more_is_asked_no_more() -> None:
    bench = Bench()
    bench.tick(0.0)
    left = replace(STATE.active, units=(ONE,))
    bench.probing.tick(replace(STATE, active=left), SETTINGS.probe_s, every=1)
    bench.outbox.drain()
    assert {probe.unit for _, probe in bench.asked(0.3)} <= {ONE.id}
    assert UnitId(2) not in {view.unit for view in bench.views.local_views(0.3)}
