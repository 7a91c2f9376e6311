"""The metrics of a cluster, and of its consumers. No I/O.

No label contains an offset, a key or a client id, because every combination of label values becomes
a permanent time series.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from operator import attrgetter, methodcaller
from typing import TYPE_CHECKING

from corfu.admin.group_starts import PassedStart
from corfu.admin.queue_client import QueueReport
from corfu.backlog.statistics import RecordLag
from corfu.cluster.limits import usage_in
from corfu.cluster.version_skew import package_version
from corfu.health.capacity import capacity_of
from corfu.health.load import overloads
from corfu.health.problems import ProblemCode
from corfu.health.status import COMMIT_US, ClusterStatus
from corfu.health.summary import down_chains, is_detached, is_retired, is_up, read_only_chains
from corfu.link.path_mtu import REDUCED_PATHS_COUNTER
from corfu.link.path_segmentation import UNSEGMENTED_PATHS_COUNTER
from corfu.messages import GroupSummary, KeysAre, SlowClient
from corfu.tools.cli.reports.snapshot_json import DROPPED
from corfu.tools.cli.reports.status_archive import ArchiveSizes
from corfu.tools.cli.reports.unit_status import chain_units
from corfu.tools.mirror.status import MirrorStatus

from .archive_metrics import add_archive_metrics
from .gateway_metrics import add_gateway_metrics, add_kafka_metrics
from .metric_writer import MetricWriter

if TYPE_CHECKING:
    from corfu.gateway.kafka.broker.monitor import GatewaySnapshot

_SERVER_METRICS = {
    "datagrams_in": ("datagrams_received_total", "Datagrams received."),
    "datagrams_out": ("datagrams_sent_total", "Datagrams sent."),
    "bytes_in": ("received_bytes_total", "Bytes received."),
    "bytes_out": ("sent_bytes_total", "Bytes sent."),
    "retransmits": ("datagrams_retransmitted_total", "Requests and fragments retransmitted."),
    "expired": ("requests_expired_total", "Requests that timed out without a reply."),
    "commits": ("commits_total", "Group commits of the journal."),
    "reads_delayed": ("reads_delayed_total", "Reads that had to wait in a unit's queue."),
    "reads_dropped": ("reads_dropped_total", "Reads dropped from a full queue, or as outdated."),
    "offset_index_page_reads": ("offset_index_page_reads_total", "Index pages read from disk."),
    "tokens_issued": ("tokens_issued_total", "Offsets granted to clients."),
    COMMIT_US: ("commit_seconds", "Recent mean duration of a journal commit."),
    "loop_delay_us": (
        "event_loop_delay_seconds",
        "Longest event-loop delay in the last 5 to 10 s.",
    ),
    "reads_queued": ("reads_queued", "Reads that wait for their turn at a server."),
    "read_wait_us": ("read_wait_seconds", "Time for which the next queued read has waited."),
    REDUCED_PATHS_COUNTER: ("reduced_paths", "Peers whose path drops large datagrams."),
    UNSEGMENTED_PATHS_COUNTER: ("unsegmented_paths", "Peers whose path loses segmented sends."),
    "index_bytes": ("index_bytes", "Size of a unit's index by stream and key on disk."),
    "index_memory_bytes": ("index_memory_bytes", "Memory of a unit's index by stream and key."),
    "offset_index_memory_bytes": ("offset_index_memory_bytes", "Memory of a unit's offset index."),
    "unindexed_offsets": ("unindexed_offsets", "Closed offsets that filtered reads must scan."),
}
"""The metric name and help text of each server counter. Microseconds become seconds."""

_QUEUE_GAUGES = {
    "waiting_jobs": ("stats.waiting", "Jobs that are due, and that no live worker has claimed."),
    "running_jobs": ("stats.running", "Jobs that a live worker has claimed."),
    "delayed_jobs": ("stats.delayed", "Jobs that are not yet due."),
    "dead_jobs": ("stats.dead", "Dead letters that have not been replayed or deleted."),
    "oldest_due_seconds": ("stats.oldest_due_s", "Time since the oldest waiting job became due."),
    "workers": ("stats.workers", "Live workers of a queue."),
    "parked_jobs": ("parked", "Unfinished jobs that have a row in the queue's table."),
    "retried_jobs": ("retried", "Unfinished jobs that have used at least one try."),
    "dropped_jobs": ("dropped", "Parked jobs whose records were deleted, since the queue began."),
}
"""The attribute of `QueueReport` and the help text of each gauge."""


_COMMIT_WITHIN_US, _COMMIT_TOTAL_US = "commit_within_us_", "commit_total_us"

_REACHABLE = "reachable", "Whether any replica responds. If not, all other metrics are absent."


@dataclass(frozen=True, slots=True)
class Listing:
    """The streams and consumer groups of a cluster, sorted by name."""

    streams: tuple[str, ...]
    groups: tuple[GroupSummary, ...]
    passed: Mapping[str, PassedStart] = field(default_factory=dict)
    """The groups whose unread records a stream has deleted."""


def exposition(
    status: ClusterStatus,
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
    out = MetricWriter()
    out.add(*_REACHABLE, True)
    for add in (_add_problems, _add_log, _add_replicas, _add_units, _add_servers, _add_clients):
        add(out, status)
    _add_groups(out, listing, status.best.trim_mark)
    add_backlog_metrics(out, queues, lags or {})
    out.add(
        "keys_required",
        "Whether programs without a key are refused.",
        keys.required if keys else None,
    )
    out.add(
        "keyless_hosts",
        "Hosts that have sent requests without a key.",
        len(keys.keyless) if keys else None,
    )
    add_archive_metrics(out, status, sizes, list(mirrors))
    add_gateway_metrics(out, status, own_expiry_s)
    if kafka is not None:
        add_kafka_metrics(out, kafka)
    return str(out)


def outage_exposition() -> str:
    """Return the metrics of a cluster in which no replica responds."""
    out = MetricWriter()
    out.add(*_REACHABLE, False)
    return str(out)


def _add_problems(out: MetricWriter, status: ClusterStatus) -> None:
    found = Counter((each.code, each.subject) for each in status.findings)
    add = out.over(
        found, lambda e: {"code": e[0].label, "severity": e[0].severity.label, "subject": e[1]}
    )
    add("problem", "Findings of `corfu status` with this code and subject.", found.get)
    out.add("problems", "Findings that make the cluster degraded.", len(status.problems))
    misplaced, held = status.texts(ProblemCode.CHAIN_MISPLACED), status.texts(ProblemCode.TRIM_HELD)
    out.add("misplaced_chains", "Chains whose copies could be spread better.", len(misplaced))
    out.add("trim_held", "Whether a trim or retention is held back.", bool(held))
    faults = status.leader_findings.network
    out.add("broken_links", "Pairs of servers that cannot reach each other.", len(faults.broken))
    add_lossy = out.over(faults.lossy, lambda e: {"server": e.server})
    add_lossy("packet_loss_ratio", "Lost pings of a lossy server.", lambda e: e.loss_percent / 100)
    add_limit = out.over(usage_in(status.leader_counts).items(), lambda e: {"limit": e[0].label})
    add_limit("limit_used", "The count that a hard limit applies to.", lambda e: e[1].used)
    add_limit("limit_max", "The count at which the cluster refuses more.", lambda e: e[1].maximum)


def _add_log(out: MetricWriter, status: ClusterStatus) -> None:
    best, tail, capacity = status.best, status.tail, capacity_of(status)
    out.add("epoch", "Epoch of the active layout.", best.layout.epoch)
    out.add("trim_offset", "Trim mark: all lower offsets are deleted.", best.trim_mark)
    out.add("closed_offset", "All lower offsets are final on their chains.", best.closed_until)
    out.add("log_tail_offset", "First offset not yet granted.", (tail or best).tail)
    holes = sum(status.holes.values())
    out.add("holes", "Offsets incomplete for 2 s, among the first 4,096 unclosed ones.", holes)
    p99_s = None if tail is None else tail.write_p99_us / 1e6
    out.add("write_p50_seconds", "Median write latency reported by clients.", status.write_p50_s)
    out.add("write_p99_seconds", "99th percentile of the write latency reported by clients.", p99_s)
    up = {each.unit for each in best.units if is_up(each)}
    live = sum(not up.isdisjoint(chain) for chain in best.layout.open_segment.chains)
    out.add("live_chains", "Chains for new entries in which a unit responds.", live)
    out.add("down_chains", "Unclosed chains without a live unit.", len(down_chains(best)))
    out.add("read_only_chains", "Chains that are full or retired.", len(read_only_chains(best)))
    room, left_s = (capacity.room_bytes, capacity.full_in_s) if capacity else (None, None)
    out.add("room_bytes", "Bytes that the chains can still take, counting one copy.", room)
    out.add("time_until_full_seconds", "Time until all chains are full, if the log grows.", left_s)


def _add_replicas(out: MetricWriter, status: ClusterStatus) -> None:
    add = out.over(status.replicas, lambda e: {"replica": e.id})
    add("replica_up", "Whether a replica responds.", lambda e: e.answer is not None)
    add("paxos_leader", "Whether a replica leads.", lambda e: e.address == status.leader_address)
    text = "Round of the newest ballot known to a replica. It increases with each election."
    add("paxos_ballot", text, lambda e: e.answer.ballot.round if e.answer else None)


def _add_units(out: MetricWriter, status: ClusterStatus) -> None:
    best = status.best
    add = out.over(best.units, lambda e: {"unit": e.unit})
    text = "Whether a unit responds. Units that are allowed to be off are omitted."
    add("unit_up", text, lambda e: None if is_retired(best, e) else is_up(e))
    add("unit_maintenance", "Whether a unit is in maintenance.", lambda e: is_detached(best, e))
    add = out.over((e for e in best.units if e.sync is not None), lambda e: {"unit": e.unit})
    add("unit_free_bytes", "Free disk space of a unit.", lambda e: e.free_bytes)
    add("unit_tail_offset", "Highest offset stored by a unit, plus one.", lambda e: e.local_tail)
    lags = (
        ({"chain": number, "unit": each.status.unit}, each.behind)
        for number in range(len(best.layout.open_segment.chains))
        for each in chain_units(best, number)
    )
    out.family("chain_replica_lag_entries", "Entries by which a unit lags behind its chain.", lags)
    out.family("rebuild_ratio", "Fraction of a unit's rebuild that is complete.", ())
    for unit in sorted({each.unit for each in best.rebuilds}):
        own = [each for each in best.rebuilds if each.unit == unit]
        done, total = sum(e.reached - e.start for e in own), sum(e.end - e.start for e in own)
        out.sample("rebuild_ratio", {"unit": unit}, done / max(1, total))


def _add_servers(out: MetricWriter, status: ClusterStatus) -> None:
    add, overloaded = out.over(status.servers, lambda e: {"server": e.name}), overloads(status)
    add("overloaded", "Whether a server is overloaded.", lambda e: e.address in overloaded)
    for counter, (name, text) in _SERVER_METRICS.items():
        add(name, text, methodcaller("seconds" if counter.endswith("_us") else "count", counter))
    servers = [({"server": each.name}, each.counts) for each in status.servers if each.counts]
    builds = (
        ({**server, "version": version, "compiled": str(bool(counts.get("compiled"))).lower()}, 1)
        for server, counts in servers
        if (version := package_version(counts))
    )
    out.family("build_info", "Version of a server, and whether it uses the fast path.", builds)
    drops = (
        ({**server, "reason": reason}, value)
        for server, counts in servers
        for reason, value in _with_prefix(counts, DROPPED).items()
    )
    out.family("datagrams_dropped_total", "Received datagrams that were dropped, by reason.", drops)
    name = "fsync_duration_seconds"
    out.family(name, "Duration of journal commits: write and sync.", (), "histogram")
    for server, counts in servers:
        if buckets := _with_prefix(counts, _COMMIT_WITHIN_US):
            for bound_us, value in buckets.items():
                bound = "+Inf" if bound_us == "inf" else f"{int(bound_us) / 1e6:g}"
                out.sample(f"{name}_bucket", {**server, "le": bound}, value)
            out.sample(f"{name}_sum", server, counts[_COMMIT_TOTAL_US] / 1e6)
            out.sample(f"{name}_count", server, buckets["inf"])


def _with_prefix(counts: Mapping[str, int], prefix: str) -> dict[str, int]:
    return {name.removeprefix(prefix): n for name, n in counts.items() if name.startswith(prefix)}


def _add_clients(out: MetricWriter, status: ClusterStatus) -> None:
    """Add the slow clients by host and program. Ports and pids would add series at each restart."""
    groups: dict[tuple[str, str], list[SlowClient]] = {}
    for each in status.slow_clients:
        process = each.process
        key = (each.address.host, "unknown") if process is None else (process.host, process.program)
        groups.setdefault(key, []).append(each)
    for name, text, combine, attribute, scale in (
        ("held_seconds", "Time for which a program held unwritten offsets", sum, "held_ms", 1000),
        ("longest_hold_seconds", "Longest hold of one unwritten offset", max, "longest_ms", 1000),
        ("filled_offsets", "Offsets of a program that were filled with junk", sum, "filled", 1),
        ("stall_seconds", "Longest stall of a program's event loop", max, "stall_ms", 1000),
    ):
        samples = (
            ({"host": host, "program": program}, combine(map(attrgetter(attribute), group)) / scale)
            for (host, program), group in groups.items()
        )
        out.family(f"client_{name}", f"{text}, in the last 5 minutes.", samples)


def _add_groups(out: MetricWriter, listing: Listing | None, trim_mark: int) -> None:
    out.add("streams", "Number of streams.", None if listing is None else len(listing.streams))
    groups, passed = (listing.groups, listing.passed) if listing else ((), {})
    streams = (({"group": e.name, "stream": name}, 1) for e in groups for name in e.streams)
    out.family("group_stream_info", "Streams that a group reads.", streams)
    add = out.over(groups, lambda e: {"group": e.name})
    add("group_members", "Members of a group.", lambda e: e.members)
    add("group_runs", "Slot ranges of a group.", lambda e: e.ranges)
    text = "Offsets between a group's lowest cursor and the tail of the whole log."
    add("group_lag_offsets", text, lambda e: e.lag_offsets)
    text = "Time since the tail passed a group's lowest cursor."
    add("group_lag_seconds", text, lambda e: e.lag_ms / 1000)
    text = "Time for which a group's oldest unfinished record has been in progress."
    add("group_in_hand_seconds", text, lambda e: e.in_progress_ms / 1000)
    text = "Whether a group's lowest cursor is below the trim mark, or a stream's start."
    add("group_trimmed", text, lambda e: e.cursor.offset < trim_mark or e.name in passed)


def add_backlog_metrics(
    out: MetricWriter, queues: Iterable[QueueReport], lags: Mapping[str, RecordLag]
) -> None:
    """Add the counts of each queue's jobs, and each group's lag in records."""
    add_queue = out.over(queues, lambda e: {"queue": e.name})
    for name, (attribute, text) in _QUEUE_GAUGES.items():
        add_queue(f"queue_{name}", text, attrgetter(attribute))
    known = (({"group": n}, e.records) for n, e in lags.items() if e.records or not e.problem)
    out.family("group_lag_records", "Records that a group has not committed.", known)
    complete = (({"group": name}, not lag.problem) for name, lag in lags.items())
    out.family("group_count_complete", "Whether the last count of a backlog finished.", complete)
