"""`corfu bench idle` reports each process's usage within the measurement window."""

from __future__ import annotations

import pytest

from corfu.tools.cli.common.failure import CommandError
from corfu.tools.lab.bench.commands.idle import IdleUsage, ProcessCounters, idle_usage, total

BEFORE = {"sequencer-1": ProcessCounters(1.5, 100), "storage-1": ProcessCounters(0.25, 8)}


def test_idle_usage_covers_only_the_window() -> None:
    after = {
        "sequencer-1": ProcessCounters(1.75, 150),
        "storage-1": ProcessCounters(0.25, 9),
        "late": ProcessCounters(9.0, 9),
    }
    rows = idle_usage(BEFORE, after, 10.0)
    assert rows == [IdleUsage("sequencer-1", 2.5, 5.0), IdleUsage("storage-1", 0.0, 0.1)]
    assert total(rows) == IdleUsage("all", 2.5, 5.1)


def test_process_that_exits_in_the_window_is_an_error() -> None:
    with pytest.raises(CommandError, match="storage-1 exited"):
        idle_usage(BEFORE, {"sequencer-1": ProcessCounters(2.0, 101)}, 10.0)
