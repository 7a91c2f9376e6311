"""`corfu simulate` run from a terminal."""

from __future__ import annotations

import os
import signal
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.integration.running import DEADLINE_S, command, environment

pytestmark = [pytest.mark.processes, pytest.mark.more]


def _imports(pid: int) -> bool:
    """Return True once the command has loaded one of its libraries."""
    return "msgspec" in Path(f"/proc/{pid}/maps").read_text()


def _starts_workers(pid: int) -> bool:
    """Return True once two workers exist. The third child is the pool's resource tracker."""
    return len(Path(f"/proc/{pid}/task/{pid}/children").read_text().split()) >= 3


@pytest.mark.parametrize("has_begun", [_imports, _starts_workers])
@pytest.mark.parametrize("after_s", [0.0, 0.3])
def test_ctrl_c_exits_without_errors_from_worker_processes(
    has_begun: Callable[[int], bool], after_s: float
) -> None:
    """A terminal sends SIGINT to all processes, including those that are still starting."""
    simulate = subprocess.Popen(
        command("simulate", "--seeds", "100000", "--jobs", "2"),
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env=environment(None),
        start_new_session=True,
    )
    with simulate:
        try:
            until = time.monotonic() + DEADLINE_S
            while not has_begun(simulate.pid):
                assert time.monotonic() < until
                time.sleep(0.002)
            time.sleep(after_s)
            os.killpg(simulate.pid, signal.SIGINT)
            out, err = simulate.communicate(timeout=DEADLINE_S)
        finally:
            if simulate.returncode is None:
                os.killpg(simulate.pid, signal.SIGKILL)
    # The interpreter dies of the signal if it arrives during exec'd code, as in imports.
    assert simulate.returncode in (130, -signal.SIGINT), (out, err)
    assert b"Traceback" not in err
    assert b"Error" not in err
