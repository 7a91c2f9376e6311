"""Tests of parts that have a compiled twin run with both."""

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
        pytest.skip("the compiled path was not built, or is turned off")
    return module


@pytest.fixture
def parts(implementation: ModuleType, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let each `Bench` make its unit of the one or the other."""
    if implementation is not in_python:
        monkeypatch.setattr(Bench, "native", implementation)
