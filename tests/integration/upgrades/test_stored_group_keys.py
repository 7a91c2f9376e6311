"""The stored folder of a replica whose groups belong to access keys."""

import pytest

from corfu.cluster.rights import Operation, ResourceType
from corfu.sequencer.state.directory import DirectoryCommand
from corfu.sequencer.state.groups import SetGroupKey, find_group, group_key_of
from corfu.sequencer.state.tenants import rules_for
from tests.integration.releases import read_replica, unpacked

pytestmark = pytest.mark.more


def test_replica_keeps_the_keys_of_its_groups_and_a_readers_rule(tmp_path):
    """An admin had consumed from `adm` and reset it, before the reader `guest` joined."""
    _, directory, commands = read_replica(unpacked("group_keys", tmp_path) / "sequencer-1")
    changes = [(each.old, each.new) for each in commands if isinstance(each, SetGroupKey)]
    assert changes == [("", "reports"), ("", "admin"), ("admin", ""), ("", "guest")]
    for each in commands:
        if isinstance(each, DirectoryCommand):
            each.apply(directory)
    groups = (find_group(directory, name)[0] for name in ("billing", "adm"))
    assert [group_key_of(directory, each) for each in groups] == ["reports", "guest"]
    assert rules_for(directory, "guest").allows(Operation.READ, ResourceType.GROUP, "billing")
