"""Regression seeds with stalled writers."""

import pytest

from corfu.tools.lab.sim.simulate_command import SeedChoices, run_seed
from tests.sim.pinned_seeds import UNSTRESSED

SETS = "stalled_writers=2 streams_first=true clients=1 seconds=1.0 blocking_share=0.5"


@pytest.mark.more
@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(640095, id="a client stops while datagrams are queued"),
        pytest.param(640123, id="a joining replica loses power"),
    ],
)
def test_seed_breaks_no_rule(seed):
    choices = SeedChoices("both", (*UNSTRESSED, *SETS.split()), frozenset(), False)
    assert run_seed(seed, choices.options(seed)).problem is None
