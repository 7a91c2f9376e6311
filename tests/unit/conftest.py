"""The fixture for the Rust extension module. Its tests are skipped if it was not built."""

from __future__ import annotations

from types import ModuleType

import pytest

from corfu.fastpath import native


@pytest.fixture(scope="session")
def fast_path() -> ModuleType:
    module = native()
    if module is None:
        pytest.skip("the fast path was not built, or is turned off")
    return module
