"""Tests of parts that have a compiled twin run with both."""

from __future__ import annotations

from types import ModuleType

import pytest

from corfu.fastpath import native
from corfu.sequencer.handlers import tokens


@pytest.fixture(params=["python", "compiled"])
def implementation(request: pytest.FixtureRequest) -> ModuleType:
    """What has `Grants`, `GrantTimes` and `WriteReports`."""
    module = tokens if request.param == "python" else native()
    if module is None:
        pytest.skip("the compiled path was not built, or is turned off")
    return module
