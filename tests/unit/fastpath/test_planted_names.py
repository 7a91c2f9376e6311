"""The slow tests of `test_planted.py` name exactly the bugs that the Rust code has."""

import re
from pathlib import Path

CRATE = Path(__file__).parents[3] / "corfu" / "fastpath"
TESTS = Path(__file__).with_name("test_planted.py")


def test_each_bug_planted_in_rust_has_a_test_and_no_other():
    sources = (path.read_text() for path in (CRATE / "src").rglob("*.rs"))
    planted = {name for text in sources for name in re.findall(r'planted\("(.+?)"\)', text)}
    tested = re.findall(r'"([a-z]+(?:-[a-z]+)+)"', TESTS.read_text())
    assert planted
    assert set(tested) == planted
