"""Pytest plugin for `--sample-seed`, which marks a random sample of the long tests as `sampled`.

Only tests that state their CPU time are candidates: `@pytest.mark.long(cpu_s=12)`. With
`--file-share`, the same seed also chooses which test files run.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping

import pytest

SAMPLE_CPU_S = 60.0

_ALWAYS_RUN = re.compile("release|upgrade|/bad_cases/")


def _draw(test: str, seed: str) -> float:
    """Return a number between 0 and 1 that depends only on the arguments."""
    return int.from_bytes(hashlib.sha256(f"{seed} {test}".encode()).digest()[:6]) / (1 << 48)


def is_left_out(test: str, seed: str, share: float) -> bool:
    """Return True if a test's file is outside the share. A file's tests may share a cluster."""
    return not _ALWAYS_RUN.search(test) and _draw(test.partition("::")[0], seed) >= share


def choose_sample(cpu_s_by_test: Mapping[str, float], seed: str, budget_s: float) -> list[str]:
    """Return tests whose times add up to at most `budget_s`, in an order that the seed decides."""
    sample = []
    for test in sorted(cpu_s_by_test, key=lambda each: _draw(each, seed)):
        if cpu_s_by_test[test] <= budget_s:
            sample.append(test)
            budget_s -= cpu_s_by_test[test]
    return sample


class Sampler:
    """Marks the sample, and lists the sampled tests that ran."""

    def __init__(self, seed: str, budget_s: float, file_share: float) -> None:
        self._seed = seed
        self._budget_s = budget_s
        self._file_share = file_share
        self._started: list[str] = []

    @pytest.hookimpl(tryfirst=True)
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        """Add the marker before `-m` is evaluated."""
        candidates = {
            item.nodeid: marker.kwargs["cpu_s"]
            for item in items
            if (marker := item.get_closest_marker("long")) and marker.kwargs
        }
        if too_slow := [test for test, cpu_s in candidates.items() if cpu_s > SAMPLE_CPU_S]:
            raise pytest.UsageError(f"{too_slow} exceed {SAMPLE_CPU_S:g} s: remove their cpu_s")
        sample = set(choose_sample(candidates, self._seed, self._budget_s))
        for item in items:
            if item.nodeid in sample:
                item.add_marker(pytest.mark.sampled)
        share = self._file_share
        items[:] = [item for item in items if not is_left_out(item.nodeid, self._seed, share)]

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.when == "setup" and "sampled" in report.keywords:
            self._started.append(report.nodeid)

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        terminalreporter.section(f"long tests chosen by --sample-seed={self._seed}")
        for test in sorted(self._started):
            terminalreporter.write_line(test)
        if self._file_share < 1:
            terminalreporter.write_line(f"Only {self._file_share:.0%} of the test files were run.")
