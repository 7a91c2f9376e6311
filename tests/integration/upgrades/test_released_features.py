"""Every feature of a release continues on its stored folder and its backup, and its program runs.

Opening a stored folder is an upgrade with stopped servers. The expected values are in the release's
program, in `released/`.
"""

import contextlib
import re
import shutil
import sys

import pytest

import corfu.sync
from corfu import Position
from corfu.tools.cli.local.free_ports import free_base_port
from tests.integration.releases import (
    LAST_RELEASE,
    RELEASED,
    RELEASES,
    STEP_S_MAX,
    features_of,
    old_environment,
    on_free_ports,
    require_every_feature,
    unpacked,
)
from tests.integration.running import (
    DEADLINE_S,
    dev,
    eventually,
    json_of,
    output_of,
    program_output,
    remove_journals,
    require_no_traceback,
)
from tests.integration.store_release import CLUSTER, GATEWAYS, SERVERS_MAX, SOURCE

pytest.importorskip("pulsar")

pytestmark = [pytest.mark.processes, pytest.mark.more, pytest.mark.timeout(1200)]

NOT_IN_BACKUPS = "embedded", "embedded_additions", "embedded_segments", "keys", "tenants", "owners"

WITHOUT_DEFAULT_ARCHIVE = "3368f5f5", "8c6af613"


def run_step(release, folder, *step, **options):
    argv = sys.executable, RELEASED / f"{release}_program.py", *step
    output = program_output(None, *argv, cwd=folder, seconds=STEP_S_MAX, **options)
    # Pulsar's client prints the refusals that the program expects.
    assert "all calls work" in output.splitlines()


def check_and_resume(release, folder, *features):
    run_step(release, folder, "check", *features)
    run_step(release, folder, "resume", *features)
    run_step(release, folder, "promote")


def start(folder, shape, *options):
    """Run the cluster in a folder on free ports. `shape` applies if the folder is new."""
    if folder.exists():
        return dev(on_free_ports(folder), *options)
    return dev(folder, "--base-port", str(free_base_port(SERVERS_MAX)), *shape.split(), *options)


@contextlib.contextmanager
def clusters(folder, *options):
    """Run the two clusters that the program needs, and yield the main one and the source."""
    with (
        start(folder / "source", SOURCE) as source,
        start(folder / "cluster", CLUSTER, *GATEWAYS.split(), *options) as cluster,
    ):
        eventually(lambda: cluster.with_key("admin", "status"), lambda done: done.returncode == 0)
        yield cluster, source
        assert (cluster.stop(), source.stop()) == (0, 0)
    remove_journals(folder)
    require_no_traceback(source.folder)
    require_no_traceback(cluster.folder)


@pytest.mark.parametrize("release", RELEASES)
def test_stored_folder_is_intact_and_continues(release, tmp_path):
    folder = unpacked(release, tmp_path)
    backup = folder / "backup"
    with clusters(folder) as (cluster, source):
        # Readers get stop entries for the first round, and find the second on the units.
        first, second = (folder / "streams-bare.txt").read_text().split()
        evicted_until = cluster.as_admin("archive show")["evicted_until"]
        assert Position.parse(first).offset < evicted_until <= Position.parse(second).offset
        for running in (cluster, source):
            key = running.key_file("admin")
            with corfu.sync.connect(running.cluster, key=key, timeout=DEADLINE_S) as log:
                require_every_feature(log)
        # Only a cluster that release 0.5 or later has created has an archive by default.
        has_idle_archive = source.as_admin("status")["idle_archive"] is not None
        assert has_idle_archive == (release not in WITHOUT_DEFAULT_ARCHIVE)
        check_and_resume(release, folder, *features_of(release))

        assert json_of(None, "backup", "show", backup)["points"] == 2
        output_of(cluster, "backup", backup, "--key", cluster.key_file("admin"))
        output_of(None, "backup", "verify", backup)
        assert json_of(None, "backup", "show", backup)["points"] == 3
    # Reads would also succeed if the servers had rejected the stored indexes.
    for log in cluster.folder.glob("*.log"):
        assert not re.search("(postings-|[.]keys).* is rebuilt", log.read_text()), log


@pytest.mark.parametrize("release", RELEASES)
def test_restored_backup_is_intact_and_continues(release, tmp_path):
    folder = unpacked(release, tmp_path)
    shutil.rmtree(folder / "cluster")
    output_of(None, "backup", "verify", folder / "backup")
    with clusters(folder, "--restore", str(folder / "backup")) as (cluster, _):
        cluster.as_admin("archive on")  # a restore pauses the policies
        features = [each for each in features_of(release) if each not in NOT_IN_BACKUPS]
        check_and_resume(release, folder, *features)


@pytest.mark.parametrize("release", RELEASES[:-1])
def test_client_of_the_release_continues_on_its_stored_folder(release, tmp_path):
    """The last release's client does so in test_upgrade_under_load.py."""
    folder, old = unpacked(release, tmp_path), old_environment(release)
    with clusters(folder):
        run_step(release, folder, "resume", *features_of(release), env=old)


def test_program_runs_on_a_new_cluster(tmp_path):
    """The program of the last release includes those of the earlier ones."""
    features = features_of(LAST_RELEASE)
    assert all(set(features_of(each)) <= set(features) for each in RELEASES)
    with clusters(tmp_path, "--archive"):
        run_step(LAST_RELEASE, tmp_path, "write")
        run_step(LAST_RELEASE, tmp_path, "check", *features)
