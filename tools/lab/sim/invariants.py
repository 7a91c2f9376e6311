"""Invariants that are checked during a run, in addition to the history check at its end."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from corfu.storage_units.standing import Standing
from corfu.types import (
    Epoch,
    Offset,
)

NEVER_SAID = (
    "ALARM: CONFLICT",
    "ALARM: a second, different layout",
    "another value is proposed than was chosen",
    "has another state at slot",
)
"""Log messages that a process emits only on a protocol violation, whatever the faults."""

LOST_STATE = "it has lost state"
"""Log message about a unit that has lost data. Only a replaced disk can explain it."""


def tells_of_broken_rule(text: str, *, disks_stay: bool) -> bool:
    """Return True if a line of a process's log reports a protocol violation.

    Args:
        text: The log line.
        disks_intact: Whether acknowledged entries are synced and no disk was wiped so far.
    """
    never = (*NEVER_SAID, LOST_STATE) if disks_stay else NEVER_SAID
    return any(words in text for words in never)


def unit_without_mark(
    mark: Offset, epochs: Iterable[Epoch], standings: Sequence[tuple[str, Standing]]
) -> str | None:
    """Describe a unit of the newest epoch that lacks an acknowledged trim mark, or return None.

    The history cannot reveal this, because clients cache what they have read.

    Args:
        mark: The trim mark that the trim returned.
        epochs: The active epochs known to the replicas.
        unit_states: Name and state of each unit.
    """
    newest = max([*epochs, *(standing.sealed for _, standing in standings)])
    for name, standing in standings:
        serves = standing.sealed == newest and standing.serving and standing.seats
        if serves and standing.trim_mark < mark:
            return f"{name} has the mark {standing.trim_mark}, though a trim has returned {mark}"
    return None


class RuleBroken(Exception):  # noqa: N818 - a finding, not an error of the simulator
    """An invariant of the system under test was violated. The message names it."""
