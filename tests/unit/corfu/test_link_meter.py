"""A server's measurement of its links."""

import itertools

import pytest
from msgspec.structs import replace

from corfu.core.link_meter import PEERS_MAX, PINGS_MAX, LinkMeter
from corfu.core.timers import Timers
from corfu.messages import NO_FAULTS, LinksMeasured, MeasureLinks, Pong
from corfu.types import Address, RequestId

OWN = bytes(16)
LEADER, FIRST, SECOND = (Address(f"10.0.0.{number}", 1) for number in (1, 2, 3))
REQUEST = MeasureLinks(RequestId(OWN, 0), OWN, (FIRST, SECOND), 2, NO_FAULTS)


def new_meter():
    timers = Timers()
    numbers = itertools.count(1)
    return LinkMeter(1, OWN, lambda: RequestId(OWN, next(numbers)), timers), timers


def test_reply_lists_the_answered_pings_and_is_repeated_without_new_ones():
    meter, timers = new_meter()
    pings = meter.measure(REQUEST, LEADER, 0) + timers.run_due(timers.deadline)
    assert [each.to for each in pings] == [FIRST, SECOND] * 2
    assert meter.measure(REQUEST, LEADER, 0.1) == []
    for each in pings[1:] * 2:
        assert meter.on_pong(Pong(each.message.request, 2)) == []
    (reply,) = timers.run_due(timers.deadline)
    assert (reply.to, reply.message) == (LEADER, LinksMeasured(REQUEST.request, (0b10, 0b11)))
    assert meter.measure(REQUEST, LEADER, 1) == [reply]
    assert timers.deadline is None


@pytest.mark.parametrize(
    "change",
    [
        {"incarnation": b"x" * 16},
        {"pings": PINGS_MAX + 1},
        {"peers": (FIRST,) * (PEERS_MAX + 1)},
        {"peers": (Address("unit.invalid", 1),)},
    ],
)
def test_invalid_request_sends_nothing(change):
    meter, timers = new_meter()
    assert meter.measure(replace(REQUEST, **change), LEADER, 0) == []
    assert timers.deadline is None
