"""The leader's choice of the gateways that get hash slots."""

import pytest

from corfu.messages import PeerListener, Reachability
from corfu.sequencer.handlers.gateway_ranking import GatewayRanking
from corfu.types import Address

pytestmark = pytest.mark.rule("most-capable-lead")

NO_UNITS, NO_ARCHIVERS = {"reaches_units": False}, {"reaches_archivers": False}
REACHES = {"reached_indexes": (0,)}


def misses(*members):
    silent = tuple(PeerListener(each, 0, Address(f"g{each}", 9092)) for each in members)
    return {"silent_peers": silent, "reached_indexes": ()}


def excluded(ranking, seconds, *fields):
    """Repeat the reports of the members 1, 2 and so on, and return the excluded ones."""
    reports = {f"g{n}": Reachability(n, **each) for n, each in enumerate(fields, 1)}
    for now in seconds:
        ranking.update(reports, now)
    return sorted(ranking.excluded.values())


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ((NO_UNITS, {}, NO_ARCHIVERS), [1, 3]),
        ((NO_UNITS, NO_ARCHIVERS), [1]),
        ((NO_UNITS, NO_UNITS), []),
        ((NO_UNITS,), []),
        ((REACHES, NO_ARCHIVERS | misses(1)), [1]),
        ((REACHES, NO_UNITS | misses(1)), [2]),
        ((REACHES, misses(1), misses(1)), [1]),
        ((REACHES, REACHES, misses(1, 2)), []),
        (({}, misses(1)), []),
        (({"reached_indexes": (1,)}, misses(1)), []),
        ((misses(2, 3), misses(1) | REACHES, misses(1) | REACHES), []),
        ((REACHES, misses(1), {}), [1]),
        ((misses(2), misses(1)), []),
    ],
)
def test_only_gateways_that_rank_below_the_best_are_excluded(fields, expected):
    ranking = GatewayRanking()
    assert excluded(ranking, range(5), *fields) == []
    assert excluded(ranking, [5], *fields) == expected


def test_excluded_gateway_returns_without_probation_if_no_other_is_left():
    ranking = GatewayRanking()
    assert excluded(ranking, range(6), NO_UNITS, {}) == [1]
    assert excluded(ranking, [6], {}, {}) == [1]
    assert excluded(ranking, [7], {}) == []


def test_new_process_at_the_same_address_is_not_excluded():
    ranking = GatewayRanking()
    assert excluded(ranking, range(6), NO_UNITS, {}) == [1]
    ranking.update({"g1": Reachability(7), "g2": Reachability(2)}, 6)
    assert not ranking.excluded
