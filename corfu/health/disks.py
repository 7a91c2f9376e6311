"""Checks for disks that hang, fail or stay slow. No I/O."""

from __future__ import annotations

import errno
from collections.abc import Iterator

from corfu.cluster.goals import GoalStatus
from corfu.config import (
    CHECK_ERROR_COUNTER,
    CHECK_WAIT_COUNTER,
    COMMIT_WAIT_COUNTER,
    DISK_DOWN_S,
    HUNG_S,
)

from .problems import Problem, ProblemCode
from .status import ClusterStatus, ServerSample
from .summary import is_full_and_read_only, is_retired

SLOW_GOAL_PREFIX = b"slowdisk"
"""Start of the id of a drain that a leader has submitted for a degraded unit."""

_FULL = errno.ENOSPC, errno.EDQUOT


def disk_symptom(server: ServerSample, hung_s: float) -> str:
    """Return what is wrong with a server's disk, other than a lack of space; "" if nothing is."""
    wait_s = max(server.seconds(each) or 0 for each in (CHECK_WAIT_COUNTER, COMMIT_WAIT_COUNTER))
    if wait_s >= hung_s:
        return f"has not finished a write for {wait_s:.0f} s"
    if (error := server.count(CHECK_ERROR_COUNTER)) is None or error in _FULL:
        return ""
    return f"failed a write ({errno.errorcode.get(error, 'EIO')})"


def disk_problems(status: ClusterStatus) -> Iterator[Problem]:
    """Report each server whose disk hangs or fails, and each replica whose disk is full."""
    replicas = {each.address: each.id for each in status.replicas}
    for server in (*status.servers, *status.other_servers):
        name, at = server.name, server.address
        disk = f"the disk of {name}" if name.endswith(str(at)) else f"the disk of {name} at {at}"
        if at not in replicas:
            if symptom := disk_symptom(server, DISK_DOWN_S):
                remedy = "repair it, or stop the server and replace its disk"
                yield Problem(ProblemCode.DISK_FAILING, name, f"{disk} {symptom}", remedy)
        elif symptom := disk_symptom(server, HUNG_S):
            text = f"{disk} {symptom}, and the replica cannot vote without it"
            remedy = f"repair it, or run corfu sequencer replace {replicas[at]} NEW-ADDRESS"
            yield Problem(ProblemCode.DISK_FAILING, name, text, remedy)
        elif server.count(CHECK_ERROR_COUNTER) in _FULL:
            text = f"{disk} is full, and the replica votes only until its journal files are too"
            yield Problem(ProblemCode.DISK_FULL, name, text, "make space there")


def journal_problems(status: ClusterStatus) -> Iterator[Problem]:
    """Report each server that cannot make a new journal file."""
    best = status.best
    unused = {
        e.address for e in best.units if is_retired(best, e) or is_full_and_read_only(best, e)
    }
    for subject, name, address in status.server_names:
        if address in status.refused and address not in unused:
            stops = "stops voting" if address in status.live_replicas else "takes no entries"
            text = (
                f"{name} cannot make a new journal file ({status.refused[address]}), and {stops} "
                "once its current files are full"
            )
            yield Problem(
                ProblemCode.JOURNAL_BLOCKED, subject, text, "fix the cause; no restart is needed"
            )


def slow_disk_problems(status: ClusterStatus) -> Iterator[Problem]:
    """Report each unit whose disk stays slow. Once it has been replaced, that is a remark."""
    findings = status.leader_findings
    slow_us, peers_us = dict(findings.slow_commit_us), dict(findings.peer_commit_us)
    for unit in status.best.units:
        if unit.unit in slow_us:
            text = (
                f"storage unit {unit.unit} at {unit.address} is degraded: its fsyncs take "
                f"{slow_us[unit.unit] / 1e3:.0f} ms, and those of its peers "
                f"{peers_us.get(unit.unit, 0) / 1e3:.1f} ms"
            )
            remedy = "check its disk, or add a spare to replace it"
            yield Problem(ProblemCode.DISK_DEGRADED, f"unit {unit.unit}", text, remedy)
    for record in status.best.goal_records:
        for id_ in record.goal.units if record.goal.id.startswith(SLOW_GOAL_PREFIX) else ():
            if record.status is GoalStatus.ACTIVE:
                text = f"storage unit {id_} is degraded by slow fsyncs: a spare is replacing it"
                yield Problem(ProblemCode.DISK_DEGRADED, f"unit {id_}", text)
            elif record.status is GoalStatus.DONE and id_ in status.best.drained:
                text = f"storage unit {id_} was replaced because of slow fsyncs"
                remedy = f"repair its disk, then run corfu unit drain {id_} --undo"
                yield Problem(ProblemCode.SERVER_SLOW, f"unit {id_}", text, remedy)
