"""The console's JSON state and Prometheus metrics."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from dataclasses import replace

import pytest
import yaml
from msgspec import structs

from corfu.admin.hole_search import Age, Diagnosis, HoleRun, HoleState
from corfu.gateway.kafka.broker.monitor import GatewaySnapshot
from corfu.messages import (
    LossyServer,
    NetworkFaults,
    RebuildStatus,
    ReplicaFindings,
    ServerId,
    ServerLink,
)
from corfu.tools.cli.reports.snapshot_json import snapshot_json
from corfu.tools.console.metrics import exposition
from corfu.types import Offset, UnitId
from tests.health import status_with
from tests.rules import ROOT
from tests.unit.tools.cli.cluster.snapshots import snapshot_at
from tests.unit.tools.cli.reports.archive_reports import SIZES, archive_snapshot

SAMPLE = re.compile(r'(corfu_[a-z0-9_]+)(\{([a-z_]+="[^"\n]*",?)+\})? [0-9.e+-]+')


def test_state_is_json_with_rates_between_two_snapshots() -> None:
    before = snapshot_at(10.0, 100, {"retransmits": 5})
    state = snapshot_json([before, snapshot_at(12.0, 300, {"retransmits": 25})])
    assert json.loads(json.dumps(state)) == state
    assert (state["again_s"], state["tail"]) == (10.0, 300)
    assert state["past"] == [{"ago_s": 0.0, "entries_s": 100.0, "write_p99_ms": 1.5}]
    assert [[unit["unit"] for unit in chain] for chain in state["chains"]] == [[1, 2]]
    assert state["problems"] == []


def test_state_includes_holes_spares_and_rebuild_progress() -> None:
    snapshot = snapshot_at(1.0, 300, {})
    best = snapshot.best
    spare = structs.replace(best.units[0], unit=UnitId(7))
    rebuild = RebuildStatus(UnitId(2), Offset(0), Offset(100), Offset(25))
    best = structs.replace(best, units=(*best.units, spare), rebuilds=(rebuild,))
    diagnosis = Diagnosis(HoleState.HALF_WRITTEN, UnitId(2))
    run = HoleRun(
        Offset(17), Offset(18), 1, 0, (UnitId(1), UnitId(2)), diagnosis, Age(2500, at_least=False)
    )
    state = snapshot_json([replace(snapshot, best=best, holes={str(run): run.count})])
    assert state["holes"] == ["offset 17: half-written for 2.5 s, waits for unit 2"]
    assert [(each["unit"], each["state"]) for each in state["others"]] == [(7, "spare")]
    assert state["chains"][0][1]["rebuild"] == {"percent": 25, "left_s": None}
    assert (
        "corfu_holes 1" in exposition(replace(snapshot, holes={str(run): run.count})).splitlines()
    )


def test_metrics_are_in_the_prometheus_text_format() -> None:
    counts = {"bytes_out": 12_345_678_901, "dropped_late": 2, "retransmits": 3}
    text = exposition(snapshot_at(1.0, 300, counts))
    lines = text.splitlines()
    samples = [line for line in lines if not line.startswith("#")]
    assert all(SAMPLE.fullmatch(line) for line in samples)
    assert "corfu_log_tail_offset 300" in samples
    assert 'corfu_sent_bytes_total{server="unit 1"} 12345678901' in samples
    assert 'corfu_datagrams_dropped_total{server="unit 1",reason="late"} 2' in samples
    assert 'corfu_datagrams_retransmitted_total{server="unit 1"} 3' in samples
    assert 'corfu_unit_up{unit="2"} 1' in samples
    assert 'corfu_chain_replica_lag_entries{chain="0",unit="2"} 0' in samples
    assert 'corfu_paxos_ballot{replica="1"} 1' in samples
    # Each family once, with its kind; counters end as they have to.
    kinds = dict(line.split()[2:] for line in lines if line.startswith("# TYPE"))
    assert len(kinds) == sum(line.startswith("# TYPE") for line in lines)
    assert {name.endswith("_total") for name, kind in kinds.items() if kind == "counter"} == {True}
    assert {line.split("{")[0].split()[0] for line in samples} <= kinds.keys()


def test_metrics_include_the_index_of_units_that_report_it() -> None:
    lines = exposition(
        snapshot_at(1.0, 300, {"index_bytes": 9, "unindexed_offsets": 0})
    ).splitlines()
    assert 'corfu_index_bytes{server="unit 1"} 9' in lines
    assert 'corfu_unindexed_offsets{server="unit 1"} 0' in lines
    assert not any(line.startswith("corfu_index_memory_bytes") for line in lines)


def test_metrics_include_versions_tokens_and_commit_times() -> None:
    counts = {"version_0.1.0": 1, "compiled": 1, "tokens_issued": 70, "commit_total_us": 1_500_000}
    within = {"commit_within_us_100": 2, "commit_within_us_1000000": 3, "commit_within_us_inf": 4}
    lines = exposition(snapshot_at(1.0, 300, {**counts, **within})).splitlines()
    assert 'corfu_build_info{server="unit 1",version="0.1.0",compiled="true"} 1' in lines
    assert 'corfu_tokens_issued_total{server="unit 1"} 70' in lines
    assert [each for each in lines if "corfu_fsync" in each][1:] == [
        "# TYPE corfu_fsync_duration_seconds histogram",
        'corfu_fsync_duration_seconds_bucket{server="unit 1",le="0.0001"} 2',
        'corfu_fsync_duration_seconds_bucket{server="unit 1",le="1"} 3',
        'corfu_fsync_duration_seconds_bucket{server="unit 1",le="+Inf"} 4',
        'corfu_fsync_duration_seconds_sum{server="unit 1"} 1.5',
        'corfu_fsync_duration_seconds_count{server="unit 1"} 4',
    ]


def test_metrics_include_rebuild_progress() -> None:
    snapshot = snapshot_at(1.0, 300, None)
    rebuilds = tuple(
        RebuildStatus(UnitId(2), Offset(start), Offset(start + 100), Offset(start + 25))
        for start in (0, 100)
    )
    best = structs.replace(snapshot.best, rebuilds=rebuilds)
    changed = replace(snapshot, best=best)
    assert 'corfu_rebuild_ratio{unit="2"} 0.25' in exposition(changed)


def test_metrics_include_network_faults_and_chains_that_are_down() -> None:
    snapshot = snapshot_at(1.0, 300, None)
    assert {"corfu_broken_links 0", "corfu_down_chains 0"} <= {*exposition(snapshot).splitlines()}
    unit, replica = ServerId(is_replica=False, id=1), ServerId(is_replica=True, id=2)
    faults = NetworkFaults((ServerLink(unit, replica),), (LossyServer(replica, 25, 1),))
    best = snapshot.best
    silent = tuple(structs.replace(each, heard_ms=None) for each in best.units)
    changed = status_with(snapshot, findings=ReplicaFindings(network=faults))
    lines = exposition(changed).splitlines()
    assert 'corfu_problem{code="packet_loss",severity="degraded",subject="replica 2"} 1' in lines
    assert "corfu_broken_links 1" in lines
    assert 'corfu_packet_loss_ratio{server="replica 2"} 0.25' in lines
    assert "corfu_down_chains 1" in exposition(
        replace(snapshot, best=structs.replace(best, units=silent))
    )


def test_alerts_and_dashboard_use_metrics_that_exist() -> None:
    folder = ROOT / "deploy" / "prometheus"
    rules = yaml.safe_load((folder / "alerts.yaml").read_text())["groups"][0]["rules"]
    panels = json.loads((folder / "grafana.json").read_text())["panels"]
    wanted = [rule["expr"] for rule in rules]
    wanted += [target["expr"] for panel in panels for target in panel["targets"]]
    text = exposition(archive_snapshot(), kafka=GatewaySnapshot(), sizes=SIZES)
    there = set(re.findall(r"^# TYPE (\S+)", text, re.MULTILINE))
    used = {name for each in wanted for name in re.findall(r"corfu_\w+", each)}
    assert {name.removesuffix("_bucket") for name in used} <= there
    assert len(used) > 10


@pytest.mark.skipif(shutil.which("promtool") is None, reason="needs promtool: install prometheus")
def test_promtool_accepts_metrics_and_rules() -> None:
    counts = {"datagrams_in": 7, "dropped_late": 2, "version_0.1.0": 1, "commit_total_us": 9}
    snapshot = archive_snapshot({**counts, "commit_within_us_inf": 1})
    text = exposition(snapshot, kafka=GatewaySnapshot(), sizes=SIZES)
    for arguments in (
        ["check", "metrics"],
        ["check", "rules", str(ROOT / "deploy" / "prometheus" / "alerts.yaml")],
    ):
        result = subprocess.run(
            ["promtool", *arguments], input=text, capture_output=True, text=True, check=False
        )
        assert result.returncode == 0, result.stdout + result.stderr


def test_live_chains_fall_to_zero_when_no_unit_responds() -> None:
    snapshot = snapshot_at(1.0, 300, {})
    assert "corfu_live_chains 1" in exposition(snapshot).splitlines()
    silent = tuple(structs.replace(each, heard_ms=None) for each in snapshot.best.units)
    changed = replace(snapshot, best=structs.replace(snapshot.best, units=silent))
    assert "corfu_live_chains 0" in exposition(changed).splitlines()


def archive_series(archivers, copies, wanted=3):
    return {
        "corfu_archivers": f"{archivers}x20",
        "corfu_archive_copies": f"{copies}x20",
        "corfu_archive_copies_wanted": f"{wanted}x20",
    }


def problem_series(code, severity, values="1x20"):
    return {f'corfu_problem{{code="{code}",severity="{severity}",subject="cluster"}}': values}


def client_series(held, longest):
    return {"corfu_client_held_seconds": held, "corfu_client_longest_hold_seconds": longest}


def kafka_series(lag, offsets):
    return {
        'corfu_kafka_group_lag_offsets{group="g",topic="t"}': lag,
        'corfu_kafka_topic_offsets{topic="t"}': offsets,
        'corfu_kafka_topic_partitions{topic="t"}': "4x20",
    }


@pytest.mark.skipif(shutil.which("promtool") is None, reason="needs promtool: install prometheus")
@pytest.mark.more
@pytest.mark.parametrize(
    ("series", "firing"),
    [
        ({"corfu_reachable": "1x20", "corfu_live_chains": "1x20"}, None),
        ({'corfu_queue_oldest_due_seconds{queue="q"}': "0+60x20"}, 'alertname="CorfuQueueBehind"'),
        ({'corfu_queue_dead_jobs{queue="q"}': "3x10 4x10"}, 'alertname="CorfuQueueDeadLetters"'),
        ({'corfu_queue_dead_jobs{queue="q"}': "3x20"}, None),
        ({'corfu_group_lag_seconds{group="q.queue"}': "900x20"}, 'alertname="CorfuGroupBehind"'),
        (
            {
                'corfu_group_lag_seconds{group="q.queue"}': "900x20",
                'corfu_queue_workers{queue="q"}': "0x20",
            },
            None,
        ),
        ({"corfu_reachable": "1x10 0x10"}, 'alertname="CorfuUnreachable",severity="critical"'),
        ({"corfu_live_chains": "1x10 0x10"}, 'alertname="CorfuNoLiveChain",severity="critical"'),
        (problem_series("cluster_full", "outage"), 'alertname="CorfuOutage",severity="critical"'),
        (
            {"corfu_problems": "1x20"}
            | problem_series("unit_down", "degraded", "1x3 stale 1x3 stale 1x3 stale 1x3")
            | problem_series("unit_not_ready", "degraded", "_x4 1 stale _x3 1 stale _x3 1 stale"),
            'alertname="CorfuDegraded"',
        ),
        (problem_series("clock_skew", "note"), None),
        ({'up{job="corfu"}': "1x10 0x10"}, 'alertname="CorfuConsoleDown",severity="critical"'),
        (kafka_series("0+10x20", "0+10x20"), 'alertname="CorfuKafkaGroupBehind"'),
        (kafka_series("50x20", "50x20"), 'alertname="CorfuKafkaGroupBehind"'),
        (kafka_series("900000x20", "0+1000000x20"), None),
        (kafka_series("4x20", "50x20"), None),
        (client_series("40x20", "0.1x20"), 'alertname="CorfuSlowClient"'),
        (client_series("40x20", "0.03x20"), None),
        (client_series("1x20", "1x20"), None),
        (archive_series(3, 3), None),
        (archive_series(3, 2), 'alertname="CorfuArchiveCopiesMissing"'),
        (archive_series(0, 0, 0), 'alertname="CorfuArchiveUnavailable",severity="critical"'),
        (archive_series(1, 0, 0), 'alertname="CorfuArchiveIncomplete",severity="critical"'),
        ({"corfu_archive_lag_seconds": "900+60x20"}, 'alertname="CorfuArchiveBehind"'),
        ({'corfu_archiver_problem{archiver="a"}': "1x20"}, 'alertname="CorfuArchiverProblem"'),
        ({"corfu_backup_age_seconds": "86400+60x20"}, None),
        ({"corfu_backup_age_seconds": "100000+60x20"}, 'alertname="CorfuBackupOld"'),
        ({'corfu_mirror_lag_seconds{mirror="east"}': "30x20"}, None),
        ({'corfu_mirror_lag_seconds{mirror="east"}': "0+60x20"}, 'alertname="CorfuMirrorBehind"'),
    ],
)
def test_alerts_fire_for_outages_and_for_kafka_groups_that_fall_behind(series, firing, tmp_path):
    check = {
        "expr": 'count by (alertname, severity) (ALERTS{alertstate="firing"})',
        "eval_time": "15m",
        "exp_samples": [{"labels": f"{{{firing}}}", "value": 1}] if firing else [],
    }
    inputs = [{"series": name, "values": values} for name, values in series.items()]
    tests = {
        "rule_files": [str(ROOT / "deploy" / "prometheus" / "alerts.yaml")],
        "tests": [{"interval": "1m", "input_series": inputs, "promql_expr_test": [check]}],
    }
    (tmp_path / "test.json").write_text(json.dumps(tests))
    command = ["promtool", "test", "rules", str(tmp_path / "test.json")]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
