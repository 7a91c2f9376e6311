"""Planted bugs: each breaks one protocol rule in the code, and the search must find it.

A bug replaces a function or method while a model is explored, and names the model that reveals it.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from .bounds import BOUND_BUGS
from .explorer import Explorer
from .fan_out.planted import FAN_OUT_BUGS
from .key_shared import KEY_SHARED_BUGS
from .membership import MEMBERSHIP_BUGS
from .model import Model, Report
from .models import models
from .open_tokens import OPEN_TOKEN_BUGS
from .planted_chain import CHAIN_BUGS
from .planted_paxos import PAXOS_BUGS
from .planting import Patch
from .predecessors import PREDECESSOR_BUGS
from .queues import QUEUE_BUGS
from .replication_factor import COPIES_BUGS
from .restriping import RESTRIPING_BUGS
from .retained import RETAINED_BUGS
from .stream_removal import REMOVAL_BUGS
from .transactions import TRANSACTION_BUGS
from .trimmed import TRIMMED_BUGS
from .unsealed_chains import UNSEALED_CHAIN_BUGS

STATES_MAX = 150_000
"""State limit, higher than any of the bugs needs."""


@dataclass(frozen=True, slots=True)
class Planted:
    """A bug, the model that shows it, and how it is planted."""

    name: str
    model: str
    patches: Callable[[], tuple[Patch, ...]]

    @property
    def what(self) -> str:
        """What the bug is, in a sentence."""
        return (self.patches.__doc__ or "").strip()

    def explore(self, states_max: int = STATES_MAX) -> Report:
        """Explore the model with the bug in it."""
        with self.planted() as model:
            return Explorer(model).run(states_max)

    @contextlib.contextmanager
    def planted(self) -> Iterator[Model]:
        """Plant the bug, yield the model, and then remove the bug."""
        with contextlib.ExitStack() as stack:
            for patch in self.patches():
                stack.enter_context(_planted(patch))
            yield models()[self.model]


@contextlib.contextmanager
def _planted(patch: Patch) -> Iterator[None]:
    owner: Any = patch.owner
    before = owner.__dict__[patch.name]
    setattr(owner, patch.name, patch.new)
    try:
        yield
    finally:
        setattr(owner, patch.name, before)


PLANTED = {
    name: Planted(name, model, patches)
    for name, (model, patches) in (
        PAXOS_BUGS
        | CHAIN_BUGS
        | FAN_OUT_BUGS
        | TRANSACTION_BUGS
        | MEMBERSHIP_BUGS
        | REMOVAL_BUGS
        | TRIMMED_BUGS
        | COPIES_BUGS
        | RESTRIPING_BUGS
        | OPEN_TOKEN_BUGS
        | RETAINED_BUGS
        | BOUND_BUGS
        | UNSEALED_CHAIN_BUGS
        | QUEUE_BUGS
        | KEY_SHARED_BUGS
        | PREDECESSOR_BUGS
    ).items()
}
