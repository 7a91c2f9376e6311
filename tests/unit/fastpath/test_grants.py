"""The leader's token handler gives the same replies with and without the fast path."""

from __future__ import annotations

import random
from types import ModuleType

from hypothesis import given
from hypothesis import strategies as st

from corfu.config import TOKENS_PER_REQUEST_MAX
from corfu.formats.schema import INTEGER_MAX
from corfu.messages import GetTail, GetToken
from corfu.sequencer.handlers import grants as fallback
from corfu.sequencer.handlers.tokens import TokenHandler
from corfu.sequencer.settings import SequencerSettings
from corfu.sequencer.units.planner import NO_OUTAGE, Outage
from corfu.types import Epoch, Incarnation, Offset, RequestId
from tests.unit.fastpath.leader_pair import EPOCH, SENDER
from tests.unit.sequencer.fast_path_front import FastPathFront, as_bytes

SETTINGS = SequencerSettings(
    window_offsets_min=8, answers_max=3, clients_max=2, waiting_max=3, waiting_s=1.0
)

SMALL = st.integers(0, 6)
ANY = SMALL | st.integers(0, INTEGER_MAX)

REQUESTS = st.builds(
    GetToken,
    request=st.builds(
        RequestId, st.sampled_from([Incarnation(bytes([n]) * 16) for n in range(3)]), SMALL | ANY
    ),
    epoch=st.sampled_from([EPOCH] * 9 + [Epoch(2)]),
    count=st.sampled_from([1] * 9 + [0, 2, 6, TOKENS_PER_REQUEST_MAX, TOKENS_PER_REQUEST_MAX + 1]),
    oldest=SMALL | ANY,
    write_p99_us=ANY,
    tokens_lost=ANY,
    tokens_used=ANY,
)
RESERVES = st.sampled_from(["reserve fails", "reserve succeeds", "reserve succeeds"])
OUTAGES = st.sampled_from([NO_OUTAGE, Outage(frozenset({1}), 3), Outage(frozenset({0, 1}), 2)])


class Leader:
    """A token handler and its state."""

    def __init__(self, implementation: ModuleType, window_end: int) -> None:
        self.reports, self.times = implementation.WriteReports(), implementation.GrantTimes()
        self.grants = implementation.Grants(
            EPOCH, Offset(0), Offset(window_end), SETTINGS, self.reports, self.times
        )
        self.handler = TokenHandler(self.grants, SETTINGS)

    def state(self, requests: list[RequestId], now: float) -> object:
        """Return all observable state. Looking up a grant counts as a use of its client."""
        granted = self.grants
        return (
            (
                granted.next,
                granted.window_end,
                granted.reserving,
                granted.window_min,
                granted.window(now),
            ),
            self.handler.waiting(),
            (self.reports.p99_us(now), self.reports.lost_permille(), self.times.samples(now)),
            [(granted.is_forgotten(each), granted.cached_grant(each)) for each in requests],
        )


@given(
    steps=st.lists(
        st.tuples(
            REQUESTS | REQUESTS | REQUESTS | RESERVES | OUTAGES,
            st.sampled_from([0.0, 0.001, 0.03, 0.2, 1.1, 11.0]),
        ),
        min_size=20,
        max_size=60,
    ),
    window_end=st.integers(0, 99),
)
def test_answers_and_state_are_the_same_in_both(
    fast_path: ModuleType, steps: list[tuple[GetToken | str | Outage, float]], window_end: int
) -> None:
    one, other = Leader(fallback, window_end), Leader(fast_path, window_end)
    front, now = FastPathFront(fast_path), 0.0
    until: Offset | None = None
    for step, passed in steps:
        now += passed
        if isinstance(step, Outage):
            one.handler.outage = other.handler.outage = step
            continue
        if isinstance(step, str):
            applied = until if step == "reserve succeeds" else None
            until = None
            assert one.handler.reserved(applied, now) == other.handler.reserved(applied, now)
            continue
        answers = one.handler.handle(step, SENDER, now, paused=False)
        wanted = one.handler.reserve(now)
        data = front.answer(other.handler.active_handler(), step, SENDER, now)
        if data:
            assert ([data], None) == ([as_bytes(each.message) for each in answers], wanted)
        else:
            assert other.handler.handle(step, SENDER, now, paused=False) == answers
            assert other.handler.reserve(now) == wanted
        until = wanted or until
    requests = [step.request for step, _ in steps if isinstance(step, GetToken)]
    assert one.state(requests, now) == other.state(requests, now)


def get(sequence: int, count: int = 1) -> GetToken:
    return GetToken(RequestId(Incarnation(bytes(16)), sequence), EPOCH, count, 0, 0, 0, 0)


def test_python_handler_sees_only_what_the_fast_path_declines(fast_path: ModuleType) -> None:
    handler, front = Leader(fast_path, 40).handler, FastPathFront(fast_path)
    for sequence in range(30):
        front.ask(handler, get(sequence), SENDER, 0.0)
    assert (handler.next, front.plain) == (30, 30)
    # Only half a window is left now, so Python gets the request and reserves more.
    front.ask(handler, get(36, 6), SENDER, 0.0)
    assert (handler.next, front.plain, handler.reserve(0.0)) == (36, 30, 44)
    front.ask(handler, get(37), SENDER, 0.0)
    assert (handler.next, front.plain) == (37, 31)
    front.ask(handler, get(38, 9), SENDER, 0.0)
    front.ask(handler, get(39), SENDER, 0.0)
    # Requests are served in arrival order.
    assert (handler.next, front.plain, len(handler.waiting())) == (37, 31, 2)


def test_messages_other_than_token_requests_are_declined(
    fast_path: ModuleType,
) -> None:
    handler, front = Leader(fast_path, 40).handler, FastPathFront(fast_path)
    tail = GetTail(get(1).request, linearizable=False)
    assert front.answer(handler.active_handler(), tail, SENDER, 0.0) == b""


@given(seed=st.integers(0, 99), spread=st.sampled_from([0.001, 0.02, 3.0]))
def test_grant_times_are_the_same_in_both(fast_path: ModuleType, seed: int, spread: float) -> None:
    rng = random.Random(seed)
    one, other = fallback.GrantTimes(), fast_path.GrantTimes()
    now, tail = 0.0, 0
    for _ in range(2000):
        now += rng.expovariate(1 / spread)
        tail += rng.randrange(3)
        closed = Offset(tail - rng.randrange(1000))
        for times in (one, other):
            times.record(Offset(tail), now)
            if tail % 700 == 0 and closed > 0:
                times.forget_below(closed)
    assert one.samples(now) == other.samples(now)
