"""Generates valid histories of any length, to benchmark and cross-check the checker.

The histories come from a sequential model of the log. Each operation takes effect at its own
instant. Its call and reply are placed at random around that instant, so that calls overlap like
those of concurrent clients.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable
from dataclasses import dataclass, replace

from .operations import (
    Append,
    Fill,
    FinalLog,
    Mark,
    Operation,
    Outcome,
    Place,
    Read,
    Scan,
    Seen,
    Tail,
    Trim,
)

OVERLAP = 3.0
"""Maximum time between an operation's effect and its call or reply, in operations."""

NEAR = 40
"""Maximum distance of a read below the tail."""

STREAMS = ("", "a", "b")
"""The streams of the client that keeps the order of each stream. "" stands for no stream."""


@dataclass(frozen=True, slots=True)
class OperationWeights:
    """Relative weight of each kind of operation."""

    append: float = 5.0
    read: float = 3.0
    scan: float = 0.3
    follow: float = 0.3
    tail: float = 1.0
    fill: float = 0.3
    trim: float = 0.1


class _Follower:
    """Position and start time of one follow."""

    def __init__(self, began: float) -> None:
        self.began = began
        self.reached: Place = (0, 0)


class _ModelLog:
    """Sequential model of a log that records random operations on itself."""

    def __init__(self, rng: random.Random) -> None:
        self.history: list[Operation] = []
        self._rng = rng
        self._tail = 0
        self._mark = 0
        self._entries: dict[int, tuple[str, ...]] = {}
        self._number = 0
        self._records = 0
        self._follower = _Follower(0.0)
        self._invoked_by_stream: dict[str, float] = {}

    def run(self, count: int, mix: OperationWeights) -> None:
        """Perform `count` random operations."""
        kinds: list[tuple[Callable[[], None], float]] = [
            (self._append, mix.append),
            (self._read, mix.read),
            (self._scan, mix.scan),
            (self._follow, mix.follow),
            (self._ask_tail, mix.tail),
            (self._fill, mix.fill),
            (self._trim, mix.trim),
        ]
        steps = [step for step, _ in kinds]
        weights = [weight for _, weight in kinds]
        for step in self._rng.choices(steps, weights, k=count):
            self._number += 1
            step()

    def final(self) -> FinalLog:
        """Return what a full scan would find."""
        return FinalLog(
            {o: self._entries[o] for o in range(self._mark, self._tail) if o in self._entries},
            self._tail,
            frozenset(o for o in range(self._mark, self._tail) if o not in self._entries),
            self._mark,
        )

    def _times(self) -> tuple[float, float]:
        moment = float(self._number)
        return moment - self._rng.random() * OVERLAP, moment + self._rng.random() * OVERLAP

    def _keys(self, count: int) -> tuple[str, ...]:
        first = self._records
        self._records += count
        return tuple(f"r{number}" for number in range(first, first + count))

    def _append(self) -> None:
        rng = self._rng
        start, end = self._times()
        records = self._keys(rng.choice((1, 1, 1, 2, 3)))
        outcome = rng.choice((Outcome.APPENDED,) * 8 + (Outcome.UNKNOWN, Outcome.NOT_APPENDED))
        client = f"c{rng.randrange(8)}"
        no_places: tuple[Place | None, ...] = (None,) * len(records)
        entries = (len(records),)
        if outcome is Outcome.NOT_APPENDED or (outcome is Outcome.UNKNOWN and rng.random() < 0.5):
            # It leaves at most a hole, depending on whether it was granted an offset.
            self._tail += rng.randrange(2)
            self._record(Append(start, end, client, records, no_places, outcome, False, entries))
            return
        self._tail += rng.choice((0, 0, 0, 1))
        offset = self._tail
        # Concurrent calls of one client can share an entry.
        others = self._keys(1) if rng.random() < 0.1 else ()
        self._entries[offset] = others + records
        self._tail = offset + 1
        for number, record in enumerate(others):
            began, ended = self._times()
            where: tuple[Place | None, ...] = ((offset, number),)
            self._record(
                Append(began, ended, client, (record,), where, Outcome.APPENDED, False, (1,))
            )
        places = tuple((offset, index) for index in range(len(others), len(others + records)))
        if outcome is Outcome.UNKNOWN:
            ended_at = None if rng.random() < 0.5 else end
            self._record(
                Append(start, ended_at, client, records, no_places, outcome, False, entries)
            )
        elif rng.random() < 0.2:
            # An ordered client's calls are invoked in log order.
            moment = float(self._number)
            self._record(Append(moment, end, "ordered", records, places, outcome, True, entries))
        elif rng.random() < 0.4:
            self._record_in_stream(Append(start, end, "streams", records, places, entries=entries))
        else:
            self._record(Append(start, end, client, records, places, outcome, False, entries))

    def _record_in_stream(self, call: Append) -> None:
        """Record a call that follows the earlier ones of its stream, but not those of others."""
        stream = self._rng.choice(STREAMS)
        invoked = max(call.invoked, self._invoked_by_stream.get(stream, -math.inf))
        self._invoked_by_stream[stream] = invoked
        labels = ((stream, None),) * len(call.records)
        self._record(replace(call, invoked=invoked, labels=labels, stream_ordered=True))

    def _seen(self, offset: int) -> Seen:
        if offset >= self._tail:
            return Mark.UNWRITTEN
        if offset < self._mark:
            return Mark.TRIMMED
        return self._entries.get(offset, Mark.JUNK)

    def _near(self) -> int:
        return max(0, self._tail + 2 - self._rng.randrange(NEAR))

    def _read(self) -> None:
        start, end = self._times()
        offset = self._near()
        seen = self._seen(offset)
        if isinstance(seen, tuple) and self._rng.random() < 0.7:
            index = self._rng.randrange(len(seen))
            self._record(Read(start, end, "reader", offset, (seen[index],), index))
        else:
            self._record(Read(start, end, "reader", offset, seen))

    def _records_between(self, start: Place, end: int) -> tuple[tuple[Place, str], ...]:
        return tuple(
            ((offset, index), record)
            for offset in range(start[0], end)
            for index, record in enumerate(self._entries.get(offset, ()))
            if (offset, index) >= start
        )

    def _scan(self) -> None:
        began, ended = self._times()
        low = max(self._mark, self._near() - NEAR)
        high = min(self._tail, low + self._rng.randrange(NEAR))
        if low < high:
            items = self._records_between((low, 0), high)
            self._record(Scan(began, ended, "scanner", (low, 0), (high, 0), items))

    def _follow(self) -> None:
        follower = self._follower
        ended = self._times()[1]
        if follower.reached[0] < self._mark:
            follower.reached, follower.began = (self._mark, 0), float(self._number)
        items = self._records_between(follower.reached, self._tail)
        reached = (items[-1][0][0], items[-1][0][1] + 1) if items else follower.reached
        # Like a real follower, it may return records that it fetched before a trim.
        start, began = follower.reached, follower.began
        self._record(
            Scan(began, ended, "follower", start, reached, items, cached=True, followed=True)
        )
        follower.reached = reached

    def _ask_tail(self) -> None:
        start, end = self._times()
        self._tail += self._rng.choice((0, 0, 0, 1))
        if self._rng.random() < 0.7:
            self._record(Tail(start, end, "asker", self._tail))
        else:
            self._record(Tail(start, end, "asker", max(0, self._tail - 2), confirmed=False))

    def _fill(self) -> None:
        start, end = self._times()
        offset = self._near()
        if offset < self._tail:
            self._record(Fill(start, end, "filler", offset, self._seen(offset)))

    def _trim(self) -> None:
        start, end = self._times()
        wanted = max(0, self._tail + 2 - self._rng.randrange(3 * NEAR))
        self._mark = max(self._mark, min(wanted, self._tail))
        answered = self._rng.random() < 0.8
        self._record(Trim(start, end, "trimmer", wanted, self._mark if answered else None))

    def _record(self, operation: Operation) -> None:
        self.history.append(operation)


def generate_history(
    rng: random.Random, count: int, mix: OperationWeights | None = None
) -> tuple[list[Operation], FinalLog]:
    """Generate a valid history of about `count` operations, and its final log."""
    model = _ModelLog(rng)
    model.run(count, OperationWeights() if mix is None else mix)
    return model.history, model.final()
