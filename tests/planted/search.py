"""Runs the simulator with a planted bug, and classifies the violation that it detects."""

from __future__ import annotations

import re
import time
from dataclasses import dataclass

from corfu.tools.lab.history.violations import RULES
from corfu.tools.lab.sim.archive.workload import RULES as ARCHIVE_RULES
from corfu.tools.lab.sim.checks.copy_auditor import RULES as COPY_RULES
from corfu.tools.lab.sim.checks.late_changes import RULES as CHANGE_RULES
from corfu.tools.lab.sim.checks.link_auditor import RULES as KEY_RULES
from corfu.tools.lab.sim.checks.overtaking_auditor import RULES as OVERTAKING_RULES
from corfu.tools.lab.sim.checks.progress import RULES as PROGRESS_RULES
from corfu.tools.lab.sim.checks.tenant_auditor import RULES as TENANT_RULES
from corfu.tools.lab.sim.clients.cancellation import RULES as CANCELLATION_RULES
from corfu.tools.lab.sim.clients.large import RULES as LARGE_RULES
from corfu.tools.lab.sim.clients.mirrors import RULES as MIRROR_RULES
from corfu.tools.lab.sim.clients.queues import RULES as QUEUE_RULES
from corfu.tools.lab.sim.clients.shared_stream_history import RULES as SHARED_STREAM_RULES
from corfu.tools.lab.sim.clients.stream_changes import RULES as STREAM_CHANGE_RULES
from corfu.tools.lab.sim.clients.transactions import RULES as TRANSACTION_RULES
from corfu.tools.lab.sim.fault.final_faults import RULES as FINAL_RULES
from corfu.tools.lab.sim.fault.stalled_writers import RULES as STALLED_RULES
from corfu.tools.lab.sim.gateway.kafka import RULES as KAFKA_RULES
from corfu.tools.lab.sim.gateway.pulsar import RULES as PULSAR_RULES
from corfu.tools.lab.sim.seed import simulate

from .bug import Bug
from .planting import plant
from .replica_sim import RULES as PAXOS_RULES
from .replica_sim import ReplicaSimOptions, simulate_replicas

_RAISED = re.compile(r"(\w+)(?:\(|: )")

_OWN_CHECKS = (
    "RuntimeError",
    "CorruptionError",
    "ConflictError",
    "UnitRemovedError",
    "FolderError",
)


class InvalidBugError(Exception):
    """An invalid planted bug: it crashed, was never triggered, or the run also fails without it."""


@dataclass(frozen=True, slots=True)
class Finding:
    """Result of the search for one bug. `violation` is None if the bug was not found."""

    bug: str
    violation: str | None
    seed: int
    seeds: int
    seconds: float
    """CPU time of the whole search, counting only the runs with the bug planted."""

    replay_s: float
    """CPU time of the run that found the bug."""

    activations: int
    problem: str


def violation_of(problem: str) -> str:
    """Return the kind of violation that a run's problem text describes.

    Raises:
        InvalidBugError: The problem is a crash, which does not show that any check works.
    """
    text = problem.removeprefix("RuleBroken: ")
    match = _RAISED.match(text)
    word = match[1] if match else ""
    rule = text.split(":")[0]
    simulated = (
        *PAXOS_RULES,
        *SHARED_STREAM_RULES,
        *KEY_RULES,
        *TENANT_RULES,
        *KAFKA_RULES,
        *LARGE_RULES,
        *STALLED_RULES,
        *ARCHIVE_RULES,
        *TRANSACTION_RULES,
        *MIRROR_RULES,
        *PULSAR_RULES,
        *QUEUE_RULES,
        *STREAM_CHANGE_RULES,
        *CANCELLATION_RULES,
        *PROGRESS_RULES,
        *COPY_RULES,
        *OVERTAKING_RULES,
        *CHANGE_RULES,
        *FINAL_RULES,
    )
    if rule in (*RULES, *simulated, "liveness", "alarm"):
        return rule
    if word == "UnavailableError":
        # The cluster did not answer after the faults had ended.
        return "liveness"
    if "differ at slot" in text:
        return "replicas differ"
    if word == "FinalLogError":
        return "units compared"
    if word == "AssertionError":
        return "own assertion"
    if word in _OWN_CHECKS:
        return "own check"
    raise InvalidBugError(f"the run crashed instead of violating a rule: {problem}")


def _run(bug: Bug, seed: int) -> tuple[str | None, tuple[str, ...]]:
    if isinstance(bug.options, ReplicaSimOptions):
        return simulate_replicas(seed, bug.options), ()
    report = simulate(seed, bug.options)
    return report.problem, report.event_list


def run_planted(bug: Bug, seed: int) -> Finding:
    """Run one seed with the bug planted.

    Raises:
        InvalidBugError: The run crashed.
        StaleBugError: The code that the bug edits has changed.
    """
    began = time.process_time()
    with plant(bug.edits) as planted:
        problem, events = _run(bug, seed)
    took = time.process_time() - began
    violation = None if problem is None else violation_of(problem)
    if violation == "liveness" and any("ALARM" in event for event in events):
        # A server detected the violation, raised an alarm for the operator and stopped.
        violation = "own alarm, stopped"
    return Finding(bug.name, violation, seed, 1, took, took, planted.count, problem or "none")


def run_without_bug(bug: Bug, seed: int) -> None:
    """Run one seed without the bug, as a control.

    Raises:
        InvalidBugError: The run fails even without the bug.
    """
    problem = _run(bug, seed)[0]
    if problem is not None:
        raise InvalidBugError(f"{bug.name}: seed {seed} fails without the bug: {problem}")


def search(bug: Bug, seeds: int, seconds: float, *, first: int = 0) -> Finding:
    """Run seeds from `first` until one finds the bug, for at most `seeds` or `seconds`.

    Raises:
        InvalidBugError: The planted bug is invalid.
        StaleBugError: The code that the bug edits has changed.
    """
    spent, activations = 0.0, 0
    problem = ""
    for count, seed in enumerate(range(first, first + seeds), 1):
        found = run_planted(bug, seed)
        spent += found.seconds
        activations += found.activations
        if found.violation is not None:
            if not found.activations:
                raise InvalidBugError(
                    f"{bug.name}: seed {seed} failed, but never triggered the bug"
                )
            run_without_bug(bug, seed)
            return Finding(
                bug.name, found.violation, seed, count, spent, found.seconds,
                found.activations, found.problem,
            )  # fmt: skip
        if spent >= seconds:
            break
    if not activations:
        raise InvalidBugError(f"{bug.name}: no seed triggered the bug")
    return Finding(bug.name, None, seed, count, spent, 0.0, activations, problem)
