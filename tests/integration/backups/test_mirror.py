"""`corfu mirror` between two real clusters."""

import json
import re
import shlex
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest

import corfu
from corfu.refusals import MirrorCopyError
from tests.integration.running import (
    DEADLINE_S,
    background,
    command,
    frozen,
    json_of,
    small_cluster,
)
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
            argv = command("mirror", "start", "east", *options, "--cluster", west.cluster)
            with background(argv, stderr=subprocess.PIPE) as mirror:
                assert b"carts -> east.carts" in mirror.stderr.readline()
                assert any(b"caught up; following" in line for line in mirror.stderr)
                (own,) = json.loads(run_corfu("status", "-o", "json", cluster=west).stdout)[
                    "mirrors"
                ]
                assert (own["phase"], own["lag_s"] < DEADLINE_S) == ("following", True)
        promoted = run_corfu("mirror", "promote", "east", cluster=west.cluster)
        assert promoted.stdout.endswith(b"be missing\ngroup east.seller is ready\n"), (
            promoted.stderr
        )
        assert json_of(west, "mirror", "show")[0]["is_promoted"]
        with copy.group("east.seller", streams=["east.carts"]) as member:
            assert next(iter(member)).data == b"3"
        assert run_corfu("mirror", "promote", "north", cluster=west.cluster).returncode == 2


def test_mirror_waits_at_its_start_for_each_cluster(tmp_path):
    with small_cluster(tmp_path / "west") as west, small_cluster(tmp_path / "east") as east:
        with corfu.sync.connect(east.cluster) as log:
            log.stream("carts").append(b"1")
        options = "--from", east.cluster, "--streams", "carts", "--timeout", "2"
        argv = command("mirror", "start", "east", *options, "--cluster", west.cluster)
        with ExitStack() as source, ExitStack() as target:
            for stack, cluster in ((source, east), (target, west)):
                (replica,) = (e["pid"] for e in cluster.processes if e["role"] == "sequencer")
                stack.enter_context(frozen(replica))
            with background(argv, stderr=subprocess.PIPE) as mirror:
                assert b"waits for this cluster" in mirror.stderr.readline()
                target.close()
                assert any(b"waits for its source" in line for line in mirror.stderr)
                source.close()
                assert any(b"caught up; following" in line for line in mirror.stderr)


def runbook_steps():
    text = (Path(__file__).parents[3] / "docs/operate/runbooks.md").read_text()
    section = text.partition("## Fail over to a standby")[2].partition("\n## ")[0]
    return re.findall(r"```sh\n(.*?)```", section, re.DOTALL)


def run_step(step, east, west):
    """Run a block of commands, and each mirror until it has caught up. Return the output."""
    output = b""
    for line in step.replace("$EAST", east.cluster).replace("$WEST", west.cluster).splitlines():
        argv = command(*shlex.split(line)[1:])
        if " start " in line:
            with background(argv, stderr=subprocess.PIPE) as mirror:
                while b"caught up; following" not in (text := mirror.stderr.readline()):
                    assert text, output
                    output += text
        else:
            output += subprocess.check_output(argv, timeout=DEADLINE_S)
    return output


def test_runbook_fails_over_and_back_and_resumes_after_a_restore(tmp_path):
    def append(cluster, data):
        with corfu.sync.connect(cluster.cluster) as log:
            log.stream("orders").append(data)
            with log.group("billing", streams=["orders"]):
                return sorted(record.data for record in log.stream("orders").scan())

    standby, fail_over, copy_back, fail_back, resume = runbook_steps()
    backup = str(tmp_path / "backup")
    with small_cluster(tmp_path / "west") as west:
        with small_cluster(tmp_path / "east") as east:
            append(east, b"1")
            assert b"differs" not in run_step(standby, east, west)
            append(east, b"2")
            run_step(fail_over, east, west)
            assert append(west, b"3") == [b"1", b"3"]
            assert b"differs: stream orders: the source lacks 1 " in run_step(copy_back, east, west)
            assert b"group billing is ready" in run_step(fail_back, east, west)
            assert run_corfu("backup", backup, cluster=east).returncode == 0
            assert append(east, b"4") == [b"1", b"2", b"3", b"4"]
            run_step(fail_back, east, west)
        with small_cluster(tmp_path / "restored", "--restore", backup) as restored:
            append(restored, b"5")
            assert b"the source lacks 1 " in run_step(resume, restored, west)
        with pytest.raises(MirrorCopyError, match="corfu mirror promote east3"):
            append(west, b"6")
        assert run_corfu("mirror", "promote", "east3", "--yes", cluster=west).returncode == 0
        assert append(west, b"6") == [b"%d" % n for n in range(1, 7)]
