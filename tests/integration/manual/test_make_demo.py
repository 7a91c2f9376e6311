"""`make demo` in a fresh copy of the checkout."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
MAKE_S_MAX = 400

pytestmark = [
    pytest.mark.more,
    pytest.mark.processes,
    pytest.mark.skipif(shutil.which("make") is None, reason="needs make"),
    pytest.mark.timeout(MAKE_S_MAX + 60),
]


@pytest.fixture
def checkout(tmp_path):
    ignored = shutil.ignore_patterns(
        ".*", "__pycache__", "*.egg-info", "*.so", "build", "corfu-dev", "dist", "target", "tests"
    )
    return shutil.copytree(ROOT, tmp_path / "checkout", ignore=ignored)


def make(checkout, *arguments):
    """Run make, require success and return its output."""
    with subprocess.Popen(
        ["make", f"PYTHON={sys.executable}", *arguments],
        cwd=checkout,
        env={**os.environ, "MAKEFLAGS": ""},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    ) as process:
        try:
            output, _ = process.communicate(timeout=MAKE_S_MAX)
        finally:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGTERM)
    assert process.returncode == 0, output
    return output


def test_first_demo_installs_little_and_leaves_the_fast_path_alone(checkout):
    # The remains of an interrupted installation and of an earlier build.
    (checkout / "build/demo/bin").mkdir(parents=True)
    (checkout / "build/demo/bin/python").touch(0o755)
    module = checkout / f"corfu/fastpath/_native{sysconfig.get_config_var('EXT_SUFFIX')}"
    module.write_bytes(b"earlier build")

    output = make(checkout, "demo")

    assert "read back and verified" in output
    assert "Python fallback" in output
    assert list(module.parent.glob("*.so")) == [module]
    assert module.read_bytes() == b"earlier build"
    for path in (".venv", "corfu/fastpath/target", "build/demo/bin/pytest"):
        assert not (checkout / path).exists()
    assert "pip install" not in make(checkout, "--dry-run", "demo")
    assert "pip install" in make(checkout, "--dry-run", "setup")


def test_demo_after_setup_uses_its_environment(checkout):
    (checkout / ".venv").mkdir()
    (checkout / ".venv/.dependencies").touch()
    (checkout / ".venv/.installed").touch()
    commands = make(checkout, "--dry-run", "--no-print-directory", "demo")
    assert commands == ".venv/bin/python -m corfu.tools.lab.demo\n"
