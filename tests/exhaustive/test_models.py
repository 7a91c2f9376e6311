"""Explores every model up to a state limit. Complete explorations are marked `long`."""

from __future__ import annotations

import pytest

from tests.size import SIZE, more_unless, sized

from . import (
    bounds,
    consumers,
    key_shared,
    membership,
    open_tokens,
    predecessors,
    queues,
    replication_factor,
    restriping,
    retained,
    stream_removal,
    transactions,
    trimmed,
    unsealed_chains,
)
from .explorer import STATES_MAX, Explorer
from .fan_out import model as fan_out
from .model import Report
from .models import models

pytestmark = pytest.mark.sized

EXHAUSTED = {
    "paxos-third-ballot": 75_000,
    "chain-clients": 160_000,
    "chain-retry": 45_000,
    "chain-seal": 60_000,
    "chain-head-dropped": 100_000,
    "chain-tail-dropped": 90_000,
    "parallel-three": 20_000,
    "offered-clients": 140_000,
}
"""Explored to their end. There are at least so many states: fewer, and the model has lost moves."""

BOUNDED = {
    "paxos-one-slot": 130_000,
    "chain-crash": 90_000,
    "paxos-two-slots": 25_000,
    "paxos-lone-vote": 15_000,
    "paxos-duplicates": 20_000,
    "paxos-crash-leader": 25_000,
    "paxos-crash": 20_000,
    "paxos-cold": 15_000,
    "chain-seal-reader": 50_000,
    "chain-tail-dropped-reader": 15_000,
    "parallel-clients": 15_000,
    "parallel-lost": 15_000,
    "parallel-crash": 15_000,
    "parallel-late": 40_000,
    "parallel-head-dropped": 20_000,
    "parallel-three-crash": 15_000,
    "parallel-three-dropped": 15_000,
    "offered-crash": 30_000,
    "offered-head-dropped": 30_000,
    "offered-three-dropped": 30_000,
}
"""Explored up to so many states; `long`: up to `FURTHER` times as many."""

IN_MAKE_TEST = {"paxos-third-ballot", "paxos-crash", "chain-seal", "parallel-three"}

FURTHER = 16

PART = sized(0.015, 0.03, 1.0)
"""Of the bounds."""


def explore(name: str, states_max: int) -> Report:
    report = Explorer(models()[name]).run(states_max)
    print(report)  # noqa: T201 - shown by pytest -s, and when it fails
    assert report.violation is None, str(report.violation)
    return report


@pytest.mark.rule("held-above-first")  # the models `parallel-*`
@pytest.mark.more
@pytest.mark.parametrize("name", EXHAUSTED if SIZE == "full" else ["parallel-three"])
def test_fully_explored_model_keeps_every_rule(name: str) -> None:
    report = explore(name, STATES_MAX)
    assert report.exhausted
    assert report.states >= EXHAUSTED[name]
    # Every schedule ends: states in which all is over are among them.
    assert report.at_rest


@pytest.mark.rule("held-above-first")  # the models `parallel-*`
@pytest.mark.parametrize(
    "name",
    more_unless(IN_MAKE_TEST.__contains__, BOUNDED | ({} if SIZE == "full" else EXHAUSTED)),
)
def test_model_up_to_its_bound_keeps_every_rule(name: str) -> None:
    bound = round(PART * (BOUNDED | EXHAUSTED)[name])
    report = explore(name, bound)
    assert report.states == bound
    # Deep enough that a value gets around.
    assert report.depth > sized(3, 4, 8)


@pytest.mark.long
@pytest.mark.parametrize("name", BOUNDED)
def test_model_far_beyond_its_bound_keeps_every_rule(name: str) -> None:
    assert explore(name, FURTHER * BOUNDED[name]).depth > 9


def test_models_are_all_explored_by_more_than_a_million_states() -> None:
    # These have tests of their own.
    apart = fan_out.models() | consumers.models() | transactions.models()
    apart |= queues.models() | key_shared.models()
    apart |= membership.models() | replication_factor.models() | stream_removal.models()
    apart |= trimmed.models() | restriping.models()
    apart |= predecessors.models()
    apart |= open_tokens.models() | retained.models() | bounds.models() | unsealed_chains.models()
    assert EXHAUSTED.keys() | BOUNDED.keys() == models().keys() - apart.keys()
    assert sum(EXHAUSTED.values()) + sum(BOUNDED.values()) > 1_000_000


@pytest.mark.long
@pytest.mark.parametrize("name", ["paxos-one-slot", "paxos-crash-leader", "chain-crash"])
def test_large_model_is_fully_explored(name: str) -> None:
    assert explore(name, STATES_MAX).exhausted
