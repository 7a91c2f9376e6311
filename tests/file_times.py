"""Pytest plugin for `--file-times`, which prints the time that the tests of each file took."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Generator

import pytest


def _cpu_seconds() -> float:
    """Return the CPU time of this process, and of the descendants that were waited for."""
    times = os.times()
    return times.user + times.system + times.children_user + times.children_system


class FileTimes:
    """Sums of the elapsed time and the CPU time of tests and their fixtures, by file."""

    def __init__(self) -> None:
        self._reported_cpu_s = 0.0
        self._cpu_s: Counter[str] = Counter()
        self._elapsed_s: Counter[str] = Counter()
        self._tests: Counter[str] = Counter()

    def pytest_runtest_logstart(self) -> None:
        self._reported_cpu_s = _cpu_seconds()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        """Add the CPU time to the report, which a worker sends to the main process."""
        report = yield
        now = _cpu_seconds()
        report.cpu_s = now - self._reported_cpu_s
        self._reported_cpu_s = now
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        # The report of a crashed worker has no CPU time.
        self._cpu_s[report.fspath] += getattr(report, "cpu_s", 0.0)
        self._elapsed_s[report.fspath] += report.duration
        self._tests[report.fspath] += report.when == "setup"

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        columns = self._elapsed_s, self._cpu_s, self._tests
        line = "{:9.1f} {:8.1f} {:6}  {}".format
        terminalreporter.section("time of each file")
        terminalreporter.write_line("elapsed s    CPU s  tests")
        # The slowest files come last, because the end of a long log is easiest to find.
        for file, _ in reversed(self._elapsed_s.most_common()):
            terminalreporter.write_line(line(*(each[file] for each in columns), file))
        terminalreporter.write_line(line(*(each.total() for each in columns), "total"))
