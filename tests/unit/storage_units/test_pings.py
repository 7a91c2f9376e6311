"""Pings between neighbouring units of a chain, and reports of silent successors."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from corfu.core.effects import Send
from corfu.messages import Ping, Pong, SilentUnit
from corfu.types import Address, RequestId, UnitId
from tests.unit.storage_units import unit_bench
from tests.unit.storage_units.unit_bench import LEADER, OTHER, Bench, layout, unit_value, write

SETTINGS = replace(unit_bench.SETTINGS, ping_interval_s=0.25)


def test_successor_is_pinged_and_its_silence_reported() -> None:
    bench = Bench.serving(1, layout(1, [1, 2]), SETTINGS)
    second = unit_value(2).address
    (ping,) = bench.unit.tick(0.0)
    assert isinstance(ping, Send)
    assert isinstance(ping.message, Ping)
    assert ping.to == second
    bench.now = 0.4
    bench.give(Pong(ping.message.request, UnitId(2)), second)
    bench.now = 0.8
    assert bench.probed().silent == ()
    # A paused process has sent no pings, so elapsed time alone is not silence.
    bench.now = 2.0
    assert bench.probed().silent == ()
    for _ in range(8):
        bench.unit.tick(bench.now)
        bench.now += 0.05
    bench.now = 2.4
    (silent,) = bench.probed().silent
    assert silent == SilentUnit(UnitId(2), pytest.approx(1850, abs=1))
    # A reply from another address is ignored.
    bench.give(Pong(ping.message.request, UnitId(2)), Address("10.0.0.9", 1))
    assert bench.probed().silent


def pings(bench: Bench, until: float, *, answered: bool = True) -> list[float]:
    """Probe four times a second, like a leader. Return the times of pings to the successor."""
    second, found = unit_value(2).address, []
    while bench.now < until:
        bench.now = round(bench.now + 0.05, 3)
        probed_now = round(bench.now * 20) % 5 == 0
        sends = bench.run(bench.unit.tick(bench.now))
        sends += bench.give(bench.probe_message(), LEADER) if probed_now else []
        for send in sends:
            if isinstance(send.message, Ping):
                found.append(bench.now)
                if answered:
                    bench.give(Pong(send.message.request, UnitId(2)), second)
    return found


def test_successor_is_pinged_less_often_while_idle() -> None:
    bench = Bench.serving(1, layout(1, [1, 2]), SETTINGS)
    assert len(pings(bench, 3.0)) >= 12
    for _ in range(4):
        bench.maintain()
    assert len(pings(bench, 6.0)) <= 7
    bench.give(write(0, 1))
    bench.maintain()
    assert len(pings(bench, 9.0)) >= 12


def test_lost_pings_are_retried_and_only_many_losses_count_as_silence() -> None:
    bench = Bench.serving(1, layout(1, [1, 2]), SETTINGS)
    for _ in range(4):
        bench.maintain()
    assert len(pings(bench, 3.0)) == 1
    while not (asked := pings(bench, bench.now + 0.05, answered=False)):
        pass
    asked += pings(bench, asked[0] + 0.3, answered=False)
    assert asked == pytest.approx([asked[0] + 0.05 * number for number in range(7)])
    assert bench.probed().silent == ()
    asked += pings(bench, asked[0] + 0.5, answered=False)
    (silent,) = bench.probed().silent
    # The idle period before the first lost ping does not count as silence.
    assert silent.silent_ms == pytest.approx(1000 * (bench.now - asked[0] + 0.25), abs=1)


def test_normal_ping_rate_resumes_once_an_entry_is_stored() -> None:
    bench = Bench.serving(1, layout(1, [1, 2]), SETTINGS)
    for _ in range(4):
        bench.maintain()
    pinged = pings(bench, 3.0)[-1]
    bench.give(write(0, 1))
    bench.commit()
    assert bench.unit.deadline == pytest.approx(pinged + 0.25)


def test_ping_is_answered() -> None:
    bench = Bench.serving(1, layout(1, [1]))
    asked = RequestId(OTHER, 1)
    assert bench.reply(Ping(asked, UnitId(9))) == Pong(asked, UnitId(1))
