"""Cluster snapshots as JSON values, for `corfu top -o json` and the console page."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict
from itertools import pairwise
from typing import Any

from corfu.admin.sequencer_client import replica_rows
from corfu.cluster.goals import GoalStatus
from corfu.health.departures import departure_text
from corfu.messages import UnitStatus
from corfu.tools.cli.reports.goal_text import goal_progress
from corfu.tools.cli.reports.hole_text import hole_text
from corfu.tools.cli.reports.slow_clients import (
    slow_client_json,
)
from corfu.tools.cli.reports.status_archive import archive_json
from corfu.tools.cli.reports.unit_status import (
    Rebuilds,
    chain_places,
    chain_units,
    rebuilds_of,
    rebuilt_percent,
)
from corfu.tools.cli.reports.unit_status import state_of as unit_state

from .layout_history import segment_json
from .polling import DROPPED, ClusterSnapshot, entries_rate, rate, response_latency

State = dict[str, Any]


def snapshot_json(snapshots: Sequence[ClusterSnapshot]) -> State:
    """Return the newest snapshot as JSON values, with rates since the previous one."""
    after = snapshots[-1]
    before = snapshots[-2] if len(snapshots) > 1 else after
    health, best, tail = after.health, after.health.best, after.tail
    elapsed_s = max(after.at - before.at, 1e-3)
    rebuilds = rebuilds_of(before.health.best, best, elapsed_s)
    return {
        "cluster": best.layout.cluster.hex(),
        "epoch": best.layout.epoch,
        "leader": None if health.leader is None else health.leader.replica,
        "tail": best.tail if tail is None else tail.tail,
        "closed": best.closed_until if tail is None else tail.closed_until,
        "trimmed": best.trim_mark,
        "write_p50_ms": None if after.write_p50_s is None else after.write_p50_s * 1000,
        "write_p99_ms": None if tail is None else tail.write_p99_us / 1000,
        "past": [
            {
                "ago_s": round(after.at - newer.at, 1),
                "entries_s": entries_rate(older, newer),
                "write_p99_ms": None if newer.tail is None else newer.tail.write_p99_us / 1000,
            }
            for older, newer in pairwise(snapshots)
        ],
        "replicas": [
            {
                "id": each.member.replica,
                "address": str(each.member.address),
                "role": each.role,
                "behind": each.behind,
            }
            for each in replica_rows(health)
        ],
        **_units_json(after, rebuilds),
        "left": [
            {"unit": each.unit.id, "text": departure_text(each, at)} for each, at in after.left
        ],
        "holes": list(map(hole_text, after.holes)),
        "slow_clients": list(map(slow_client_json, after.slow_clients)),
        "goals": [
            {"text": str(each.goal), "progress": goal_progress(best, each.goal)}
            for each in best.goal_records
            if each.status is GoalStatus.ACTIVE
        ],
        **_servers_json(snapshots, before, elapsed_s),
        "archive": after.archive and archive_json(after.archive),
        "backup": after.backup and asdict(after.backup),
        "problems": list(health.problems),
        "remarks": list(health.remarks),
    }


def _units_json(snapshot: ClusterSnapshot, rebuilds: Rebuilds) -> State:
    """Return the units by position: in the open chains, in closed segments only, or unused."""
    best = snapshot.health.best
    responding = {each.address for each in snapshot.servers if each.counts is not None}
    chains = best.layout.open_segment.chains
    in_chains = {id_ for chain in chains for id_ in chain}

    def unit(each: UnitStatus, state: str, behind: int) -> State:
        unit_rebuilds = [(rebuild, left) for rebuild, left in rebuilds if rebuild.unit == each.unit]
        remaining = [left for _, left in unit_rebuilds]
        return {
            "unit": each.unit,
            "address": str(each.address),
            "state": state,
            "heard_ms": each.heard_ms,
            "answers": each.address in responding,
            "holds_up_to": each.local_tail,
            "behind": behind,
            "free_bytes": each.free_bytes,
            "rebuild": None
            if not unit_rebuilds
            else {
                "percent": rebuilt_percent([rebuild for rebuild, _ in unit_rebuilds]),
                "left_s": None if None in remaining else sum(left for left in remaining if left),
            },
        }

    return {
        "chains": [
            [unit(each.status, each.state, each.behind) for each in chain_units(best, number)]
            for number in range(len(chains))
        ],
        "others": [
            unit(each, "old entries" if is_old and state == "up" else state, 0)
            for each in sorted(best.units, key=lambda each: each.unit)
            if each.unit not in in_chains
            for state, is_old in [(unit_state(best, each), bool(chain_places(best, each.unit)))]
        ],
        "drained": list(best.drained),
        "segments": list(map(segment_json, best.layout.segments)),
    }


def _servers_json(
    snapshots: Sequence[ClusterSnapshot], before: ClusterSnapshot, elapsed_s: float
) -> State:
    """Return the rates and response times of each server, and the cluster's totals."""
    after = snapshots[-1]
    older = {each.address: each for each in before.servers}
    counter_prefixes = {"bytes_s": "bytes_out", "again_s": "retransmits", "dropped_s": DROPPED}
    servers: list[State] = []
    for each in after.servers:
        times = response_latency(snapshots, each.address)
        rates = {
            name: rate(older.get(each.address), each, prefix, elapsed_s)
            for name, prefix in counter_prefixes.items()
        }
        servers.append(
            {
                "name": each.name,
                "address": str(each.address),
                "answers": each.counts is not None,
                "median_ms": None if times is None else times.median_s * 1000,
                "p99_ms": None if times is None else times.p99_s * 1000,
                "commits_s": rate(older.get(each.address), each, "commits", elapsed_s),
                "commit_ms": each.commit_s * 1000 if each.commit_s else None,
                "loop_delay_ms": None if each.loop_delay_s is None else each.loop_delay_s * 1000,
                "reads_queued": each.reads_queued,
                "index_bytes": (each.counts or {}).get("index_bytes"),
                "unindexed_offsets": (each.counts or {}).get("unindexed_offsets"),
                "overloaded": each.address in after.health.overloaded,
                **rates,
            }
        )
    totals = {name: sum(each[name] or 0 for each in servers) for name in counter_prefixes}
    return {"servers": servers, **totals}
