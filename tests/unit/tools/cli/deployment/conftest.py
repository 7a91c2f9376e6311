"""The fixture that starts a deployment in memory."""

import pytest

from corfu.tools.cli.common.options import warn
from tests.unit.tools.cli.deployment.fake_site import Site


@pytest.fixture
def start(tmp_path, monkeypatch):
    yield lambda text, how="compose", *more: Site(tmp_path, monkeypatch, text, how, *more)
    warn.cache_clear()
