"""No timeout uses a wall clock: every decision on one is listed here, with its reason."""

import ast
import re
from pathlib import Path

import pytest

pytestmark = pytest.mark.rule("timeouts-are-monotonic")

ROOT = Path(__file__).parent.parent
FOLDERS = ("archiver", "corfu", "gateway", "sequencer", "storage_units", "tools")

READING = re.compile(
    r"time\.time(_ns)?|datetime\.(utc)?now|(.*\.)?_?(wall(_time|_clock|_ms|_us)?|unix_[mu]s)"
)
"""The functions that return a machine's Unix time, or the sequencer time."""

ARITHMETIC = "abs", "int", "max", "min", "round", "math.ceil"
DECIDING = re.compile(r"(.*\.)?_?(sleep|timeout\w*|wait\w*|call_at|call_later|deadline|is_\w+)")

ALLOWED = {
    "a program has given the due time of a job": (
        "dispatcher._update_status dispatcher._wait dispatcher._watch_group "
        "dispatcher._write_or_wait statistics._count_parked"
    ),
    "a client, a token or a manifest has given an absolute time": (
        "reads.first_iterator transactions.list_all external_logins._expiry"
    ),
    "no process runs from the generation of a manifest to its first pod": "deploy._is_first_start",
    "it is the retention of stored data, which must continue across restarts": (
        "cleaner._move_due writer._can_continue"
    ),
    "it chooses a timestamp": "writer._track timeouts.write_expiry",
    "it reports an age or a wrong clock": (
        "backup._lines copier._compare_clocks producers._check_clock stream_stats._rate_window"
    ),
    "it chooses between polling and pushes, which are both correct": "broker._may_poll",
}
"""The functions that decide on a wall clock, by the reason why that is not a timeout."""


def is_time(value, names):
    """Return True if an expression computes with a wall clock, or with one of these variables."""
    if isinstance(value, ast.NamedExpr):
        return is_time(value.value, names)
    if isinstance(value, ast.Call) and ast.unparse(value.func) not in ARITHMETIC:
        return bool(READING.fullmatch(ast.unparse(value.func)))
    if isinstance(value, ast.Name):
        return value.id in names
    is_other = isinstance(value, ast.Await | ast.JoinedStr)
    return not is_other and any(is_time(each, names) for each in ast.iter_child_nodes(value))


def assignments(target, value):
    if isinstance(target, ast.Tuple) and isinstance(value, ast.Tuple):
        for pair in zip(target.elts, value.elts, strict=False):
            yield from assignments(*pair)
    elif isinstance(target, ast.Name):
        yield target.id, value


def decides_on_wall_clock(function):
    """Return True if a function compares or waits for a value that comes from a wall clock."""
    names = set()
    for node in ast.walk(function):
        if isinstance(node, ast.Assign | ast.NamedExpr):
            target = node.targets[0] if isinstance(node, ast.Assign) else node.target
            names |= {name for name, e in assignments(target, node.value) if is_time(e, names)}
    operands = []
    for node in ast.walk(function):
        if isinstance(node, ast.Compare):
            operands += [node.left, *node.comparators]
        elif isinstance(node, ast.Call) and DECIDING.fullmatch(ast.unparse(node.func)):
            operands += [*node.args, *(each.value for each in node.keywords)]
    return any(is_time(each, names) for each in operands)


def deciding_functions():
    for path in (path for folder in FOLDERS for path in (ROOT / folder).rglob("*.py")):
        text = path.read_text()
        if "lab" not in path.relative_to(ROOT).parts and re.search(r"wall|unix_|time\.", text):
            for node in ast.walk(ast.parse(text)):
                is_function = isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
                if is_function and decides_on_wall_clock(node):
                    yield f"{path.stem}.{node.name}"


def test_only_the_listed_functions_decide_on_a_wall_clock():
    """A timeout needs `endpoint.now()`, or `StoredTimeouts` if its start is stored."""
    assert set(deciding_functions()) == set(" ".join(ALLOWED.values()).split())


@pytest.mark.parametrize(
    ("body", "is_found"),
    [
        ("deadline = time.time() + 5\n while now() < deadline: pass", True),
        ("log, now_ms = self.log, self._wall_ms()\n return each.is_expired(now_ms)", True),
        ("return sleep(due - log.internals.wall_time())", True),
        ("return log.clock.unix_ms() - began_ms >= timeout_ms", True),
        ("return encode_entry(records, self.wall_us())", False),
        ("deadline = endpoint.now() + 5\n while endpoint.now() < deadline: pass", False),
    ],
)
def test_the_check_tells_timeouts_from_timestamps(body, is_found):
    assert decides_on_wall_clock(ast.parse(f"def f():\n {body}").body[0]) is is_found
