"""Invariants that are checked during a run, in addition to the history check at its end."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from corfu.storage_units.storage.state import UnitState
from corfu.types import (
    Epoch,
    Offset,
)

VIOLATION_MESSAGES = (
    "ALARM: CONFLICT",
    "ALARM: a second, different layout",
    "another value is proposed than was chosen",
    "has another hash chain",
)
"""Log messages that a process emits only on a protocol violation, whatever the faults."""

LOST_STATE_MESSAGE = "it has lost state"
"""Log message about a unit that has lost data. Only a replaced disk can explain it."""


def reports_violation(text: str, *, disks_intact: bool) -> bool:
    """Return True if a line of a process's log reports a protocol violation.

    Args:
        text: The log line.
        disks_intact: Whether acknowledged entries are synced and no disk was wiped so far.
    """
    forbidden = (*VIOLATION_MESSAGES, LOST_STATE_MESSAGE) if disks_intact else VIOLATION_MESSAGES
    return any(message in text for message in forbidden)


def unit_without_mark(
    mark: Offset, epochs: Iterable[Epoch], unit_states: Sequence[tuple[str, UnitState]]
) -> str | None:
    """Describe a unit of the newest epoch that lacks an acknowledged trim mark, or return None.

    The history cannot reveal this, because clients cache what they have read.

    Args:
        mark: The trim mark that the trim returned.
        epochs: The active epochs known to the replicas.
        unit_states: Name and state of each unit.
    """
    newest = max([*epochs, *(state.sealed for _, state in unit_states)])
    for name, state in unit_states:
        serves = state.sealed == newest and state.serving and state.chain_positions
        if serves and state.trim_mark < mark:
            return f"{name} has trim mark {state.trim_mark}, but a trim has returned {mark}"
    return None


class RuleBroken(Exception):  # noqa: N818 - reports print this name
    """An invariant of the system under test was violated. The message names it."""
