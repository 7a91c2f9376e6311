"""One node of a model: its real core, run once for each distinct (state, event).

A core is a function of its state and the event, so each transition is computed once on a live core
and cached. The product of all nodes has millions of states, but each node only thousands. A node's
state is identified by the shortest list of events that reaches it. To apply a further event, a new
node is created and that list is replayed.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from typing import Protocol

from msgspec import Struct


@dataclass(frozen=True, slots=True)
class Envelope:
    """A message in flight, with its sender and receiver."""

    source: str
    to: str
    message: Hashable

    def __str__(self) -> str:
        return f"{self.source} -> {self.to}: {show(self.message)}"


@dataclass(frozen=True, slots=True)
class InternalAction:
    """An internal action of a node. `budget` names the budget that it uses, or is ""."""

    name: str
    budget: str = ""


Event = Envelope | InternalAction


@dataclass(frozen=True, slots=True)
class Outcome:
    """The outputs of an event.

    Attributes:
        sends: The messages sent, in order.
        told: Observations for the model's invariants, such as values reported as final.
        wrong: A rule violation inside the node, or "".
    """

    sends: tuple[Envelope, ...] = ()
    told: tuple[Hashable, ...] = ()
    wrong: str = ""


class Node(Protocol):
    """A live node, whose behaviour is determined by the events that it is given."""

    def apply(self, event: Event) -> Outcome:
        """Handle one event."""
        ...

    def canonical(self) -> str:
        """Return the canonical form of its state."""
        ...

    def own(self) -> tuple[InternalAction, ...]:
        """Return the internal actions that are possible now."""
        ...

    def facts(self) -> Hashable:
        """Return the state that the invariants inspect."""
        ...

    def is_idle(self) -> bool:
        """Return True if nothing is in progress inside the node."""
        ...


_SPARE_MAX = 256
"""Live nodes kept for their next step; each holds a small disk."""


class Machine:
    """The known states of one node, and the cached transitions between them."""

    def __init__(self, name: str, make: Callable[[], Node]) -> None:
        self.name = name
        self._make = make
        self._ids: dict[str, int] = {}
        self._paths: list[tuple[int, Event] | None] = []
        self.own: list[tuple[InternalAction, ...]] = []
        self.facts: list[Hashable] = []
        self.is_idle: list[bool] = []
        self._spare: OrderedDict[int, Node] = OrderedDict()
        self.steps_run = 0
        """Number of transitions that were computed on a live core."""
        self.replayed = 0
        self.first = self._note(make(), None)

    def __len__(self) -> int:
        return len(self._ids)

    def step(self, state: int, event: Event) -> tuple[int, Outcome]:
        """Run `event` in `state` on a live core; returns the state after it."""
        node = self._spare.pop(state, None) or self.live(state)
        self.steps_run += 1
        try:
            outcome = node.apply(event)
        except Exception as error:  # noqa: BLE001 - a core never raises: that it does is a finding
            return state, Outcome(wrong=f"{self.name}: the core raised {error!r}")
        after = self._note(node, (state, event))
        # The node is now in that state, so the first step from there needs no replay.
        self._spare[after] = node
        if len(self._spare) > _SPARE_MAX:
            self._spare.popitem(last=False)
        return after, outcome

    def live(self, state: int) -> Node:
        """Return a fresh node in `state`."""
        node = self._make()
        for event in self.path(state):
            self.replayed += 1
            node.apply(event)
        return node

    def path(self, state: int) -> list[Event]:
        """Return the events that lead to a state."""
        events: list[Event] = []
        while (step := self._paths[state]) is not None:
            state, event = step
            events.append(event)
        return events[::-1]

    def knows_as(self, state: int, node: Node) -> bool:
        """Return True if `node` is in the state with this number."""
        return self._ids.get(node.canonical()) == state

    def _note(self, node: Node, path: tuple[int, Event] | None) -> int:
        form = node.canonical()
        known = self._ids.get(form)
        if known is not None:
            return known
        state = self._ids[form] = len(self._ids)
        self._paths.append(path)
        self.own.append(node.own())
        self.facts.append(node.facts())
        self.is_idle.append(node.is_idle())
        return state


def show(message: object) -> str:
    """Return a message as one readable line, without opaque ids."""
    fields = getattr(message, "__struct_fields__", None)
    if fields is None:
        return str(message)
    shown = [
        f"{name}={_short(getattr(message, name))}"
        for name in fields
        if name not in ("request", "incarnation", "formatted", "layout")
    ]
    return f"{type(message).__name__}({', '.join(shown)})"


def _short(value: object) -> str:
    if isinstance(value, bytes):
        text = value.hex()
        return text if len(text) <= 16 else f"{text[:6]}..{text[-6:]}"
    if isinstance(value, tuple) and not hasattr(value, "_fields"):
        return "[" + ", ".join(map(_short, value)) + "]"
    if isinstance(value, Struct):
        return show(value)
    if isinstance(value, tuple):
        return ".".join(map(str, value))
    return str(value)
