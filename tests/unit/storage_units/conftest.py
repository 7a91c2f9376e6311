"""Runs the tests with both the Python and the Rust implementation of a unit's state."""

from __future__ import annotations

from types import ModuleType

import pytest

from corfu.fastpath import native
from corfu.storage_units import memory as in_python
from tests.unit.storage_units.unit_bench import Bench


@pytest.fixture(scope="session", params=["python", "compiled"])
def implementation(request: pytest.FixtureRequest) -> ModuleType:
    """What has the parts."""
    module = in_python if request.param == "python" else native()
    if module is None:
        pytest.skip("the fast path was not built, or is turned off")
    return module


@pytest.fixture
def parts(implementation: ModuleType, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let each `Bench` make its unit of the one or the other."""
    if implementation is not in_python:
        monkeypatch.setattr(Bench, "native", implementation)
