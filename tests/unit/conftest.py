"""The compiled module; its tests are skipped where it was not built."""

from __future__ import annotations

from types import ModuleType

import pytest

from corfu.fastpath import native


@pytest.fixture(scope="session")
def fast_path() -> ModuleType:
    module = native()
    if module is None:
        pytest.skip("the compiled path was not built, or is turned off")
    return module
