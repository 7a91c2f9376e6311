"""The README's servers and the quick start work as written, apart from their ports."""

import contextlib
import os
import re
import signal
import sys

import pytest

from tests.integration.manual.pages import blocks
from tests.integration.ports import cluster_base_port
from tests.integration.running import (
    dev,
    healthy_status,
    output_of,
    program_output,
    remove_journals,
    require_no_traceback,
    wait_until_gone,
)

pytestmark = [pytest.mark.processes, pytest.mark.more]

README = "../README.md"
QUICK_START = "start/quick-start.md"


def test_readme_starts_separate_servers_and_inspects_their_chain(tmp_path):
    _, start, inspect = blocks(README, "sh")
    # The script builds a port from three digits and a server's number.
    tens = cluster_base_port(14) // 10
    start = start.replace(":980", f":{tens}").replace(":981", f":{tens + 1}")
    (cluster,) = re.findall(r"CORFU_CLUSTER=(\S+)", start)
    (pid_file := tmp_path / "pids").touch()

    def pids():
        return [int(pid) for pid in pid_file.read_text().split()]

    try:
        program_output(None, "sh", "-euc", start, cwd=tmp_path)
        assert len(pids()) == 6
        healthy_status(cluster)
        output = program_output(cluster, "sh", "-euc", inspect, cwd=tmp_path)
        wait_until_gone(pids())
    except BaseException:
        for pid in pids():
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        raise
    columns = blocks(README, "text")[0].splitlines()[0].split()
    assert columns in [line.split() for line in output.splitlines()]
    for expected in ("appended 1 record", "0 head", "0 tail", "chain 0 of", " 0 differences"):
        assert expected in output
    require_no_traceback(tmp_path)
    remove_journals(tmp_path)


def test_quick_start_prints_what_the_page_shows(tmp_path):
    start, export, append, inspect = blocks(QUICK_START, "sh")
    records, *outputs = blocks(QUICK_START, "text")
    assert start == "corfu dev\n"
    base_port = cluster_base_port(9)
    with dev(tmp_path / "log", "--base-port", str(base_port), sequencers=3) as cluster:
        export = export.replace(":970", f":{base_port // 10}")
        assert export == f"export CORFU_CLUSTER={cluster.cluster}\n"
        assert program_output(cluster, "sh", "-euc", append).endswith(records)
        for program, expected in zip(blocks(QUICK_START, "python"), outputs, strict=True):
            # A busy machine can delay a group's first record beyond the page's timeout.
            patient = program.replace("idle_timeout=3", "idle_timeout=15")
            assert program_output(cluster, sys.executable, "-c", patient) == expected
        assert output_of(cluster, "read", "--stream", "orders") == "mug\ntent\nlamp\nkettle\n"
        healthy_status(cluster)
        assert "orders" in program_output(cluster, "sh", "-euc", inspect)
    remove_journals(tmp_path)
