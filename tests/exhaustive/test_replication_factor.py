"""Changes of the copies lose no entry and stop no append in any schedule."""

import pytest

from . import replication_factor
from .checks import assert_found, assert_keeps_rules
from .explorer import STATES_MAX

pytestmark = [pytest.mark.more, pytest.mark.rule("scrubbed-before-fewer", "minimum-rises-last")]


def test_no_schedule_violates_an_invariant():
    assert assert_keeps_rules(replication_factor.models()["copies"], STATES_MAX).exhausted


@pytest.mark.parametrize("name", replication_factor.COPIES_BUGS)
def test_planted_bug_is_found_and_its_moves_reproduce_it(name):
    assert_found(name)
