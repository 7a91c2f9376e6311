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
from collections.abc import Sequence
from pathlib import Path

import click

ROOT = Path(__file__).parents[1]
WORK = ROOT / "build/races"
REPORTS = WORK / "reports"

TESTS = (
    "tests/integration/core/test_data_path.py",
    # Under the detector, this case sees no pause for housekeeping. The case without fsync does.
    "--deselect=tests/integration/core/test_data_path.py::"
    "test_indexes_are_built_without_pausing_the_thread[always]",
    "tests/integration/core/test_send_buffer.py",
    "tests/integration/core/test_failures.py::test_leader_killed_during_appends_loses_nothing",
    "tests/integration/core/test_parallel_threads.py",
    "tests/integration/groups/test_thread_standby.py",
    "tests/unit/fastpath/test_direct_commits.py",
)
"""Between them, these start every thread of the fast path."""

CLIENT_TESTS = ("tests/integration/core/test_blocking_appends.py",)
"""These get ordinary servers, because an append runs in its caller only if replies are fast."""

OPTIMIZED = ("corfu-fastpath-fuzz", "twox-hash", "bytes")
"""Without optimization, these packages are too slow for the deadlines of the tests."""


def build() -> Path:
    """Build the interpreter, and install it in the virtual environment."""
    host = subprocess.check_output(["rustc", "--print", "host-tuple"], text=True).strip()
    command = [
        *("cargo", "build", "-Zbuild-std", "--target", host, "--target-dir", WORK / "target"),
        *("--bin", "interpreter", "--no-default-features", "--features", "python"),
        *(f"--config=profile.dev.package.{name}.opt-level=1" for name in OPTIMIZED),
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


def run_tests(interpreter: Path, servers: Path, arguments: Sequence[str]) -> int:
    """Run pytest in `interpreter`, and the processes that the tests start in `servers`."""
    program = f"import sys, pytest; sys.executable = {str(servers)!r}; sys.exit(pytest.main())"
    # A test may kill a server, so its exit status does not show a race. Each process writes a file.
    options = f"log_path={REPORTS}/race exitcode=0 die_after_fork=0"
    command = [interpreter, "-c", program, "-m", "not long", *arguments]
    return subprocess.call(command, cwd=ROOT, env=os.environ | {"TSAN_OPTIONS": options})


def main() -> int:
    """Return 0 if the tests pass and no process reports a race."""
    interpreter = build()
    if REPORTS.exists():
        shutil.rmtree(REPORTS)
    REPORTS.mkdir()
    statuses = [run_tests(interpreter, interpreter, sys.argv[1:] or TESTS)]
    if not sys.argv[1:]:
        statuses.append(run_tests(interpreter, Path(sys.executable), CLIENT_TESTS))
    found = sorted(REPORTS.iterdir())
    for report in found:
        click.echo(report.read_text())
    click.echo(f"ThreadSanitizer has written {len(found)} reports to {REPORTS}.")
    return int(any(statuses) or bool(found))


if __name__ == "__main__":
    sys.exit(main())
