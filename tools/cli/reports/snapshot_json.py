"""Cluster snapshots as JSON values, which `corfu top` and the console page show."""

from __future__ import annotations

from bisect import insort
from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import Any

from corfu.admin.sequencer_client import replica_rows
from corfu.cluster.goals import GoalStatus
from corfu.health.load import overloads
from corfu.health.status import COMMIT_US, ClusterStatus
from corfu.messages import UnitStatus
from corfu.tools.cli.reports.goal_text import goal_progress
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
from corfu.types import Address

from .layout_history import segment_json

State = dict[str, Any]

DROPPED = "dropped_"
"""Prefix of the counters of dropped datagrams. The rest of each name is the reason."""


_RATES = {
    "bytes_s": "bytes_out",
    "datagrams_s": "datagrams_out",
    "again_s": "retransmits",
    "dropped_s": DROPPED,
    "commits_s": "commits",
}
"""The prefix of the counters from which each rate is computed."""


def snapshot_json(snapshots: Sequence[ClusterStatus]) -> State:
    """Return the newest snapshot as JSON values, with rates since the previous one."""
    after = snapshots[-1]
    before = snapshots[-2] if len(snapshots) > 1 else after
    best, tail = after.best, after.tail
    elapsed_s = max(after.at - before.at, 1e-3)
    rebuilds = rebuilds_of(before.best, best, elapsed_s)
    return {
        "cluster": best.layout.cluster.hex(),
        "epoch": best.layout.epoch,
        "leader": None if after.leader is None else after.leader.replica,
        "tail": best.tail if tail is None else tail.tail,
        "closed": best.closed_until if tail is None else tail.closed_until,
        "trimmed": best.trim_mark,
        "write_p50_ms": _milliseconds(after.write_p50_s),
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
            for each in replica_rows(after)
        ],
        **_units_json(after, rebuilds),
        "left": [{"unit": each.unit.id, "text": str(each.problem)} for each in after.left],
        "holes": list(after.holes),
        "slow_clients": list(map(slow_client_json, after.slow_clients)),
        "goals": [
            {"text": str(each.goal), "progress": goal_progress(best, each.goal)}
            for each in best.goal_records
            if each.status is GoalStatus.ACTIVE
        ],
        **_servers_json(snapshots, before, elapsed_s),
        "archive": after.archive and archive_json(after.archive),
        "backup": after.backup and after.backup._asdict(),
        **findings_json(after),
    }


def findings_json(status: ClusterStatus) -> State:
    """Return the problems and the remarks as sentences, and all findings with their codes."""
    return {
        "problems": list(map(str, status.problems)),
        "remarks": list(map(str, status.remarks)),
        "findings": [each.as_json() for each in status.findings],
    }


def _units_json(snapshot: ClusterStatus, rebuilds: Rebuilds) -> State:
    """Return the units by position: in the open chains, in closed segments only, or unused."""
    best = snapshot.best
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
        "copies": dict(zip(("least", "most"), snapshot.live_copies, strict=True)),
        "segments": list(map(segment_json, best.layout.segments)),
    }


def _servers_json(
    snapshots: Sequence[ClusterStatus], before: ClusterStatus, elapsed_s: float
) -> State:
    """Return the rates and response times of each server, and the cluster's totals."""
    after, overloaded = snapshots[-1], overloads(snapshots[-1])
    took_ms: dict[Address, list[float]] = {each.address: [] for each in after.servers}
    for sample in (e for status in snapshots for e in status.servers if e.counts is not None):
        insort(took_ms.setdefault(sample.address, []), 1000 * sample.answer_s)
    servers: list[State] = [
        {
            "name": each.name,
            "address": str(each.address),
            "answers": each.counts is not None,
            "median_ms": _percentile(took_ms[each.address], 50),
            "p99_ms": _percentile(took_ms[each.address], 99),
            "commit_ms": _milliseconds(each.seconds(COMMIT_US) or None),
            "loop_delay_ms": _milliseconds(each.seconds("loop_delay_us")),
            "read_wait_ms": _milliseconds(each.seconds("read_wait_us")),
            **{
                name: each.count(name)
                for name in ("reads_queued", "index_bytes", "unindexed_offsets")
            },
            "overloaded": each.address in overloaded,
            **{
                name: _rate(before.counts.get(each.address), each.counts, prefix, elapsed_s)
                for name, prefix in _RATES.items()
            },
        }
        for each in after.servers
    ]
    return {"servers": servers, **{name: sum(e[name] or 0 for e in servers) for name in _RATES}}


def _rate(
    before: Mapping[str, int] | None, after: Mapping[str, int] | None, prefix: str, elapsed_s: float
) -> float | None:
    """Return the increase per second of all counters whose names start with `prefix`."""
    if before is None or after is None:
        return None
    old, new = (sum(n for name, n in e.items() if name.startswith(prefix)) for e in (before, after))
    # A counter that decreased means that the server restarted.
    return None if new < old else (new - old) / elapsed_s


def entries_rate(before: ClusterStatus, after: ClusterStatus) -> float | None:
    """Return the entries appended per second between two snapshots; None if unknown."""
    if before.tail is None or after.tail is None or after.at <= before.at:
        return None
    if before.tail.epoch != after.tail.epoch:
        # A new epoch starts after the old epoch's whole reserved window, so the tail jumps.
        return None
    return max(0, after.tail.tail - before.tail.tail) / (after.at - before.at)


def _percentile(ascending: list[float], percent: int) -> float | None:
    return ascending[len(ascending) * percent // 100] if ascending else None


def _milliseconds(seconds: float | None) -> float | None:
    return None if seconds is None else seconds * 1000
