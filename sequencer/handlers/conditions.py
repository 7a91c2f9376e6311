"""What the leader remembers of the conditional appends of one epoch. No I/O.

Python fallback for the fast path's `conditions.rs`.
"""

from __future__ import annotations

import struct
from collections.abc import Collection, Iterable
from itertools import repeat

from corfu.messages import CONDITION_HASHES_MAX, GetTokenIf
from corfu.types import Offset

_HASHES_PER_S, _HASHES_BURST, _HASHES_PER_REQUEST = 500_000, 50_000, 30
"""While plain tokens are requested too, conditions get about a tenth of the leader's time."""

_PLAIN_RECENT_S = 1.0


def is_well_formed(request: GetTokenIf) -> bool:
    """Return True if a request's counts agree with each other and with the limits."""
    count, rest = divmod(len(request.hashes), 8)
    return request.count == 1 and not rest and request.reads <= count <= CONDITION_HASHES_MAX


class WriteMarks:
    """For each written hash, the offset after the last token that was granted for it.

    There are two generations of hashes. Below the *floor*, writes may have been forgotten: it
    begins at the epoch's first offset, and rises above each dropped generation (rule
    `floor-covers-forgotten`).
    """

    def __init__(self, first: Offset, generation_size: int) -> None:
        self._floor = self._old_until = first
        self._size = generation_size
        self._new: dict[int, Offset] = {}
        self._old: dict[int, Offset] = {}

    def snapshot_needed(self, request: GetTokenIf) -> Offset:
        """Return the lowest snapshot at which the request's reads are certainly unchanged."""
        if not request.reads:
            return Offset(0)
        reads = struct.unpack_from(f">{request.reads}Q", request.hashes)
        older = map(self._old.get, reads, repeat(self._floor))
        return max(map(self._new.get, reads, older))

    def get(self, hashes: Iterable[int]) -> list[Offset]:
        """Return for each hash the lowest snapshot at which it is certainly unchanged."""
        return [self._new.get(each, self._old.get(each, self._floor)) for each in hashes]

    def mark(self, request: GetTokenIf, offset: Offset, locked: Collection[int]) -> None:
        """Record the writes of a request that was granted `offset`.

        The marks of `locked` outlast their generation (rule `locks-keep-marks`).
        """
        count, after = len(request.hashes) // 8 - request.reads, Offset(offset + 1)
        writes = struct.unpack_from(f">{count}Q", request.hashes, 8 * request.reads)
        self._new.update(zip(writes, repeat(after)))
        if len(self._new) >= self._size:
            self._new.update(zip(locked, self.get(locked), strict=True))
            self._floor, self._old_until = self._old_until, after
            self._new, self._old = {}, self._new


class ConditionBudget:
    """Limits the hashes that are checked per second, but only while plain tokens are granted."""

    def __init__(self) -> None:
        self._left = float(_HASHES_BURST)
        self._counted_at = self._plain_at = -_PLAIN_RECENT_S
        self._plain_tokens = 0

    def admits(self, request: GetTokenIf, plain_tokens: int, now: float) -> bool:
        """Deduct a request, given how many plain tokens were granted so far, if it fits."""
        if plain_tokens != self._plain_tokens:
            self._plain_tokens, self._plain_at = plain_tokens, now
        self._left = min(_HASHES_BURST, self._left + (now - self._counted_at) * _HASHES_PER_S)
        self._counted_at = now
        cost = _HASHES_PER_REQUEST + len(request.hashes) // 8
        if cost > self._left and now - self._plain_at < _PLAIN_RECENT_S:
            return False
        self._left = max(0.0, self._left - cost)
        return True
