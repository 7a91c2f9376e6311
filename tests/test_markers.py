"""Checks the markers that decide which `make` target runs a test (see CONTRIBUTING.md)."""

import ast
import functools
import re
from collections import defaultdict
from pathlib import Path

import pytest

from tests.rules import SPECIFICATIONS

pytestmark = [pytest.mark.more, pytest.mark.xdist_group("markers")]

TESTS = Path(__file__).parent

SIZED, MORE, LONG = "pytest.mark.sized", "pytest.mark.more", "pytest.mark.long"
SCALING_HELPERS = "tests.size.", "tests.unit.machines.explore", "tests.exhaustive.checks."
RELEASE_HELPERS = "tests.integration.releases."

DEFAULT_INTEGRATION_TESTS_MAX = 15
"""Most of them start a cluster, which adds seconds to `make test`."""


def direct_references(node):
    """Yield the names, fixtures and markers in a statement."""
    for each in ast.walk(node):
        match each:
            case ast.Name(id=name) | ast.arg(arg=name):
                yield name
            case ast.Attribute(value=ast.Attribute(attr="mark")):
                yield ast.unparse(each)


def references_by_test(source):
    """Yield each test's name and references, including those of the module's helpers it uses."""
    references = defaultdict(set)
    for node in ast.parse(source).body:
        match node:
            case ast.ImportFrom():
                for alias in node.names:
                    references[alias.asname or alias.name].add(f"{node.module}.{alias.name}")
            case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
                references[node.name].update(direct_references(node))
            case ast.Assign(targets=[target]) | ast.AnnAssign(target=target):
                for name in direct_references(target):
                    references[name].update(direct_references(node))
    for test in [name for name in references if name.startswith("test_")]:
        found, pending = set(), {test, "pytestmark"}
        while pending:
            found |= pending
            pending = set().union(*(references[name] for name in pending)) - found
        yield test, found


@functools.cache
def all_tests():
    return {
        f"{path.relative_to(TESTS)}::{test}": found
        for path in TESTS.rglob("test_*.py")
        for test, found in references_by_test(path.read_text())
    }


def uses(found, prefixes):
    return any(name.startswith(prefixes) for name in found)


def test_every_test_of_a_release_or_an_upgrade_runs_in_ci():
    selected = {
        test: found
        for test, found in all_tests().items()
        if uses(found, RELEASE_HELPERS) or re.search("release.*::|upgrade", test)
    }
    assert selected
    assert [test for test, found in selected.items() if LONG in found] == []


def test_every_failure_scenario_runs_in_ci():
    selected = {test: found for test, found in all_tests().items() if "/bad_cases/" in test}
    assert selected
    assert [test for test, found in selected.items() if LONG in found] == []


def test_every_test_that_scales_also_runs_at_a_larger_size():
    selected = {test: found for test, found in all_tests().items() if uses(found, SCALING_HELPERS)}
    assert selected
    unmarked = [test for test, found in selected.items() if not found & {SIZED, MORE, LONG}]
    assert not unmarked, "mark these tests as `sized`"


def test_models_without_production_code_run_only_in_test_all():
    for file in SPECIFICATIONS:
        source = (TESTS.parent / file).read_text()
        assert all(LONG in found for _, found in references_by_test(source)), file


def test_few_integration_tests_run_by_default():
    unmarked = [
        test
        for test, found in all_tests().items()
        if test.startswith("integration/") and not found & {MORE, LONG}
    ]
    assert 0 < len(unmarked) <= DEFAULT_INTEGRATION_TESTS_MAX, "mark the new tests as `more`"


def test_no_conftest_chooses_a_tier():
    tier = re.compile(r"""(mark\.|add_marker\(["'])(sized|more|long)\b""")
    assert [path for path in TESTS.rglob("conftest.py") if tier.search(path.read_text())] == []
