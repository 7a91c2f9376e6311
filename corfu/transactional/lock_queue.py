"""`LockQueue`: first-come, first-served locks on the hashes of conditions. No I/O.

Clients and the leader each have one. Locks only order the attempts of conflicting transactions.
Conditions still decide what is committed, so a lock may be lost at any time (rule
`locks-only-order`).
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable
from typing import Generic, TypeVar

from corfu.formats.conditions import RowHashes

K = TypeVar("K", bound=Hashable)


class LockQueue(Generic[K]):
    """Locks, of which two conflict if one writes what the other reads.

    A lock is requested with all its hashes at once, and waits only for earlier ones. Locks
    therefore neither deadlock nor starve.
    """

    def __init__(self) -> None:
        self.locks: dict[K, RowHashes] = {}
        """All locks, whether they are held or wait."""
        self._readers: dict[int, OrderedDict[K, int]] = {}
        self._writers: dict[int, OrderedDict[K, int]] = {}
        """For each hash, its locks with their numbers of arrival."""
        self._successors: dict[K, dict[K, int]] = {}
        """Each waiting lock is listed under one that it waits for, so a removal checks few."""
        self._added = 0

    def is_read(self, hashes: frozenset[int], own: K | None = None) -> bool:
        """Return True if a lock other than `own` reads one of the hashes."""
        return any(lock != own for each in hashes for lock in self._readers.get(each, ()))

    def add(self, lock: K, rows: RowHashes) -> bool:
        """Add a lock that was never added before. Return True if it need not wait."""
        self._added += 1
        latest = [next(reversed(each.items())) for each in self._conflicting(rows)]
        self.locks[lock], self._successors[lock] = rows, {}
        for index, hashes in ((self._readers, rows.reads), (self._writers, rows.writes)):
            for each in hashes:
                index.setdefault(each, OrderedDict())[lock] = self._added
        return self._is_first(lock, self._added, latest)

    def remove(self, lock: K) -> list[K]:
        """Remove a lock, if it exists. Return the locks whose wait this ends."""
        if (rows := self.locks.pop(lock, None)) is None:
            return []
        for index, hashes in ((self._readers, rows.reads), (self._writers, rows.writes)):
            for each in hashes:
                del index[each][lock]
                if not index[each]:
                    del index[each]
        ready = []
        for other, number in self._successors.pop(lock).items():
            if other in self.locks:
                oldest = [next(iter(e.items())) for e in self._conflicting(self.locks[other])]
                if self._is_first(other, number, oldest):
                    ready.append(other)
        return ready

    def _conflicting(self, rows: RowHashes) -> list[OrderedDict[K, int]]:
        found = *map(self._writers.get, rows.reads), *map(self._readers.get, rows.writes)
        return list(filter(None, found))

    def _is_first(self, lock: K, number: int, others: list[tuple[K, int]]) -> bool:
        """Return True if none of `others` is earlier. Otherwise wait for the latest of those."""
        if earlier := {own: other for other, own in others if own < number}:
            self._successors[earlier[max(earlier)]][lock] = number
        return not earlier
