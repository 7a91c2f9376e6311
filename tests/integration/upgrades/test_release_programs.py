"""The releases' programs continue on their stored folders and backups, and run on new clusters."""

import shutil
import sys

import pytest

from corfu.cluster.skips import first_number
from tests.integration.releases import LAST_RELEASE, RELEASED, RELEASES, unpacked
from tests.integration.running import environment, free_shape, json_of, output_of, run_dev
from tests.integration.upgrades.programs import clusters, features_of, run_step

pytest.importorskip("pulsar")

pytestmark = [pytest.mark.processes, pytest.mark.more, pytest.mark.timeout(1800)]

NOT_IN_BACKUPS = "embedded", "keys", "tenants", "owners", "server_ids"
"""The beginnings of the names of the features that a backup lacks."""


@pytest.mark.parametrize("release", RELEASES)
def test_stored_folder_and_its_backup_continue(release, tmp_path):
    folder = unpacked(release, tmp_path)
    backup = folder / "backup"
    with clusters(folder) as (cluster, _):
        run_step(release, folder, "resume", *features_of(release))
        run_step(release, folder, "promote")

        assert json_of(None, "backup", "show", backup)["points"] == 2
        output_of(cluster, "backup", backup, "--key", cluster.key_file("admin"))
        output_of(None, "backup", "verify", backup)
        assert json_of(None, "backup", "show", backup)["points"] == 3


@pytest.mark.parametrize("release", RELEASES)
def test_restored_backup_is_intact_and_continues(release, tmp_path):
    folder = unpacked(release, tmp_path)
    shutil.rmtree(folder / "cluster")
    with clusters(folder, "--restore", str(folder / "backup")) as (cluster, _):
        cluster.as_admin("archive on")  # a restore pauses the policies
        features = [each for each in features_of(release) if not each.startswith(NOT_IN_BACKUPS)]
        run_step(release, folder, "check", *features)
        (skipped,) = (e for e in cluster.as_admin("layout show")["segments"] if not e["chains"])
        env = environment(None) | {"KAFKA_OFFSET_FLOOR": str(first_number(skipped["end"]))}
        run_step(release, folder, "resume", *features, env=env)
        run_step(release, folder, "promote")


def test_program_runs_on_a_new_cluster(tmp_path):
    """The program of the last release includes those of the earlier ones."""
    features = features_of(LAST_RELEASE)
    assert all(set(features_of(each)) <= set(features) for each in RELEASES)
    with clusters(tmp_path, "--archive"):
        run_step(LAST_RELEASE, tmp_path, "write")
        run_step(LAST_RELEASE, tmp_path, "check", *features)


def test_program_of_the_first_release_runs(tmp_path):
    program = shutil.copy(RELEASED / "a2c3329_program.py", tmp_path)
    output = run_dev(tmp_path / "cluster", *free_shape(chains=2), "--", sys.executable, program)
    assert output == "all calls work\n"


def test_program_of_the_second_release_runs(tmp_path):
    program = (sys.executable, str(RELEASED / "038a95d_program.py"), "write", "check")
    output = run_dev(tmp_path / "cluster", *free_shape(), "--kafka-port", "0", "--", *program)
    assert output == "all calls work\n"
