"""The stopped folders of releases 0.3 to 0.6 open whole, and need no command to enable a feature.

The expected values are in each release's program, in `released/`. test_stored_folders.py opens the
folders of the first two releases.
"""

import re

import pytest

import corfu.sync
from corfu import Position
from corfu.sequencer.paxos.storage import IDENTITY_NAME
from tests.integration.releases import (
    RELEASES,
    on_free_ports,
    require_every_feature,
    unpacked,
)
from tests.integration.running import dev, eventually, output_of
from tests.integration.upgrades.programs import clusters, features_of, problems_of, run_step

pytest.importorskip("pulsar")

pytestmark = [pytest.mark.processes, pytest.mark.more, pytest.mark.timeout(1200)]

WITHOUT_DEFAULT_ARCHIVE = "3368f5f5", "8c6af613"


def version_of(cluster):
    """Return the cluster version in a folder, which its replica's identity exceeds by one."""
    return (cluster / "sequencer-1" / IDENTITY_NAME).read_bytes()[8] - 1


def require_features_and_indexes(*running):
    for cluster in running:
        require_every_feature(cluster.cluster, cluster.key_file("admin"))
        # Reads would also succeed if the servers had rejected the stored indexes.
        for log in cluster.folder.glob("*.log"):
            assert not re.search("(postings-|[.]keys).* is rebuilt", log.read_text()), log


@pytest.mark.parametrize("release", RELEASES)
def test_folder_of_a_release_opens_whole(release, tmp_path):
    folder = unpacked(release, tmp_path)
    output_of(None, "backup", "verify", folder / "backup")
    with clusters(folder) as (cluster, source):
        # Readers get stop entries for the first round, and find the second on the units.
        first, second = (folder / "streams-bare.txt").read_text().split()
        evicted_until = cluster.as_admin("archive show")["evicted_until"]
        assert Position.parse(first).offset < evicted_until <= Position.parse(second).offset
        # Only a cluster that release 0.5 or later has created has an archive by default.
        has_idle_archive = source.as_admin("status")["idle_archive"] is not None
        assert has_idle_archive == (release not in WITHOUT_DEFAULT_ARCHIVE)
        run_step(release, folder, "check", *features_of(release))
        require_features_and_indexes(cluster, source)
    # Only `corfu sequencer upgrade` prevents the return to the last release.
    assert version_of(cluster.folder) == 11


def test_folder_that_the_last_release_has_used_without_an_upgrade_opens_whole(tmp_path):
    """`released/store_without_upgrade.py` has written it."""
    folder = unpacked("833f009a_on_52516c63", tmp_path)
    assert version_of(folder / "cluster") == 10
    with clusters(folder) as running:
        run_step("52516c63", folder, "recheck", *features_of("52516c63"))
        require_features_and_indexes(*running)
    assert version_of(folder / "cluster") == 11


def test_folder_of_the_third_release_is_read_by_key_at_once_and_gains_indexes(tmp_path):
    folder = on_free_ports(unpacked("3368f5f5", tmp_path) / "cluster")
    # The archiver lacks this dictionary, so it cannot decode all entries.
    options = {"key": folder / "admin.key", "dictionary": tmp_path / "pages.dict"}
    with dev(folder) as cluster, corfu.sync.connect(cluster.cluster, **options) as log:
        eventually(lambda: problems_of(cluster), lambda problems: not problems)
        records = list(log.scan(streams=log.streams()))
        first_keys = {each.stream: each.key for each in reversed(records) if each.key}
        assert len(first_keys) > 5

        def compare():
            for name, key in first_keys.items():
                own = [each for each in records if (each.stream, each.key) == (name, key)]
                assert list(log.stream(name).scan(key=key)) == own

        compare()
        eventually(lambda: cluster.as_admin("archive show")["unindexed_files"], lambda n: n == 0)
        assert len(list(folder.glob("archiver-1/*.keys"))) >= 2
        # An idle unit writes a posting file once it has 64 entries.
        for _ in range(2 * 64):
            log.append(b"")
        eventually(lambda: all(any(unit.glob("postings-*")) for unit in folder.glob("storage-?")))
        compare()
