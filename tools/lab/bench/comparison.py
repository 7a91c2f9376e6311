"""Runs the rounds of `corfu bench compare`: the same workloads on each contender in turn.

Servers are started afresh for every turn, so that no contender runs alongside another's idle
servers or with another's data in the page cache.
"""

from __future__ import annotations

import itertools
import shutil
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from corfu.types import SyncMode

from .peers.base import (
    ClientReport,
    PeerError,
    PeerJob,
    PeerServers,
    PeerUnavailableError,
    Setup,
    Workload,
)
from .peers.processes import keep_logs
from .peers.registry import CONTENDERS, Contender
from .peers.runner import run_client
from .stats.usage import cpu_s


@dataclass(frozen=True, slots=True, kw_only=True)
class ComparisonPlan:
    """Systems, workloads and settings of one comparison."""

    contenders: tuple[str, ...]
    works: tuple[Workload, ...]
    sizes: tuple[int, ...]
    sync: SyncMode
    chains: int
    rounds: int
    seconds: float
    warm_s: float
    inflight: int | None
    kafka: str | None
    kafka_topic: str | None
    folder: Path | None
    """Parent of the servers' data folders, or None for the system's temporary folder."""


@dataclass(frozen=True, slots=True)
class Trial:
    """One measurement of one contender, workload and record size in one round."""

    round: int
    contender: str
    work: Workload
    size: int
    measured: ClientReport
    servers_cpu_s: float | None
    """CPU time of the servers during the trial, or None if this command did not start them."""


@dataclass(slots=True)
class ComparisonResults:
    """Results of a comparison so far. They are always consistent, so a run can end early."""

    trials: list[Trial] = field(default_factory=list)
    durability: dict[str, str] = field(default_factory=dict)
    left_out: dict[str, str] = field(default_factory=dict)
    """Peers that cannot run on this machine, with the reason."""

    failed: dict[str, str] = field(default_factory=dict)
    """Contenders that failed, with the error. They are skipped in later rounds."""


async def compare(
    plan: ComparisonPlan, results: ComparisonResults, show_status: Callable[[str], None]
) -> None:
    """Run all rounds, adding to `results` and reporting progress to `show_status`."""
    for number in range(1, plan.rounds + 1):
        for size, name in itertools.product(plan.sizes, plan.contenders):
            if name not in results.failed:
                show_status(f"round {number} of {plan.rounds}: {size:,} B, {name}")
                await _turn(plan, number, size, CONTENDERS[name], results)
                if name in results.failed:
                    show_status(f"{name} failed: {results.failed[name]}")


async def _turn(
    plan: ComparisonPlan, number: int, size: int, contender: Contender, results: ComparisonResults
) -> None:
    """Start a contender's servers, measure and stop them. Record a failure in `results`."""
    folder = Path(tempfile.mkdtemp(prefix=f"corfu-bench-{contender.name}-", dir=plan.folder))
    setup = Setup(
        folder=folder,
        sync=plan.sync,
        chains=plan.chains,
        kafka=plan.kafka,
        kafka_topic=plan.kafka_topic,
    )
    try:
        async with contender.make(setup) as servers:
            results.durability[contender.name] = servers.durability
            for work in workloads_of(plan, contender):
                trial = await _measure(plan, servers, contender, work, size, number)
                results.trials.append(trial)
    except (PeerError, PeerUnavailableError) as error:
        kept = keep_logs(folder)
        results.failed[contender.name] = f"{error} (logs: {folder})" if kept else str(error)
    finally:
        if contender.name not in results.failed:
            shutil.rmtree(folder)


def workloads_of(plan: ComparisonPlan, contender: Contender) -> list[Workload]:
    """Return the contender's workloads, with `read` first, while its stream is still empty."""
    works = [work for work in plan.works if work in contender.works]
    return sorted(works, key=lambda work: work != "read")


async def _measure(
    plan: ComparisonPlan,
    servers: PeerServers,
    contender: Contender,
    work: Workload,
    size: int,
    number: int,
) -> Trial:
    job = PeerJob(
        peer=contender.name,
        target=servers.target(),
        work=work,
        size=size,
        seconds=plan.seconds,
        warm_s=plan.warm_s,
        inflight=plan.inflight,
    )
    if work == "read":
        await run_client(replace(job, work="fill"))
    pids = servers.pids()
    before = total_cpu_s(pids)
    measured = await run_client(job)
    spent = total_cpu_s(pids) - before if pids else None
    return Trial(number, contender.name, work, size, measured, spent)


def total_cpu_s(pids: Sequence[int]) -> float:
    """Return the total CPU time that the server processes have used so far.

    Raises:
        PeerError: One of the processes has exited.
    """
    used = [cpu_s(pid) for pid in pids]
    if None in used:
        raise PeerError("a server process exited during the measurement")
    return sum(value for value in used if value is not None)


def left_out(peers: Sequence[str]) -> dict[str, str]:
    """Return the peers that cannot run on this machine, with the reason for each."""
    reasons = {name: CONTENDERS[name].unavailable_reason() for name in peers}
    return {name: reason for name, reason in reasons.items() if reason is not None}
