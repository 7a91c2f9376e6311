"""The manual lists every message, and every rule that a test is marked with."""

from __future__ import annotations

import re
from collections import Counter

from corfu.messages import KINDS
from tests.rules import ROOT, index, marks, marks_of, rules, section

TEXT = (ROOT / "docs" / "internals/messages.md").read_text()
CODE = (".py", ".rs")
CITED = re.compile(r"\b[Rr]ule `([\w-]+)`")


def test_every_rule_has_a_unique_name_and_a_test() -> None:
    names = Counter(name for name, _ in rules())
    assert [name for name, times in names.items() if times > 1] == []
    assert [name for name in names if not re.fullmatch(r"[a-z]+(-[a-z]+)+", name)] == []
    # A row that `rules` fails to parse would be silently skipped.
    listed = section()
    assert len(names) == listed.count("\n| ") - listed.count("\n| name | rule | why |\n") > 0
    marked = {name for name, _ in marks()}
    assert names.keys() - marked == set(), "no test has them in @pytest.mark.rule"
    assert marked - names.keys() == set(), "no page has such a rule"


def test_comments_cite_existing_rules() -> None:
    folders = (ROOT / folder for folder in ("corfu", "sequencer", "storage_units"))
    files = (path for folder in folders for path in folder.rglob("*.*") if path.suffix in CODE)
    cited = {name for path in files for name in re.findall(CITED, path.read_text())}
    assert "durable-first" in cited
    assert cited - {name for name, _ in rules()} == set()


def test_marks_are_found_at_functions_and_for_whole_files() -> None:
    source = """
pytestmark = [pytest.mark.long, pytest.mark.rule("one")]

@pytest.mark.rule("two", "three")
@pytest.mark.parametrize("x", [1, pytest.param(2, marks=pytest.mark.rule("four"))])
async def test_x(x):
    pass
"""
    test = "tests/a.py::test_x"
    found = [("one", "tests/a.py"), ("two", test), ("three", test), ("four", test)]
    assert sorted(marks_of("tests/a.py", source)) == sorted(found)


def test_index_ends_with_the_rules_that_no_test_holds() -> None:
    held = [("one", "a.py"), ("one", "b.py::c"), ("one", "b.py::c")]
    printed = index([("one", "First."), ("two", "Second.")], held)
    assert printed == "one: First.\n  a.py\n  b.py::c\n\nHeld by no test: 1\n  two: Second.\n"


def test_protocol_doc_lists_every_message() -> None:
    """`test_formats_doc_tables.py` checks their numbers."""
    listed = set(re.findall(r"\w+", TEXT[TEXT.index("\n| to |") : TEXT.index("\nThe detail of")]))
    assert {message.__name__ for message in KINDS.values()} - listed == set()
