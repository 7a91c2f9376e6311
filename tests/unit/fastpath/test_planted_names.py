"""The slow tests of `test_planted.py` name exactly the bugs that the Rust code has."""

import re
from pathlib import Path

from tests.unit.fastpath import test_planted


def test_each_bug_planted_in_rust_has_a_test_and_no_other():
    sources = (path.read_text() for path in (test_planted.CRATE / "src").rglob("*.rs"))
    planted = {name for text in sources for name in re.findall(r'planted\("(.+?)"\)', text)}
    tested = re.findall(r'"([a-z]+(?:-[a-z]+)+)"', Path(test_planted.__file__).read_text())
    assert planted
    assert set(tested) == planted
