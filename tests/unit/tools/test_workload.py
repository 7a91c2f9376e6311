"""Recording of the workload's operations."""

from __future__ import annotations

import ast
import asyncio
import inspect
import random
from collections.abc import Iterator
from itertools import count
from typing import cast

import pytest

from corfu.errors import AppendUnknownError, NotAppendedError, UsageError
from corfu.log import Log
from corfu.tools.lab.history.operations import Append, Fill, Operation, Outcome, Scan, Trim
from corfu.tools.lab.sim.clients import queues, transactions
from corfu.tools.lab.workload import (
    final_log,
    members,
    recorded_log,
    recorded_transactions,
    workload,
)
from corfu.tools.lab.workload import records as record_helpers
from corfu.tools.lab.workload.options import WorkloadOptions
from corfu.tools.lab.workload.recorded_log import RecordedLog
from corfu.tools.lab.workload.recorder import FOLLOWED_MAX, FollowRecorder, Recorder
from corfu.tools.lab.workload.records import make_record
from corfu.types import Offset, Position, Record


def _recorder(kept: list[Operation]) -> Recorder:
    ticks = map(float, count())
    return Recorder(lambda: next(ticks), kept.append)


def _records(number: int) -> Iterator[Record]:
    for each in range(number):
        _key, data = make_record("c1", each, 40)
        yield Record(Position(Offset(each // 2), each % 2), data)


def test_recorder_stamps_rise_though_the_clock_stands() -> None:
    kept: list[Operation] = []
    recorder = Recorder(lambda: 5.0, kept.append)
    stamps = [recorder.now() for _ in range(3)]
    assert stamps[0] == 5.0
    assert stamps == sorted(set(stamps))


def test_follow_is_recorded_as_adjacent_scans() -> None:
    kept: list[Operation] = []
    followed = FollowRecorder(_recorder(kept), "c1", Offset(0))
    records = list(_records(FOLLOWED_MAX + 3))
    for record in records:
        followed.add(record)
    followed.end()
    first, second = kept
    assert isinstance(first, Scan)
    assert isinstance(second, Scan)
    assert (len(first.items), len(second.items)) == (FOLLOWED_MAX, 3)
    assert first.start == (0, 0)
    assert first.end == second.start
    assert second.end == followed.reached == (records[-1].position.offset, 1)
    # A later part may contain records that were fetched with the first one.
    assert first.invoked == second.invoked < first.completed < second.completed  # type: ignore[operator]
    assert [key for _, key in (*first.items, *second.items)] == [
        f"c1-{number}" for number in range(len(records))
    ]


def test_empty_follow_is_recorded_as_an_empty_scan() -> None:
    kept: list[Operation] = []
    FollowRecorder(_recorder(kept), "c1", Offset(7)).end()
    (scan,) = kept
    assert isinstance(scan, Scan)
    assert scan.start == scan.end == (7, 0)


def test_workload_uses_every_operation_that_a_log_has() -> None:
    """An operation that the workload omits would go untested."""
    public = {name for name, _ in inspect.getmembers(Log, callable) if not name.startswith("_")}
    used: set[str] = set()
    modules = (workload, recorded_log, record_helpers, final_log, members, transactions)
    modules += (recorded_transactions, queues)
    for node in ast.walk(ast.parse("".join(map(inspect.getsource, modules)))):
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute):
            owner = ast.unparse(node.func.value)
            if owner in ("self.log", "self._log", "log"):
                used.add(node.func.attr)
    # The simulator does not depend on pyarrow, and a listing is no operation on the log's contents.
    # tests/sim/reads/test_arrow.py and tests/unit/corfu/test_api_arguments.py cover these.
    untested = {"scan_arrow", "follow_arrow", "to_arrow", "streams"}
    # In tests/sim, test_backlog.py, test_queue_changes.py and test_tables.py cover these.
    untested |= {"queue_stats", "group_lag", "cancel_job", "replay_dead_letters", "drop_queue"}
    # The archive's own workload requests purges, and test_embedded_parity.py covers the call.
    untested |= {"purge"}
    # test_embedded_model.py covers this.
    untested |= {"drop_group"}
    assert used - {"open", "_wall_time"} == public - untested


class _Refusing:
    """Fake log whose operations all raise the given error, or block forever."""

    def __init__(self, error: Exception | None) -> None:
        self._error = error

    async def append(self, *_: object, **__: object) -> None:
        if self._error is not None:
            raise self._error
        await asyncio.get_running_loop().create_future()

    append_many = trim = fill = append


def _recorded(error: Exception | None, kept: list[Operation]) -> RecordedLog:
    log = cast("Log", _Refusing(error))
    options = WorkloadOptions(trim_share=1.0)
    recorder = _recorder(kept)
    return RecordedLog("c1", log, recorder, options, random.Random(1), [], ordered=False)


@pytest.mark.parametrize(
    ("error", "outcome"),
    [
        (NotAppendedError("no"), Outcome.NOT_APPENDED),
        (AppendUnknownError("perhaps"), Outcome.UNKNOWN),
        (UsageError("closed"), Outcome.NOT_APPENDED),
    ],
)
async def test_append_that_fails_is_recorded_with_its_outcome(
    error: Exception, outcome: Outcome
) -> None:
    kept: list[Operation] = []
    await _recorded(error, kept).append(1)
    (append,) = kept
    assert isinstance(append, Append)
    assert append.outcome is outcome
    assert append.completed is not None


async def test_operation_cancelled_is_recorded_as_one_that_may_still_happen() -> None:
    kept: list[Operation] = []
    doing = _recorded(None, kept)
    for step in (doing.append(2), doing.trim(), doing.fill()):
        task = asyncio.create_task(step)
        await asyncio.sleep(0)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
    append, trim, fill = kept
    assert isinstance(append, Append)
    assert append.outcome is Outcome.UNKNOWN
    assert append.places == (None, None)
    assert isinstance(trim, Trim)
    assert trim.reached is None
    assert isinstance(fill, Fill)
    assert fill.seen is None
    assert [each.completed for each in kept] == [None] * 3
