"""The history of the tail, from which a follower learns where to start."""

import random
from bisect import bisect_right

import pytest

from corfu.messages import GetToken
from corfu.sequencer.handlers import grants as fallback
from corfu.sequencer.handlers.tail_history import HISTORY_SAMPLES_MAX
from corfu.sequencer.handlers.tokens import TokenHandler
from corfu.sequencer.settings import SequencerSettings
from corfu.types import Address, RequestId

CLIENT = Address("127.0.0.1", 9)


def new_grants(implementation, window_end):
    times, reports = implementation.GrantTimes(), implementation.WriteReports()
    return implementation.Grants(1, 0, window_end, SequencerSettings(), reports, times), times


def history_of(implementation, moments):
    grants, times = new_grants(implementation, len(moments))
    for number, now in enumerate(moments):
        if number % 10:
            grants.grant(RequestId(bytes(16), number), 1, None, CLIENT, now)
        else:
            grants.skip(1, now)
    return times.past_tails()


@pytest.mark.rule("follow-starts-at-call")
@pytest.mark.parametrize("gaps", [[1e-5], [0, 1e-4, 0.01], [1e-4] * 50 + [30]])
def test_history_is_never_above_the_tail_and_lags_by_an_eighth_of_the_age(implementation, gaps):
    rng, moments = random.Random(3), [0.0]
    for _ in range(10_000):
        moments.append(moments[-1] + rng.choice(gaps) * rng.random())
    samples = history_of(implementation, moments)
    assert len(samples) <= HISTORY_SAMPLES_MAX
    assert samples == history_of(fallback, moments)
    for moment in moments[::37] + moments[-100:]:
        found = max(tail for at, tail in samples if at <= moment)
        earliest = moment - (moments[-1] - moment) / 8
        assert bisect_right(moments, earliest) <= found <= bisect_right(moments, moment)


@pytest.mark.rule("follow-starts-at-call")
def test_grant_after_a_reservation_is_not_dated_before_its_request(implementation):
    grants, times = new_grants(implementation, 0)
    handler = TokenHandler(grants, SequencerSettings())
    until = handler.reserve(1.0)
    request = GetToken(RequestId(bytes(16), 1), 1, 1, 0, 0, 0, 0)
    assert handler.handle(request, CLIENT, 1.25, paused=False) == []
    assert len(handler.reserved(until, 1.0)) == 1
    assert times.past_tails() == [(pytest.approx(1.25), 1)]
