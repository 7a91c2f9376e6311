"""`corfu mirror` between two real clusters."""

import json
import subprocess
import sys

import pytest

import corfu
from corfu.tools.cli.local_cluster import free_base_port
from tests.integration.running import DEADLINE_S, dev, shape_options
from tests.integration.running import corfu as command

pytestmark = [pytest.mark.processes, pytest.mark.more, pytest.mark.timeout(200)]


def small_cluster(folder):
    shape = ("--sequencers", "1", "--chains", "1", "--replicas", "1")
    return dev(folder, *shape_options(free_base_port(2), *shape))


def shown(cluster):
    (mirror,) = json.loads(command("mirror", "show", "-o", "json", cluster=cluster).stdout)
    return mirror


def test_mirror_is_promoted_after_its_source_has_stopped(tmp_path):
    with small_cluster(tmp_path / "west") as west, corfu.sync.connect(west.cluster) as copy:
        with small_cluster(tmp_path / "east") as east:
            with corfu.sync.connect(east.cluster) as log:
                log.stream("carts").append_many([b"1", b"2", b"3"])
                with log.group("seller", streams=["carts"]) as member:
                    next(record for record in member if record.data == b"3")
            options = (
                f"--from {east.cluster} --streams carts --groups seller --cluster {west.cluster}"
            )
            argv = [sys.executable, "-m", "corfu.tools", "mirror", "run", "east", *options.split()]
            with subprocess.Popen(argv, stderr=subprocess.PIPE) as mirror:
                try:
                    assert b"carts -> east.carts" in mirror.stderr.readline()
                    assert any(b"caught up; following" in line for line in mirror.stderr)
                    status = command("status", "-o", "json", cluster=west.cluster)
                    (own,) = json.loads(status.stdout)["mirrors"]
                    assert (own["phase"], own["lag_s"] < DEADLINE_S) == ("following", True)
                finally:
                    mirror.terminate()
        promoted = command("mirror", "promote", "east", cluster=west.cluster)
        assert promoted.stdout.endswith(b"promoted\ngroup east.seller is ready\n"), promoted.stderr
        assert shown(west.cluster)["is_promoted"]
        with copy.group("east.seller", streams=["east.carts"]) as member:
            assert next(iter(member)).data == b"3"
        assert command("mirror", "promote", "north", cluster=west.cluster).returncode == 2
