"""Runs a selection of tests, one kind after the other, so that no kind takes another's CPU."""

import os
import platform
import subprocess
import sys
import time
from pathlib import Path

import click
import pytest

from .parts import ROOT, matches

CLUSTERS = ("tests/integration/*", "tests/kafka/*", "tests/kinesis/*", "tests/pulsar/*")

ALONE = (
    "tests/integration/deployment/test_kubernetes_drain.py",
    "tests/integration/upgrades/test_upgrade_under_load.py",
)
"""These tests start 20 to 30 processes each."""

PYTEST = "-m pytest -q -rfEs --dist loadgroup --file-times --durations=10 --no-integration-skips"
MARKERS = "(more or sized) and not long"

TOOLS = ROOT / "build" / "test-tools"
"""Installed by `.ci/test-tools`."""

MIMALLOC = Path(f"/usr/lib/{platform.machine()}-linux-gnu/libmimalloc.so.2")
"""With this allocator, which `.ci/packages` installs, simulations take 5 % less CPU time."""


def run(name, selection):
    """Run a selection to its end, and return True if everything has passed."""
    began = time.monotonic()
    simulations = [file for file in selection.files if not matches(file, CLUSTERS)]
    alone = [file for file in selection.files if file in ALONE]
    clusters = [file for file in selection.files if file not in (*simulations, *alone)]
    allocator = {"LD_PRELOAD": MIMALLOC, "PYTHONMALLOC": "malloc", "MIMALLOC_LARGE_OS_PAGES": "1"}
    results = [
        _pytest(simulations, workers=2, **(allocator if MIMALLOC.exists() else {})),
        # A test of a cluster waits for about half of its time.
        _pytest(clusters, workers=3),
        _pytest(alone, workers=0),
        *(subprocess.call(["sh", script], cwd=ROOT) == 0 for script in selection.scripts),
    ]
    outcome = "passed" if all(results) else "FAILED"
    click.echo(f"ci: {name} {outcome} in {time.monotonic() - began:.0f} s")
    return all(results)


def _pytest(files, *, workers, **variables):
    if not files:
        return True
    variables |= {
        "CORFU_TESTS": "middle",
        "KINESALITE": TOOLS / "node_modules" / "kinesalite",
        "PATH": f"{TOOLS}/kubernetes/bin:{os.environ['PATH']}:{TOOLS}/aws/bin",
    }
    argv = [sys.executable, *PYTEST.split(), f"-n{workers}", "-m", MARKERS, *files]
    return subprocess.call(argv, cwd=ROOT, env=os.environ | variables) == pytest.ExitCode.OK
