"""Pytest configuration shared by all tests."""

from __future__ import annotations

import gc
import re
import signal
from collections.abc import Iterator
from itertools import chain
from pathlib import Path

import pytest
from hypothesis import settings
from hypothesis.internal.conjecture import providers

from tests.file_times import FileTimes
from tests.size import some

_COMPUTES = ("tests/sim/", "tests/crash/", "tests/exhaustive/", "tests/fuzz/", "tests/planted/")
"""Folders whose tests are CPU-bound: each takes seconds of CPU time and never waits."""

_LONG_COMPUTATION_S_MAX = 3600

_DEFAULT_SELECTION = "not long and not more"
_SLOW_FILE = re.compile(r"^pytestmark = (\[[^]]*?)?pytest\.mark\.(more|long)\b", re.MULTILINE)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--no-integration-skips",
        action="store_true",
        help="Fail the run if an integration test is skipped, for example for a missing tool.",
    )
    parser.addoption(
        "--file-times", action="store_true", help="Print the elapsed and CPU time of each file."
    )


def pytest_configure(config: pytest.Config) -> None:
    _normalize_process()
    if config.getoption("--file-times"):
        config.pluginmanager.register(FileTimes())


def _normalize_process() -> None:
    """Make test processes behave the same, however they were started and whatever they import.

    A shell starts a background job with SIGINT ignored, and every child inherits that, but the
    tests and their children must receive Ctrl-C. Hypothesis mixes constants from all imported
    modules into its examples, so earlier tests would affect what a `derandomize`d test tries, and
    whether it finds its planted bug.
    """
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    # With the default thresholds, rescanning the modules and test items takes 15 % of the time.
    gc.set_threshold(20_000, 20, 20)
    # A busy machine must not fail a test, and every failure must be reproducible.
    settings.register_profile(
        "tests", deadline=None, derandomize=True, database=None, max_examples=some(100)
    )
    settings.load_profile("tests")
    if hasattr(providers, "_get_local_constants"):
        providers._get_local_constants = lambda: providers._local_constants


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Do not import a file whose tests would all be deselected: each worker would compile it."""
    is_default = config.getoption("markexpr") == _DEFAULT_SELECTION
    if is_default and collection_path.match("test_*.py"):
        return True if _SLOW_FILE.search(collection_path.read_text()) else None
    return None


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Order the tests for a parallel run, slowest first, so that workers finish together.

    A serial run keeps the file order.

    Tests that share a file's cluster go to one worker. Otherwise each worker would start its own
    cluster, and start it again after running a test from another file.
    """
    for item in items:
        if item.nodeid.startswith(_COMPUTES) and item.get_closest_marker("long"):
            item.add_marker(pytest.mark.timeout(_LONG_COMPUTATION_S_MAX))
    if not hasattr(config, "workerinput"):
        return
    for item in items:
        if isinstance(item, pytest.Function) and _shares_with_its_file(item):
            item.add_marker(pytest.mark.xdist_group(item.path.name))
    items.sort(key=_own_timeout_s, reverse=True)


def pytest_collection_finish(session: pytest.Session) -> None:
    """Spend less time on garbage collection if all tests are simulations and models.

    Their objects mostly live until the test ends, and the modules and items until the run does.
    """
    if all(item.nodeid.startswith(_COMPUTES) for item in session.items):
        gc.freeze()
        gc.set_threshold(200_000, 5, 5)


def _own_timeout_s(item: pytest.Item) -> float:
    marker = item.get_closest_marker("timeout")
    return marker.args[0] if marker else 0


def _shares_with_its_file(item: pytest.Function) -> bool:
    fixtures = chain.from_iterable(item._fixtureinfo.name2fixturedefs.values())
    return any(fixture.scope == "module" for fixture in fixtures)


@pytest.fixture(autouse=True)
def _signals_restored() -> Iterator[None]:
    """Restore the signal handlers, which a server that runs in-process leaves changed."""
    numbers = (signal.SIGINT, signal.SIGTERM)
    before = [signal.getsignal(number) for number in numbers]
    yield
    for number, handler in zip(numbers, before, strict=True):
        signal.signal(number, handler)


def pytest_sessionfinish(session: pytest.Session) -> None:
    """Enforce `--no-integration-skips`, also for files that are skipped on import."""
    config = session.config
    if not config.getoption("--no-integration-skips") or hasattr(config, "workerinput"):
        return
    reporter = config.pluginmanager.get_plugin("terminalreporter")
    for report in reporter.getreports("skipped"):
        if report.nodeid.startswith("tests/integration/"):
            reporter.write_line(f"\nERROR {report.nodeid} must run. {report.longrepr[2]}", red=True)
            session.exitstatus = session.exitstatus or pytest.ExitCode.TESTS_FAILED


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Print the counts that tests have recorded in the property `figures`."""
    counted = [
        (report.nodeid, value)
        for report in terminalreporter.getreports("passed")
        for name, value in report.user_properties
        if name == "figures" and report.when == "call"
    ]
    if counted:
        terminalreporter.section("figures")
        for test, value in sorted(counted):
            terminalreporter.write_line(f"{test}: {value}")
