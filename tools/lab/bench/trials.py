"""One trial of a comparison: a workload that runs once against a contender's servers."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from pkgutil import resolve_name

from msgspec import Struct, structs

from .emulated_hosts import EmulatedHosts, Network
from .peers.base import (
    FSYNC_WORKLOADS,
    PARALLEL_PARTITIONS,
    PARALLEL_WORKLOADS,
    ClientReport,
    LoadResult,
    PeerError,
    PeerJob,
    PeerServers,
    Setup,
    Workload,
)
from .peers.meters import EVENT_BYTES, STAMP_BYTES
from .peers.parallel import run_parallel
from .peers.registry import CONTENDERS
from .peers.runner import run_client
from .stats.formatting import count_text, duration_text
from .stats.usage import cpu_s
from .stats.workload import latency_json

RATE, IDLE = "records/s", "% of a CPU"

METRICS: dict[Workload, tuple[str, ...]] = {
    "serial": ("p50", "p99"),
    "serial-fsync": ("p50", "p99"),
    "parallel-latency": ("p99", "p50"),
    "deliver": ("p50", "p99"),
    "latency": ("p50", "p99", "p99.9"),
    "kill": ("max",),
    "cut": ("max",),
    "idle": (IDLE,),
}
"""The metrics by which each workload is compared. The default is `RATE`."""

EVERYDAY_PARTITIONS = 4

_PARALLEL_INFLIGHT = 32_768
"""Queue length of each parallel Kafka producer. At 1 KB, it matches Java's `buffer.memory`."""

_LARGE_RECORD_BYTES, _LARGE_INFLIGHT_BYTES = 64 << 10, 32 << 20
"""From this record size, all producers have this many bytes in flight by default.

Their default numbers of records would amount to gigabytes.
"""

_BACKLOG_BYTES_PER_S = 100e6
"""Size of a backlog, per second of the case. A record counts as at least 256 bytes."""

_SETTLE_S = 3.0
"""Wait before `idle` and `cut`, so that the traffic of starting up is not measured."""

_POLL_S, _IDLE_PACKETS_MAX = 0.5, 35
"""Idle hosts send fewer than this many packets in this many seconds."""


@dataclass(frozen=True, slots=True)
class Case:
    """A workload with its record size and duration. `cut` disconnects the host at `host`."""

    work: Workload
    size: int
    seconds: float
    host: int = 0


class Trial(Struct, frozen=True, kw_only=True):
    """One measurement of one side and case in one round. The field names are JSON keys.

    Attributes:
        cpu_us: CPU time per record of the client, and of each role of the servers started here.
        idle_percent: CPU usage of the busiest server in `idle`.
        idle_packets_s: Packets per second between emulated hosts in `idle`.
        fixed_load: Whether the side has sustained the load of `parallel-latency`.
    """

    round: int = 0
    contender: str = ""
    work: Workload
    size: int
    records: int = 0
    seconds: float = 0.0
    records_per_s: float = 0.0
    latency_us: dict[str, float | int] | None = None
    cpu_us: dict[str, float] = {}
    idle_percent: float | None = None
    idle_packets_s: float | None = None
    fixed_load: LoadResult | None = None

    @property
    def metrics(self) -> tuple[str, ...]:
        """The metrics by which the workload is compared, the main one first."""
        return METRICS.get(self.work, (RATE,))

    @property
    def speed(self) -> float:
        """The main metric, inverted if lower is better."""
        return self.value(self.metrics[0]) ** (1 if self.metrics[0] == RATE else -1)

    @property
    def is_overloaded(self) -> bool:
        """Whether the side has failed to sustain a fixed load."""
        return self.fixed_load is not None and not self.fixed_load.is_sustained

    def value(self, metric: str) -> float:
        """Return the value of one of `metrics`. Latencies are in microseconds."""
        if metric == IDLE:
            return self.idle_percent or 0.0
        return self.records_per_s if metric == RATE else (self.latency_us or {})[metric]

    def __str__(self) -> str:
        values = (f"{value_text(each, self.value(each))} ({each})" for each in self.metrics)
        text = f"{self.work}, {self.size:,} B: {', '.join(values)}"
        if (load := self.fixed_load) is not None:
            text += f", CPUs {load.busy_percent:.0f} % busy"
        return text + (", not sustained" if self.is_overloaded else "")


def value_text(metric: str, value: float) -> str:
    """Format the value of a metric."""
    return count_text(value) if metric in (RATE, IDLE) else duration_text(value * 1e3)


@dataclass(frozen=True, slots=True)
class Testbed:
    """Running servers, and their hosts if the network emulator connects them."""

    servers: PeerServers
    hosts: EmulatedHosts | None = None

    @classmethod
    async def start(
        cls, name: str, setup: Setup, network: Network | None, folder: Path, stack: AsyncExitStack
    ) -> Testbed:
        """Create the hosts and start a contender's servers, until `stack` is closed."""
        hosts = None
        if network is not None:
            hosts = await network.create(stack)
            setup = replace(setup, hosts=hosts.hosts)
        servers = resolve_name(f"{__package__}.peers.{CONTENDERS[name].servers}")(setup, folder)
        await servers.start(stack)
        return cls(servers, hosts)


async def run_trial(testbed: Testbed, common: PeerJob, case: Case) -> Trial:
    """Run one case on an empty log, and delete its records. Raises PeerError."""
    if case.work == "idle":
        return await _measure_idle(testbed, case)
    servers, job = testbed.servers, _job(common, case)
    await servers.prepare(job)
    job = structs.replace(job, target=servers.target)
    if job.work in ("backlog", "group"):
        job = structs.replace(job, count=(await run_client(_fill_job(job))).total)
    before = {} if job.work == "kill" else _cpu_s_by_role(servers)
    run = run_parallel if job.work in PARALLEL_WORKLOADS else run_client
    report = await (_cut(testbed, job, case.host) if job.work == "cut" else run(job))
    after = _cpu_s_by_role(servers) if before else {}
    spent = {"client": report.cpu_s} | {role: after[role] - before[role] for role in before}
    if job.work != "cut":
        await servers.clean_up(job)
    return Trial(
        work=case.work,
        size=job.size,
        records=report.records,
        seconds=report.seconds,
        records_per_s=round(report.records / report.seconds, 3),
        latency_us=latency_json(report.latency),
        cpu_us={role: round(used * 1e6 / report.total, 3) for role, used in spent.items()},
        fixed_load=report.fixed_load,
    )


def _job(common: PeerJob, case: Case) -> PeerJob:
    job = structs.replace(common, work=case.work, size=case.size, seconds=case.seconds)
    has_events = case.work in ("everyday", "group")
    if job.inflight is None and job.size >= _LARGE_RECORD_BYTES and not has_events:
        job = structs.replace(job, inflight=max(1, _LARGE_INFLIGHT_BYTES // job.size))
    if case.work in FSYNC_WORKLOADS:
        return structs.replace(job, work=FSYNC_WORKLOADS[case.work], needs_fsync=True)
    if case.work in PARALLEL_WORKLOADS:
        size, inflight = max(job.size, STAMP_BYTES), job.inflight or _PARALLEL_INFLIGHT
        if case.work == "parallel-latency" and job.warm_s:
            # The first requests to hundreds of new replicas would otherwise determine the p99.
            job = structs.replace(job, warm_s=max(job.warm_s, job.seconds / 2))
        return structs.replace(job, size=size, partitions=PARALLEL_PARTITIONS, inflight=inflight)
    if has_events:
        partitions = max(job.partitions, EVERYDAY_PARTITIONS)
        return structs.replace(job, size=EVENT_BYTES, partitions=partitions)
    if case.work in ("latency", "kill"):
        return structs.replace(job, size=max(job.size, STAMP_BYTES))
    return job


def _fill_job(job: PeerJob) -> PeerJob:
    """Return the producer's job that writes what `job` reads. A slow contender writes less."""
    count = max(1, round(_BACKLOG_BYTES_PER_S * job.seconds / max(job.size, 256)))
    work: Workload = "everyday" if job.work == "group" else "producer"
    return structs.replace(job, work=work, count=count, seconds=2 * job.seconds)


def _cpu_s(pids: list[int]) -> list[float]:
    used = [value for value in map(cpu_s, pids) if value is not None]
    if len(used) < len(pids):
        raise PeerError("a server process exited during the measurement")
    return used


def _cpu_s_by_role(servers: PeerServers) -> dict[str, float]:
    return {role: sum(_cpu_s(pids)) for role, pids in servers.pids().items()}


async def _measure_idle(testbed: Testbed, case: Case) -> Trial:
    """Measure the servers that clients connect to, which are those of the first role."""
    hosts, pids = testbed.hosts, next(iter(testbed.servers.pids().values()))
    await asyncio.sleep(_SETTLE_S)
    before, packets = _cpu_s(pids), await hosts.packets() if hosts else 0
    await asyncio.sleep(case.seconds)
    most = max(end - start for start, end in zip(before, _cpu_s(pids), strict=True))
    return Trial(
        work="idle",
        size=case.size,
        idle_percent=100 * most / case.seconds,
        idle_packets_s=(await hosts.packets() - packets) / case.seconds if hosts else None,
    )


async def _cut(testbed: Testbed, job: PeerJob, host: int) -> ClientReport:
    """Disconnect a host during serial appends."""
    hosts = testbed.hosts
    assert hosts is not None

    async def disconnect() -> None:
        # Wait until the client is appending, since its process takes a while to start.
        packets, more = await hosts.packets(), 0
        while more < _IDLE_PACKETS_MAX:
            await asyncio.sleep(_POLL_S)
            before, packets = packets, await hosts.packets()
            more = packets - before
        await asyncio.sleep(job.warm_s + 1.0)
        await hosts.disconnect(hosts.hosts[host])

    await asyncio.sleep(_SETTLE_S)
    disconnecting = asyncio.create_task(disconnect())
    try:
        report = await run_client(structs.replace(job, work="serial"))
    finally:
        is_missed = disconnecting.cancel()
    if is_missed:
        raise PeerError("the appends ended before the host was disconnected")
    disconnecting.result()
    return report
