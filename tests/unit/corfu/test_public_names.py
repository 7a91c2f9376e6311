"""The public package exports all its names, and importing it is cheap."""

import ast
import importlib
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

import corfu

SOURCE = Path(corfu.__file__)


def loaded_by(statement: str) -> set[str]:
    """Return the modules that a new interpreter has loaded after `statement`."""
    script = f"import sys\n{statement}\nprint(*sys.modules)"
    result = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, timeout=60, check=True
    )
    return set(result.stdout.split())


@pytest.mark.more
def test_blocking_client_loads_neither_the_embedded_log_nor_multiprocessing() -> None:
    assert loaded_by("import corfu.sync").isdisjoint({"corfu.embedded", "multiprocessing"})


def test_import_of_corfu_loads_no_client_and_nothing_of_others() -> None:
    loaded = loaded_by("import corfu")
    heavy = {"asyncio", "asyncio_dgram", "cbor2", "click", "rich", "uvloop", "xxhash"}
    assert loaded & heavy == set()
    assert "corfu.log" not in loaded


@pytest.mark.more
def test_import_of_a_server_loads_no_client_and_no_tools() -> None:
    for server in ("storage_units", "sequencer"):
        loaded = loaded_by(f"import corfu.{server}.server")
        assert loaded & {"click", "rich", "corfu.log", "corfu.embedded"} == set()
        assert not any(name.startswith(("corfu.client", "corfu.tools")) for name in loaded)


@pytest.mark.parametrize("name", corfu.__all__)
def test_public_name_is_what_its_module_says(name: str) -> None:
    assert getattr(corfu, name) is getattr(importlib.import_module(corfu._HOMES[name]), name)
    assert name in dir(corfu)


def test_type_checkers_see_exactly_the_names_that_are_there() -> None:
    tree = ast.parse(SOURCE.read_text())
    seen = {
        alias.name: node.module
        for branch in tree.body
        if isinstance(branch, ast.If) and ast.unparse(branch.test) == "TYPE_CHECKING"
        for node in branch.body
        if isinstance(node, ast.ImportFrom)
        for alias in node.names
    }
    assert seen == corfu._HOMES
    assert sorted(seen) == sorted(corfu.__all__)


def test_name_that_is_not_there_is_an_attribute_error() -> None:
    with pytest.raises(AttributeError, match="no attribute 'nothing'"):
        _ = corfu.nothing  # type: ignore[attr-defined]


@pytest.mark.more
def test_sync_needs_no_import_of_its_own() -> None:
    assert "corfu.sync" in loaded_by("import corfu; corfu.sync.connect")


@pytest.mark.parametrize(
    ("opening", "call"),
    [(corfu.connect("127.0.0.1:9"), "corfu.connect"), (corfu.local("nowhere"), "corfu.local")],
)
def test_log_that_is_not_awaited_says_how_it_is_opened(opening: Any, call: str) -> None:
    with pytest.raises(AttributeError, match=rf"no 'append': write .*log = await {call}\("):
        opening.append(b"x")
    with pytest.raises(AttributeError, match="has no attribute 'nothing'"):
        _ = opening.nothing
    sync = call.replace("corfu.", "corfu.sync.")
    with pytest.raises(corfu.UsageError, match=rf"async with {call}\(.*{sync}\("), opening:
        pass


@pytest.mark.more
def test_annotations_that_name_lazy_modules_resolve_in_a_new_process() -> None:
    loaded_by(
        "import corfu.sync; from typing import get_type_hints as hints\n"
        "assert hints(corfu.Log.table)['return'] is corfu.Table\n"
        "assert hints(corfu.Log.group)['return'] is corfu.Member\n"
        "assert hints(corfu.sync.SyncLog.queue)['return'] is corfu.sync.SyncWorkQueue\n"
    )


@pytest.mark.more
def test_sync_lists_and_exports_the_names_that_it_imports_lazily() -> None:
    listed = "import corfu.sync; assert {*corfu.sync.__all__} <= {*dir(corfu.sync)}"
    assert "corfu.sync.tables" not in loaded_by(listed)
    assert "corfu.sync.tables" in loaded_by("from corfu.sync import *; SyncTable")
    assert not hasattr(corfu.sync, "nothing")
