"""The directory of a restored cluster, and the files of a deployment that restores."""

import json
import struct
from pathlib import Path

import pytest
import yaml

from corfu.cluster.features import ClusterFeature
from corfu.cluster.trim_holds import POINTER_CELL
from corfu.gateway.kafka.broker import checkpoints
from corfu.messages import (
    COMMANDS_STREAM,
    Cell,
    KeyHash,
    Shape,
    ShapedStream,
)
from corfu.sequencer.state.directory import Directory, Kind
from corfu.sequencer.state.gateways import ChangeCell, ChangeShapes, OpenGateways, cell_of, shape_of
from corfu.sequencer.state.retention import RecordTailSample, samples_of
from corfu.text.display import exact_time_text
from corfu.text.position_json import time_text
from corfu.tools.backup.directory import adapt_to_new_cluster, drop_keys, gateway_era, merge_later
from corfu.tools.cli.deployment.deploy_file import create_deployment, open_deployment
from corfu.tools.cli.deployment.deploy_restore import RestoreSource, restore_in
from corfu.tools.cli.local.restoring import parse_end

PLAN = """\
chains = 1
copies = 1
keys = false
archive_store = "s3://bucket/new"
[machines]
"10.0.0.1" = {replica = true, units = 1, archiver = true}
"""
SOURCE = RestoreSource("s3://bucket/backup", 1234, 77, "s3://bucket/new", 1)


def pointer(*, floor, at):
    return checkpoints._POINTER.pack(2, 3, floor, at, at + 1, 0)


def directory_with(*commands):
    directory = Directory()
    for slot, command in enumerate((OpenGateways(ClusterFeature.GATEWAYS.version), *commands), 5):
        assert directory.execute(slot, command) is None
    return directory


def shaped(name, partitions, revision):
    return ChangeShapes((ShapedStream(name, Shape(partitions, KeyHash.NATIVE, False, revision)),))


def test_checkpoint_is_from_before_the_end_and_the_floor_from_after_it():
    directory = directory_with(ChangeCell(Cell(POINTER_CELL, 1, pointer(floor=255, at=10))))
    later = directory_with(ChangeCell(Cell(POINTER_CELL, 2, pointer(floor=256, at=60))))
    merge_later(directory, later, 50)
    assert cell_of(directory, POINTER_CELL).value == pointer(floor=256, at=10)
    assert gateway_era(directory) == 3


def test_later_names_keep_their_ids_but_no_shape_is_from_beyond_the_end():
    first = shaped("old", 1, 5)
    directory = directory_with(first)
    later = directory_with(first, shaped("old", 4, 60), shaped("new", 2, 40), shaped("last", 3, 70))
    merge_later(directory, later, 50)
    for name in (COMMANDS_STREAM, "old", "new", "last"):
        assert directory.stream_id(name) == later.stream_id(name)
    assert directory.new_id() == later.new_id()
    shapes = [shape_of(directory, name) for name in ("old", "new", "last")]
    assert [shape and shape.partitions for shape in shapes] == [1, 2, None]


def test_new_cluster_has_no_keys_no_old_ballot_and_no_sample_above_the_end():
    samples = (RecordTailSample(10 * n, 10 * n + 10, 20 * n + 20, 0) for n in range(4))
    directory = directory_with(*samples)
    for kind in (Kind.KEY, Kind.RULE, Kind.KEY_SETTINGS):
        directory.put(kind, b"name", b"a key")
    directory.put(Kind.OWN, b"round", struct.pack("<Q", 900))
    directory.put(Kind.OWN, b"final-ranges", b"of the old units")
    drop_keys(directory)
    adapt_to_new_cluster(directory, 50, 1 << 30)
    assert directory.get(Kind.OWN, b"final-ranges") is None
    assert samples_of(directory) == [(10, 20), (20, 40), (30, 50)]
    assert (directory.entries(Kind.KEY), directory.get(Kind.OWN, b"round")) == ({}, None)
    assert directory.entries(Kind.RULE)
    assert directory.entries(Kind.KEY_SETTINGS)
    assert directory.opened_at == 1


@pytest.mark.parametrize("text", ["1024", "1,024", "1024.0"])
def test_printed_offset_is_accepted_as_the_end(text):
    assert parse_end(text).offset == 1024


@pytest.mark.parametrize(
    "time_us", [1_792_888_200_001_000, 1_792_891_800_999_999, 1_800_000_000_000_000]
)
def test_printed_time_is_accepted_as_the_same_instant(time_us):
    for printed in (exact_time_text, time_text, json.dumps):
        assert round(parse_end(printed(time_us / 1e6)).time * 1e6) == time_us


def test_position_within_an_entry_is_refused_with_both_neighbours():
    with pytest.raises(ValueError, match=r"give 17 .* or 18"):
        parse_end("17.3")


def written(tmp_path: Path, how: str) -> Path:
    (file := tmp_path / "new.toml").write_text(PLAN)
    create_deployment(open_deployment(file, how, tmp_path / "new", None), tmp_path / "new", SOURCE)
    return tmp_path / "new"


@pytest.mark.parametrize("how", ["systemd", "compose"])
def test_machine_gets_the_restore_and_its_credentials_when_it_formats(tmp_path, how):
    machine = written(tmp_path, how) / "10.0.0.1"
    assert restore_in((machine / "bootstrap.json").read_text()) == SOURCE
    if how == "systemd":
        assert "RESTORE_S3=true" in (machine / "install.env").read_text()
    else:
        services = yaml.safe_load((machine / "compose.yaml").read_text())["services"]
        assert services["format-storage-1"]["env_file"] == [{"path": "./s3.env", "format": "raw"}]
        assert "env_file" not in services["storage-1"]


def test_pod_gets_the_restore_and_its_credentials_when_it_formats(tmp_path):
    text = (written(tmp_path, "kubernetes") / "kubernetes.yaml").read_text()
    named = {(each["kind"], each["metadata"]["name"]): each for each in yaml.safe_load_all(text)}
    bootstrap = named["ConfigMap", "new-bootstrap"]["data"]["bootstrap.json"]
    assert json.loads(bootstrap)["restore"]["end"] == 77
    pod = named["StatefulSet", "new-sequencer"]["spec"]["template"]["spec"]
    assert pod["initContainers"][0]["envFrom"][0]["secretRef"]["name"] == "new-s3"
    assert "envFrom" not in pod["containers"][0]
