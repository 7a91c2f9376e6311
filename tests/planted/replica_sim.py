"""Simulation of Paxos replicas only, at a much higher fault rate than a whole cluster tolerates.

Without units and clients a run is short, so a search reaches schedules that need three faults in a
particular order. Every message that a replica sends is checked.
"""

from __future__ import annotations

import random
from dataclasses import dataclass

from corfu.messages import Accept, Accepted, Grant, HeartbeatAck, Message, Promise
from corfu.sequencer.paxos.proposer import majority
from corfu.types import Ballot, Incarnation, ReplicaId, Slot
from tests.unit.sequencer.replica_bench import ReplicaCluster

RULES = {
    "agreement": "one value is chosen at a slot",
    "promise": "an acceptor answers nothing below a ballot that it has promised",
    "ballot": "one value is proposed at a slot under one ballot",
    "grants": "an offset is granted once",
}
"""Invariants checked in addition to state equality and the replicas' own alarms and assertions."""


class RuleBroken(Exception):  # noqa: N818 - a finding
    """Violation of a Paxos invariant. The message begins with the invariant's name."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplicaSimOptions:
    """Options of a replica-only simulation.

    Times are virtual seconds. `fault_gap_s` is the mean of exponentially distributed intervals.
    """

    replicas: int = 3
    seconds: float = 8.0
    loss: float = 0.2
    fault_gap_s: float = 0.15
    token_gap_s: float = 0.01
    kinds: tuple[str, ...] = ("kill", "isolate", "cut")


class InvariantChecker:
    """Checker of the invariants in `RULES` over the messages sent by `members` replicas."""

    def __init__(self, members: int) -> None:
        self._members = members
        self._promised: dict[tuple[ReplicaId, Incarnation], Ballot] = {}
        self._values: dict[tuple[Slot, Ballot], bytes] = {}
        self._votes: dict[tuple[Slot, Ballot], set[ReplicaId]] = {}
        self._chosen: dict[Slot, bytes] = {}
        self._granted: dict[int, Grant] = {}

    def check(self, message: Message) -> None:
        """Check a message that a replica has sent.

        Raises:
            RuleBroken: Sending it violates an invariant.
        """
        match message:
            case Promise(doubt=False) | HeartbeatAck():
                self._check_promise(message)
            case Accepted():
                self._check_promise(message)
                self._record_vote(message.slot, message.ballot, message.replica)
            case Accept():
                previous = self._values.setdefault((message.slot, message.ballot), message.value)
                if previous != message.value:
                    raise RuleBroken(f"ballot: {message.ballot} has two values at {message.slot}")
                self._check_agreement(message.slot, message.ballot)
            case Grant():
                self._check_grant(message)
            case _:
                pass

    def _check_promise(self, message: Promise | HeartbeatAck | Accepted) -> None:
        key = (message.replica, message.incarnation)
        promised = self._promised.get(key)
        if promised is not None and message.ballot < promised:
            raise RuleBroken(
                f"promise: replica {message.replica} answered {message.ballot}"
                f" after it had promised {promised}"
            )
        self._promised[key] = message.ballot

    def _record_vote(self, slot: Slot, ballot: Ballot, replica: ReplicaId) -> None:
        self._votes.setdefault((slot, ballot), set()).add(replica)
        self._check_agreement(slot, ballot)

    def _check_agreement(self, slot: Slot, ballot: Ballot) -> None:
        value = self._values.get((slot, ballot))
        if value is None or len(self._votes.get((slot, ballot), ())) < majority(self._members):
            return
        if self._chosen.setdefault(slot, value) != value:
            raise RuleBroken(f"agreement: two values are chosen at {slot}")

    def _check_grant(self, grant: Grant) -> None:
        for offset in range(grant.offset, grant.offset + grant.count):
            previous = self._granted.setdefault(offset, grant)
            if previous.request != grant.request:
                raise RuleBroken(f"grants: offset {offset} was granted twice")


class _ReplicaSimulation:
    def __init__(self, seed: int, options: ReplicaSimOptions) -> None:
        self._options = options
        self._rng = random.Random(f"group-{seed}")
        self._cluster = ReplicaCluster(seed, options.replicas, loss=options.loss)
        self._checker = InvariantChecker(options.replicas)
        self._cut: set[tuple[int, int]] = set()
        self._cluster.dropped = lambda source, to, message: (source, to) in self._cut
        self._messages_checked = self._answered = 0

    def run(self) -> None:
        cluster, options, rng = self._cluster, self._options, self._rng
        cluster.start()
        fault_at = 1.0
        while cluster.now < options.seconds:
            cluster.run(options.token_gap_s)
            for number, core in cluster.cores():
                if core.tail is not None:
                    cluster.ask_token(number, rng.randint(1, 4))
            self._check_invariants()
            if cluster.now >= fault_at:
                fault_at = cluster.now + rng.expovariate(1 / options.fault_gap_s)
                self._inject_fault(rng.choice(options.kinds))

    def _check_invariants(self) -> None:
        cluster = self._cluster
        for _, _, message in cluster.sent[self._messages_checked :]:
            self._checker.check(message)
        self._messages_checked = len(cluster.sent)
        if alarms := [
            line for line in cluster.log if "another value" in line or "has another" in line
        ]:
            raise RuleBroken(f"alarm: {alarms[0]}")
        states: dict[int, int] = {}
        for number, core in cluster.cores():
            digest = core.state.digest()
            if states.setdefault(core.paxos.applied, digest) != digest:
                raise RuleBroken(
                    f"replica {number} and another differ at slot {core.paxos.applied}"
                )

    def _inject_fault(self, kind: str) -> None:
        cluster, rng = self._cluster, self._rng
        number = rng.choice(list(cluster.nodes))
        down_s = rng.choice((0.0, 0.05, rng.uniform(0, 0.6)))
        match kind:
            case "kill" | "power":
                if cluster.nodes[number].core is None:
                    return
                if kind == "kill":
                    cluster.kill(number)
                else:
                    cluster.cut_power(number)
                cluster.at(cluster.now + down_s, lambda: cluster.start(number))
            case "power_all":
                for each, node in cluster.nodes.items():
                    if node.core is not None:
                        cluster.cut_power(each)
                        cluster.at(cluster.now + down_s, lambda each=each: cluster.start(each))  # type: ignore[misc]
            case "isolate":
                if number not in cluster.cut_off:
                    cluster.cut_off.add(number)
                    cluster.at(
                        cluster.now + rng.uniform(0, 1), lambda: cluster.cut_off.discard(number)
                    )
            case "cut":
                pair = (number, rng.choice([n for n in cluster.nodes if n != number]))
                self._cut.add(pair)
                cluster.at(cluster.now + rng.uniform(0, 1), lambda: self._cut.discard(pair))
            case _:
                raise AssertionError(kind)


def simulate_replicas(seed: int, options: ReplicaSimOptions) -> str | None:
    """Run one seed; return a description of the violation, or None if there was none."""
    try:
        _ReplicaSimulation(seed, options).run()
    except Exception as error:  # noqa: BLE001 - the boundary: whatever escapes is the finding
        return f"{type(error).__name__}: {error}"
    return None
