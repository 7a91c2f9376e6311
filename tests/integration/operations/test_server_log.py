"""Servers keep serving when their log output is unwritable or unread."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

import corfu
from corfu.storage_units.server import STATUS_FOLDER
from corfu.tools.cli.local.processes import Program
from tests.integration.running import DEADLINE_S, local_cluster

pytestmark = [pytest.mark.processes, pytest.mark.more]

# Its output is what tells that it serves; only the errors are taken from it.
BROKEN = {
    "full disk": "exec 2>/dev/full",
    "reader gone": "exec 2> >(exec true); sleep 0.2",
    "closed": "exec 2>&-",
}


def _with_errors(redirection: str) -> Callable[[Program], Program]:
    def alter(program: Program) -> Program:
        argv = ("bash", "-c", f'{redirection}; exec "$@"', "bash", *program.argv)
        return replace(program, argv=argv)

    return alter


@pytest.mark.parametrize("redirection", BROKEN.values(), ids=BROKEN)
async def test_cluster_that_cannot_write_its_logs_serves_and_shuts_down_cleanly(
    tmp_path: Path, redirection: str
) -> None:
    async with local_cluster(
        tmp_path / "log", sequencers=1, chains=1, replicas=1, alter=_with_errors(redirection)
    ) as cluster:
        async with corfu.connect(cluster.cluster, timeout=DEADLINE_S) as log:
            position = await log.append(b"one")
            assert (await log.read(position)).data == b"one"
        assert [process.status for process in cluster.processes] == [None, None]
        assert await cluster.stop() == []


async def test_every_line_of_a_servers_log_has_its_time(tmp_path: Path) -> None:
    async with local_cluster(tmp_path / "log", sequencers=1, chains=1, replicas=1) as cluster:
        lines = [line for each in cluster.processes for line in each.output().splitlines()]
    assert len(lines) > len(cluster.processes)
    assert [line for line in lines if not re.search(r"\b20\d\d-\d\d-\d\dT[\d:.]{12}Z ", line)] == []


@pytest.mark.parametrize("to", ["/dev/full", "&-"])
def test_bootstrap_that_cannot_be_written_fails(to: str) -> None:
    bootstrap = (
        *(sys.executable, "-m", "corfu.sequencer", "bootstrap", "--open"),
        *("--cluster-id", "8f3a6c11d2e94b07", "--replica", "1=10.0.0.1:9700"),
        *("--unit", f"1:{'1' * 32}=10.0.0.5:9710", "--chain", "1"),
    )
    done = subprocess.run(
        ["sh", "-c", f'"$@" >{to}', "sh", *bootstrap],
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )
    assert done.returncode == 1
    (said,) = done.stderr.splitlines()
    assert said.startswith("corfu-sequencer: standard output: ")


@pytest.mark.parametrize("errors", ["/dev/full", "&-"])
def test_server_exit_status_reports_the_error_when_stderr_is_unwritable(
    errors: str, tmp_path: Path
) -> None:
    (tmp_path / "file").touch()
    format_ = (sys.executable, "-m", "corfu.storage_units", "format", str(tmp_path), "--id", "1")
    done = subprocess.run(
        ["sh", "-c", f'"$@" 2>{errors}', "sh", *format_, "--cluster-id", "8f3a6c11d2e94b07"],
        capture_output=True,
        timeout=DEADLINE_S,
        check=False,
    )
    assert (done.returncode, done.stdout) == (STATUS_FOLDER, b"")
