"""Fixtures of the tests with real processes."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.integration.running import Dev, remove_journals, small_cluster


@pytest.fixture(autouse=True)
def _journals_removed(tmp_path: Path) -> Iterator[None]:
    """Remove each test's journals, but not its logs."""
    yield
    remove_journals(tmp_path)


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Dev]:
    """A small cluster for a file's tests that use their own stream names, and stop no server."""
    with small_cluster(tmp_path_factory.mktemp("shared") / "log") as running:
        yield running
