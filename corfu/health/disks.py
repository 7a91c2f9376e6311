"""Hung and slow disks: what the replicas report about them, and how tools describe it. No I/O."""

from __future__ import annotations

import errno
from collections.abc import Mapping
from dataclasses import replace

from corfu.cluster.goals import GoalStatus
from corfu.config import COMMIT_WAIT_COUNTER, HUNG_S
from corfu.health.summary import Health
from corfu.types import Address

CHECK_WAIT_COUNTER = "disk_check_wait_us"
"""Counter of a replica: the age of its unfinished test write. It is absent if there is none."""

CHECK_ERROR_COUNTER = "disk_check_errno"
"""Counter of a replica: the error number of its last test write, if that has failed."""


SLOW_COUNTER, PEERS_COUNTER = "slow_commit_us_", "peer_commit_us_"
"""Prefixes of the leader's counters for the mean commit times of a degraded unit and its peers."""

MEAN_COUNTER = "mean_commit_us_"
"""Prefix of the leader's counters for a unit's last sampled commit time, if over `SLOW_DISK_S`."""

SLOW_GOAL_PREFIX = b"slowdisk"
"""Start of the id of a drain that a leader has submitted for a degraded unit."""

Counts = Mapping[Address, Mapping[str, int]]


def is_check_pending(counters: Mapping[str, int]) -> bool:
    """Return True if it is too early to tell whether a replica's disk works."""
    return CHECK_WAIT_COUNTER in counters and _wait_s(counters) < HUNG_S


def _wait_s(counters: Mapping[str, int]) -> float:
    return max(counters.get(CHECK_WAIT_COUNTER, 0), counters.get(COMMIT_WAIT_COUNTER, 0)) / 1e6


def sampled_commit_s(health: Health, counts: Counts) -> dict[Address, float]:
    """Return the commit times of the units whose disks were slow in the leader's last sample.

    A unit's own moving average lags by many commits, and may cover only those of its fast path.
    """
    leader = health.leader_counts(counts)
    return {
        unit.address: mean_us / 1e6
        for unit in health.best.units
        if (mean_us := leader.get(f"{MEAN_COUNTER}{unit.unit}"))
    }


def with_replica_disks(health: Health, counts: Counts) -> Health:
    """Add a problem for each replica whose disk hangs, fails or is full. It still answers."""
    found = []
    for replica in health.replicas:
        counters = counts.get(replica.address, {})
        if (wait_s := _wait_s(counters)) >= HUNG_S:
            symptom = f"has not finished a write for {wait_s:.0f} s"
        elif counters.get(CHECK_ERROR_COUNTER) in (errno.ENOSPC, errno.EDQUOT):
            found.append(
                f"the disk of replica {replica.id} at {replica.address} is full, and the replica "
                "votes only until its journal files are too: make space there"
            )
            continue
        elif CHECK_ERROR_COUNTER in counters:
            symptom = (
                f"failed a write ({errno.errorcode.get(counters[CHECK_ERROR_COUNTER], 'EIO')})"
            )
        else:
            continue
        found.append(
            f"the disk of replica {replica.id} at {replica.address} {symptom}, and the replica "
            f"cannot vote without it: repair it, or run corfu sequencer replace {replica.id} "
            "NEW-ADDRESS"
        )
    return replace(health, problems=(*found, *health.problems))


def with_degraded_units(health: Health, counts: Counts) -> Health:
    """Add a problem for each unit whose disk stays slow, and a remark once it has been replaced."""
    leader = health.leader_counts(counts)
    problems = [
        f"storage unit {unit.unit} at {unit.address} is degraded: its fsyncs take "
        f"{leader[f'{SLOW_COUNTER}{unit.unit}'] / 1e3:.0f} ms, and those of its peers "
        f"{leader.get(f'{PEERS_COUNTER}{unit.unit}', 0) / 1e3:.1f} ms: check its disk, or add a "
        "spare to replace it"
        for unit in health.best.units
        if f"{SLOW_COUNTER}{unit.unit}" in leader
    ]
    remarks = []
    for record in health.best.goal_records:
        if not record.goal.id.startswith(SLOW_GOAL_PREFIX) or not record.goal.units:
            continue
        id_ = record.goal.units[0]
        if record.status is GoalStatus.ACTIVE:
            problems.append(
                f"storage unit {id_} is degraded by slow fsyncs: a spare is replacing it"
            )
        elif record.status is GoalStatus.DONE and id_ in health.best.drained:
            remarks.append(
                f"storage unit {id_} was replaced because of slow fsyncs: repair its disk, then "
                f"run corfu unit drain {id_} --undo"
            )
    return replace(
        health, problems=(*health.problems, *problems), remarks=(*health.remarks, *remarks)
    )
