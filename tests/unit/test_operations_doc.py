"""The docs list the alarms, warnings and exit statuses of the servers."""

from __future__ import annotations

import ast
import functools
import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from corfu.sequencer import server as sequencer
from corfu.storage_units import server as storage

ROOT = Path(__file__).parents[2]
LOG_MESSAGES = (ROOT / "docs" / "reference/log-messages.md").read_text()
FOLDERS = ("archiver", "sequencer", "storage_units", "corfu/runtime", "corfu/client/tasks.py")

LOG_FUNCTIONS = {"log", "_log", "_say", "_log_once", "_log_line", "tell", "write_line"}
ALARM_FUNCTIONS = {"alarm", "Alarm", "SealProblem"}
"""Callables whose first argument is logged with the prefix "ALARM: "."""

PASSED_ON = {
    "text",
    "line",
    "str(error)",
    "'; '.join((problem.text for problem in problems))",
}
"""Expressions that forward the text of another call, which is checked separately."""

NOT_SERVING = {"sequencer/server.py", "storage_units/server.py"}
"""Modules that print command output instead of log messages."""


class Logged(NamedTuple):
    text: str
    location: str

    @property
    def needs_row(self) -> bool:
        return self.text.startswith(("ALARM", "WARNING"))


def _texts(node: ast.expr) -> Iterator[str]:
    """Yield what an expression may print, each value in it as one `…`."""
    match node:
        case ast.Constant(value=str(text)):
            yield text
        case ast.JoinedStr(values=values):
            parts = [part.value if isinstance(part, ast.Constant) else "…" for part in values]
            # Adjacent values read as one.
            yield re.sub("…+", "…", "".join(str(part) for part in parts))
        case ast.BinOp(left=left, op=ast.Add(), right=right):
            for start in _texts(left):
                for end in _texts(right):
                    yield start + end
        case _ if ast.unparse(node) in PASSED_ON:
            yield "…"
        case _:
            # No row matches this text, so an alarm with it is reported as missing.
            yield f"<unknown text: {ast.unparse(node)}>"


@functools.cache
def _logged() -> list[Logged]:
    found = []
    for folder in FOLDERS:
        for path in sorted((ROOT / folder).rglob("*.py")) or [ROOT / folder]:
            name = path.relative_to(ROOT).as_posix()
            if name in NOT_SERVING:
                continue
            for node in ast.walk(ast.parse(path.read_text())):
                if not isinstance(node, ast.Call) or not node.args:
                    continue
                called = ast.unparse(node.func).rpartition(".")[2]
                if called not in LOG_FUNCTIONS | ALARM_FUNCTIONS:
                    continue
                for text in _texts(node.args[0]):
                    line = f"ALARM: {text}" if called in ALARM_FUNCTIONS else text
                    if line.replace("ALARM: ", "") != "…":
                        found.append(Logged(line, f"{name}:{node.lineno}"))
    return found


def _rows() -> list[str]:
    return re.findall(r"^\| `([^`]+)` \| [^|]+ \| [^|]+ \|$", LOG_MESSAGES, re.MULTILINE)


def test_every_alarm_and_warning_has_a_row() -> None:
    rows = _rows()
    assert [each for each in _logged() if each.needs_row and each.text not in rows] == []


def test_advice_to_reformat_always_has_a_condition_that_protects_the_last_copy() -> None:
    actions = re.findall(r"\| ([^|\n]*reformat[^|\n]*) \|$", LOG_MESSAGES, re.MULTILINE | re.I)
    conditions = "has left all chains", "the others have a leader", "has never served"
    assert actions
    assert [each for each in actions if not any(map(each.__contains__, conditions))] == []


def test_every_row_is_a_line_that_is_logged_once() -> None:
    rows = _rows()
    assert sorted(set(rows) - {each.text for each in _logged()}) == []
    assert len(set(rows)) == len(rows)


def test_alarms_are_listed_first() -> None:
    alarms = [row.startswith("ALARM: ") for row in _rows()]
    assert alarms == sorted(alarms, reverse=True)
    assert sum(alarms) >= 10


def test_every_exit_status_is_explained() -> None:
    servers = {
        value
        for module in (sequencer, storage)
        for name, value in vars(module).items()
        if name.startswith("STATUS_")
    }
    section = LOG_MESSAGES.partition("## Server exit statuses")[2].partition("\n## ")[0]
    rows = re.findall(r"^\| (\d+) \|", section, re.MULTILINE)
    assert [int(each) for each in rows] == sorted(servers)
