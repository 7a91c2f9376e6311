"""Checks of the sequencer replicas and their leader. No I/O."""

from __future__ import annotations

from collections.abc import Iterator

from corfu.messages import (
    CLOCK_AHEAD_COUNTER,
    CLOCK_BEHIND_COUNTER,
    NO_FINDINGS,
    ReplicaFindings,
    StatusIs,
)
from corfu.text.display import clock_difference_text, duration_text

from .problems import CLUSTER, Problem, ProblemCode
from .status import ClusterStatus, ReplicaHealth
from .summary import SILENT_MS, leads

REPLICA_LAG_MS_MAX = 5000
"""A replica that takes longer to apply a chosen slot is reported."""


def leader_problems(status: ClusterStatus) -> Iterator[Problem]:
    """Report that no replica grants tokens, and whether a majority could elect one."""
    if status.leader is not None or status.unreachable_leader is not None:
        return
    answers = [each.answer for each in status.replicas if each.answer is not None]
    text, remedy = status.no_leader_text, ""
    if elected := next(filter(leads, answers), None):
        text = f"replica {elected.replica} leads, and has no epoch to grant in"
        remedy = "its log says what it waits for"
    yield Problem(ProblemCode.NO_LEADER, CLUSTER, f"{text}: nothing can be appended now", remedy)
    if 2 * sum(each.votes for each in answers) <= len(status.replicas):
        remedy = "if their folders are lost, see corfu recover replicas --help"
        if not status.best.layout.epoch:
            remedy = f"a new cluster needs most replicas and a storage unit: start them; {remedy}"
        yield Problem(ProblemCode.NO_MAJORITY, CLUSTER, "most replicas do not vote", remedy)


def replica_problems(status: ClusterStatus) -> Iterator[Problem]:
    """Report each replica that is silent, does not vote, lags, or has not been replaced."""
    for replica in status.replicas:
        if found := _replica_problem(status, replica):
            code, symptom, remedy = found
            subject = f"replica {replica.id}"
            name = f"{subject} at {replica.address}"
            if code is ProblemCode.LEADER_UNREACHABLE:
                name = f"the leader, {name},"
            yield Problem(code, subject, f"{name} {symptom}", remedy)
    for id_ in status.leader_findings.vacancies:
        text = f"replica {id_} was removed by a recovery"
        remedy = f"corfu sequencer replace {id_} NEW-ADDRESS"
        yield Problem(ProblemCode.REPLICA_VACANT, f"replica {id_}", text, remedy)


def _replica_problem(
    status: ClusterStatus, replica: ReplicaHealth
) -> tuple[ProblemCode, str, str] | None:
    """Return the code, the symptom and the remedy of a replica's worst problem."""
    answer, replace = replica.answer, f"corfu sequencer replace {replica.id} NEW-ADDRESS"
    if replica.id == status.unreachable_leader:
        text = (
            "is unreachable from this machine, so clients here cannot append and this "
            "report is incomplete"
        )
        return (
            ProblemCode.LEADER_UNREACHABLE,
            text,
            "check the network, or run the command on a server",
        )
    if answer is None:
        remedy = f"start it again; if its disk is lost: {replace}"
        return ProblemCode.REPLICA_DOWN, "does not answer", remedy
    if _findings_of(status, replica).has_diverged:
        remedy = replace if status.leader is not None else _recovery_remedy(status)
        return ProblemCode.REPLICA_DIVERGED, "has diverged, and has stopped voting", remedy
    if not answer.votes:
        return ProblemCode.REPLICA_NOT_VOTING, "does not vote yet", "its log says what it waits for"
    if (silent_ms := _silent_ms(answer, status.leader)) > SILENT_MS:
        text = f"runs, but has not answered the leader for {duration_text(silent_ms / 1000)}"
        remedy = "check its disk, and the network between them"
        if leads(answer) and len(answer.replicas) == 1:
            text = "acts as the only replica, so its folder was formatted again or restored"
            remedy = f"stop it, and run {replace}"
        return ProblemCode.REPLICA_NOT_VOTING, text, remedy
    lag_ms = dict(status.leader_findings.replica_lag_ms).get(replica.id, 0)
    if lag_ms > REPLICA_LAG_MS_MAX:
        text = (
            f"has been behind the leader for {duration_text(lag_ms / 1000)}, with "
            f"{answer.applied:,} of {status.best.applied:,} Paxos slots applied"
        )
        remedy = "upgrade it if it runs another version, or else check its log, disk and network"
        return ProblemCode.REPLICA_LAGGING, text, remedy
    return None


def divergence_problems(status: ClusterStatus) -> Iterator[Problem]:
    """Report the replicas that differ from each other, while none of them has stopped voting."""
    findings = {each.id: _findings_of(status, each) for each in status.replicas}
    undecided = {id_ for id_, each in findings.items() if not each.has_diverged}
    pairs = {
        (min(id_, other), max(id_, other))
        for id_ in undecided
        for other in undecided.intersection(findings[id_].differing)
    }
    for first, second in sorted(pairs):
        text = f"replicas {first} and {second} have different hash chains, and ignore each other"
        remedy = _recovery_remedy(status) if status.leader is None else ""
        yield Problem(ProblemCode.REPLICA_DIVERGED, f"replica {first}", text, remedy)


def _findings_of(status: ClusterStatus, replica: ReplicaHealth) -> ReplicaFindings:
    own = (each.findings for each in status.servers if each.address == replica.address)
    return next(own, NO_FINDINGS)


def _recovery_remedy(status: ClusterStatus) -> str:
    """Return the remedy for diverged replicas without a leader, with the best survivor."""
    survivors = [
        (each.answer.layout.epoch, each.answer.applied, each.id)
        for each in status.replicas
        if each.answer is not None and not _findings_of(status, each).has_diverged
    ]
    survivor = f"replica {max(survivors)[-1]}" if survivors else "a replica that has not diverged"
    return (
        "start the replicas that are down; if no leader is elected, stop all replicas and run "
        f"corfu recover replicas with the folder of {survivor}"
    )


def _silent_ms(answer: StatusIs, leader: StatusIs | None) -> int:
    members = () if leader is None else leader.replicas
    return next((each.heard_ms or 0 for each in members if each.replica == answer.replica), 0)


def even_size_remarks(replicas: int) -> Iterator[Problem]:
    """Report an even number of replicas."""
    if not replicas % 2:
        text = f"{replicas} replicas tolerate no more failures than {replicas - 1}"
        yield Problem(ProblemCode.EVEN_REPLICAS, CLUSTER, text, "add or remove one")


def replica_remarks(status: ClusterStatus) -> Iterator[Problem]:
    """Report outdated addresses in the cluster string, an even size and wrong clocks."""
    members = [replica.address for replica in status.replicas]
    if old := [str(address) for address in status.asked if address not in members]:
        text = f"no replica is at {', '.join(old)} any more"
        remedy = f"the cluster string is now {','.join(map(str, members))}"
        yield Problem(ProblemCode.CLUSTER_STRING_STALE, CLUSTER, text, remedy)
    yield from even_size_remarks(len(members))
    for replica in status.replicas:
        own, subject = status.counts.get(replica.address, {}), f"replica {replica.id}"
        if ahead_ms := own.get(CLOCK_AHEAD_COUNTER, 0) - own.get(CLOCK_BEHIND_COUNTER, 0):
            difference = clock_difference_text(ahead_ms / 1000)
            text = f"the clock of {subject} is {difference} the other replicas' clocks"
            remedy = "synchronize the clocks, for example with NTP"
            yield Problem(ProblemCode.CLOCK_SKEW, subject, text, remedy)
