"""The tests find the bugs planted in the Rust code; see `planted.rs`."""

from __future__ import annotations

import importlib.util
import shutil
import subprocess
from collections.abc import Iterator
from importlib.machinery import ExtensionFileLoader
from pathlib import Path
from types import ModuleType

import pytest

from tests.unit.fastpath.cipher_pair import run_calls
from tests.unit.fastpath.leader_pair import compare_leaders
from tests.unit.fastpath.unit_pair import run_pair
from tests.unit.machines import explore
from tests.unit.sequencer.handlers.token_model import model

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

CRATE = Path(__file__).parents[3] / "corfu/fastpath"


@pytest.fixture(scope="module")
def buggy() -> ModuleType:
    """A build of the extension module with selectable bugs, used only by these tests."""
    if shutil.which("cargo") is None:
        pytest.skip("no cargo here")
    subprocess.run(["cargo", "build", "--quiet", "--features", "planted"], cwd=CRATE, check=True)
    loader = ExtensionFileLoader("_native", str(CRATE / "target/debug/lib_native.so"))
    spec = importlib.util.spec_from_loader("_native", loader)
    assert spec is not None
    module = importlib.util.module_from_spec(spec)
    loader.exec_module(module)
    return module


@pytest.fixture
def planted(buggy: ModuleType) -> Iterator[ModuleType]:
    yield buggy
    buggy.plant("")


def test_token_model_finds_nothing_where_no_bug_is_planted(planted: ModuleType) -> None:
    explore(model(planted), 100, 40)


@pytest.mark.parametrize(
    "bug",
    [
        "answer-not-kept",
        "forgotten-request-granted",
        "granted-beyond-the-window",
        "offset-granted-twice",
    ],
)
def test_token_model_finds_a_planted_bug(planted: ModuleType, bug: str) -> None:
    planted.plant(bug)
    with pytest.raises(AssertionError):
        explore(model(planted), 400, 40, shrink=False)


@pytest.mark.parametrize(
    "bug", ["granted-without-marks", "mark-off-by-one", "no-floor-after-eviction"]
)
def test_leader_with_a_planted_bug_differs_from_the_python_leader(planted, bug):
    compare_leaders(planted, 0)
    planted.plant(bug)
    with pytest.raises(AssertionError):
        compare_leaders(planted, 0)


def run_pairs(planted: ModuleType, count: int) -> None:
    for seed in range(count):
        run_pair(planted, seed)


def test_chains_are_alike_where_no_bug_is_planted(planted: ModuleType) -> None:
    run_pairs(planted, 60)


@pytest.mark.parametrize(
    "bug",
    [
        "another-id-confirmed",
        "answered-before-the-commit",
        "offered-entry-stored",
        "shown-before-the-commit",
        "shown-below-a-mark",
        "stored-before-predecessor",
        "stored-below-a-mark",
        "told-before-the-commit",
    ],
)
def test_chain_with_a_planted_bug_differs_from_the_python_chain(
    planted: ModuleType, bug: str
) -> None:
    planted.plant(bug)
    with pytest.raises(AssertionError):
        run_pairs(planted, 300)


def run_ciphers(planted):
    for seed in range(300):
        run_calls(planted, seed)


def test_ciphers_are_alike_where_no_bug_is_planted(planted):
    run_ciphers(planted)


@pytest.mark.parametrize(
    "bug",
    [
        "answer-believed-from-a-program",
        "asked-as-another",
        "late-datagram-taken-twice",
        "nonce-used-twice",
        "pass-good-for-two-addresses",
        "plain-taken-after-require",
        "revoked-key-goes-on",
        "role-not-asked-for",
        "session-forgotten-before-its-pass",
        "window-moved-before-the-tag",
    ],
)
def test_cipher_with_a_planted_bug_differs_from_the_python_cipher(planted, bug):
    planted.plant(bug)
    with pytest.raises(AssertionError):
        run_ciphers(planted)
