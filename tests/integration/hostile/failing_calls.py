"""Injects system call failures into running processes, with libfiu."""

from __future__ import annotations

import shutil
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from corfu.tools.cli.local.processes import Process, Program, Role
from tests.integration.running import DEADLINE_S


class FailingCalls:
    """Starts programs so that calls of theirs can be made to fail at any time."""

    def __init__(self, folder: Path, *roles: Role) -> None:
        """Enable injection for all processes of these roles.

        `folder` holds the control pipe of each process.
        """
        self._pipes = folder / "fiu"
        self._roles = roles

    def alter(self, program: Program) -> Program:
        """Return how to start a program; see `local_cluster`."""
        if program.role not in self._roles:
            return program
        argv = ("fiu-run", "-x", "-f", str(self._pipes), *program.argv)
        return replace(program, argv=argv)

    def fail(self, process: Process, call: str, number: int) -> None:
        """Make every further call of this kind fail.

        Args:
            process: The process that makes the call.
            call: libfiu's name for it, such as "posix/io/sync/fdatasync".
            number: The errno that the call returns.
        """
        told = subprocess.run(
            [
                *("fiu-ctrl", "-f", str(self._pipes)),
                *("-c", f"enable name={call},failinfo={number}", str(process.pid)),
            ],
            check=True,
            timeout=DEADLINE_S,
            capture_output=True,
            text=True,
        )
        # The exit status does not reveal that no process was listening.
        assert not told.stdout, told.stdout


def require_failing_calls() -> None:
    """Skip the test where calls cannot be made to fail."""
    if sys.platform != "linux" or shutil.which("fiu-run") is None:
        pytest.skip("needs fiu-run, to make system calls fail: install fiu-utils")
