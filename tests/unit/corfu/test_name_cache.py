"""The DNS cache: what host names resolve to, and when they are looked up again."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator

import pytest

from corfu.messages import Message, Ping, Pong
from corfu.ports import UnansweredError
from corfu.runtime.driver import Driver
from corfu.runtime.name_cache import NEGATIVE_TTL_S, SILENT_S, TTL_S, NameCache
from corfu.tools.lab.sim.machine.loop import VirtualLoop
from corfu.types import Address, UnitId
from tests.unit.corfu.fake_datagrams import PEER, FakeDatagrams, new_link

NAME = Address("unit-1.example", 9710)
ONE, TWO = Address("10.0.0.1", 9710), Address("10.0.0.2", 9710)


def found(names: NameCache, now: float, *addresses: Address) -> Address | None:
    """Complete a lookup of the name at `now`, which must be due."""
    assert names.resolve(NAME) is None or now > 0
    assert names.claim_lookup(NAME, now)
    assert not names.claim_lookup(NAME, now), "one look-up at a time"
    names.record_lookup(NAME, addresses)
    return names.resolve(NAME)


def test_numeric_address_is_never_looked_up() -> None:
    names = NameCache()
    for _ in range(2):
        assert names.resolve(ONE) is ONE
        assert not names.claim_lookup(ONE, 0.0)


@pytest.mark.rule("names-expire")
def test_name_is_looked_up_again_although_its_address_responds() -> None:
    names = NameCache()
    assert found(names, 0.0, ONE) == ONE
    names.record_send(ONE, 0.0)
    names.record_response(ONE)
    assert not names.claim_lookup(NAME, TTL_S - 0.1)
    assert found(names, TTL_S, TWO) == TWO


def test_name_is_looked_up_sooner_if_its_address_is_silent() -> None:
    names = NameCache()
    assert found(names, 0.0, ONE) == ONE
    names.record_send(ONE, 1.0)
    assert not names.claim_lookup(NAME, 1.0 + SILENT_S / 2)
    assert found(names, 1.0 + SILENT_S, TWO) == TWO


def test_failed_lookup_is_retried_soon_and_keeps_the_previous_address() -> None:
    names = NameCache()
    assert found(names, 0.0) is None
    assert found(names, NEGATIVE_TTL_S, ONE) == ONE
    assert found(names, NEGATIVE_TTL_S + TTL_S) == ONE


def test_name_of_several_hosts_rotates_when_one_is_silent() -> None:
    names = NameCache()
    assert found(names, 0.0, ONE, TWO) == ONE
    assert found(names, TTL_S, TWO, ONE) == ONE, "an unused address is not silent"
    names.record_send(ONE, TTL_S)
    assert found(names, 2 * TTL_S, ONE, TWO) == TWO
    names.record_send(TWO, 2 * TTL_S)
    assert found(names, 3 * TTL_S, ONE, TWO) == ONE


class Named:
    """A driver that sends to a host name, which the test resolves."""

    def __init__(self) -> None:
        self.loop = VirtualLoop()
        self.looked_up: list[Address] = []
        self.places: tuple[Address, ...] = ()
        self.datagrams = FakeDatagrams()
        self.driver = Driver(
            core=None,
            link=new_link(1),
            datagrams=self.datagrams,
            worker=None,
            loop=self.loop,
            resolver=self._look_up,
        )
        self.driver.start()

    def _look_up(self, to: Address, found: Callable[[tuple[Address, ...]], None]) -> None:
        self.looked_up.append(to)
        self.loop.call_later(0.05, lambda: found(self.places))


@pytest.fixture
def named() -> Iterator[Named]:
    made = Named()
    yield made
    made.loop.finish()


def test_request_to_a_name_waits_for_the_lookup_and_accepts_the_numeric_sender(
    named: Named,
) -> None:
    named.places = (PEER,)
    ping = Ping(named.driver.new_request(), UnitId(7))

    async def ask() -> Message:
        asked = named.loop.create_task(named.driver.ask(NAME, ping, 5.0))
        await asyncio.sleep(0.1)
        assert named.datagrams.sent == [ping]
        named.datagrams.deliver(Pong(ping.request, UnitId(7)))
        return await asked

    assert named.loop.run(ask()) == Pong(ping.request, UnitId(7))
    assert named.looked_up == [NAME]


def test_request_to_an_unknown_name_ends_in_time_and_says_so(named: Named) -> None:
    ping = Ping(named.driver.new_request(), UnitId(7))
    with pytest.raises(UnansweredError, match=r"unit-1\.example"):
        named.loop.run(named.driver.ask(NAME, ping, 2.0))
    assert named.loop.now == pytest.approx(2.0, abs=0.01)
    assert len(named.looked_up) > 1
