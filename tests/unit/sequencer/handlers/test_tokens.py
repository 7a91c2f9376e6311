"""Token grants: each offset once, one reply per request, and only from the applied window."""

from __future__ import annotations

from collections.abc import Callable
from types import ModuleType

import pytest
from msgspec.structs import astuple

from corfu.config import TOKENS_PER_REQUEST_MAX, WINDOW_OFFSETS_MAX
from corfu.messages import GetToken, GetTokenIf, Grant, Rejected, Rejection
from corfu.sequencer.handlers.grants import MedianWriteLatency
from corfu.sequencer.handlers.tokens import TokenHandler, TokenReply
from corfu.sequencer.settings import SequencerSettings
from corfu.sequencer.units.planner import NO_OUTAGE, Outage
from corfu.types import Address, Epoch, Offset, RequestId, UnitId
from tests.unit.sequencer.replica_bench import incarnation

CLIENT = Address("10.9.9.9", 1)
SETTINGS = SequencerSettings(window_offsets_min=8, answers_max=4, clients_max=2, waiting_max=3)


MakeHandler = Callable[..., TokenHandler]


@pytest.fixture
def handler(implementation: ModuleType) -> MakeHandler:
    def make(window_end: int = 100) -> TokenHandler:
        reports, times = implementation.WriteReports(), implementation.GrantTimes()
        grants = implementation.Grants(
            Epoch(3), Offset(10), Offset(window_end), SETTINGS, reports, times
        )
        return TokenHandler(grants, SETTINGS)

    return make


def get(sequence: int, count: int = 1, *, client: int = 1, oldest: int = 0, epoch: int = 3,
        p99: int = 0, lost: int = 0, used: int = 0) -> GetToken:  # fmt: skip
    return GetToken(
        RequestId(incarnation(client), sequence), Epoch(epoch), count, oldest, p99, lost, used
    )


def ask(
    at: TokenHandler, request: GetToken, now: float = 0.0, *, paused: bool = False
) -> list[TokenReply]:
    return at.handle(request, CLIENT, now, paused=paused)


def only(answers: list[TokenReply]) -> Grant | Rejected:
    (answer,) = answers
    return answer.message


def grant(answers: list[TokenReply]) -> Grant:
    message = only(answers)
    assert isinstance(message, Grant)
    return message


def reason(answers: list[TokenReply]) -> Rejection:
    message = only(answers)
    assert isinstance(message, Rejected)
    return message.reason


def test_grants_ascend_without_gap_or_overlap(handler: MakeHandler) -> None:
    at = handler()
    assert [grant(ask(at, get(n, n))).offset for n in (1, 2, 3)] == [10, 11, 13]
    assert at.next == 16
    assert at.issued == 6


@pytest.mark.rule("same-grant-again")
def test_grant_of_a_repeated_request_is_the_same(handler: MakeHandler) -> None:
    at = handler()
    first = grant(ask(at, get(1, 2)))
    grant(ask(at, get(2)))
    assert grant(ask(at, get(1, 2))) == first


def test_request_of_another_epoch_is_rejected(handler: MakeHandler) -> None:
    assert reason(ask(handler(), get(1, epoch=2))) is Rejection.WRONG_EPOCH


def test_request_for_no_or_too_many_tokens_is_rejected(handler: MakeHandler) -> None:
    assert reason(ask(handler(), get(1, 0))) is Rejection.MALFORMED
    assert reason(ask(handler(), get(1, TOKENS_PER_REQUEST_MAX + 1))) is Rejection.MALFORMED


def test_request_below_what_the_client_waits_for_is_too_old(handler: MakeHandler) -> None:
    at = handler()
    for sequence in (1, 2, 3):
        grant(ask(at, get(sequence)))
    grant(ask(at, get(4, oldest=3)))
    assert reason(ask(at, get(2))) is Rejection.TOO_OLD
    grant(ask(at, get(3)))


def test_request_that_waits_and_is_too_old_by_now_is_answered_once(handler: MakeHandler) -> None:
    at = handler(window_end=10)
    assert ask(at, get(1)) == []
    assert ask(at, get(2, oldest=2)) == []
    assert reason(ask(at, get(1))) is Rejection.TOO_OLD
    answers = at.reserved(Offset(100), 0.1)
    assert [answer.message.request.sequence for answer in answers] == [2]


@pytest.mark.rule("same-grant-again")
def test_request_whose_answer_was_dropped_for_room_is_too_old(handler: MakeHandler) -> None:
    at = handler()
    for sequence in range(1, 7):
        grant(ask(at, get(sequence)))
    assert reason(ask(at, get(1))) is Rejection.TOO_OLD
    assert grant(ask(at, get(6))).offset == 15


def test_window_used_up_makes_requests_wait_in_order(handler: MakeHandler) -> None:
    at = handler(12)
    assert ask(at, get(1, 3)) == []
    assert ask(at, get(2, 1)) == []
    assert [a.message.request.sequence for a in at.reserved(Offset(50), 0.0)] == [1, 2]
    assert at.next == 14


def test_waiting_request_sent_again_is_granted_once(handler: MakeHandler) -> None:
    at = handler(10)
    assert ask(at, get(1)) == []
    assert ask(at, get(1)) == []
    assert len(at.reserved(Offset(50), 0.0)) == 1


def test_waiting_for_too_long_ends_busy(handler: MakeHandler) -> None:
    at = handler(10)
    assert ask(at, get(1), 0.0) == []
    assert at.deadline == SETTINGS.waiting_s
    assert reason(at.serve(at.deadline)) is Rejection.BUSY
    assert at.deadline is None


def test_requests_beyond_the_queue_limit_are_rejected_as_busy(handler: MakeHandler) -> None:
    at = handler(10)
    for sequence in range(3):
        assert ask(at, get(sequence)) == []
    assert reason(ask(at, get(9))) is Rejection.BUSY


def test_paused_handler_grants_nothing(handler: MakeHandler) -> None:
    at = handler()
    assert ask(at, get(1), paused=True) == []
    assert at.next == 10
    assert grant(at.serve(0.0)).offset == 10


def test_reserve_is_wanted_at_half_a_window_and_once(handler: MakeHandler) -> None:
    at = handler(18)
    assert at.reserve(0.0) is None
    grant(ask(at, get(1, 4)))
    assert at.reserve(0.0) == 22
    assert at.reserve(0.0) is None


def test_reserve_counts_waiting_requests(handler: MakeHandler) -> None:
    at = handler(10)
    ask(at, get(1, 1000))
    assert at.reserve(0.0) == 10 + 1000 + 8


@pytest.mark.rule("reserve-once-applied")
def test_reserve_counts_only_when_applied(handler: MakeHandler) -> None:
    at = handler(12)
    ask(at, get(1, 5))
    assert at.reserve(0.0) == 23
    assert at.reserved(None, 0.0) == []
    assert at.next == 10
    assert at.reserve(0.0) == 23


def test_reserve_grows_with_the_rate_up_to_the_largest_window(handler: MakeHandler) -> None:
    at = handler(1 << 40)
    now = 0.0
    for sequence in range(200):
        now += 0.01
        ask(at, get(sequence, 1000), now)
    at.stop()
    until = at.reserve(now)
    assert until is not None
    assert 5_000 < until - at.next < 20_000
    assert until - at.window_end <= WINDOW_OFFSETS_MAX


def test_windows_that_run_out_during_a_reserve_get_longer_and_then_shorter_again(
    handler: MakeHandler,
) -> None:
    at = handler(18)
    sequence, sizes = 0, []
    for late in (True, True, True, False, False, False):
        until = None
        while until is None:
            sequence += 1
            grant(ask(at, get(sequence)))
            until = at.reserve(0.0)
        sizes.append(until - at.next)
        while late and ask(at, get(sequence := sequence + 1)):
            pass
        at.reserved(until, 0.0)
    assert sizes == [8, 16, 32, 64, 64, 56]


def test_grant_carries_what_clients_report_of_their_writes(handler: MakeHandler) -> None:
    at = handler()
    ask(at, get(1, p99=500, lost=1, used=10))
    ask(at, get(2, client=2, p99=900, used=90))
    answer = grant(ask(at, get(3), 1.0))
    assert (answer.write_p99_us, answer.lost_permille) == (900, 10)
    assert grant(ask(at, get(4), 60.0)).write_p99_us == 0


def test_median_covers_the_recent_reports_of_all_clients() -> None:
    medians = MedianWriteLatency()
    assert medians.usual_us(0.0) == 0
    for at, reported in ((0.0, 9000), (5.0, 700), (6.0, 900), (7.0, 500)):
        medians.add(reported, at)
    assert [medians.usual_us(at) for at in (7.0, 12.0, 16.5, 60.0)] == [900, 700, 500, 0]


def test_closed_handler_grants_nothing_more(handler: MakeHandler) -> None:
    at = handler(12)
    ask(at, get(1, 5))
    assert at.close() == [CLIENT]
    assert ask(at, get(2)) == []
    assert at.next == 10


@pytest.mark.rule("chain-passed-over")
def test_offsets_of_a_chain_in_outage_are_skipped(handler: MakeHandler) -> None:
    at = handler()
    at.outage = Outage(frozenset({1}), 3)
    granted = [grant(ask(at, get(n, 4))) for n in (1, 2, 3)]
    assert [(each.offset, each.count) for each in granted] == [(11, 2), (14, 2), (17, 2)]
    # The tail must not pass the last granted offset, or a reader would wait for the rest.
    assert (at.next, at.issued) == (19, 6)
    at.outage = NO_OUTAGE
    assert grant(ask(at, get(4, 4))).offset == 19
    assert grant(ask(at, get(1, 4))) == granted[0]


def test_request_waits_for_room_behind_what_is_passed_over(handler: MakeHandler) -> None:
    at = handler(12)
    at.outage = Outage(frozenset({2, 3}), 4, (UnitId(3),))
    assert ask(at, get(1, 1)) == []
    until = at.reserve(0.0)
    assert until is not None
    assert [grant([each]).offset for each in at.reserved(until, 0.0)] == [12]


def test_total_outage_rejects_requests_and_names_the_units(handler: MakeHandler) -> None:
    at = handler(10)
    assert ask(at, get(1)) == []
    at.outage = Outage(frozenset({0, 1}), 2, (UnitId(3), UnitId(5)))
    for answers in (ask(at, get(2)), at.serve(0.0)):
        assert reason(answers) is Rejection.NO_CHAINS
        refused = only(answers)
        assert isinstance(refused, Rejected)
        assert "units that do not answer: 3, 5" in refused.detail
    assert at.next == 10


@pytest.mark.rule("one-hash-is-plain")
def test_conditions_of_one_hash_neither_need_nor_use_the_budget(handler: MakeHandler) -> None:
    at, sequences = handler(window_end=10_000), iter(range(1, 10_000))

    def is_granted(hashes: int) -> bool:
        request = GetTokenIf(*astuple(get(next(sequences))), Offset(10), hashes, bytes(8 * hashes))
        return isinstance(ask(at, request)[0].message, Grant)

    assert all(is_granted(1) for _ in range(2000))
    # They count as plain tokens, beside which the budget applies to other conditions.
    assert sum(is_granted(70) for _ in range(600)) == 500
    assert is_granted(1)
