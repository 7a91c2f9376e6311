"""Independent reference checker, which runs Porcupine's search for a linearization.

It knows only the model in `porcupine/model.go`: a tail, the value of each offset, and two trim
marks. Porcupine tries orders of the operations until one explains every result.

The model omits the rules that go beyond linearizability: the order of an ordered client's calls and
of one call's records, a client's cache after its own trim, and losses. `test_check_neighbours`
covers those.
"""

from __future__ import annotations

import json
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from corfu.tools.lab.history.operations import FinalLog, Operation

from .model_operations import ModelHistory

SOURCES = Path(__file__).with_name("porcupine")
BUILD_S_MAX = 300


class GivenUpError(Exception):
    """The search timed out, so there is no result."""


class ReferenceChecker:
    """Client of the running Go program."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process

    def is_linearizable(self, history: list[Operation], final: FinalLog) -> bool:
        """Return True if some order of all operations explains every result.

        Raises:
            GivenUpError: The search did not finish in time.
        """
        converted = ModelHistory(history, final)
        if not converted.sound:
            return False
        self._process.stdin.write(json.dumps(converted.operations) + "\n")
        self._process.stdin.flush()
        match self._process.stdout.readline().strip():
            case "Ok":
                return True
            case "Illegal":
                return False
            case "Unknown":
                raise GivenUpError
            case answer:
                raise RuntimeError(f"Porcupine failed with {answer!r} on {converted.operations}")


def unavailable_reason() -> str | None:
    """Return why Porcupine cannot be built on this machine, or None if it can."""
    if shutil.which("go") is None:
        return "Porcupine needs Go 1.19 or newer in PATH: apt install golang-go"
    return None


@contextmanager
def start_reference_checker(timeout_s: float = 10) -> Iterator[ReferenceChecker]:
    """Build and start the Go program, which searches each history for at most `timeout_s`."""
    with tempfile.TemporaryDirectory(prefix="corfu-porcupine-") as folder:
        program = Path(folder, "porcupine")
        build = ["go", "build", "-buildvcs=false", "-o", program, "."]
        subprocess.run(build, cwd=SOURCES, check=True, timeout=BUILD_S_MAX)
        with subprocess.Popen(
            [program, f"-timeout={timeout_s:f}s"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        ) as process:
            try:
                yield ReferenceChecker(process)
            finally:
                process.kill()
