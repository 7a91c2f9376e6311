"""Tentative entries: stored at this unit, but not known to be durable at every upstream unit.

With parallel persistence, a unit forwards an entry before its own fsync has finished, so upstream
units may still lose the entry in a power failure. Until it is confirmed, this unit treats the
offset as EMPTY: the entry is not read, acknowledged, copied downstream or reported as held. The
previous unit confirms it only once it is durable there and at all earlier units. This maintains
rule `held-above-first`: whatever a unit holds, every upstream unit holds durably.

An offset is granted in one epoch, writes to it are forwarded only in that epoch, and that epoch's
head decides once. All forwarded tentative entries at an offset are therefore identical. The only
open question is whether the entry stays, or is replaced by junk in a later epoch.

An *offered* entry came directly from its client, and the head may never have seen it. It can also
be replaced by junk within its own epoch.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from itertools import islice

from msgspec import Struct

from corfu.types import Address, Epoch, Offset, Range, RequestId

from .index import EntryName


class ConfirmTo(Struct, frozen=True):
    """The recipient of the confirmation for a tentative entry.

    Attributes:
        request: Id of the request that carried the entry.
        client: Address of the client that sent the request.
        next: The next unit of the chain, which gets a notice. If None, the client gets Written.
    """

    request: RequestId
    client: Address
    next: Address | None


class TentativeEntry(Struct):
    """A stored entry that is not known to be durable upstream.

    Attributes:
        name: The entry's id, digest and length.
        epoch: The epoch in which it was stored.
        serial: The journal file that contains its record.
        commit: The record is durable once more than this many commits have completed.
        confirm_to: The recipient given by its latest Forward; None after a seal or a restart.
        offered: True if it came only from its client. The upstream unit has not forwarded it, and
            may have a different value.
    """

    name: EntryName
    epoch: Epoch
    serial: int
    commit: int
    confirm_to: ConfirmTo | None = None
    offered: bool = False


class TentativeEntries:
    """Table of tentative entries, and of confirmations that are not yet journalled."""

    def __init__(self, recovered: dict[Offset, TentativeEntry]) -> None:
        self.entries = recovered
        self._serials = Counter(entry.serial for entry in recovered.values())
        self._confirmed: set[Offset] = set()
        self.flushed_commit = -1
        """The commit with which confirmations were last journalled."""

    def __contains__(self, offset: Offset) -> bool:
        return offset in self.entries

    def get(self, offset: Offset) -> TentativeEntry | None:
        """Return the tentative entry at `offset`, if there is one."""
        return self.entries.get(offset)

    def has_entries_in(self, serial: int) -> bool:
        """Return True if a journal file contains the record of a tentative entry."""
        return self._serials[serial] > 0

    def add(self, offset: Offset, entry: TentativeEntry) -> None:
        """Add a tentative entry at an offset that has none."""
        assert offset not in self.entries
        self.entries[offset] = entry
        self._serials[entry.serial] += 1

    def wait(self, offset: Offset, confirm_to: ConfirmTo) -> None:
        """Set the recipient for an entry that the upstream unit has forwarded.

        The entry no longer counts as offered. Any previous recipient has either retransmitted or
        gone away.
        """
        entry = self.entries[offset]
        entry.confirm_to, entry.offered = confirm_to, False

    def drop(self, offset: Offset) -> TentativeEntry | None:
        """Remove and return the entry at `offset`, if any, when it is replaced or obsolete."""
        entry = self.entries.pop(offset, None)
        if entry is not None:
            self._serials[entry.serial] -= 1
        return entry

    def confirm(self, offset: Offset) -> TentativeEntry:
        """Remove and return an entry that is durable upstream; queue it for journalling."""
        entry = self.drop(offset)
        assert entry is not None
        self._confirmed.add(offset)
        return entry

    def offsets(self) -> list[Offset]:
        """Return the offsets of all tentative entries, in ascending order."""
        return sorted(self.entries)

    def in_range(self, start: Offset, end: Offset) -> list[Offset]:
        """Return the tentative offsets in `[start, end)`, in ascending order."""
        return sorted(offset for offset in self.entries if start <= offset < end)

    def end_waiting(self) -> None:
        """Clear all recipients at the end of an epoch. The entries stay tentative."""
        for entry in self.entries.values():
            entry.confirm_to = None

    @property
    def unjournalled(self) -> bool:
        """True if some confirmations are not yet in the journal."""
        return bool(self._confirmed)

    def take_confirmed(self, runs_max: int) -> list[tuple[Range, int]]:
        """Remove and return up to `runs_max` (range, step) pairs of confirmations to journal."""
        found = list(islice(_runs(sorted(self._confirmed)), runs_max))
        for run, step in found:
            self._confirmed.difference_update(range(run.start, run.end, step))
        return found


def _runs(offsets: list[Offset]) -> Iterable[tuple[Range, int]]:
    """Merge ascending offsets into (range, step) pairs that cover exactly those offsets."""
    at = 0
    while at < len(offsets):
        last = at
        step = offsets[at + 1] - offsets[at] if at + 1 < len(offsets) else 1
        while last + 1 < len(offsets) and offsets[last + 1] - offsets[last] == step:
            last += 1
        yield Range(offsets[at], Offset(offsets[last] + 1)), step
        at = last + 1
