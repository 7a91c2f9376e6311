"""The table of cluster features matches the commands, and grows by one version per release."""

import pytest

from corfu.cluster.features import NEWEST_VERSION, ClusterFeature
from corfu.sequencer.paxos.storage import identity_version
from corfu.sequencer.state.directory import Directory, OpenDirectory, required_version
from corfu.sequencer.state.idle_archive import OpenIdleArchive, OpenNewCluster
from corfu.sequencer.state.model import KINDS, enabling_command

RELEASED_VERSION = 11
RELEASED_COMMANDS = {
    *(*range(17), *range(20, 29), *range(32, 37), *range(40, 51)),
    *(*range(56, 59), *range(60, 68), 70, *range(74, 77), 78, *range(80, 83), 86),
    *(89, 90, *range(92, 96), *range(100, 112), 120),
}
"""The version and the command kinds of the last release, 833f009a. Only a release changes them."""


def test_at_most_one_version_is_added_after_the_last_release():
    assert [each.version for each in ClusterFeature] == list(range(1, NEWEST_VERSION + 1))
    assert NEWEST_VERSION <= RELEASED_VERSION + 1, "add the commands to the unreleased feature"


def test_commands_added_after_the_last_release_have_a_feature():
    assert KINDS.keys() >= RELEASED_COMMANDS
    if added := KINDS.keys() - RELEASED_COMMANDS:
        newest = list(ClusterFeature)[-1]
        assert newest.command in added, "see 'Adding a Paxos command' in CONTRIBUTING.md"
        assert newest.row is not None


def test_every_enabling_command_is_in_the_table_once():
    kinds = [kind for kind, command in KINDS.items() if issubclass(command, OpenDirectory)]
    # These are variants for new clusters.
    kinds = [kind for kind in kinds if KINDS[kind] not in (OpenIdleArchive, OpenNewCluster)]
    assert sorted(each.command for each in ClusterFeature) == sorted(kinds)


@pytest.mark.parametrize("feature", ClusterFeature)
def test_command_enables_its_feature_and_sets_the_required_version(feature):
    directory = Directory()
    assert not directory.is_enabled(feature)
    assert directory.execute(1, enabling_command(feature)) is None
    stored = Directory.unpack(directory.pack())
    assert stored.is_enabled(feature)
    assert required_version(stored) == feature.version
    assert identity_version(stored) == feature.version + 1
