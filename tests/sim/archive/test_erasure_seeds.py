"""Randomized runs in which Kafka's consumers fetch while keys are erased."""

import pytest

from corfu.tools.lab.sim.simulate_command import SeedChoices
from tests.sim.harness import passing_run
from tests.sim.pinned_seeds import UNSTRESSED
from tests.size import sized

pytestmark = [pytest.mark.more, pytest.mark.sized, pytest.mark.rule("deletion-outwaits-caches")]

ERASING = (
    *("replicas=1", "chains=1", "units_per_chain=1", "spares=0", "machines=0", "zones=0"),
    *("goals=[]", "only_faults=[]", "archivers=1", "clients=0", "members=0", "seconds=8"),
    *("gateways=1", "kafka_clients=false", "transactions=false", "object_store=false"),
    'archive_steps=["request_run", "erase_key"]',
    *UNSTRESSED,
)


@pytest.mark.parametrize("seed", range(sized(1, 1, 20)))
def test_seed_with_a_topic_and_erasures_breaks_no_rule(seed):
    options = SeedChoices("safety", ERASING, frozenset(("archive", "kafka"))).options(seed)
    assert passing_run(seed, options).faults["Kafka keys erased"]
