"""The mixed seeds combine every pair of features, in clusters of realistic shapes."""

import itertools

import pytest

from corfu.tools.lab.sim.draw import GOALS, MAINTENANCE_SHARE, OUTAGE_SHARE, draw
from corfu.tools.lab.sim.simulate_command import SeedChoices
from tests.sim.harness import passing_run
from tests.size import sized

FEATURES = {
    "Kafka": lambda of: of.gateways,
    "Pulsar": lambda of: of.pulsar_gateways,
    "archive in folders": lambda of: of.archivers and not of.object_store,
    "archive in a store": lambda of: of.object_store,
    "erasure": lambda of: of.archivers and "erase_key" in of.archive_steps,
    "tables": lambda of: of.transactors,
    "queues": lambda of: of.queue_workers,
    "mirrors": lambda of: of.mirror != "off" or of.queue_mirror,
    "backups": lambda of: of.backup_gap_s,
    "access keys": lambda of: of.keys != "off",
    "disasters": lambda of: of.disasters,
    "restored folders": lambda of: "restore" in of.kinds,
    "chain outages": lambda of: of.has_chain_outages,
    "maintenance": lambda of: "maintenance" in of.kinds,
    "unit goals": lambda of: not {*GOALS}.isdisjoint(of.goals),
    "retired chains": lambda of: of.retirements,
    "full chains": lambda of: of.full_chains,
    "changed copies": lambda of: of.copies_changes,
    "changed replicas": lambda of: of.replica_counts,
    "changed archivers": lambda of: of.archiver_changes,
    "moved archive": lambda of: of.archive_moves,
}

NEVER_MEET = {
    ("archive in folders", "archive in a store"): "an archive has one store",
    ("archive in a store", "changed archivers"): "only the files in folders are placed",
    ("archive in a store", "moved archive"): "an archive moves only from folders",
    ("disasters", "changed archivers"): "a disaster ends the client of that operator",
    ("disasters", "unit goals"): "that operator's abandonments need the layouts that were lost",
    ("restored folders", "chain outages"): "the restored unit may then be the only one left",
    ("restored folders", "maintenance"): "likewise",
    ("restored folders", "unit goals"): "likewise",
}

INDEPENDENT = [FEATURES[name] for name in ("chain outages", "maintenance", "unit goals")]


def seeds_with_all_independent_features():
    return (seed for seed in itertools.count() if all(has(draw(seed)) for has in INDEPENDENT))


@pytest.fixture(scope="module")
def drawn():
    return list(map(SeedChoices("both", (), mixed=True).options, range(1000)))


@pytest.mark.more
def test_every_pair_of_features_meets_unless_a_reason_is_stated(drawn):
    met = set()
    for options in drawn:
        met.update(itertools.combinations([n for n, has in FEATURES.items() if has(options)], 2))
    assert set(itertools.combinations(FEATURES, 2)) - met == NEVER_MEET.keys()


@pytest.mark.more
def test_outages_maintenance_and_goals_are_drawn_independently():
    outages, maintenance, goals = INDEPENDENT
    seeds = list(map(draw, range(10_000)))
    assert len({tuple(has(each) for has in INDEPENDENT) for each in seeds}) == 2**3
    for given, has, share in (
        (maintenance, outages, OUTAGE_SHARE),
        (goals, outages, OUTAGE_SHARE),
        (goals, maintenance, MAINTENANCE_SHARE),
    ):
        chosen = list(filter(given, seeds))
        assert sum(map(has, chosen)) / len(chosen) == pytest.approx(share, rel=0.4)


@pytest.mark.more
def test_mixed_seed_keeps_its_outages_maintenance_and_goals():
    seeds = itertools.islice(seeds_with_all_independent_features(), 3)
    mixed = list(map(SeedChoices("both", (), mixed=True).options, seeds))
    assert all(each.chains > 1 for each in mixed)
    assert any(all(has(each) for has in INDEPENDENT) for each in mixed)


@pytest.mark.more
@pytest.mark.sized
def test_first_seeds_with_outages_maintenance_and_goals_break_no_rule():
    for seed in itertools.islice(seeds_with_all_independent_features(), sized(1, 2, 20)):
        passing_run(seed, SeedChoices("both", ()).options(seed))


@pytest.mark.more
def test_half_of_the_seeds_have_three_replicas_and_half_several_chains(drawn):
    assert sum(each.replicas == 3 for each in drawn) >= len(drawn) / 2
    assert sum(each.chains > 1 for each in drawn) >= len(drawn) / 2
