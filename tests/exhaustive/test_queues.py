"""Workers claim and finish a queue's jobs correctly in every schedule."""

from __future__ import annotations

import pytest

from tests.size import sized

from . import queues
from .checks import assert_found, assert_keeps_rules
from .explorer import STATES_MAX

pytestmark = pytest.mark.sized

MODELS = queues.models()


@pytest.mark.rule(
    "queue-request-applies-once",
    "queue-fence-first",
    "queue-share-all-slots",
    "queue-cursor-is-lower-bound",
    "queue-merge-at-equal-cursors",
)
@pytest.mark.parametrize("name", MODELS)
def test_no_schedule_loses_or_repeats_a_finished_record(name):
    assert_keeps_rules(MODELS[name], sized(200, 1_500, STATES_MAX))


@pytest.mark.more
@pytest.mark.parametrize("name", list(queues.QUEUE_BUGS)[sized(2, 2, 0) :: sized(3, 3, 1)])
def test_planted_bug_is_found(name):
    assert_found(name)
