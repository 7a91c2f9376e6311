"""The stored folder of a replica that has enabled the newest cluster version."""

import subprocess
import sys

import pytest

from corfu.cluster.features import ClusterFeature
from corfu.sequencer.paxos.storage import IDENTITY_NAME
from corfu.sequencer.state.directory import required_version
from corfu.sequencer.state.model import OpenRelease07
from tests.integration.ports import cluster_base_port
from tests.integration.releases import disk_of, old_environment, read_replica, unpacked
from tests.integration.running import DEADLINE_S


def test_replica_keeps_version_12_and_its_streams(tmp_path):
    """The replica ran on a simulated disk. The upgrade followed the creation of its stream."""
    folder = unpacked("version_12", tmp_path) / "sequencer-1"
    _, directory, commands = read_replica(folder)
    assert OpenRelease07(12) in commands
    assert directory.is_enabled(ClusterFeature.RELEASE_0_7)
    assert required_version(directory) == 12
    assert disk_of(folder).read(IDENTITY_NAME, 8, 1)[0] == 13
    assert directory.stream_id("orders") == 1


@pytest.mark.more
@pytest.mark.processes
@pytest.mark.rule("old-versions-stay-out")
def test_last_release_refuses_the_folder(tmp_path):
    folder = unpacked("version_12", tmp_path) / "sequencer-1"
    listen = f"--listen=127.0.0.1:{cluster_base_port(1)}"
    argv = sys.executable, "-m", "corfu.sequencer", "start", folder, listen
    done = subprocess.run(argv, env=old_environment(), capture_output=True, timeout=DEADLINE_S)
    assert done.returncode == 3
    assert b"identity: format version 13" in done.stderr
