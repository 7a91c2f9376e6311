"""The sample of long tests, and the time of each file."""

import os
import re
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.conftest import pytest_ignore_collect
from tests.sampling import choose_sample, is_left_out

CPU_S = {f"test_{seconds}": seconds for seconds in range(1, 21)}

SUITE = """
import subprocess, sys, pytest

@pytest.mark.long(cpu_s=25)
@pytest.mark.parametrize("number", range(10))
def test_candidate(number):
    subprocess.run([sys.executable, "-c", "import time\\nwhile time.process_time() < 0.2: pass"])

@pytest.mark.long
def test_without_a_time():
    assert False
"""


def test_samples_stay_within_the_budget_and_together_cover_every_test():
    samples = [choose_sample(CPU_S, str(seed), 40) for seed in range(50)]
    assert all(20 < sum(map(CPU_S.get, sample)) <= 40 for sample in samples)
    assert set().union(*samples) == set(CPU_S)


def test_sample_does_not_depend_on_the_order_of_collection():
    assert choose_sample(CPU_S, "a", 40) == choose_sample(dict(reversed(CPU_S.items())), "a", 40)


def test_shares_leave_out_other_files_in_each_run_but_no_upgrade_or_failure_scenario():
    tests = [f"tests/sim/test_{number}.py::test_a" for number in range(300)]
    runs = [{each for each in tests if is_left_out(each, str(seed), 0.6)} for seed in range(10)]
    assert all(90 < len(left_out) < 150 for left_out in runs)
    assert not set.intersection(*runs)
    assert not any(is_left_out(each, "a", 1.0) for each in tests)
    for test in ("tests/bad_cases/test_a.py::test_a", "tests/upgrades/test_a.py::test_a"):
        assert not is_left_out(test, "a", 0.0)


@pytest.mark.more
def test_parallel_run_has_the_sample_and_counts_the_cpu_time_of_children(tmp_path):
    (tmp_path / "test_suite.py").write_text(SUITE)
    (tmp_path / "pytest.ini").write_text("[pytest]\nmarkers =\n long\n sampled\n")
    line = (
        "-m pytest -p tests.conftest -n 2 --dist loadgroup -m sampled --sample-seed=a --file-times"
    )
    argv = sys.executable, *line.split(), f"--basetemp={tmp_path / 'tmp'}"
    env = os.environ | {"PYTHONPATH": str(Path(__file__).parents[2])}
    output = subprocess.check_output(argv, cwd=tmp_path, env=env, text=True)
    candidates = {f"test_suite.py::test_candidate[{number}]": 25 for number in range(10)}
    expected = sorted(choose_sample(candidates, "a", 60))
    assert re.findall(r"^test_suite.py::.*", output, re.M) == expected
    (cpu_s,) = re.findall(r"([\d.]+) +2  test_suite.py$", output, re.M)
    assert float(cpu_s) >= 0.3


@pytest.mark.parametrize(
    ("marks", "is_slow"),
    [
        ("pytestmark = pytest.mark.more", True),
        ("pytestmark = [\n    pytest.mark.processes,\n    pytest.mark.long(cpu_s=2),\n]", True),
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
