"""`corfu bench calls`: the function calls per append are bounded and deterministic."""

from __future__ import annotations

import gc

import pytest

from corfu.cluster.addresses import is_loopback
from corfu.tools.lab.bench.commands.calls import count_calls
from corfu.types import Address, SyncMode

APPENDS = 500
"""Enough that the count does not depend on when the servers' periodic work is due."""
CALLS_MAX = 795
"""Exceeding this means that a step was added to the path of every message."""


@pytest.mark.more
def test_append_call_count_is_bounded_and_deterministic() -> None:
    calls = count_calls(APPENDS, SyncMode.OS)
    assert {process for process, _ in calls} == {"client1", "replica1", "unit1", "unit2", "unit3"}
    assert calls.total() / APPENDS < CALLS_MAX
    assert count_calls(APPENDS, SyncMode.OS) == calls


@pytest.mark.more
def test_code_that_the_garbage_collector_runs_is_not_counted() -> None:
    def like_a_finalizer(*_):
        is_loopback(Address("127.0.0.1", 1))

    calls, thresholds = count_calls(10, SyncMode.OS), gc.get_threshold()
    gc.callbacks.append(like_a_finalizer)
    gc.set_threshold(10)
    try:
        assert count_calls(10, SyncMode.OS) == calls
    finally:
        gc.set_threshold(*thresholds)
        gc.callbacks.remove(like_a_finalizer)
