"""Tables of durability notices: those that arrived early, and those waiting to be sent."""

from __future__ import annotations

from collections import OrderedDict
from typing import NamedTuple

from corfu.types import Address, EntryId, Epoch, Offset, RequestId

_EARLY_NOTICES_MAX = 4096
"""Maximum number of early notices; the oldest is evicted first."""


class EarlyNotices:
    """Durability notices that arrived before their entries."""

    def __init__(self) -> None:
        self._notices: OrderedDict[Offset, EntryId] = OrderedDict()

    def put(self, offset: Offset, entry_id: EntryId) -> None:
        """Record that the entry with this id at `offset` is durable upstream."""
        self._notices[offset] = entry_id
        if len(self._notices) > _EARLY_NOTICES_MAX:
            self._notices.popitem(last=False)

    def take(self, offset: Offset, entry_id: EntryId) -> bool:
        """Remove the notice for this entry, and return True if there was one."""
        if self._notices.get(offset) != entry_id:
            return False
        del self._notices[offset]
        return True

    def clear(self) -> None:
        """Remove all notices."""
        self._notices.clear()


class Confirmation(NamedTuple):
    """A pending message that reports an entry as durable at this unit and all upstream units.

    If `request` is set, it is the tail unit's Written reply to that request. Otherwise it is a
    notice to the next unit.
    """

    to: Address
    epoch: Epoch
    offset: Offset
    entry_id: EntryId
    request: RequestId | None


class Confirmations:
    """Pending confirmations, grouped by the commit that they wait for."""

    def __init__(self) -> None:
        self.waiting: dict[int, list[Confirmation]] = {}

    def put(self, commit: int, confirmation: Confirmation) -> None:
        """Queue a confirmation until more than `commit` commits have completed."""
        self.waiting.setdefault(commit, []).append(confirmation)

    def take(self, done: int) -> list[Confirmation]:
        """Remove and return the confirmations of the first `done` commits, in commit order."""
        if not self.waiting:
            return []
        due = sorted(commit for commit in self.waiting if commit < done)
        return [each for commit in due for each in self.waiting.pop(commit)]
