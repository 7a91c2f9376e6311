"""Every feature of a release continues on its stored folder and its backup, and its program runs.

The expected values are in the release's program, in `released/`. The tests of one class share a
cluster. The archive's test runs last, because it evicts what the others read from the units.
"""

import contextlib
import json
import runpy
import shutil
import sys

import pytest

from corfu import Position
from corfu.tools.cli.local.free_ports import free_base_port
from tests.integration.releases import (
    FEATURES,
    IN_BACKUPS,
    RELEASED,
    RELEASES,
    STEP_S_MAX,
    on_free_ports,
    unpacked,
)
from tests.integration.running import (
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

pytestmark = [pytest.mark.processes, pytest.mark.more, pytest.mark.timeout(600)]


@pytest.fixture(scope="module", params=RELEASES)
def release(request):
    return request.param


def run_step(release, folder, *step):
    argv = sys.executable, RELEASED / f"{release}_program.py", *step
    assert program_output(None, *argv, cwd=folder, seconds=STEP_S_MAX) == "all calls work\n"


def check_and_resume(release, folder, *features):
    run_step(release, folder, "check", *features)
    run_step(release, folder, "resume", *features)
    if "mirror" in features:
        run_step(release, folder, "promote")


def start(folder, shape, *options):
    """Run the cluster in a folder on free ports. `shape` applies if the folder is new."""
    if folder.exists():
        return dev(on_free_ports(folder), *options)
    return dev(folder, "--base-port", str(free_base_port(SERVERS_MAX)), *shape.split(), *options)


@contextlib.contextmanager
def clusters(folder, *options):
    """Run the two clusters that the program needs, and yield the main one."""
    with (
        start(folder / "source", SOURCE) as source,
        start(folder / "cluster", CLUSTER, *GATEWAYS.split(), *options) as cluster,
    ):
        eventually(lambda: cluster.with_key("admin", "status"), lambda done: done.returncode == 0)
        yield cluster
        assert (cluster.stop(), source.stop()) == (0, 0)
    remove_journals(folder)
    require_no_traceback(source.folder)
    require_no_traceback(cluster.folder)


class TestStoredFolder:
    @pytest.fixture(scope="class")
    @classmethod
    def folder(cls, release, tmp_path_factory):
        folder = unpacked(release, tmp_path_factory.mktemp("stored"))
        with clusters(folder) as cluster:
            # Readers get stop entries for the first round, and find the second on the units.
            first, second = (folder / "streams-bare.txt").read_text().split()
            evicted_until = cluster.as_admin("archive show")["evicted_until"]
            assert Position.parse(first).offset < evicted_until <= Position.parse(second).offset
            yield folder

    @pytest.mark.parametrize("feature", FEATURES)
    def test_feature_is_intact_and_continues(self, release, folder, feature):
        check_and_resume(release, folder, feature)

    def test_backup_gets_another_restore_point(self, folder):
        cluster = json.loads((folder / "cluster/cluster.json").read_text())["cluster"]
        before = json_of(None, "backup", "show", folder / "backup")
        output_of(cluster, "backup", folder / "backup", "--key", folder / "cluster/admin.key")
        output_of(None, "backup", "verify", folder / "backup")
        after = json_of(None, "backup", "show", folder / "backup")
        assert (before["points"], after["points"]) == (2, 3)


class TestRestoredBackup:
    @pytest.fixture(scope="class")
    @classmethod
    def folder(cls, release, tmp_path_factory):
        folder = unpacked(release, tmp_path_factory.mktemp("restored"))
        shutil.rmtree(folder / "cluster")
        output_of(None, "backup", "verify", folder / "backup")
        with clusters(folder, "--restore", str(folder / "backup")) as cluster:
            cluster.as_admin("archive on")  # a restore pauses the policies
            yield folder

    @pytest.mark.parametrize("feature", IN_BACKUPS)
    def test_feature_is_intact_and_continues(self, release, folder, feature):
        check_and_resume(release, folder, feature)


def test_program_runs_on_a_new_cluster(release, tmp_path):
    program = runpy.run_path(str(RELEASED / f"{release}_program.py"))
    assert sorted(program["FEATURES"]) == sorted(FEATURES)
    with clusters(tmp_path, "--archive"):
        run_step(release, tmp_path, "write")
        run_step(release, tmp_path, "check", *FEATURES)
