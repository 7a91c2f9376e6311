"""The archive and its clients under each of its faults, and in random clusters."""

import pytest
from click.testing import CliRunner

from corfu.tools.lab.sim.draw import draw
from corfu.tools.lab.sim.features import draw_with_gateways, with_archive
from corfu.tools.lab.sim.options import (
    ARCHIVE_STEPS,
    ARCHIVER_KINDS,
    FOLDER_KINDS,
    STORE_KINDS,
    Options,
)
from corfu.tools.lab.sim.simulate_command import simulate
from tests.planted.archive import archive_options
from tests.sim.harness import passing_run
from tests.size import sized

pytestmark = pytest.mark.sized

POLICIES = ("limit_time", "limit_size", "compact")


def test_simulate_archive_with_policies_deletes_and_compacts_records():
    report = passing_run(0, archive_options(steps=POLICIES, archive_append_gap_s=0.05))
    assert {"deletions by retention", "records compacted"} <= report.faults.keys()


def test_options_with_an_unknown_archive_step_are_refused():
    with pytest.raises(ValueError, match="expected limit_time"):
        Options(archive_steps=("run",))


@pytest.mark.more
def test_simulate_same_seed_with_an_archive_gives_the_same_run():
    kinds = *ARCHIVER_KINDS, *STORE_KINDS
    options = archive_options(
        *kinds, steps=ARCHIVE_STEPS, archivers=2, object_store=True, seconds=2.0, fault_gap_s=0.3
    )
    report = passing_run(1, options)
    assert report.injected
    assert report == passing_run(1, options)


@pytest.mark.more
@pytest.mark.parametrize("kind", dict.fromkeys((*ARCHIVER_KINDS, *FOLDER_KINDS, *STORE_KINDS)))
def test_simulate_archive_with_one_kind_of_fault_breaks_no_rule(kind):
    options = archive_options(
        kind, steps=POLICIES, archivers=2, units_per_chain=2, object_store=kind in STORE_KINDS
    )
    reports = [passing_run(seed, options) for seed in range(sized(1, 1, 10))]
    assert any(kind in each.faults and each.appended > 10 for each in reports)


@pytest.mark.more
@pytest.mark.parametrize("object_store", [False, True])
@pytest.mark.parametrize(
    ("kind", "effect"),
    [("file_abandoned", "scans with LostError"), ("manifest_lost", "manifests rebuilt")],
)
def test_simulate_archive_with_destroyed_files_breaks_no_rule(kind, effect, object_store):
    options = archive_options(kind, steps=POLICIES, object_store=object_store)
    reports = [passing_run(seed, options) for seed in range(sized(2, 2, 10))]
    assert any(effect in each.faults for each in reports)


@pytest.mark.more
def test_simulate_command_with_archive_and_kafka_runs_both():
    words = "--archive --kafka --seeds 1 --jobs 1 --set seconds=0.5 --trace"
    result = CliRunner().invoke(simulate, words.split())
    assert result.exit_code == 0
    assert "gateway1  starts" in result.output
    assert "archive  manifest 1" in result.output


@pytest.mark.long
@pytest.mark.parametrize("seed", [*range(sized(10, 10, 200)), 900_542, 900_694])
def test_simulate_drawn_cluster_with_an_archive_breaks_no_rule(seed):
    passing_run(seed, with_archive(draw(seed), seed))


@pytest.mark.long
@pytest.mark.parametrize("seed", range(sized(5, 5, 50)))
def test_simulate_drawn_cluster_with_gateways_and_an_archive_breaks_no_rule(seed):
    passing_run(seed, with_archive(draw_with_gateways(seed), seed))
