"""`corfu mirror` between two real clusters."""

import json
import subprocess

import pytest

import corfu
from tests.integration.running import DEADLINE_S, background, command, json_of, small_cluster
from tests.integration.running import corfu as run_corfu

pytestmark = [pytest.mark.processes, pytest.mark.more]


def test_mirror_is_promoted_after_its_source_has_stopped(tmp_path):
    with small_cluster(tmp_path / "west") as west, corfu.sync.connect(west.cluster) as copy:
        with small_cluster(tmp_path / "east") as east:
            with corfu.sync.connect(east.cluster) as log:
                log.stream("carts").append_many([b"1", b"2", b"3"])
                with log.group("seller", streams=["carts"]) as member:
                    next(record for record in member if record.data == b"3")
            options = "--from", east.cluster, "--streams", "carts", "--groups", "seller"
            argv = command("mirror", "run", "east", *options, "--cluster", west.cluster)
            with background(argv, stderr=subprocess.PIPE) as mirror:
                assert b"carts -> east.carts" in mirror.stderr.readline()
                assert any(b"caught up; following" in line for line in mirror.stderr)
                (own,) = json.loads(run_corfu("status", "-o", "json", cluster=west).stdout)[
                    "mirrors"
                ]
                assert (own["phase"], own["lag_s"] < DEADLINE_S) == ("following", True)
        promoted = run_corfu("mirror", "promote", "east", cluster=west.cluster)
        assert promoted.stdout.endswith(b"promoted\ngroup east.seller is ready\n"), promoted.stderr
        assert json_of(west, "mirror", "show")[0]["is_promoted"]
        with copy.group("east.seller", streams=["east.carts"]) as member:
            assert next(iter(member)).data == b"3"
        assert run_corfu("mirror", "promote", "north", cluster=west.cluster).returncode == 2
