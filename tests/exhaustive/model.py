"""The interface of a model, and the report of a search."""

from __future__ import annotations

from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from typing import Protocol

from .machine import Envelope, InternalAction, Node

DISK_DONE = "the disk batch is durable"
"""The name of the move that every node with a journal has."""

Ghost = Hashable


@dataclass(frozen=True, slots=True)
class PrologueStep:
    """One action of the prologue, which runs to completion before the search begins.

    Resulting messages are delivered in order, and every disk batch completes. Messages to nodes
    that are not in `hears` are lost.
    """

    node: str
    own: InternalAction
    hears: frozenset[str]


class Model(Protocol):
    """A model to explore: its nodes, fault budgets and invariants."""

    name: str
    nodes: dict[str, Callable[[], Node]]
    budgets: dict[str, int]
    """Maximum count of each kind of fault. "loss" and "duplicate" apply to the network."""
    ghost: Ghost
    """Initial ghost state: history that only the invariants use. It is part of the state."""
    prologue: tuple[PrologueStep, ...]
    """What happens before the search begins."""

    def observe(self, ghost: Ghost, told: Hashable) -> Ghost | str:
        """Return the ghost state after an observation, or a string that describes a violation."""
        ...

    def wrong(self, facts: tuple[Hashable, ...], ghost: Ghost) -> str:
        """Return the invariant that the nodes violate, or ""."""
        ...

    def message_violation(self, facts: Hashable, envelope: Envelope) -> str:
        """Return the rule that a message in flight violates, given its sender's facts, or ""."""
        ...

    def quiescent_violation(self, facts: tuple[Hashable, ...], ghost: Ghost) -> str:
        """Return the rule that a quiescent state violates, or ""."""
        ...


@dataclass(slots=True)
class Violation:
    """A rule violation, and the shortest schedule that reaches it."""

    what: str
    moves: list[str]

    def __str__(self) -> str:
        steps = "\n".join(f"{number:4} {move}" for number, move in enumerate(self.moves, 1))
        return f"{self.what}\nafter {len(self.moves)} moves:\n{steps}"


@dataclass(slots=True)
class Report:
    """The result of a search."""

    model: str
    states: int = 0
    moves: int = 0
    depth: int = 0
    at_rest: int = 0
    checks: int = 0
    exhausted: bool = False
    digest: int = 0
    """Order-independent digest of all fingerprints; equal for searches that saw the same states."""
    cores_run: int = 0
    node_states: dict[str, int] = field(default_factory=dict)
    cpu_s: float = 0.0
    violation: Violation | None = None

    def __str__(self) -> str:
        nodes = ", ".join(f"{name} {count}" for name, count in self.node_states.items())
        end = "exhausted" if self.exhausted else "stopped at the bound"
        return (
            f"{self.model}: {self.states:,} states, {self.moves:,} moves, depth {self.depth}, "
            f"{self.at_rest:,} at rest, {self.checks:,} checks, {self.cpu_s:.1f} CPU-s, {end}\n"
            f"  states of each node: {nodes}; {self.cores_run:,} steps of live cores"
        )
