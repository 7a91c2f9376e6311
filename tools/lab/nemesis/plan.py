"""Fault kinds, and the fault plan that is drawn from the seed before a run starts."""

from __future__ import annotations

import enum
import itertools
import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass


class FaultKind(enum.StrEnum):
    """Kind of fault. "Kill" means SIGKILL, and "stop" means SIGSTOP followed by SIGCONT."""

    KILL_LEADER = "kill-leader"
    KILL_REPLICA = "kill-replica"
    KILL_HEAD = "kill-head"
    KILL_MIDDLE = "kill-middle"
    KILL_TAIL = "kill-tail"
    KILL_SPARE = "kill-spare"
    KILL_CLUSTER = "kill-cluster"
    KILL_TWO = "kill-two"
    """Kill two units of one chain at once. The second is declared dead only after 5 s."""

    STOP_LEADER = "stop-leader"
    STOP_REPLICA = "stop-replica"
    STOP_HEAD = "stop-head"
    STOP_MIDDLE = "stop-middle"
    STOP_TAIL = "stop-tail"
    WIPE = "wipe"
    WIPE_TWICE = "wipe-twice"
    """Wipe a unit, and wipe it again while the next leader is being elected."""

    LEADER_AND_UNIT = "kill-leader-and-unit"
    LONG_ABSENCE = "long-absence"
    """Kill a unit, and restart it long after it was removed from the layout."""

    RESTART_REPLICA = "restart-replica"
    RESTART_UNIT = "restart-unit"
    """Stop a unit with SIGTERM, then restart it."""

    RESTART_LEADER = "restart-leader"
    RESTART_MACHINE = "restart-machine"
    """Stop the leader and a unit with SIGTERM at once, as a reboot does, then restart them."""

    MAINTENANCE = "maintenance"
    """Kill and restart a unit between `corfu maintenance start` and `corfu maintenance end`."""

    REPLACE = "replace"
    """Replace a live unit with a spare, using `corfu unit replace`."""

    CHANGE_COPIES = "change-copies"
    """Lower the number of copies by one, and raise it again. Kill the leader meanwhile."""

    RETIRE_CHAIN = "retire-chain"
    """Retire a chain, move its entries, and add its units again. Kill the leader meanwhile."""

    READER_STORM = "reader-storm"
    """Let many new clients scan the log at once. No unit may be dropped for it."""

    KILL_MEMBER = "kill-member"
    STOP_MEMBER = "stop-member"
    RESTART_MEMBER = "restart-member"
    RESET_GROUP = "reset-group"

    KILL_CLIENT = "kill-client"
    """Kill a process of the bank's clients."""

    STOP_CLIENT = "stop-client"

    KILL_GATEWAY = "kill-gateway"
    """Kill one gateway of each protocol."""

    STOP_GATEWAY = "stop-gateway"
    RESTART_GATEWAY = "restart-gateway"
    KILL_ARCHIVER = "kill-archiver"
    STOP_ARCHIVER = "stop-archiver"
    RESTART_ARCHIVER = "restart-archiver"


GROUP_KINDS = frozenset(
    {FaultKind.KILL_MEMBER, FaultKind.STOP_MEMBER, FaultKind.RESTART_MEMBER, FaultKind.RESET_GROUP}
)
BANK_KINDS = frozenset({FaultKind.KILL_CLIENT, FaultKind.STOP_CLIENT})
GATEWAY_KINDS = frozenset(kind for kind in FaultKind if kind.endswith("-gateway"))
ARCHIVER_KINDS = frozenset(kind for kind in FaultKind if kind.endswith("-archiver"))
RESIZING_KINDS = frozenset({FaultKind.CHANGE_COPIES, FaultKind.RETIRE_CHAIN})
MAINTENANCE_KINDS = RESIZING_KINDS | frozenset(
    {FaultKind.RESTART_LEADER, FaultKind.RESTART_MACHINE, FaultKind.MAINTENANCE}
)
"""Faults that must be asked for, so that the default plan of a seed stays the same."""

LEADER_KINDS = frozenset({FaultKind.KILL_LEADER, FaultKind.STOP_LEADER})
UNIT_KINDS = frozenset(
    {
        FaultKind.KILL_HEAD,
        FaultKind.KILL_MIDDLE,
        FaultKind.KILL_TAIL,
        FaultKind.STOP_HEAD,
        FaultKind.STOP_MIDDLE,
        FaultKind.STOP_TAIL,
        FaultKind.WIPE,
        FaultKind.LONG_ABSENCE,
    }
)
"""Faults that affect exactly one unit of a chain, and no other process."""

_MIDDLE = frozenset({FaultKind.KILL_MIDDLE, FaultKind.STOP_MIDDLE, FaultKind.KILL_TWO})
_SPARE = frozenset({FaultKind.KILL_SPARE, FaultKind.REPLACE})
_FOLLOWER = frozenset(
    {
        FaultKind.KILL_REPLICA,
        FaultKind.STOP_REPLICA,
        FaultKind.STOP_LEADER,
        FaultKind.LEADER_AND_UNIT,
        FaultKind.RESTART_MACHINE,
    }
)

OVERLAP_SHARE = 0.3
"""Fraction of the cycles after which the next fault does not wait for full redundancy."""

STOP_S = (2.0, 10.0)
ABSENCE_S = (8.0, 15.0)
DOWN_S = (0.0, 4.0)
FROZEN_S = (5.0, 16.0)
"""Pause of a group member: within its 7 s lease, beyond it, or past reassignment at 10 s."""


@dataclass(frozen=True, slots=True)
class Cycle:
    """One planned fault.

    Attributes:
        number: Position in the plan, starting at 1.
        kind: The kind of fault.
        seconds: How long the victims stay down or stopped.
        draw: Random number in [0, 1) that selects among the eligible victims.
        overlap: Whether the next cycle starts as soon as appends resume.
    """

    number: int
    kind: FaultKind
    seconds: float
    draw: float
    overlap: bool


def survivable_kinds(
    kinds: Sequence[FaultKind],
    *,
    sequencers: int,
    replicas: int,
    spares: int,
    chains: int = 1,
    members: int = 0,
    bank_clients: int = 0,
    gateways: bool = False,
    archive: bool = False,
    maintenance: bool = False,
) -> tuple[FaultKind, ...]:
    """Return those of `kinds` that a cluster of this shape is guaranteed to survive."""
    excluded = set() if maintenance else set(MAINTENANCE_KINDS)
    if sequencers < 3:
        excluded |= _FOLLOWER | RESIZING_KINDS
    if chains < 2:
        excluded.add(FaultKind.RETIRE_CHAIN)
    if replicas < 3:
        excluded |= _MIDDLE
    if replicas < 2:
        excluded |= UNIT_KINDS | {FaultKind.WIPE_TWICE, FaultKind.LEADER_AND_UNIT}
        excluded |= {FaultKind.RESTART_MACHINE, FaultKind.CHANGE_COPIES}
    if replicas < 2 or replicas + spares < 3:
        excluded.add(FaultKind.MAINTENANCE)
    if spares < 1:
        excluded |= _SPARE
    if members < 1:
        excluded |= GROUP_KINDS
    if bank_clients < 1:
        excluded |= BANK_KINDS
    if not gateways:
        excluded |= GATEWAY_KINDS
    if not archive:
        excluded |= ARCHIVER_KINDS
    return tuple(kind for kind in kinds if kind not in excluded)


def draw_cycles(seed: int, kinds: Sequence[FaultKind]) -> Iterator[Cycle]:
    """Yield the endless fault plan of a seed. Every kind occurs once before any kind repeats."""
    assert kinds
    rng = random.Random(f"nemesis-{seed}")  # noqa: S311 - a repeatable run is the point
    kinds_rng = random.Random(f"nemesis-kinds-{seed}")  # noqa: S311
    numbers = itertools.count(1)
    while True:
        for kind in kinds_rng.sample(kinds, len(kinds)):
            seconds = round(rng.uniform(*_range(kind)), 1)
            yield Cycle(next(numbers), kind, seconds, rng.random(), rng.random() < OVERLAP_SHARE)


def _range(kind: FaultKind) -> tuple[float, float]:
    if kind is FaultKind.LONG_ABSENCE:
        return ABSENCE_S
    if kind is FaultKind.STOP_MEMBER:
        return FROZEN_S
    if kind.startswith("stop-") or kind is FaultKind.READER_STORM:
        return STOP_S
    return DOWN_S
