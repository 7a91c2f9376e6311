"""Processing of suspect records in isolation, which shows whether one of them crashes the member.

No I/O. `Assignment` calls this with its lock held. A record is isolated when it is the member's
only record in progress, and the leader has confirmed that (rule `crash-counts-alone`).
"""

from __future__ import annotations

import math
from typing import NamedTuple

from corfu.messages import Suspects
from corfu.types import Position

_PERIOD_S = 10.0
"""How long a member isolates records after two deaths. Each further death doubles this.

The limit keeps two unrelated deaths from serializing a whole backlog. The doubling ensures that a
period eventually reaches the record that crashes.
"""

_DOUBLINGS_MAX = 12


class SlotPosition(NamedTuple):
    """A record's hash slot and position."""

    slot: int
    position: Position


class Isolation:
    """Tracks which records are suspect, and which one the leader knows to be isolated."""

    def __init__(self) -> None:
        self.is_enabled = False
        """Whether the program has a dead-letter stream, without which isolation is of no use."""
        self.wanted: SlotPosition | None = None
        """The record that is in isolation, or waits for the leader's confirmation."""
        self.sent: SlotPosition | None = None
        """The record in the latest heartbeat."""
        self.confirmed: SlotPosition | None = None
        """The record in the latest heartbeat that was answered."""
        self._is_announced = False
        self._suspects: Suspects | None = None
        self._slots: frozenset[int] = frozenset()
        self._ends_at = math.inf

    @property
    def blocks_others(self) -> bool:
        """Whether the leader might attribute a crash to a record that is or was isolated."""
        return self._is_announced or self.wanted is not None

    @property
    def is_active(self) -> bool:
        """Whether each record must be checked before it is delivered."""
        return self.blocks_others or (self.is_enabled and self._suspects is not None)

    def is_suspect(self, slot: int, position: Position, now: float) -> bool:
        """Return True if a record must be processed in isolation."""
        suspects = self._suspects
        if suspects is None or not self.is_enabled or now >= self._ends_at:
            return False
        if slot not in self._slots or position.offset >= suspects.until:
            return False
        if self._ends_at == math.inf:
            self._ends_at = now + _PERIOD_S * 2 ** min(suspects.deaths - 2, _DOUBLINGS_MAX)
        return True

    def crashes(self, position: Position) -> int:
        """Return how many members have died while they processed a record in isolation."""
        return 0 if self._suspects is None else dict(self._suspects.crashes).get(position, 0)

    def on_heartbeat(self, now: float) -> SlotPosition | None:
        """Return the record that the next heartbeat reports as isolated, if any."""
        # A stuck record must not hold up the other slots beyond the period.
        if now >= self._ends_at:
            self.wanted = None
        self.sent, self.confirmed = self.wanted, None
        self._is_announced |= self.sent is not None
        return self.sent

    def on_reply(self, suspects: Suspects | None) -> None:
        """Apply the reply to the latest heartbeat."""
        self.confirmed, self._is_announced = self.sent, self.sent is not None
        before, self._suspects = self._suspects, suspects
        if suspects is None:
            self.wanted = None
        elif suspects != before:
            self._slots = frozenset(slot for each in suspects.slots for slot in range(*each))
            if before is None or before.deaths != suspects.deaths:
                self._ends_at = math.inf
