"""Checks that `interpreter_internals.py` lists each source file that uses internals of Python."""

import ast
import functools
import re
from collections import defaultdict
from pathlib import Path

import pytest

from tests.interpreter_internals import TESTS_BY_SOURCE

pytestmark = [pytest.mark.more, pytest.mark.xdist_group("internals")]

ROOT = Path(__file__).parent.parent
FOLDERS = ("archiver", "corfu", "gateway", "sequencer", "storage_units", "tools")
SIMULATOR = ROOT / "tools/lab/sim"
PACKAGES = ("asyncio", "concurrent", "multiprocessing")

PRIVATE = r"_[A-Za-z]\w*"
PACKAGE = rf"\b(?:{'|'.join(PACKAGES)})\b[\w.]*"
CERTAIN_USES = (
    rf"{PACKAGE}\.({PRIVATE})",
    rf"from {PACKAGE} import (?:\([^)]*|.*)\b({PRIVATE})",
    r"\b(pythonapi)\b",
)
"""Patterns of a use that names the module."""

UNTYPED_USES = (
    rf"(?:\[|attr\(.*, )\"({PRIVATE})\"",
    rf"\.({PRIVATE}).*# type: ignore",
)
"""Patterns of an attribute that the type checker does not know."""

BORROWED_NAMES = {
    "corfu/api": {"_close"},
    "corfu/sync": {"_buffer", "_exit"},
    "tools/lab/sim": {"_lock"},
}
"""Private names that a folder uses from another folder of this project and not from Python."""


@functools.cache
def standard_names():
    """Return the private names in the sources of `PACKAGES`."""
    library = Path(ast.__file__).parent
    paths = [path for package in PACKAGES for path in (library / package).rglob("*.py")]
    return {name for path in paths for name in re.findall(rf"\b{PRIVATE}", path.read_text())}


def matches(source, *patterns):
    return {name for pattern in patterns for name in re.findall(pattern, source)}


def package_of(path):
    """Return the folder whose files share private names. The simulator is one package."""
    return SIMULATOR if path.is_relative_to(SIMULATOR) else path.parent


def defined_names(source):
    return matches(
        source, rf"def ({PRIVATE})", rf"\n +({PRIVATE})(?::| =)", rf"self\.({PRIVATE})(?=.* = |: )"
    )


def internals_used(source, own_names=frozenset()):
    """Return the internal names in a source whose package defines `own_names` for itself."""
    foreign = matches(source, rf"(?<!\bos)\.({PRIVATE})") - own_names | matches(
        source, *UNTYPED_USES
    )
    return matches(source, *CERTAIN_USES) | foreign & standard_names()


def test_list_has_exactly_the_files_that_use_internals():
    sources = {path: path.read_text() for name in FOLDERS for path in (ROOT / name).rglob("*.py")}
    own_names = defaultdict(set, {ROOT / each: {*names} for each, names in BORROWED_NAMES.items()})
    for path, source in sources.items():
        own_names[package_of(path)] |= defined_names(source)
    found = {
        str(path.relative_to(ROOT)): names
        for path, source in sources.items()
        if (names := internals_used(source, own_names[package_of(path)]))
    }
    assert {path: names for path, names in found.items() if path not in TESTS_BY_SOURCE} == {}
    assert found.keys() == TESTS_BY_SOURCE.keys()


def test_each_listed_file_has_tests_that_exist():
    for tests in TESTS_BY_SOURCE.values():
        assert tests
        assert all((ROOT / test).is_file() for test in tests)


@pytest.mark.parametrize(
    "source",
    [
        "asyncio.tasks._new_function(task)",
        "from asyncio.tasks import (\n    Task,\n    _new_function,\n)",
        "from concurrent.futures._base import PENDING",
        "future._waiters.clear()",
        'getattr(loop, "_ready")',
        'vars(process)["_children"]',
        "task._loop  # type: ignore[attr-defined]",
        "ctypes.pythonapi.PyThreadState_SetAsyncExc",
    ],
)
def test_each_kind_of_use_is_found(source):
    assert internals_used(source, {"_loop"})
