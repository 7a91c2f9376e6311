"""Runs tests under ThreadSanitizer: `python -m tests.races [PYTEST_ARGUMENTS]`.

It builds a Python interpreter that contains the instrumented fast path. The tests start their
servers with that interpreter too. Rust's standard library is rebuilt from the component `rust-src`,
because the detector would otherwise not see its locks.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import click

ROOT = Path(__file__).parents[1]
WORK = ROOT / "build/races"

TESTS = (
    "tests/integration/core/test_data_path.py",
    "tests/integration/core/test_send_buffer.py",
    "tests/integration/core/test_blocking_appends.py",
    "tests/integration/core/test_failures.py",
    "tests/integration/core/test_parallel_threads.py",
    "tests/integration/groups/test_thread_standby.py",
    "tests/unit/fastpath/test_direct_commits.py",
)
"""Between them, these start every thread of the fast path."""


def build() -> Path:
    """Build the interpreter, and install it in the virtual environment."""
    host = subprocess.check_output(["rustc", "--print", "host-tuple"], text=True).strip()
    command = [
        *("cargo", "build", "-Zbuild-std", "--target", host, "--target-dir", WORK / "target"),
        *("--bin", "interpreter", "--no-default-features", "--features", "python"),
    ]
    environment = os.environ | {
        # Stable Rust has the sanitizer, but accepts its options only with this variable.
        "RUSTC_BOOTSTRAP": "1",
        "RUSTFLAGS": "-Zsanitizer=thread",
        "CARGO_PROFILE_DEV_DEBUG": "line-tables-only",
        "CARGO_PROFILE_DEV_OVERFLOW_CHECKS": "false",
        "PYO3_PYTHON": os.path.realpath(sys.executable),
    }
    subprocess.run(command, cwd=ROOT / "tests/fuzz/fastpath", env=environment, check=True)
    installed = Path(sys.executable).with_name("python-races")
    return shutil.copy(WORK / "target" / host / "debug/interpreter", installed)


def main() -> int:
    """Return 0 if the tests pass and no process reports a race."""
    interpreter, reports = build(), WORK / "reports"
    if reports.exists():
        shutil.rmtree(reports)
    reports.mkdir()
    # A test may kill a server, so its exit status does not show a race. Each process writes a file.
    options = f"log_path={reports}/race exitcode=0 die_after_fork=0"
    command = [interpreter, "-m", "pytest", "-m", "not long", *(sys.argv[1:] or TESTS)]
    done = subprocess.run(
        command, cwd=ROOT, env=os.environ | {"TSAN_OPTIONS": options}, check=False
    )
    found = sorted(reports.iterdir())
    for report in found:
        click.echo(report.read_text())
    click.echo(f"ThreadSanitizer has written {len(found)} reports to {reports}.")
    return done.returncode or int(bool(found))


if __name__ == "__main__":
    sys.exit(main())
