"""Cluster metrics in the Prometheus text format. No I/O.

No label contains an offset, a key or a client id, because every combination of label values becomes
a permanent time series.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from math import isinf
from typing import TYPE_CHECKING

from corfu.admin.group_starts import PassedStart
from corfu.admin.queue_client import QueueReport
from corfu.backlog.statistics import RecordLag
from corfu.cluster.limits import usage_in
from corfu.health.load import overloads
from corfu.health.problems import ProblemCode
from corfu.health.status import COMMIT_US, ClusterStatus
from corfu.health.summary import down_chains, is_detached, is_retired, is_up
from corfu.link.path_mtu import REDUCED_PATHS_COUNTER
from corfu.messages import GroupSummary, KeysAre, RebuildStatus
from corfu.text.escaping import escape_label
from corfu.tools.cli.reports.polling import DROPPED
from corfu.tools.cli.reports.status_archive import ArchiveSizes
from corfu.tools.cli.reports.unit_status import chain_units
from corfu.tools.mirror.status import MirrorStatus

from .archive_metrics import archive_gauges
from .backlogs import backlog_gauges
from .capacity_metrics import capacity_gauges
from .client_metrics import slow_client_gauges
from .gateway_metrics import (
    jwks_gauge,
    kinesis_counters,
    kinesis_gauges,
    login_counter,
    pulsar_counters,
    pulsar_gauges,
)
from .kafka_metrics import kafka_counters, kafka_gauges
from .metric_types import Metric, Sample, single
from .mirror_metrics import mirror_gauges

if TYPE_CHECKING:
    from corfu.gateway.kafka.broker.monitor import GatewaySnapshot

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"


_COUNTERS = {
    "datagrams_in": ("corfu_datagrams_received_total", "Datagrams received."),
    "datagrams_out": ("corfu_datagrams_sent_total", "Datagrams sent."),
    "bytes_in": ("corfu_received_bytes_total", "Bytes received."),
    "bytes_out": ("corfu_sent_bytes_total", "Bytes sent."),
    "retransmits": ("corfu_datagrams_retransmitted_total", "Requests and fragments retransmitted."),
    "expired": ("corfu_requests_expired_total", "Requests that timed out without a reply."),
    "commits": ("corfu_commits_total", "Group commits of the journal."),
    "reads_delayed": ("corfu_reads_delayed_total", "Reads that had to wait in a unit's queue."),
    "reads_dropped": (
        "corfu_reads_dropped_total",
        "Reads dropped because the queue was full, or their client no longer waited.",
    ),
    "offset_index_page_reads": (
        "corfu_offset_index_page_reads_total",
        "Pages of a unit's offset index that were read from disk.",
    ),
    "tokens_issued": ("corfu_tokens_issued_total", "Offsets granted to clients."),
}
"""Metric name and help text of each server counter."""

_GAUGES = {
    COMMIT_US: ("corfu_commit_seconds", "Recent mean duration of a journal commit."),
    "loop_delay_us": (
        "corfu_event_loop_delay_seconds",
        "Longest delay of a server's event loop in the last 5 to 10 seconds.",
    ),
    "reads_queued": ("corfu_reads_queued", "Reads that wait for their turn at a server."),
    "read_wait_us": ("corfu_read_wait_seconds", "Time for which the next queued read has waited."),
    REDUCED_PATHS_COUNTER: ("corfu_reduced_paths", "Peers whose path drops large datagrams."),
    "index_bytes": ("corfu_index_bytes", "Size of a unit's index by stream and key on disk."),
    "index_memory_bytes": ("corfu_index_memory_bytes", "Memory of a unit's index."),
    "offset_index_memory_bytes": ("corfu_offset_index_memory_bytes", "Memory of an offset index."),
    "unindexed_offsets": ("corfu_unindexed_offsets", "Closed offsets that filtered reads scan."),
}

_VERSION = "version_"
_COMMIT_WITHIN_US, _COMMIT_TOTAL_US = "commit_within_us_", "commit_total_us"


@dataclass(frozen=True, slots=True)
class Listing:
    """The streams and consumer groups of a cluster, sorted by name."""

    streams: tuple[str, ...]
    groups: tuple[GroupSummary, ...]
    passed: Mapping[str, PassedStart] = field(default_factory=dict)
    """The groups whose unread records a stream has deleted."""


def exposition(
    snapshot: ClusterStatus,
    listing: Listing | None = None,
    keys: KeysAre | None = None,
    kafka: GatewaySnapshot | None = None,
    sizes: ArchiveSizes | None = None,
    mirrors: Iterable[MirrorStatus] = (),
    queues: Iterable[QueueReport] = (),
    own_expiry_s: int | None = None,
    lags: Mapping[str, RecordLag] | None = None,
) -> str:
    """Return all metrics in the text format. `listing` is None if no leader provided it."""
    gauges = [
        *_cluster_gauges(snapshot),
        *_problem_gauges(snapshot),
        *_replica_gauges(snapshot),
        *_storage_gauges(snapshot),
        _live_chains(snapshot),
        *capacity_gauges(snapshot),
        *_load_gauges(snapshot),
        *slow_client_gauges(snapshot.slow_clients),
        *_group_gauges(listing, snapshot.best.trim_mark),
        *_key_gauges(keys),
        *_limit_gauges(snapshot),
        *([] if kafka is None else kafka_gauges(kafka)),
        *archive_gauges(snapshot.archive, sizes, snapshot.backup),
        *mirror_gauges(list(mirrors)),
        *backlog_gauges(list(queues), lags or {}),
        *kinesis_gauges(snapshot.kinesis),
        *pulsar_gauges(snapshot.pulsar),
        _certificate_expiry(snapshot, own_expiry_s),
        jwks_gauge(snapshot.leader_findings),
    ]
    lines = _reachable(is_reachable=True) + [
        line for each in gauges for line in _family(*each, kind="gauge")
    ]
    for counter, family in _COUNTERS.items():
        lines += _family(*_server_metric(snapshot, counter, *family), kind="counter")
    drops = [
        ({"server": each.name, "reason": key.removeprefix(DROPPED)}, float(value))
        for each in snapshot.servers
        for key, value in (each.counts or {}).items()
        if key.startswith(DROPPED)
    ]
    help_text = "Received datagrams that were dropped, by reason."
    lines += _family("corfu_datagrams_dropped_total", help_text, drops, kind="counter")
    totals = [] if kafka is None else kafka_counters(kafka)
    totals.append(login_counter(snapshot.leader_findings))
    for each in totals + kinesis_counters(snapshot.kinesis) + pulsar_counters(snapshot.pulsar):
        lines += _family(*each, kind="counter")
    lines += _commit_times(snapshot)
    return "\n".join(lines) + "\n"


def outage_exposition() -> str:
    """Return the metrics of a cluster in which no replica responds."""
    return "\n".join(_reachable(is_reachable=False)) + "\n"


def _reachable(*, is_reachable: bool) -> list[str]:
    help_text = "Whether any replica responds. If not, all other metrics are absent."
    return _family("corfu_reachable", help_text, [({}, is_reachable)], kind="gauge")


def _server_metric(snapshot: ClusterStatus, counter: str, name: str, help_text: str) -> Metric:
    """Return a counter of each server that has it. Microseconds become seconds."""
    values = {
        e.name: e.seconds(counter) if counter.endswith("_us") else e.count(counter)
        for e in snapshot.servers
    }
    return (
        name,
        help_text,
        [({"server": n}, value) for n, value in values.items() if value is not None],
    )


def _limit_gauges(snapshot: ClusterStatus) -> list[Metric]:
    usage = usage_in(snapshot.leader_counts).items()
    used: list[Sample] = [({"limit": limit.label}, each.used) for limit, each in usage]
    maxima: list[Sample] = [({"limit": limit.label}, each.maximum) for limit, each in usage]
    return [
        ("corfu_limit_used", "The count that a hard limit of the cluster applies to.", used),
        ("corfu_limit_max", "The count at which the cluster refuses more.", maxima),
    ]


def _certificate_expiry(snapshot: ClusterStatus, own_expiry_s: int | None) -> Metric:
    found = dict(snapshot.leader_findings.certificates)
    if own_expiry_s is not None:
        found["console"] = own_expiry_s
    return (
        "corfu_certificate_expiry_timestamp_seconds",
        "Unix time at which the certificate of a gateway's listener, or of this console, expires.",
        [({"listener": listener}, at) for listener, at in found.items()],
    )


def _commit_times(snapshot: ClusterStatus) -> list[str]:
    name = "corfu_fsync_duration_seconds"
    lines = _family(name, "Duration of journal commits: write and sync.", [], kind="histogram")
    for each in snapshot.servers:
        counts = each.counts or {}
        if _COMMIT_TOTAL_US not in counts:
            continue
        server = {"server": each.name}
        for key, value in counts.items():
            if key.startswith(_COMMIT_WITHIN_US):
                bound = float(key.removeprefix(_COMMIT_WITHIN_US)) / 1e6
                le = "+Inf" if isinf(bound) else f"{bound:g}"
                lines.append(_line(f"{name}_bucket", {**server, "le": le}, value))
        lines.append(_line(f"{name}_sum", server, counts[_COMMIT_TOTAL_US] / 1e6))
        lines.append(_line(f"{name}_count", server, counts[f"{_COMMIT_WITHIN_US}inf"]))
    return lines


def _cluster_gauges(snapshot: ClusterStatus) -> list[Metric]:
    best = snapshot.best
    tail = best.tail if snapshot.tail is None else snapshot.tail.tail
    p99_s = None if snapshot.tail is None else snapshot.tail.write_p99_us / 1e6
    return [
        (
            "corfu_build_info",
            "Version of a server, and whether it uses the Rust fast path.",
            [
                (
                    {
                        "server": each.name,
                        "version": key.removeprefix(_VERSION),
                        "compiled": "true" if each.counts.get("compiled") else "false",
                    },
                    1,
                )
                for each in snapshot.servers
                if each.counts is not None
                for key in each.counts
                if key.startswith(_VERSION)
            ],
        ),
        single("corfu_epoch", "Epoch of the active layout.", best.layout.epoch),
        single("corfu_trim_offset", "Trim mark: all lower offsets are deleted.", best.trim_mark),
        single("corfu_down_chains", "Unclosed chains without a live unit.", len(down_chains(best))),
        single(
            "corfu_closed_offset",
            "Offset below which every offset is final on its whole chain.",
            best.closed_until,
        ),
        single("corfu_log_tail_offset", "First offset not yet granted.", tail),
        single(
            "corfu_holes",
            "Offsets incomplete for at least 2 s, among the first 4,096 that are not closed.",
            sum(snapshot.holes.values()),
        ),
        single(
            "corfu_write_p50_seconds",
            "Median write latency reported by clients.",
            snapshot.write_p50_s,
        ),
        single(
            "corfu_write_p99_seconds",
            "99th percentile of the write latency reported by clients.",
            p99_s,
        ),
    ]


def _problem_gauges(status: ClusterStatus) -> list[Metric]:
    found = Counter((each.code, each.subject) for each in status.findings)
    samples: list[Sample] = [
        ({"code": code.label, "severity": code.severity.label, "subject": subject}, count)
        for (code, subject), count in found.items()
    ]
    misplaced, held = status.texts(ProblemCode.CHAIN_MISPLACED), status.texts(ProblemCode.TRIM_HELD)
    return [
        ("corfu_problem", "Findings of `corfu status` with this code and subject.", samples),
        single("corfu_problems", "Findings that make the cluster degraded.", len(status.problems)),
        single("corfu_misplaced_chains", "Chains that could be spread better.", len(misplaced)),
        single("corfu_trim_held", "Whether a trim or retention is held back.", bool(held)),
    ]


def _replica_gauges(snapshot: ClusterStatus) -> list[Metric]:
    replicas = [({"replica": str(each.id)}, each) for each in snapshot.replicas]
    leader = None if snapshot.leader is None else snapshot.leader.replica
    return [
        (
            "corfu_replica_up",
            "Whether a replica responds.",
            [(name, each.answer is not None) for name, each in replicas],
        ),
        (
            "corfu_paxos_leader",
            "Whether a replica is the leader.",
            [(name, each.id == leader) for name, each in replicas],
        ),
        (
            "corfu_paxos_ballot",
            "Round of the newest ballot known to a replica. It increases with each election.",
            [
                (name, each.answer.ballot.round)
                for name, each in replicas
                if each.answer is not None
            ],
        ),
    ]


def _storage_gauges(snapshot: ClusterStatus) -> list[Metric]:
    best = snapshot.best
    units = [({"unit": str(each.unit)}, each) for each in best.units]
    return [
        (
            "corfu_unit_up",
            "Whether a unit responds. Units that are allowed to be off are omitted.",
            [(name, is_up(each)) for name, each in units if not is_retired(best, each)],
        ),
        (
            "corfu_unit_maintenance",
            "Whether a unit has left its chains for maintenance.",
            [(name, is_detached(best, each)) for name, each in units],
        ),
        (
            "corfu_unit_free_bytes",
            "Free disk space of a unit.",
            [(name, each.free_bytes) for name, each in units if each.sync is not None],
        ),
        (
            "corfu_unit_tail_offset",
            "Highest offset stored by a unit, plus one.",
            [(name, each.local_tail) for name, each in units if each.sync is not None],
        ),
        (
            "corfu_chain_replica_lag_entries",
            "Entries by which a unit lags behind the rest of its chain.",
            [
                ({"chain": str(number), "unit": str(each.status.unit)}, each.behind)
                for number in range(len(best.layout.open_segment.chains))
                for each in chain_units(best, number)
            ],
        ),
        (
            "corfu_rebuild_ratio",
            "Fraction of a unit's rebuild that is complete.",
            [
                ({"unit": str(unit)}, _rebuild_ratio([e for e in best.rebuilds if e.unit == unit]))
                for unit in sorted({each.unit for each in best.rebuilds})
            ],
        ),
    ]


def _live_chains(snapshot: ClusterStatus) -> Metric:
    best = snapshot.best
    up = {each.unit for each in best.units if is_up(each)}
    live = sum(not up.isdisjoint(chain) for chain in best.layout.open_segment.chains)
    return "corfu_live_chains", "Chains for new entries in which a unit responds.", [({}, live)]


def _load_gauges(snapshot: ClusterStatus) -> list[Metric]:
    overloaded = overloads(snapshot)
    return [
        *(_server_metric(snapshot, counter, *family) for counter, family in _GAUGES.items()),
        (
            "corfu_overloaded",
            "Whether `corfu status` reports a server as overloaded.",
            [({"server": each.name}, each.address in overloaded) for each in snapshot.servers],
        ),
        single(
            "corfu_broken_links",
            "Pairs of running servers that cannot reach each other.",
            len(snapshot.leader_findings.network.broken),
        ),
        (
            "corfu_packet_loss_ratio",
            "Fraction of lost pings, for each server that loses far more than the others.",
            [
                ({"server": str(each.server)}, each.loss_percent / 100)
                for each in snapshot.leader_findings.network.lossy
            ],
        ),
    ]


def _group_gauges(listing: Listing | None, trim_mark: int) -> list[Metric]:
    groups = [] if listing is None else [({"group": each.name}, each) for each in listing.groups]
    streams = None if listing is None else len(listing.streams)
    passed = {} if listing is None else listing.passed
    return [
        single("corfu_streams", "Number of streams.", streams),
        (
            "corfu_group_stream_info",
            "Streams that a group reads.",
            [({**name, "stream": stream}, 1) for name, each in groups for stream in each.streams],
        ),
        ("corfu_group_members", "Members of a group.", [(n, each.members) for n, each in groups]),
        ("corfu_group_runs", "Slot ranges of a group.", [(n, each.ranges) for n, each in groups]),
        (
            "corfu_group_lag_offsets",
            "Offsets between a group's lowest cursor and the tail of the whole log.",
            [(name, each.lag_offsets) for name, each in groups],
        ),
        (
            "corfu_group_lag_seconds",
            "Time since the tail passed a group's lowest cursor.",
            [(name, each.lag_ms / 1000) for name, each in groups],
        ),
        (
            "corfu_group_in_hand_seconds",
            "Time for which a group's oldest unfinished record has been in progress.",
            [(name, each.in_progress_ms / 1000) for name, each in groups],
        ),
        (
            "corfu_group_trimmed",
            "Whether a group's lowest cursor is below the trim mark, or a stream's start.",
            [
                (name, each.cursor.offset < trim_mark or each.name in passed)
                for name, each in groups
            ],
        ),
    ]


def _key_gauges(keys: KeysAre | None) -> list[Metric]:
    return [
        single(
            "corfu_keys_required",
            "Whether programs without a key are refused.",
            None if keys is None else keys.required,
        ),
        single(
            "corfu_keyless_hosts",
            "Hosts from which servers with keys have received requests without a key.",
            None if keys is None else len(keys.keyless),
        ),
    ]


def _rebuild_ratio(rebuilds: list[RebuildStatus]) -> float:
    done = sum(each.reached - each.start for each in rebuilds)
    return done / max(1, sum(each.end - each.start for each in rebuilds))


def _family(name: str, help_text: str, samples: Iterable[Sample], *, kind: str) -> list[str]:
    lines = [f"# HELP {name} {help_text}", f"# TYPE {name} {kind}"]
    return lines + [_line(name, labels, value) for labels, value in samples]


def _line(name: str, labels: Mapping[str, str], value: float) -> str:
    inside = ",".join(f'{key}="{escape_label(text)}"' for key, text in labels.items())
    return f"{name}{{{inside}}} {value:.17g}" if inside else f"{name} {value:.17g}"
