"""A unit's registration counts only once it replies at the address that it claims."""

from __future__ import annotations

import itertools

import pytest
from msgspec.structs import replace

from corfu.cluster.layout import Unit
from corfu.core.effects import Send
from corfu.messages import Probe
from corfu.sequencer.events import PendingEffects
from corfu.sequencer.state.model import first_state
from corfu.sequencer.units.tracker import (
    PENDING_REGISTRATIONS_MAX,
    REGISTRATION_TIMEOUT_S,
    RegistrationProber,
)
from corfu.types import Address, RequestId, UnitId
from tests.unit.sequencer.replica_bench import bootstrap, incarnation, probed

STATE = first_state(bootstrap().layout())
ELSEWHERE = Address("10.0.9.9", 9)


def unit(number: int) -> Unit:
    return Unit(UnitId(number), incarnation(number), Address(f"10.0.2.{number % 250}", 9800))


class Bench:
    def __init__(self) -> None:
        self.outbox = PendingEffects()
        numbers = itertools.count(1)
        self.newcomers = RegistrationProber(
            self.outbox, lambda: RequestId(incarnation(9), next(numbers))
        )

    def register(self, number: int, now: float) -> list[Probe]:
        """Return what is sent when this unit registers."""
        self.newcomers.probe(unit(number), STATE, now)
        sends = [effect for effect in self.outbox.drain() if isinstance(effect, Send)]
        assert all(send.to == unit(number).address for send in sends)
        return [send.message for send in sends if isinstance(send.message, Probe)]


@pytest.mark.rule("address-probed-first")
def test_unit_that_replies_at_its_claimed_address_counts_once() -> None:
    bench = Bench()
    (probe,) = bench.register(8, 0.0)
    assert bench.newcomers.handle_reply(probed(probe), ELSEWHERE) is None
    assert bench.newcomers.handle_reply(probed(probe), unit(8).address) == unit(8)
    assert bench.newcomers.handle_reply(probed(probe), unit(8).address) is None


def test_unit_that_is_known_by_a_name_counts_once_it_answers() -> None:
    bench = Bench()
    named = replace(unit(8), address=Address("unit-8.example", 9800))
    bench.newcomers.probe(named, STATE, 0.0)
    (send,) = bench.outbox.drain()
    assert isinstance(send, Send)
    assert isinstance(send.message, Probe)
    assert bench.newcomers.handle_reply(probed(send.message), ELSEWHERE) == named


def test_another_unit_at_that_address_does_not_count() -> None:
    bench = Bench()
    (probe,) = bench.register(8, 0.0)
    other = replace(probe, unit=UnitId(7), incarnation=incarnation(7))
    assert bench.newcomers.handle_reply(probed(other), unit(8).address) is None


@pytest.mark.rule("address-probed-first")
def test_forged_registrations_cause_few_probes() -> None:
    bench = Bench()
    seconds = 10
    sent = [bench.register(number, at) for at in range(seconds) for number in range(100, 400)]
    assert (
        0
        < sum(map(len, sent))
        <= PENDING_REGISTRATIONS_MAX * (1 + seconds / REGISTRATION_TIMEOUT_S)
    )
    # Repeated registrations of one unit cause no further probes.
    again = [bench.register(8, seconds + 3 + n / 100) for n in range(100)]
    assert sum(map(len, again)) == 1
