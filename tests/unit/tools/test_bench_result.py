"""Benchmark results, from the workers' reports to the printed output."""

from __future__ import annotations

import io
import json

from rich.console import Console

from corfu.histogram import Histogram
from corfu.tools.lab.bench.benchmark import client_usage, merge_reports
from corfu.tools.lab.bench.commands.follow import with_delay_ratio
from corfu.tools.lab.bench.jobs.base import JobReport
from corfu.tools.lab.bench.stats.result import BenchResult
from corfu.tools.lab.bench.stats.usage import RoleUsage
from corfu.tools.lab.bench.stats.workload import WorkloadStats


def _stats(what: str, records: int, latency_ns: int, **more: int) -> WorkloadStats:
    latency = Histogram()
    latency.record(latency_ns, max(records, 1))
    return WorkloadStats(
        what=what, records=records, bytes=records * 10, seconds=2.0, latency=latency, errors=more
    )


def _report(role: str, stats: WorkloadStats, cpu_s: float, **counters: int) -> JobReport:
    return JobReport(role, stats, counters, cpu_s)


def _result(*stats: WorkloadStats, interrupted: bool = False) -> BenchResult:
    return BenchResult(
        command="append",
        settings={"size": 1024},
        target={"cluster": "127.0.0.1:9"},
        machine={"processors": 2},
        stats=stats,
        usage=(RoleUsage("client", 1, 1.0, None), RoleUsage("units", 3, 3.0, 7)),
        counters={"retransmits": 5, "datagrams_out": 50},
        interrupted=interrupted,
    )


def test_reports_of_one_kind_of_work_make_one_row() -> None:
    reports = [
        _report("producer", _stats("append", 100, 5), 0.5),
        _report("follower", _stats("follow", 90, 6), 0.1),
        _report("producer", _stats("append", 50, 5), 0.25),
    ]
    assert [(row.what, row.records) for row in merge_reports(reports)] == [
        ("append", 150),
        ("follow", 90),
    ]


def test_clients_are_summed_by_role() -> None:
    reports = [
        _report("producer", _stats("append", 1, 5), 0.5, kernel_drops=2),
        _report("producer", _stats("append", 1, 5), 0.25, kernel_drops=3),
        _report("follower", _stats("follow", 1, 5), 0.125),
    ]
    assert client_usage(reports) == (
        RoleUsage("producer", 2, 0.75, 5),
        RoleUsage("follower", 1, 0.125, None),
    )


def test_json_reports_cpu_per_record_and_the_total_of_all_roles() -> None:
    stored = json.loads(json.dumps(_result(_stats("append", 1000, 5)).as_json()))
    client, units = stored["cpu"]
    assert (client["us_per_record"], client["cores"], client["kernel_drops"]) == (1000, 0.5, None)
    assert (units["us_per_record"], units["cores"], units["kernel_drops"]) == (3000, 1.5, 7)
    assert stored["cpu_all"] == {
        "role": "all",
        "processes": 4,
        "seconds": 4.0,
        "us_per_record": 4000,
        "cores": 2.0,
        "kernel_drops": 7,
    }
    assert stored["counters"]["retransmits"] == 5


def test_run_without_records_has_no_cost_per_record() -> None:
    stored = _result(_stats("append", 0, 5)).as_json()
    assert stored["cpu_all"] == {
        "role": "all",
        "processes": 4,
        "seconds": 4.0,
        "us_per_record": None,
        "cores": 2.0,
        "kernel_drops": 7,
    }


def _shown(result: BenchResult) -> str:
    out = io.StringIO()
    result.show(Console(file=out, width=120))
    return out.getvalue()


def test_text_shows_stats_usage_and_counters() -> None:
    text = _shown(_result(_stats("append", 1000, 400_000)))
    lines = [line.split() for line in text.splitlines()]
    assert ["append", "1,000", "500", "0.0", *("400", "us") * 4] in lines
    assert ["units", "3", "3,000", "1.50", "7"] in lines
    assert ["all", "4", "4,000", "2.00", "7"] in lines
    assert "5 retransmits" in text
    assert "0.050 datagrams sent per record" in text
    assert "interrupted" not in text


def test_errors_and_an_interruption_are_reported() -> None:
    result = _result(_stats("append", 1000, 400_000, nope=3), interrupted=True)
    assert result.errors == {"nope": 3}
    assert "ERROR (3 times): nope" in _shown(result)
    assert "interrupted after 2.0 s" in _shown(result)


def test_delay_of_a_follower_is_compared_with_the_append() -> None:
    rows = (_stats("append", 100, 400_000), _stats("follow", 100, 600_000))
    ratios = with_delay_ratio(_result(*rows)).ratios
    assert ratios is not None
    assert 1.48 < ratios["follow p50 / append p50"] < 1.52
    nothing = WorkloadStats(what="follow", records=0, bytes=0, seconds=2.0)
    assert with_delay_ratio(_result(rows[0], nothing)).ratios is None
