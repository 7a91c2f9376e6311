"""Checks for servers that are alive, but slow or late. No I/O."""

from __future__ import annotations

import math
from collections.abc import Iterator
from statistics import median
from typing import NamedTuple

from corfu.types import Address

from .problems import CLUSTER, Problem, ProblemCode
from .status import ClusterStatus
from .summary import SLOW_DISK_S, is_retired, is_up

SLOW_S, SLOW_TIMES = 0.05, 5
"""A unit is slow if it takes over `SLOW_S`, and over `SLOW_TIMES` the median of the others."""

OVERLOAD_US = 500_000
"""A server is overloaded if its event loop, its reads or its probe replies are this late."""


class Overload(NamedTuple):
    """A server that is late. `is_disk` is True if its disk is the cause."""

    problem: Problem
    is_disk: bool


def overloads(status: ClusterStatus) -> dict[Address, Overload]:
    """Return the servers that are alive but late. That is a problem if the leader hears nothing.

    Probe replies wait for commits, so late ones alone do not show a lack of CPU.
    """
    best, found = status.best, {}
    late_us = {
        e.address: dict(status.leader_findings.late_reply_us).get(e.unit, 0) for e in best.units
    }
    silent = {each.address for each in best.units if not (is_up(each) or is_retired(best, each))}
    for subject, name, address in status.server_names:
        own = status.counts.get(address, {})
        loop_us, read_us = own.get("loop_delay_us", 0), own.get("read_wait_us", 0)
        delays_us = {
            "its event loop runs up to {} late": loop_us,
            f"{own.get('reads_queued', 0):,} reads are queued for {{}}": read_us,
            "it answers probes up to {} late": late_us.get(address, 0),
        }
        symptoms = [
            t.format(f"{us / 1e6:.1f} s") for t, us in delays_us.items() if us >= OVERLOAD_US
        ]
        if not symptoms:
            continue
        has_cpu = bool(own) and loop_us < OVERLOAD_US
        state, remedy = "is overloaded", "give it more CPU"
        if is_disk := has_cpu and status.commit_s.get(address, 0) > SLOW_DISK_S:
            state, remedy = "has a slow disk", "check the disk"
        elif has_cpu and read_us < OVERLOAD_US:
            remedy = "check its disk and network"
        code = ProblemCode.UNIT_DOWN if address in silent else ProblemCode.SERVER_OVERLOADED
        text = f"{name} {state}: {', '.join(symptoms)}"
        remedy += ", or reduce its load (corfu top shows it)"
        found[address] = Overload(Problem(code, subject, text, remedy), is_disk)
    return found


def load_problems(status: ClusterStatus) -> Iterator[Problem]:
    """Report the late servers, and each unit that responds or commits far slower than the others.

    If several disks are slow, one remark names them, and advises no drain.
    """
    yield from (each.problem for each in overloads(status).values())
    slow = {
        at: f"({took_s:.1f} s)" for at, took_s in status.commit_s.items() if took_s > SLOW_DISK_S
    }
    replicas = [f"replica {r.id} {slow[r.address]}" for r in status.replicas if r.address in slow]
    units = [f"unit {u.unit} {slow[u.address]}" for u in status.best.units if u.address in slow]
    # One replica and one unit may share a disk.
    if max(len(replicas), len(units)) > 1:
        text = (
            f"the disks of {', '.join(replicas + units)} are slow, so appends and failovers are too"
        )
        remedy = "look for a cause that they share, such as throttled volumes or another program"
        yield Problem(ProblemCode.SERVER_SLOW, CLUSTER, text, remedy)
        return
    # Only the units of the open segment delay appends.
    waited_for = {id_ for chain in status.best.layout.open_segment.chains for id_ in chain}
    for times, operation, busy in (
        (status.probes.answer_s, "answers", "machine and network are"),
        (status.commit_s, "writes to its disk", "disk is"),
    ):
        known = {unit: times[unit.address] for unit in status.best.units if unit.address in times}
        for unit, took_s in known.items():
            usual_s = median([s for other, s in known.items() if other is not unit] or [math.inf])
            if unit.unit in waited_for and took_s > max(SLOW_S, SLOW_TIMES * usual_s):
                text = (
                    f"storage unit {unit.unit} at {unit.address} {operation} in "
                    f"{took_s * 1000:.0f} "
                    f"ms, others in {usual_s * 1000:.0f} ms, and appends to its chain wait for it"
                )
                remedy = (
                    f"see what its {busy} busy with, or do without it: corfu unit drain {unit.unit}"
                )
                yield Problem(ProblemCode.SERVER_SLOW, f"unit {unit.unit}", text, remedy)
