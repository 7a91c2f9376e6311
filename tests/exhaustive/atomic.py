"""Base of the models that have one shared state, and atomic steps instead of messages.

They suit client code above the log, whose reads and appends other models show to be linearizable.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping
from functools import partial
from typing import Any

from .machine import InternalAction, Outcome

Step = Callable[[Any], Any]
"""Returns the next state, None if the step is not possible, or the text of a violation."""


class _Actor:
    """A node without state, which reports each of its actions to the model."""

    def __init__(self, name: str, actions: tuple[str, ...]) -> None:
        self._name = name
        self._actions = tuple(map(InternalAction, actions))

    def apply(self, event):
        return Outcome(told=((self._name, event.name),))

    def own(self):
        return self._actions

    def canonical(self):
        return ""

    def facts(self):
        return None

    def is_idle(self):
        return True


class AtomicModel:
    """A model whose whole state is the explorer's ghost state."""

    def __init__(
        self,
        name: str,
        first: Hashable,
        steps: Mapping[str, Mapping[str, Step]],
        violation: Callable[[Any], str],
    ) -> None:
        """`steps` has each actor's steps by name. `violation` checks a state, or returns ""."""
        self.name, self.ghost = name, first
        self.nodes = {actor: partial(_Actor, actor, tuple(own)) for actor, own in steps.items()}
        self.budgets: dict[str, int] = {}
        self.prologue = ()
        self._steps, self._violation = steps, violation

    def observe(self, ghost, told):
        actor, action = told
        return self._steps[actor][action](ghost) or ghost

    def wrong(self, facts, ghost):
        return self._violation(ghost)

    def message_violation(self, facts, envelope):
        return ""

    def quiescent_violation(self, facts, ghost):
        return ""


def with_item(items: tuple, index: int, item: object) -> tuple:
    """Return a tuple with one item replaced."""
    return (*items[:index], item, *items[index + 1 :])
