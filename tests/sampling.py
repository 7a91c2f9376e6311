"""Pytest plugin for `--sample-seed`, which marks a random sample of the long tests as `sampled`.

Only tests that state their CPU time are candidates: `@pytest.mark.long(cpu_s=12)`.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping

import pytest

SAMPLE_CPU_S = 60.0


def choose_sample(cpu_s_by_test: Mapping[str, float], seed: str, budget_s: float) -> list[str]:
    """Return tests whose times add up to at most `budget_s`, in an order that the seed decides."""
    sample = []
    for test in sorted(
        cpu_s_by_test, key=lambda t: hashlib.sha256(f"{seed} {t}".encode()).digest()
    ):
        if cpu_s_by_test[test] <= budget_s:
            sample.append(test)
            budget_s -= cpu_s_by_test[test]
    return sample


class Sampler:
    """Marks the sample, and lists the sampled tests that ran."""

    def __init__(self, seed: str, budget_s: float) -> None:
        self._seed = seed
        self._budget_s = budget_s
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

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.when == "setup" and "sampled" in report.keywords:
            self._started.append(report.nodeid)

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        terminalreporter.section(f"long tests chosen by --sample-seed={self._seed}")
        for test in sorted(self._started):
            terminalreporter.write_line(test)
