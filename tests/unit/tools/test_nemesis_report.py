"""The content and exit status of a nemesis report."""

from __future__ import annotations

import json
from dataclasses import replace

from corfu.tools.cli.common.failure import Status
from corfu.tools.lab.history.gateways import GatewayTotals
from corfu.tools.lab.history.operations import Append, FinalLog, Operation, Outcome, Scan
from corfu.tools.lab.nemesis.delays import AppendDelays
from corfu.tools.lab.nemesis.injector import describe
from corfu.tools.lab.nemesis.plan import Cycle, FaultKind
from corfu.tools.lab.nemesis.report import (
    FaultResult,
    NemesisReport,
    Totals,
    as_json,
    check_history,
    count,
    cycle_line,
    exceeded_limits,
    service_lines,
)
from corfu.tools.lab.nemesis.victims import Victims
from corfu.types import ReplicaId, UnitId

HISTORY: list[Operation] = [
    Append(1.0, 1.1, "c1", ("a", "b"), ((0, 0), (0, 1))),
    Append(1.2, 1.3, "c1", ("c",), ((1, 0),)),
    Append(1.4, 1.5, "c2", ("d",), (None,), Outcome.NOT_APPENDED),
    Scan(1.0, 2.0, "c2", (0, 0), (2, 0), (((0, 0), "a"), ((0, 1), "b"), ((1, 0), "c"))),
]
FINAL = FinalLog({0: ("a", "b"), 1: ("c",)}, tail=3, junk=frozenset({2}))


def _result(
    kind: FaultKind, resumed_s: float, *, number: int = 7, redundancy_s: float | None = 14.0
) -> FaultResult:
    return FaultResult(
        number, kind, "words", "12:03:11", AppendDelays(0.31, resumed_s, resumed_s), redundancy_s
    )


def _report(*violations: str) -> NemesisReport:
    faults = (
        _result(FaultKind.KILL_LEADER, 0.6),
        _result(FaultKind.STOP_HEAD, 1.31, redundancy_s=None),
    )
    return NemesisReport(3, 2, 61.0, faults, count(HISTORY, FINAL), violations, None)


def test_check_history_accepts_a_valid_history() -> None:
    assert check_history(HISTORY, FINAL) == []


def test_check_history_names_a_lost_record() -> None:
    lost = FinalLog({0: ("a", "b")}, tail=3, junk=frozenset({1, 2}))
    assert any("c at 1.0 has vanished" in each for each in check_history(HISTORY, lost))
    # The faults never destroy the last copy of an entry, so LOST is a violation.
    told = FinalLog({0: ("a", "b")}, tail=3, junk=frozenset({2}), lost=((1, 2),))
    assert check_history(HISTORY, told) != []


def test_check_history_names_a_duplicate_record() -> None:
    twice = FinalLog({0: ("a", "b"), 1: ("c",), 2: ("c",)}, tail=3)
    assert any(each.startswith("once") for each in check_history(HISTORY, twice))


def test_status_of_a_report_follows_its_violations() -> None:
    assert _report().status is Status.OK
    assert _report("durable: c has vanished").status is Status.NO


def test_count_returns_the_totals() -> None:
    assert count(HISTORY, FINAL) == Totals(
        operations=4, appended=3, found=3, read=3, trimmed_below=0, tail=3
    )


def test_exceeded_limits_checks_only_the_given_limits() -> None:
    faults = [
        _result(FaultKind.KILL_LEADER, 0.6),
        _result(FaultKind.STOP_TAIL, 2.5),
        _result(FaultKind.KILL_TWO, 9.0),
    ]
    assert list(exceeded_limits(faults, leader_s=None, unit_s=None)) == []
    assert list(exceeded_limits(faults, leader_s=1.0, unit_s=3.0)) == []
    (slow,) = exceeded_limits(faults, leader_s=1.0, unit_s=2.0)
    assert slow == "appends resumed 2.50 s (p99) after the loss of a unit: more than 2 s"


def test_cycle_line_shows_the_delays() -> None:
    line = cycle_line(_result(FaultKind.STOP_HEAD, 1.31), 60)
    assert line.startswith("cycle  7/60  12:03:11  words ")
    assert line.endswith(
        "next append after 0.31 s, all resumed after 1.31 s, redundancy after 14.0 s"
    )
    overlapped = cycle_line(_result(FaultKind.STOP_HEAD, 1.31, redundancy_s=None), 60)
    assert "redundancy" not in overlapped


def test_json_of_a_report_holds_every_fault_and_the_sums() -> None:
    found = json.loads(json.dumps(as_json(_report("bad"))))
    assert found["sound"] is False
    assert found["violations"] == ["bad"]
    assert [fault["kind"] for fault in found["faults"]] == ["kill-leader", "stop-head"]
    assert found["faults"][1]["redundancy_s"] is None
    assert found["resumed_s"]["all of leaders"] == {"count": 1, "p50": 0.6, "p99": 0.6, "max": 0.6}
    assert found["resumed_s"]["all of units"]["max"] == 1.31
    assert found["records_appended"] == 3


def test_report_shows_the_counts_of_each_gateway_and_the_archive() -> None:
    assert list(service_lines(_report())) == []
    report = replace(_report(), gateways={"kafka": GatewayTotals(9, 8, 2, 1, 7)}, evicted_below=40)
    assert list(service_lines(report)) == [
        "kafka: 9 records acknowledged, 8 consumed (2 redeliveries, 1 duplicates), "
        "7 read again at the end",
        "archive: the units have evicted the offsets below 40",
    ]
    assert as_json(report)["gateways"]["kafka"]["redelivered"] == 2


def test_describe_names_what_is_hit_for_every_kind() -> None:
    whom = Victims(ReplicaId(2), (UnitId(4), UnitId(5)), "head", UnitId(8))
    texts = {kind: describe(Cycle(1, kind, 3.2, 0.5, overlap=False), whom) for kind in FaultKind}
    assert texts[FaultKind.STOP_HEAD] == "SIGSTOP head unit 4 and 5 for 3.2 s"
    assert texts[FaultKind.KILL_LEADER] == "kill -9 leader 2 for 3.2 s"
    assert texts[FaultKind.KILL_SPARE] == "kill -9 spare unit 8 for 3.2 s"
    assert texts[FaultKind.REPLACE] == "replace head unit 4 and 5 by unit 8"
    assert "{" not in "".join(texts.values())
