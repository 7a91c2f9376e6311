"""The commands under "Start by hand" in docs/operate/deploy.md start a working cluster."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.integration.deployments import NETWORK
from tests.integration.running import COMMAND_S_MAX, ROOT, corfu, healthy_status, wait_until_gone

pytestmark = [pytest.mark.processes, pytest.mark.more]


def _blocks() -> list[str]:
    text = (ROOT / "docs" / "operate/deploy.md").read_text()
    section = text.partition("\n## Start by hand\n")[2].partition("\n## ")[0]
    return re.findall(r"^```sh\n(.*?)^```$", section, re.MULTILINE | re.DOTALL)


def _run(block: str, folder: Path, host: str) -> None:
    path = os.pathsep.join([os.path.dirname(sys.executable), os.environ["PATH"]])
    # All of 127.0.0.0/8 is this machine: the ports as they are written are free on some address.
    result = subprocess.run(
        ["sh", "-eu", "-c", block.replace("127.0.0.1", host)],
        cwd=folder,
        env={**os.environ, "PATH": path, "CORFU_CLUSTER": ""},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=COMMAND_S_MAX,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    assert result.stderr == ""


def test_commands_to_start_by_hand_give_a_cluster(tmp_path: Path) -> None:
    make, start, stop = _blocks()
    host = f"{NETWORK}1"
    cluster = ",".join(f"{host}:{port}" for port in (9701, 9702, 9703))
    _run(make, tmp_path, host)
    pids: list[int] = []
    try:
        _run(start, tmp_path, host)
        pids = [int(path.read_text()) for path in tmp_path.glob("*.pid")]
        assert len(pids) == 10
        healthy_status(cluster)
        assert corfu("append", cluster=cluster, stdin=b"one\n").returncode == 0
        assert corfu("read", cluster=cluster).stdout == b"one\n"
        _run(stop, tmp_path, host)
        wait_until_gone(pids)
        for log in tmp_path.glob("*.log"):
            assert log.read_text().count("ready: ") == 1
            assert "Traceback" not in log.read_text()
    finally:
        for pid in pids:
            try:
                os.kill(pid, signal.SIGKILL)
            except ProcessLookupError:
                continue
