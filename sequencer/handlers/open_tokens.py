"""The leader's record of its recent grants: their streams, their clients and their times.

No I/O. Python fallback for the fast path's `open_tokens.rs`. Forgetting a grant is always safe,
because readers then wait at its offsets.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from operator import itemgetter

from corfu.formats.token_streams import TokenStreams
from corfu.types import Address, Incarnation, Offset

WEIGHT_MAX = 1 << 16
"""Limit on the grants kept. Each counts as one, plus one for every 16 streams."""

_MERGE_S = 0.001
"""Consecutive grants within this time share a record, if their client and streams are equal."""

OpenGrant = tuple[Offset, Offset, TokenStreams, Incarnation, Address, float]
"""Start, end and streams of some tokens; their client and its address; the time of the grant."""


def _weight(grant: OpenGrant) -> int:
    return 1 + len(grant[2] or ()) // 16


class OpenTokens:
    """The most recent grants that are not closed, in ascending order."""

    def __init__(self) -> None:
        self._grants: deque[OpenGrant] = deque()
        self._weight = 0

    def add(self, grant: OpenGrant) -> None:
        """Record a grant, which must lie above all earlier ones."""
        grants = self._grants
        if grants:
            last = grants[-1]
            if last[1] == grant[0] and last[2:5] == grant[2:5] and grant[5] - last[5] < _MERGE_S:
                grants[-1] = (last[0], grant[1], *last[2:])
                return
        grants.append(grant)
        self._weight += _weight(grant)
        while self._weight > WEIGHT_MAX:
            self._weight -= _weight(grants.popleft())

    def forget_below(self, closed_until: Offset) -> None:
        """Drop the grants whose offsets are all closed."""
        while self._grants and self._grants[0][1] <= closed_until:
            self._weight -= _weight(self._grants.popleft())

    def from_offset(self, start: Offset, most: int) -> list[OpenGrant]:
        """Return the first `most` grants that end above `start`."""
        grants = self._grants
        first = bisect_right(grants, start, key=itemgetter(1))
        return [grants[n] for n in range(first, min(len(grants), first + most))]
