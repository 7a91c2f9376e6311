"""Runs the tests with both the Python and the Rust implementation of a unit's state."""

from __future__ import annotations

from types import ModuleType

import pytest

from corfu.fastpath import native
from corfu.storage_units.storage import memory as in_python
from tests.unit.storage_units.unit_bench import Bench, parallel_unit


@pytest.fixture(scope="session", params=["python", "compiled"])
def implementation(request: pytest.FixtureRequest) -> ModuleType:
    """The module that provides the unit's data structures."""
    module = in_python if request.param == "python" else native()
    if module is None:
        pytest.skip("the fast path was not built, or is turned off")
    return module


@pytest.fixture
def parts(implementation: ModuleType, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make each `Bench` build its unit from the selected implementation."""
    if implementation is not in_python:
        monkeypatch.setattr(Bench, "native", implementation)


@pytest.fixture
def head() -> Bench:
    return parallel_unit(1)


@pytest.fixture
def middle() -> Bench:
    return parallel_unit(2)


@pytest.fixture
def tail() -> Bench:
    return parallel_unit(3)
