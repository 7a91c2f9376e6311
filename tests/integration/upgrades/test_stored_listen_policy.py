"""The stored folders of replicas whose bootstrap had `--open`, had not, or predates it."""

import pytest

from corfu.cluster.exposure import ListenPolicy
from corfu.sequencer.listen_policy import read_policy
from corfu.sequencer.state.model import decode_bootstrap
from tests.integration.releases import disk_of, unpacked

pytestmark = [pytest.mark.more, pytest.mark.rule("closed-by-default")]


@pytest.mark.parametrize("policy", [ListenPolicy.OPEN, ListenPolicy.CLOSED])
def test_folder_has_the_policy_of_its_bootstrap(tmp_path, policy):
    folder = unpacked("listen_policy", tmp_path) / policy.name.lower()
    bootstrap = decode_bootstrap((folder / "bootstrap.json").read_text())
    assert bootstrap.is_open == (policy is ListenPolicy.OPEN)
    assert read_policy(disk_of(folder / "sequencer-1")) is policy


def test_folder_of_release_0_6_is_upgrading(tmp_path):
    folder = next(unpacked("833f009a", tmp_path).rglob("sequencer-1"))
    assert read_policy(disk_of(folder)) is ListenPolicy.UPGRADING
