"""The history checker and Porcupine agree on small histories."""

from __future__ import annotations

import random

import pytest

from corfu.tools.lab.history import checker
from corfu.tools.lab.history.operations import Append, FinalLog, Mark, Outcome, Read, Tail, Trim

from . import comparison
from .comparison import compare
from .reference_checker import (
    BUILD_S_MAX,
    GivenUpError,
    start_reference_checker,
    unavailable_reason,
)

UNAVAILABLE = unavailable_reason()

pytestmark = [
    pytest.mark.more,
    pytest.mark.processes,
    pytest.mark.skipif(UNAVAILABLE is not None, reason=str(UNAVAILABLE)),
    pytest.mark.timeout(BUILD_S_MAX + 120),
]

APPEND = Append(1, 3, "writer", records=("a",), places=((0, 0),))
UNANSWERED = Append(1, None, "writer", records=("a",), places=(None,), outcome=Outcome.UNKNOWN)
FINAL = FinalLog({0: ("a",)}, tail=1)


@pytest.fixture(scope="module")
def porcupine():
    with start_reference_checker() as started:
        yield started


@pytest.mark.parametrize("seed", range(8))
def test_checkers_accept_every_generated_history(porcupine, seed):
    found = compare(porcupine, random.Random(f"sound-{seed}"), 200, mutating=False)
    assert found.differing == []
    assert (found.sound, found.unsound) == (200, 0)


@pytest.mark.parametrize("seed", range(16))
def test_checkers_agree_on_mutated_histories(porcupine, seed):
    found = compare(porcupine, random.Random(f"mutated-{seed}"), 200, mutating=True)
    assert found.differing == []
    # Both results must be frequent, and few searches abandoned, or this proves little.
    assert min(found.sound, found.unsound) > 50
    assert found.given_up <= 1


@pytest.mark.parametrize(
    "step", ["check_order", "check_trims", "_Checker.check_values", "_Checker.check_scans"]
)
def test_comparison_finds_a_checker_that_omits_a_step(porcupine, monkeypatch, step):
    monkeypatch.setattr(f"{checker.__name__}.{step}", lambda *_: None)
    rng = random.Random("omitted")
    assert any(compare(porcupine, rng, 50, mutating=True).differing for _ in range(100))


def test_comparison_finds_a_checker_that_rejects_valid_histories(porcupine, monkeypatch):
    def check_only_completed(history, final):
        return checker.check([each for each in history if each.completed is not None], final)

    monkeypatch.setattr(comparison, "check", check_only_completed)
    assert compare(porcupine, random.Random("strict"), 200, mutating=False).differing


@pytest.mark.parametrize(("invoked", "legal"), [(2, True), (3, True), (4, False)])
def test_read_may_miss_only_a_concurrent_append(porcupine, invoked, legal):
    read = Read(invoked, 5, "reader", offset=0, seen=Mark.UNWRITTEN)
    assert porcupine.is_linearizable([APPEND, read], FINAL) is legal


def test_unanswered_operation_may_take_effect_late_or_never(porcupine):
    assert porcupine.is_linearizable([UNANSWERED, Tail(4, 5, "reader", offset=0)], FINAL)
    trim = Trim(4, None, "admin", mark=1, reached=None)
    assert porcupine.is_linearizable([APPEND, trim], FINAL)


def test_unanswered_append_cannot_take_effect_below_the_tail(porcupine):
    assert not porcupine.is_linearizable([Tail(0, 0.5, "reader", offset=1), UNANSWERED], FINAL)


def test_search_that_times_out_has_no_result():
    # Nothing explains the final log, so the search tries every subset of these calls.
    history = [Tail(1, 2, f"reader {number}", offset=0) for number in range(40)]
    with start_reference_checker(timeout_s=0.05) as porcupine, pytest.raises(GivenUpError):
        porcupine.is_linearizable(history, FINAL)
