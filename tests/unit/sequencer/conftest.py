"""Runs the tests of the token classes against both the Rust and the Python implementation."""

from __future__ import annotations

from types import ModuleType

import pytest

from corfu.fastpath import native
from corfu.sequencer.handlers import grants as fallback


@pytest.fixture(params=["python", "compiled"])
def implementation(request: pytest.FixtureRequest) -> ModuleType:
    """The module that provides `Grants`, `GrantTimes` and `WriteReports`."""
    module = fallback if request.param == "python" else native()
    if module is None:
        pytest.skip("the compiled path was not built, or is turned off")
    return module
