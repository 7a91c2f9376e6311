"""The time of each file, and the files that the default run leaves out."""

import os
import re
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.conftest import pytest_ignore_collect

SUITE = """
import subprocess, sys, pytest

@pytest.mark.parametrize("number", range(2))
def test_child(number):
    subprocess.run([sys.executable, "-c", "import time\\nwhile time.process_time() < 0.2: pass"])
"""


@pytest.mark.more
def test_parallel_run_counts_the_cpu_time_of_children(tmp_path):
    (tmp_path / "test_suite.py").write_text(SUITE)
    line = "-m pytest -p tests.conftest -n 2 --dist loadgroup --file-times"
    argv = sys.executable, *line.split(), f"--basetemp={tmp_path / 'tmp'}"
    env = os.environ | {"PYTHONPATH": str(Path(__file__).parents[2])}
    output = subprocess.check_output(argv, cwd=tmp_path, env=env, text=True)
    (cpu_s,) = re.findall(r"([\d.]+) +2  test_suite.py$", output, re.M)
    assert float(cpu_s) >= 0.3


@pytest.mark.parametrize(
    ("marks", "is_slow"),
    [
        ("pytestmark = pytest.mark.more", True),
        ("pytestmark = [\n    pytest.mark.processes,\n    pytest.mark.long,\n]", True),
        ("pytestmark = [pytest.mark.sized]\n@pytest.mark.more\ndef test_one(): pass", False),
        ("pytestmark = pytest.mark.sized\nCASES = [pytest.mark.long]", False),
    ],
)
def test_only_the_default_run_leaves_out_files_without_its_tests(tmp_path, marks, is_slow):
    def is_ignored(selection):
        config = SimpleNamespace(getoption={"markexpr": selection}.get)
        return bool(pytest_ignore_collect(tmp_path / "test_suite.py", config))

    (tmp_path / "test_suite.py").write_text(f"import pytest\n{marks}\n")
    assert is_ignored("not long and not more") is is_slow
    assert not is_ignored("more")
    assert not is_ignored("")
