"""A member's share of its group's work: its slots, what is read of them, in hand, and done.

Three kinds of callers meet here, perhaps each in a thread of its own: who talks to the leader
(`word`, `heard`), the two readers (`put`), and who handles records (`take`, `release`). No I/O: the
clock and the lock are passed in, and whoever has something to do is woken.
"""

from __future__ import annotations

import itertools
import math
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from heapq import heapify, heappop, heappush
from typing import NamedTuple

from msgspec import Struct, field
from msgspec.structs import replace

from corfu.messages import (
    GROUP_SLOTS,
    IN_PROGRESS_MAX,
    GroupHeartbeatReply,
    InProgressRecord,
    RangeCursor,
)
from corfu.stream_records import StreamRecord
from corfu.types import Offset, Position

QUEUED_BYTES_MAX = 8 << 20
"""A reader pauses while so much of what it has read is not done."""

STUCK_S = 1.0
"""A slot with one record in hand for so long is not waited for by the others."""

_KEPT_BYTES = 32 << 10
"""What a stuck slot keeps of its queue when the room is needed; the rest is read again."""

_OBJECT_BYTES = 300
"""About what a queued record, or one of its headers, takes beside its bytes."""

_NEAR_OFFSETS = 64
"""Slots whose cursors are no further apart begin with one reader."""


def _nothing() -> None:
    """Stands for whoever does not listen yet."""


class Reading(NamedTuple):
    """What a reader is to follow."""

    start: Position
    slots: frozenset[int]


class Feed(Struct, eq=False):
    """One of the two readers, as the share sees it."""

    reading: Reading | None = None
    reached: Position = Position(Offset(0), 0)
    queued_bytes: int = 0
    error: Exception | None = None
    """What ended the reading; it is raised after the records before it."""
    wake: Callable[[], None] = _nothing
    """Called when there is room again."""

    @property
    def is_full(self) -> bool:
        """Whether the reader is to pause."""
        return self.queued_bytes >= QUEUED_BYTES_MAX


class _Slot(Struct, eq=False):
    """A slot from when it came, or was reset, until it goes."""

    number: int
    done: Position
    """Nothing from here on is done: a lower cursor would bring a record again."""
    read: Position
    """All below is queued or done. Its feed may have reached further."""
    queue: deque[tuple[StreamRecord, Feed, int]] = field(default_factory=deque)
    """Records, who read them, and their bytes. One in hand stays here until it is done."""
    feed: Feed | None = None
    late: bool = False
    """It has a backlog that the others have not."""
    resting: bool = False
    """Nothing is read for it until its queue is empty."""
    closed: bool = False
    """It is being let go of, and never hands out a record again."""

    @property
    def reached(self) -> Position:
        return self.read if self.feed is None else max(self.read, self.feed.reached)

    @property
    def cursor(self) -> Position:
        return self.queue[0][0].position if self.queue else self.reached

    def cut(self, keep: int) -> None:
        """Leave the feed, and forget all but the first `keep` records."""
        self.read, self.feed = self.reached, None
        while len(self.queue) > keep:
            record, feed, size = self.queue.pop()
            self.read = record.position
            feed.queued_bytes -= size


class Change(NamedTuple):
    """What the program has yet to be told of its slots."""

    gained: dict[int, _Slot]
    lost: frozenset[int]


class Hand(Struct, eq=False):
    """Holds one record, or one change, at a time."""

    wake: Callable[[], None]
    """Called when `take` has found nothing, and might now."""
    skipped: Callable[[], None]
    """Called when its record is stuck, and the group has gone on without it."""
    slot: _Slot | None = None
    position: Position = Position(Offset(0), 0)
    since: float = 0.0
    change: Change | None = None


class Saying(NamedTuple):
    """What a word says; see `GroupHeartbeat`."""

    cursors: tuple[RangeCursor, ...]
    released: tuple[RangeCursor, ...]
    in_progress: tuple[InProgressRecord, ...]
    leaving: bool


class Share:
    """The slots of one member. Every public method may be called from any thread."""

    def __init__(
        self, now: Callable[[], float], lock: AbstractContextManager[object], *, tells: bool
    ) -> None:
        """Begin without slots.

        Args:
            now: The clock of the lease: it must go on while the machine sleeps.
            lock: Keeps threads apart.
            tells: Whether the program wants to know of each `Change` before it takes effect.
        """
        self.now = now
        self.front, self.back = Feed(), Feed()
        self.wake_words: Callable[[], None] = _nothing
        self.wake_readers: Callable[[], None] = _nothing
        self.slots: frozenset[int] = frozenset()
        """Those of which records may be in hand."""
        self._lock = lock
        self._tells = tells
        self._slots: dict[int, _Slot] = {}
        self._fences = [0] * GROUP_SLOTS
        """The highest under which each slot was ever held."""
        self._lease_until = -math.inf
        self._leaving = False
        self._hands: dict[int, Hand] = {}
        self._idle: dict[Hand, None] = {}
        self._ready: tuple[list[tuple[Position, int]], ...] = ([], [])
        """Heaps of the slots whose first record can be handed out: the timely, and the late."""
        self._late_turn = False
        self._told: dict[int, _Slot] = {}
        self._change: Change | None = None
        self._telling: Hand | None = None
        self._stated_free: set[int] = set()

    # Words.

    def word(self) -> Saying:
        """Return all that there is to say now."""
        with self._lock:
            now = self.now()
            oldest = sorted(self._hands.items(), key=lambda each: each[1].since)[:IN_PROGRESS_MAX]
            stuck = {number for number, hand in oldest if now - hand.since >= STUCK_S}
            slots = [self._slots[number] for number in sorted(self._slots)]
            free = self._stated_free = self._free()
            return Saying(
                self._cursors([slot for slot in slots if slot.number not in free], stuck),
                self._let_go(slot for slot in slots if slot.number in free),
                tuple(
                    InProgressRecord(n, hand.position, int((now - hand.since) * 1e3))
                    for n, hand in oldest
                ),
                self._leaving,
            )

    def heard(self, answer: GroupHeartbeatReply, sent: float) -> None:
        """Take the answer to the newest word, which first left at `sent`."""
        with self._lock:
            # The leader counts silence from when it heard the word, which cannot be before this.
            self._lease_until = sent + answer.lease_ms / 1e3
            before, self._slots = self._slots, {}
            wanted = range(0) if self._leaving else range(*answer.target)
            for run in answer.ranges:
                for number in range(run.first, min(run.end, GROUP_SLOTS)):
                    if run.fence > self._fences[number]:
                        self._fences[number] = run.fence
                        slot = _Slot(number, run.cursor, run.cursor)
                        self._stated_free.discard(number)
                    elif number in before:
                        slot = before.pop(number)
                    else:
                        # A word that lets go of it under this fence may still be on its way.
                        slot = _Slot(number, run.cursor, run.cursor, closed=True)
                    self._slots[number] = slot
                    if number not in wanted:
                        self._close(slot)
            for slot in before.values():
                slot.closed = True
                slot.cut(0)
            self._pass_stuck()
            self._arrange()

    def leave(self, *, tells: bool = True) -> None:
        """Let go of all slots for good, each once its record in hand is released.

        Without `tells`, also of those of whose loss the program has not been told.
        """
        with self._lock:
            if self._leaving and tells:
                return
            self._leaving = True
            if not tells:
                self._tells = False
                self._told.clear()
            for slot in self._slots.values():
                self._close(slot)
            self._arrange()
            self.wake_words()

    # Readers.

    def put(
        self, feed: Feed, reading: Reading, records: Iterable[StreamRecord], reached: Position
    ) -> None:
        """Queue what was read: with these, all records of `reading` below `reached` have come."""
        with self._lock:
            if feed.reading is not reading:
                return
            for record in records:
                slot = self._slots[record.slot]
                if record.position < slot.read:
                    continue
                size = _OBJECT_BYTES + len(record.data or b"") + len(record.key or b"")
                for name, value in record.headers:
                    size += _OBJECT_BYTES + len(name) + len(value or b"")
                feed.queued_bytes += size
                slot.queue.append((record, feed, size))
                if len(slot.queue) == 1 and self._may_hand_out(slot):
                    heappush(self._ready[slot.late], (record.position, slot.number))
            feed.reached = max(feed.reached, reached)
            if self.back.reading is not None and self.back.reached >= self.front.reached:
                self._arrange()
            self._wake_hands(sum(map(len, self._ready)))

    def fail(self, feed: Feed, reading: Reading, error: Exception) -> None:
        """Note that a reading cannot go on."""
        with self._lock:
            if feed.reading is reading:
                feed.error = error
                self._wake_hands(len(self._idle))

    # Hands.

    def take(self, hand: Hand) -> StreamRecord | Change | None:
        """Put the next thing to do into an empty hand; None: it will be woken.

        Raises what has ended a reader, once all before that is done.
        """
        with self._lock:
            if self._change is not None and self._telling is None:
                hand.change, self._telling = self._change, hand
                return hand.change
            now = self.now()
            for feed in (self.front, self.back):
                # Who wakes from a long sleep may fail to read what others have long done.
                if feed.error is not None and not feed.queued_bytes and now < self._lease_until:
                    raise feed.error
            # By turns, so that a backlog that was taken over does not stop the member's own keys.
            turn = self._late_turn = not self._late_turn
            ready = self._ready[turn] or self._ready[not turn]
            if not ready or now >= self._lease_until:
                self._idle[hand] = None
                return None
            hand.position, number = heappop(ready)
            slot = hand.slot = self._slots[number]
            hand.since = now
            self._hands[number] = hand
            return replace(slot.queue[0][0], fence=self._fences[number])

    def keeps(self, hand: Hand) -> bool:
        """Tell whether the record in hand may be handed out once more."""
        with self._lock:
            return hand.slot is not None and not hand.slot.closed and self.now() < self._lease_until

    def release(self, hand: Hand) -> None:
        """Empty a hand: what it holds, if anything, is done."""
        with self._lock:
            if hand.change is not None and self._tells:
                for number in hand.change.lost:
                    self._told.pop(number, None)
                self._told.update(hand.change.gained)
            slot = hand.slot
            # The queue of a slot that was lost or reset meanwhile is empty: no cursor moves.
            if slot is not None and slot.queue:
                _, feed, size = slot.queue.popleft()
                slot.done = Position(hand.position.offset, hand.position.index + 1)
                feed.queued_bytes -= size
                if feed.queued_bytes < QUEUED_BYTES_MAX <= feed.queued_bytes + size:
                    feed.wake()
            self._empty(hand)

    def give_back(self, hand: Hand) -> None:
        """Empty a hand: what it holds is not done, and comes again."""
        with self._lock:
            self._empty(hand)
            self._wake_hands(len(self._idle))

    def cursor(self, number: int) -> Position | None:
        """Return below where all records of a slot are done; None if it is not the member's."""
        with self._lock:
            slot = self._gaining().get(number) or self._told.get(number) or self._slots.get(number)
            return None if slot is None else slot.cursor

    # Inside, under the lock.

    def _empty(self, hand: Hand) -> None:
        slot = hand.slot
        if slot is not None:
            self._hands.pop(slot.number, None)
            hand.slot = None
            if slot.closed or (slot.resting and not slot.queue):
                slot.resting = False
                slot.cut(0)
                self._arrange()
            elif slot.queue:
                heappush(self._ready[slot.late], (slot.queue[0][0].position, slot.number))
            elif slot.feed is self.front:
                slot.late = False
        elif hand.change is not None:
            hand.change = self._telling = None
            self._arrange()

    def _close(self, slot: _Slot) -> None:
        slot.closed = True
        hand = self._hands.get(slot.number)
        slot.cut(1 if hand is not None and hand.slot is slot else 0)

    def _may_hand_out(self, slot: _Slot) -> bool:
        told = not self._tells or self._told.get(slot.number) is slot
        return told and slot.number not in self._hands

    def _free(self) -> set[int]:
        """Return the slots that another member may have at once."""
        closed = {number for number, slot in self._slots.items() if slot.closed}
        return closed.difference(self._hands, self._told, self._gaining())

    def _gaining(self) -> dict[int, _Slot]:
        """Return the slots of which the program is just being told that they came."""
        hand = self._telling
        return {} if hand is None or hand.change is None else hand.change.gained

    def _wake_hands(self, count: int) -> None:
        for _ in range(min(count, len(self._idle))):
            self._idle.popitem()[0].wake()

    def _pass_stuck(self) -> None:
        """Go on without stuck records that were skipped; take the room that stuck slots fill."""
        now = self.now()
        full = [feed for feed in (self.front, self.back) if feed.is_full]
        for number, hand in list(self._hands.items()):
            slot = self._slots.get(number)
            if slot is None or now - hand.since < STUCK_S:
                continue
            if hand.position < slot.done:
                del self._hands[number]
                hand.slot = None
                hand.skipped()
            elif self._idle and any(feed in full for _, feed, _ in slot.queue):
                sums = itertools.accumulate(size for _, _, size in slot.queue)
                keep = 1 + sum(total <= _KEPT_BYTES for total in sums)
                if keep < len(slot.queue):
                    slot.resting = True
                    slot.cut(keep)

    def _arrange(self) -> None:
        """Work out anew all that follows from which slots there are, and wake whom it concerns."""
        held = {number: slot for number, slot in self._slots.items() if not slot.closed}
        self.slots = frozenset(held).union(self._hands)
        self._divide([slot for slot in held.values() if not slot.resting])
        self._ready = ([], [])
        for number, slot in held.items():
            if slot.queue and self._may_hand_out(slot):
                self._ready[slot.late].append((slot.cursor, number))
        for ready in self._ready:
            heapify(ready)
        self._change = self._untold(held) if self._tells else None
        self._wake_hands(len(self._idle))
        if self._free() - self._stated_free:
            self.wake_words()

    def _untold(self, held: dict[int, _Slot]) -> Change | None:
        told, busy = self._told, self._hands
        lost = frozenset(n for n, slot in told.items() if slot.closed and n not in busy)
        gained = {n: slot for n, slot in held.items() if told.get(n) is not slot and n not in busy}
        return Change(gained, lost) if gained or lost else None

    def _divide(self, slots: list[_Slot]) -> None:
        """Give each slot to one of the readers. The front never goes back for a slot that came."""
        for slot in slots:
            slot.read = slot.reached
        places = sorted({slot.read for slot in slots})
        border = self.front.reached
        if places and not (places[0] < border and any(s.feed is self.front for s in slots)):
            border = places[0]
            if any(slot.feed is None for slot in slots):
                gaps = [
                    (high.offset - low.offset, high) for low, high in itertools.pairwise(places)
                ]
                if gaps and max(gaps)[0] > _NEAR_OFFSETS:
                    border = max(gaps)[1]
        self._assign(self.front, [slot for slot in slots if slot.read >= border])
        self._assign(self.back, [slot for slot in slots if slot.read < border])

    def _assign(self, feed: Feed, slots: list[_Slot]) -> None:
        feed.wake()
        had = 0 if feed.reading is None else len(feed.reading.slots)
        if len(slots) == had and all(slot.feed is feed for slot in slots):
            return
        feed.reading = feed.error = None
        if slots:
            feed.reached = min(slot.read for slot in slots)
            feed.reading = Reading(feed.reached, frozenset(slot.number for slot in slots))
        for slot in slots:
            slot.feed = feed
            slot.late = feed is self.back or (slot.late and bool(slot.queue))
        self.wake_readers()

    def _cursors(self, slots: list[_Slot], stuck: set[int]) -> tuple[RangeCursor, ...]:
        """Return few runs: neighbours with one reader become one, under their highest fence."""
        runs: list[RangeCursor] = []
        for _, neighbours in itertools.groupby(
            enumerate(slots), lambda at: (at[1].number - at[0], at[1].feed, at[1].number in stuck)
        ):
            run = [slot for _, slot in neighbours]
            first, end = run[0].number, run[-1].number + 1
            # All of these fences were in one answer: whatever came after it has a higher one.
            fence = max(self._fences[first:end])
            self._fences[first:end] = [fence] * len(run)
            runs.append(RangeCursor(first, end, fence, min(slot.cursor for slot in run)))
        return tuple(runs)

    def _let_go(self, slots: Iterable[_Slot]) -> tuple[RangeCursor, ...]:
        """Return exact runs: in each, all below the cursor is done, and nothing above it."""
        runs: list[RangeCursor] = []
        done = Position(Offset(0), 0)
        for slot in slots:
            number, fence = slot.number, self._fences[slot.number]
            if runs and (runs[-1].end, runs[-1].fence) == (number, fence):
                done, cursor = max(done, slot.done), min(runs[-1].cursor, slot.cursor)
                if done <= cursor:
                    runs[-1] = RangeCursor(runs[-1].first, number + 1, fence, cursor)
                    continue
            done = slot.done
            runs.append(RangeCursor(number, number + 1, fence, slot.cursor))
        return tuple(runs)
