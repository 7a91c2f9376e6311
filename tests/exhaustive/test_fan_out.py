"""Fan-out writes and relayed appends: the invariants hold, and every rule is necessary."""

from __future__ import annotations

import pytest

from tests.size import sized

from .checks import assert_found, assert_walks_keep_rules
from .explorer import Explorer
from .fan_out.model import FanOutModel, large_models, models
from .fan_out.planted import FAN_OUT_BUGS

pytestmark = pytest.mark.sized

STATES_MAX = sized(4_000, 8_000, 1_000_000)
"""Most models have fewer than a million states in all."""

UNENDED = {"fan-out-crash"}

WALKS = sized(20, 60, 50_000)

SOON = 60_000
"""All bugs are found within so many states."""


@pytest.mark.parametrize("name", models())
def test_rules_hold_in_every_schedule(name: str) -> None:
    report = Explorer(models()[name]).run(STATES_MAX)
    print(report)  # noqa: T201 - shown by pytest -s, and when it fails
    assert report.violation is None, str(report.violation)
    assert report.exhausted or report.states == STATES_MAX
    assert report.exhausted or name in UNENDED or STATES_MAX < 1_000_000
    # Every schedule ends: states in which all is over are among them.
    assert report.at_rest or not report.exhausted


@pytest.mark.parametrize("model", large_models(), ids=lambda model: model.name)
def test_rules_hold_along_random_schedules_of_larger_clusters(model: FanOutModel) -> None:
    assert_walks_keep_rules(model, WALKS, 200)


@pytest.mark.parametrize(
    "name",
    [
        pytest.param("fan-out-refusal-settles", marks=pytest.mark.rule("refusal-is-not-enough")),
        pytest.param("fan-out-offer-repairs", marks=pytest.mark.rule("offer-where-empty")),
        pytest.param("fan-out-offer-replaces", marks=pytest.mark.rule("offer-where-empty")),
        pytest.param("fan-out-offer-survives", marks=pytest.mark.rule("offered-gives-way")),
        pytest.param("fan-out-offer-is-tentative", marks=pytest.mark.rule("offered-gives-way")),
        pytest.param("fan-out-stored-before-sync", marks=pytest.mark.rule("stored-is-durable")),
        pytest.param("fan-out-stored-other-entry", marks=pytest.mark.rule("stored-is-durable")),
        pytest.param(
            "fan-out-notice-of-other-entry", marks=pytest.mark.rule("offered-until-named")
        ),
        pytest.param("fan-out-notice-without-entry", marks=pytest.mark.rule("offered-until-named")),
        pytest.param("fan-out-notice-before-sync", marks=pytest.mark.rule("offered-until-named")),
        pytest.param("fan-out-offer-read", marks=pytest.mark.rule("offered-hidden")),
        pytest.param("fan-out-read-waits", marks=pytest.mark.rule("offered-hidden")),
        pytest.param("fan-out-offer-after-seal", marks=pytest.mark.rule("offer-in-its-epoch")),
        pytest.param(
            "fan-out-new-head-drops-offer", marks=pytest.mark.rule("new-head-keeps-offer")
        ),
        pytest.param("fan-out-doubt-drops-offer", marks=pytest.mark.rule("new-head-keeps-offer")),
        pytest.param("fan-out-doubt-takes-offer", marks=pytest.mark.rule("new-head-keeps-offer")),
        pytest.param("fan-out-offer-comes-back", marks=pytest.mark.rule("offer-ends-with-leaving")),
        pytest.param("fan-out-epochs-added-up", marks=pytest.mark.rule("stored-by-all")),
        pytest.param("relay-is-not-offered", marks=pytest.mark.rule("carried-is-offered")),
        pytest.param("relay-sent-when-asked-again", marks=pytest.mark.rule("carried-once")),
        pytest.param("relay-sent-and-forgotten", marks=pytest.mark.rule("carried-once")),
        pytest.param("relay-forgotten-and-sent", marks=pytest.mark.rule("carried-once")),
        pytest.param("relay-silence-settles", marks=pytest.mark.rule("ungranted-is-unsettled")),
    ],
)
def test_schedule_shows_why_a_rule_is_needed(name: str) -> None:
    assert_found(name, SOON)


def test_every_planted_bug_is_linked_to_a_documented_rule() -> None:
    (marker,) = test_schedule_shows_why_a_rule_is_needed.pytestmark
    assert sorted(row.values[0] for row in marker.args[1]) == sorted(FAN_OUT_BUGS)
