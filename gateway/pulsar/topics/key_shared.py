"""Routing of batches to the consumers of a Key_Shared subscription. No I/O.

A key hash moves to its new consumer only when the old one has no unacknowledged batch with that
hash. Until then the hash is *draining*, and its batches wait. `tests/exhaustive/key_shared.py`
explores this code.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from heapq import heappop, heappush
from itertools import chain, pairwise
from typing import Generic, TypeVar

import mmh3

from corfu.queues.heaps import ascending
from corfu.types import Position

HASHES = 1 << 16
"""The number of key hashes."""

HashRange = tuple[int, int]
"""The first and the last hash of a range."""

C = TypeVar("C")


def key_hash(key: bytes) -> int:
    """Return Pulsar's hash of a key. Pulsar reserves 0, and uses 1 in its place."""
    return mmh3.mmh3_32_uintdigest(key) % HASHES or 1


def range_conflict(ranges: Sequence[HashRange]) -> str:
    """Return the reason why hash ranges are invalid or overlap, or an empty string."""
    for first, last in ranges:
        if not 0 <= first <= last < HASHES:
            return f"the hash range [{first}, {last}] is empty, or not within [0, {HASHES - 1}]"
    for lower, upper in pairwise(sorted(ranges)):
        if upper[0] <= lower[1]:
            return f"the hash ranges {list(lower)} and {list(upper)} overlap"
    return ""


class HashRanges(Generic[C]):
    """The hash ranges of a subscription's consumers.

    Attributes:
        ranges: (last hash, first hash, consumer), in ascending order.
    """

    def __init__(self) -> None:
        self.ranges: list[tuple[int, int, C]] = []

    def owner(self, hash_: int) -> C | None:
        """Return the consumer whose range includes a hash, or None."""
        at = bisect_left(self.ranges, (hash_,))
        if at < len(self.ranges) and self.ranges[at][1] <= hash_:
            return self.ranges[at][2]
        return None

    def of(self, consumer: C | None = None) -> list[HashRange]:
        """Return the ranges of one consumer, or of all."""
        return [(first, last) for last, first, own in self.ranges if consumer in (None, own)]

    def claim(self, consumer: C, ranges: Sequence[HashRange]) -> None:
        """Give a consumer fixed ranges, which `range_conflict` has accepted."""
        self.ranges += [(last, first, consumer) for first, last in ranges]
        self.ranges.sort(key=lambda each: each[0])

    def drop(self, consumer: C) -> None:
        """Remove a consumer's fixed ranges."""
        self.ranges = [each for each in self.ranges if each[2] != consumer]

    def split(self, consumer: C) -> None:
        """Give a consumer the lower half of the largest range, as Pulsar's auto split does."""
        ranges = self.ranges
        if not ranges:
            ranges.append((HASHES - 1, 0, consumer))
            return
        at = max(range(len(ranges)), key=lambda n: ranges[n][0] - ranges[n][1])
        last, first, owner = ranges[at]
        middle = (first + last) // 2
        ranges[at : at + 1] = (middle, first, consumer), (last, middle + 1, owner)

    def merge(self, consumer: C) -> None:
        """Give a consumer's range to its upper neighbour, or else to its lower one."""
        ranges = self.ranges
        at = next(n for n, each in enumerate(ranges) if each[2] == consumer)
        last, first, _ = ranges.pop(at)
        if at < len(ranges):
            ranges[at] = ranges[at][0], first, ranges[at][2]
        elif ranges:
            ranges[-1] = last, ranges[-1][1], ranges[-1][2]


class KeyRouter(Generic[C]):
    """Queues batches for the consumers that own their key hashes, in log order.

    Attributes:
        ranges: The consumers' hash ranges.
        waiting: The number of batches that were offered and not yet taken.
    """

    def __init__(self, *, is_sticky: bool, is_ordered: bool = True) -> None:
        """With `is_sticky`, consumers name their ranges. Unless `is_ordered`, no hash drains."""
        self.ranges: HashRanges[C] = HashRanges()
        self.waiting = 0
        self._is_sticky = is_sticky
        self._is_ordered = is_ordered
        self._ready: dict[C, list[tuple[Position, int]]] = {}
        """For each consumer, a heap of the positions and hashes that it may take."""
        self._blocked: dict[int, list[Position]] = {}
        """The waiting batches of the hashes that are draining, or have no consumer."""
        self._holders: dict[int, tuple[C, int]] = {}
        """For each hash, the consumer with unacknowledged batches, and their number."""

    def add(self, consumer: C, ranges: Sequence[HashRange] = ()) -> None:
        """Add a consumer."""
        if self._is_sticky:
            self.ranges.claim(consumer, ranges)
        else:
            self.ranges.split(consumer)
        self._ready[consumer] = []
        self._route_again()

    def remove(self, consumer: C) -> None:
        """Remove a consumer. Its batches must be released and offered before the next `take`."""
        if self._is_sticky:
            self.ranges.drop(consumer)
        else:
            self.ranges.merge(consumer)
        self._route_again()
        del self._ready[consumer]

    def offer(self, position: Position, hash_: int) -> None:
        """Queue a batch that no consumer holds."""
        self.waiting += 1
        self._route(position, hash_)

    def peek(self, consumer: C) -> Position | None:
        """Return the position of the next batch that a consumer may take, or None."""
        ready = self._ready[consumer]
        return ready[0][0] if ready else None

    def waiting_for(self, consumer: C) -> Iterator[Position]:
        """Yield the positions of all batches that a consumer may take, in order."""
        return (position for position, _ in ascending(self._ready[consumer]))

    def take(self, consumer: C) -> int:
        """Give a consumer the batch of `peek` until `release`, and return its hash."""
        _, hash_ = heappop(self._ready[consumer])
        self.waiting -= 1
        self._holders[hash_] = consumer, self._holders.get(hash_, (consumer, 0))[1] + 1
        return hash_

    def release(self, hash_: int) -> None:
        """Note that a consumer has acknowledged or returned a batch."""
        holder, count = self._holders.pop(hash_)
        if count > 1:
            self._holders[hash_] = holder, count - 1
        else:
            self._unblock(hash_)

    def _unblock(self, hash_: int) -> None:
        for position in self._blocked.pop(hash_, ()):
            self._route(position, hash_)

    def _is_draining(self, hash_: int, owner: C) -> bool:
        held = self._holders.get(hash_)
        return held is not None and held[0] != owner and self._is_ordered

    def _route(self, position: Position, hash_: int) -> None:
        owner = self.ranges.owner(hash_)
        if owner is None or self._is_draining(hash_, owner):
            self._blocked.setdefault(hash_, []).append(position)
        else:
            heappush(self._ready[owner], (position, hash_))

    def _route_again(self) -> None:
        waiting = list(chain.from_iterable(self._ready.values()))
        waiting += [(at, hash_) for hash_, own in self._blocked.items() for at in own]
        self._ready, self._blocked = {consumer: [] for consumer in self._ready}, {}
        for position, hash_ in waiting:
            self._route(position, hash_)
