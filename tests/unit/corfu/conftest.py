"""Fixtures that run a test twice: in Python and with the fast path."""

from __future__ import annotations

from collections.abc import Iterator
from types import ModuleType

import pytest

from corfu.fastpath import native
from tests.unit.corfu.client_world import NATIVE
from tests.unit.corfu.journal_folder import Folder


@pytest.fixture(params=["python", "compiled"])
def either(request: pytest.FixtureRequest) -> ModuleType | None:
    """None, and then the native module."""
    if request.param == "python":
        return None
    module = native()
    if module is None:
        pytest.skip("the compiled path was not built, or is turned off")
    return module


@pytest.fixture
def tails(either: ModuleType | None, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make each `Folder` create its journals with and without the native module."""
    if either is not None:
        monkeypatch.setattr(Folder, "native", either)


@pytest.fixture
def each_way(either: ModuleType | None) -> Iterator[None]:
    """Make clients append in Python or through the fast path."""
    before = NATIVE.set(either)
    yield
    NATIVE.reset(before)
