"""`corfu deploy format`: a server that lost its disk never returns as if it were new."""

from __future__ import annotations

import json
import shutil
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest
from click.testing import CliRunner
from msgspec import structs

from corfu.ports import DeniedError
from corfu.sequencer.paxos.storage import read_snapshot
from corfu.sequencer.state.directory import Directory
from corfu.sequencer.state.model import encode_bootstrap, first_state
from corfu.tools.cli.common.failure import CommandError
from corfu.tools.cli.deployment import deploy_format
from corfu.tools.cli.deployment.deploy import format_
from corfu.tools.cli.local.formatting import new_bootstrap, write_first_keys
from corfu.types import Address, SyncMode
from tests.integration.releases import disk_of

SOON = (datetime.now(UTC) + timedelta(hours=24)).isoformat(timespec="seconds")


class Cluster:
    """A bootstrap, and the replicas' replies to status requests."""

    def __init__(self, folder, replicas=3):
        self.folder = folder
        self.bootstrap = new_bootstrap(
            sequencers={id_: Address("127.0.0.1", id_) for id_ in range(1, replicas + 1)},
            units={1: Address("127.0.0.1", 11)},
            chains=[[1]],
            sync=SyncMode.ALWAYS,
        )
        self.statuses = []
        (folder / "bootstrap.json").write_text(encode_bootstrap(self.bootstrap))

    def run_replicas(self, *ids, votes=True, **changes):
        layout = structs.replace(self.bootstrap.layout(), epoch=3, **changes)
        self.statuses += [
            SimpleNamespace(replica=id_, votes=votes, applied=9, layout=layout) for id_ in ids
        ]

    def format(self, server, *options, folder=None):
        paths = [str(self.folder / "bootstrap.json"), server, str(self.folder / (folder or server))]
        words = [*paths, "--journal-mb", "4", "-o", "json", *map(str, options)]
        return json.loads(CliRunner().invoke(format_, words, catch_exceptions=False).stdout)

    def has_first_incarnation(self):
        identity = (self.folder / "storage-1" / "identity").read_bytes()
        return self.bootstrap.units[0].incarnation in identity


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    made = Cluster(tmp_path)
    monkeypatch.setattr(deploy_format, "_ask_replicas", lambda *_: made.statuses)
    return made


@pytest.mark.parametrize("server", ["sequencer-1", "storage-1"])
def test_first_start_file_allows_one_format(cluster, tmp_path, server):
    marker = tmp_path / "marker"
    marker.touch()
    assert cluster.format(server, "--first-start", marker)["formatted"]
    identity = (tmp_path / server / "identity").read_bytes()
    assert not cluster.format(server, "--first-start", marker)["formatted"]
    assert not cluster.format(server, "--replace")["formatted"]
    assert (tmp_path / server / "identity").read_bytes() == identity
    shutil.rmtree(tmp_path / server)
    with pytest.raises(CommandError, match=f"install.sh --replace {server}"):
        cluster.format(server, "--first-start", marker)
    assert not (tmp_path / server).exists()


@pytest.mark.parametrize(
    ("options", "is_running", "is_founder"),
    [
        ((), False, True),
        ((), True, False),
        (("--replace",), False, False),
        (("--replace", "--first-start-until", SOON), False, True),
        (("--replace", "--first-start-until", "2999-01-01"), False, False),
        (("--replace", "--first-start-until", SOON), True, False),
        (("--replace", "--first-start-until", "2001-01-01"), False, False),
    ],
    ids=range(7),
)
def test_unit_gets_its_first_incarnation_only_in_a_new_cluster(
    cluster, options, is_running, is_founder
):
    if is_running:
        cluster.run_replicas(2)
    assert cluster.format("storage-1", *options)["spare"] is not is_founder
    assert cluster.has_first_incarnation() is is_founder


@pytest.mark.rule("ids-used-once")
def test_lost_replica_is_formatted_only_while_a_majority_of_the_others_vote(cluster, tmp_path):
    with pytest.raises(CommandError, match="and 0 did so"):
        cluster.format("sequencer-1", "--replace")
    cluster.run_replicas(2)
    cluster.run_replicas(3, votes=False)
    # A running cluster overrules the caller's claim that this is a first start.
    with pytest.raises(CommandError, match=r"2 of the other 2 replicas .* and 1 did so"):
        cluster.format("sequencer-1")
    assert not (tmp_path / "sequencer-1").exists()
    cluster.run_replicas(3)
    assert cluster.format("sequencer-1", "--replace")["formatted"]


@pytest.mark.rule("no-second-cluster")
def test_only_founder_of_a_grown_cluster_starts_from_the_current_members(cluster, monkeypatch):
    founded = Cluster(cluster.folder, replicas=1)
    members = (*founded.bootstrap.replicas, *cluster.bootstrap.replicas[1:])
    founded.run_replicas(2, 3, replicas=members)
    state = structs.replace(first_state(founded.bootstrap.layout()), replicas=members)
    monkeypatch.setattr(deploy_format, "_ask_replicas", lambda *_: founded.statuses)
    monkeypatch.setattr(deploy_format, "fetch_state", lambda *_: (9, state, Directory()))
    assert founded.format("sequencer-1", "--replace")["formatted"]
    slot, stored = read_snapshot(disk_of(cluster.folder / "sequencer-1"))
    assert (slot, stored.replicas) == (9, members)


def test_replaced_or_only_replica_is_never_formatted_again(cluster):
    cluster.run_replicas(2, 3, replicas=cluster.bootstrap.replicas[1:])
    with pytest.raises(CommandError, match="was replaced"):
        cluster.format("sequencer-1", "--replace")
    cluster.statuses.clear()
    with pytest.raises(CommandError, match="only replica"):
        Cluster(cluster.folder, replicas=1).format("sequencer-1", "--replace")


def test_files_without_an_identity_are_moved_aside(cluster, tmp_path):
    (tmp_path / "storage-1").mkdir()
    (tmp_path / "storage-1" / "journal").write_text("entries")
    assert cluster.format("storage-1")["formatted"]
    assert [path.read_text() for path in tmp_path.glob("storage-1.*/journal")] == ["entries"]


def test_folder_or_key_of_another_server_or_cluster_is_refused(cluster, tmp_path, monkeypatch):
    cluster.format("storage-1")
    with pytest.raises(CommandError, match=r"holds unit 1 .* not unit 2"):
        cluster.format("storage-2", "--replace", folder="storage-1")
    other = Cluster(tmp_path)
    with pytest.raises(CommandError, match=f"of cluster {cluster.bootstrap.cluster.hex()}, not"):
        other.format("storage-1", "--replace")
    # The manifests of earlier releases pass no such option.
    assert not other.format("storage-1")["formatted"]
    write_first_keys(tmp_path)
    monkeypatch.setenv("CORFU_KEY", str(tmp_path / "cluster.key"))
    with pytest.raises(CommandError, match="the key belongs to cluster"):
        other.format("storage-2", "--replace")


@pytest.mark.parametrize(
    ("server", "text"), [("sequencer-4", "no replica 4"), ("unit-1", "neither")]
)
def test_unknown_server_is_refused(cluster, server, text):
    with pytest.raises(CommandError, match=text):
        cluster.format(server)


@pytest.mark.parametrize("is_own", [True, False])
def test_current_replicas_are_asked_unless_they_are_another_clusters(cluster, monkeypatch, is_own):
    def ask(_bootstrap, replicas):
        if Address("127.0.0.1", 4) not in replicas:
            return []
        if not is_own:
            raise DeniedError("a key is required", certain=True)
        return cluster.statuses

    cluster.run_replicas(4)
    monkeypatch.setattr(deploy_format, "_ask_replicas", ask)
    assert cluster.format("storage-1", "--cluster", "127.0.0.1:4")["spare"] == is_own
