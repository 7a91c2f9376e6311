"""`make rules`: prints the tests that cover each rule of the protocol.

A test declares its rules with a marker: `@pytest.mark.rule("head-decides")`.
"""

from __future__ import annotations

import ast
import re
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

ROOT = Path(__file__).parents[1]

SPECIFICATIONS = tuple(
    f"tests/exhaustive/test_{model}.py"
    for model in ("open_tokens", "predecessors", "retained", "stream_removal")
)
"""The tests of models that run no production code. They count for no rule."""


def section() -> str:
    """Return the parts of the manual that list rules: those of the core, then the features'."""
    folder = ROOT / "docs" / "internals"
    core = (folder / "protocol.md").read_text().split("\n## Rules\n")[1]
    features = "".join(page.read_text() for page in sorted(folder.glob("rules-*.md")))
    return core + re.sub(r"(?ms)^## The trim limit$.*?(?=^# )", "", features)


def rules() -> list[tuple[str, str]]:
    """Return the name and text of each rule, in document order."""
    row = r"^\| ([^|]+) \| ([^|]+) \| [^|]+ \|$(?!\n\|--)"
    return re.findall(row, section(), re.MULTILINE)


def marks() -> Iterator[tuple[str, str]]:
    """Yield (rule name, test) for every `rule` marker in the test suite."""
    for path in sorted((ROOT / "tests").rglob("test_*.py")):
        yield from marks_of(path.relative_to(ROOT).as_posix(), path.read_text())


def marks_of(file: str, source: str) -> Iterator[tuple[str, str]]:
    """Yield (rule name, test) for one file. A `pytestmark` counts for the whole file."""
    if "mark.rule(" not in source or file in SPECIFICATIONS:
        return
    for node in ast.parse(source).body:
        test = f"{file}::{node.name}" if hasattr(node, "name") else file
        for part in ast.walk(node):
            match part:
                case ast.Call(func=ast.Attribute(attr="rule"), args=names):
                    yield from ((ast.literal_eval(name), test) for name in names)


def index(rules: Iterable[tuple[str, str]], marks: Iterable[tuple[str, str]]) -> str:
    """Return the report: the tests of each rule, followed by the rules that have no test."""
    tests: dict[str, dict[str, None]] = {}
    for name, test in marks:
        # List a test once, even if several of its cases cover the rule.
        tests.setdefault(name, {})[f"  {test}\n"] = None
    held = [f"{name}: {words}\n{''.join(tests[name])}" for name, words in rules if name in tests]
    bare = [f"  {name}: {words}\n" for name, words in rules if name not in tests]
    return "\n".join([*held, f"Held by no test: {len(bare)}\n{''.join(bare)}"])


if __name__ == "__main__":
    sys.stdout.write(index(rules(), marks()))
