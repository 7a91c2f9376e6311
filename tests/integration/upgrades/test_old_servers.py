"""The current library and commands work with real servers of the last release."""

import pytest

from tests.integration.releases import (
    LAST_RELEASE,
    old_environment,
    require_every_feature,
    unpacked,
)
from tests.integration.upgrades.programs import clusters, features_of, run_step

pytest.importorskip("pulsar")

pytestmark = [pytest.mark.processes, pytest.mark.more, pytest.mark.timeout(1200)]


def test_every_feature_works_and_the_upgrade_command_asks_for_newer_servers(tmp_path):
    folder = unpacked(LAST_RELEASE, tmp_path)
    with clusters(folder, env=old_environment()) as (cluster, _):
        run_step(LAST_RELEASE, folder, "resume", *features_of(LAST_RELEASE))
        require_every_feature(cluster.cluster, cluster.key_file("admin"))
        done = cluster.with_key("admin", "sequencer upgrade")
        assert done.returncode == 1
        assert b"only version 11 is enabled" in done.stderr
        assert b"run this command again" in done.stderr
