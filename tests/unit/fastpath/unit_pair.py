"""Test helpers: runs the same steps on a unit with the fast path and one without."""

from __future__ import annotations

import random
from collections.abc import Iterable, Sequence
from types import ModuleType

from msgspec.structs import replace

from corfu.core.effects import Effect, Fetch, Send
from corfu.formats.entry_ids import with_predecessor
from corfu.journal.execute import execute_all
from corfu.journal.recovery import allocate_spares
from corfu.messages import Deliver, Durable, FanOutWrite, Message, Offer, Read, Write
from corfu.ports import DiskOperation
from corfu.types import Address, EntryId, Epoch, Incarnation, Offset, RequestId
from tests.unit.storage_units.unit_bench import (
    CLIENT,
    LEADER,
    SETTINGS,
    Bench,
    decoded,
    entry_id,
    fill,
    layout,
    read,
    request,
    unit_value,
    write,
)

ANY = RequestId(Incarnation(b"any-------------"), 0)


class Process:
    """A unit and a model of its driver: a commit takes time, and replies wait for it."""

    def __init__(self, bench: Bench) -> None:
        self.bench = bench
        self.now = 0.0
        self._held: list[tuple[int, Send]] = []
        self._commit: Sequence[DiskOperation] = ()

    def take(self, message: Message, sender: Address) -> list[Send]:
        """Handle a message and return what is sent at once."""
        bench = self.bench
        if bench.fast_path is not None and bench.fast_path.offer(
            bench.unit, message, sender, self.now
        ):
            return bench.fast_path.left(ordered=False) + self._run(
                bench.unit.after_fast_path(self.now)
            )
        return self._run(bench.unit.handle(message, sender, self.now))

    def wait(self, seconds: float) -> list[Send]:
        """Advance the clock and return what is sent."""
        self.now += seconds
        due = self.bench.unit.deadline
        return [] if due is None or self.now < due else self._run(self.bench.unit.tick(self.now))

    def commit(self) -> list[Send]:
        """Finish the commit in flight, or start one, and return what is sent."""
        bench, journal = self.bench, self.bench.unit.journal
        if not self._commit:
            self._commit = journal.cut()
            return []
        execute_all(bench.disk, self._commit)
        self._commit = ()
        journal.committed()
        allocate_spares(bench.disk, journal)
        done = journal.commits_done
        left = [send for needed, send in self._held if needed <= done]
        self._held = [held for held in self._held if held[0] > done]
        if bench.fast_path is not None:
            bench.fast_path.release(self.now)
            left += bench.fast_path.left(ordered=False)
        return left + self._run(bench.unit.durable(self.now))

    def holds(self) -> object:
        """Return the unit's state on disk and in memory."""
        self._run(self.bench.unit.maintain(self.now))
        # An event collects the fast path's changes, which housekeeping without work does not.
        self._run(self.bench.unit.work(self.now))
        store, disk = self.bench.unit.store, self.bench.disk
        tentative = store.tentative
        return (
            {name: disk.read(name, 0, disk.size(name)) for name in disk.names()},
            list(store.index.items(Offset(0))),
            [(offset, tentative.get(offset)) for offset in tentative.offsets()],
            [(store.memory.entry(offset), store.memory.pending(offset)) for offset in OFFSETS],
            store.memory.uncommitted_bytes,
            store.unit_state,
            store.awaited,
            store.other_commit,
            store.files._unindexed,
            store.journal.commits_needed,
        )

    def _run(self, effects: Iterable[Effect]) -> list[Send]:
        left: list[Send] = []
        journal = self.bench.unit.journal
        for effect in decoded(effects):
            if isinstance(effect, Fetch):
                data = self.bench.disk.read(effect.name, effect.position, effect.length)
                left += self._run(self.bench.unit.fetched(effect.ticket, data, self.now))
            elif isinstance(effect, Send):
                # In a driver, replies also wait for a file's release. That affects only timing.
                needed = journal.tail.commits_needed if effect.ordered else 0
                if needed <= journal.commits_done:
                    left.append(effect)
                else:
                    self._held.append((needed, effect))
        if self.bench.unit.has_work:
            left += self.bench.next_turn() + self._run(self.bench.unit.work(self.now))
        return left


OFFSETS = [Offset(number) for number in range(8)]

KINDS = (
    *["write"] * 6,
    *["spread", "offer", "carried"] * 2,
    *["deliver"] * 16,
    *["commit"] * 12,
    *["fill"] * 3,
    *["read", "park"] * 4,
    *["again", "drop", "notice", "reread", "pause", "closed", "trim", "epoch"],
)

ADDRESSES, NUMBERS, SIZES = range(8), (1, 1, 1, 2), (0, 5, 900, 5000)

DISTANCES = (0, 0, 1, 2, 2)

Step = tuple[str, int, int, int]
"""An action, its offset or message index, and the number and size of an entry."""


class Pair:
    """Two copies of one chain, one with the fast path and one without."""

    def __init__(
        self,
        fast_path: ModuleType,
        *,
        parallel: bool,
        chains: int,
        parallel_bytes: int = 0,
        distances: Sequence[int] = (0,) * len(OFFSETS),
    ) -> None:
        """`distances` has, for each offset, the distance to the predecessor of its entries."""

        class NativeBench(Bench):
            native = fast_path

        own = replace(SETTINGS, parallel_persist=parallel, parallel_bytes_min=parallel_bytes)
        kinds: tuple[type[Bench], ...] = (Bench, NativeBench)
        self.units = {
            number: [Process(kind.fresh(number, own)) for kind in kinds] for number in (1, 2, 3)
        }
        self._chains = chains
        self._distances = distances
        self._epoch = self._first = self._closed = self._trim = 0
        self._flying: list[tuple[int, tuple[Message, ...], Address]] = []
        self._writes: dict[tuple[int, int, int], Write] = {}
        self._asked: Read | None = None
        self._advance()

    def run(self, steps: Iterable[Step]) -> None:
        """Run all steps, and compare the final state."""
        for step in steps:
            self.step(*step)
        for number, (one, other) in self.units.items():
            assert one.holds() == other.holds(), f"unit {number}"

    def step(self, name: str, place: int, number: int = 1, size: int = 5) -> None:
        """Apply one step to both chains, and compare what they send."""
        if name in ("deliver", "again", "drop"):
            self._fly(name, place)
        elif name == "fill":
            self.give(1, fill(place, place + number * self._chains, self._epoch), LEADER)
        elif name == "write":
            self.give(1, self._write(place, number, size), CLIENT)
        elif name in ("spread", "offer", "carried"):
            self._share(name, self._write(place, number, size))
        elif name == "commit":
            unit = 1 + place % 3
            self._left(unit, [process.commit() for process in self.units[unit]])
        elif name == "notice":
            # The notice may precede its entry, or name one that never arrives.
            unit, noted = 2 + place % 2, ((Offset(place), self._entry_id(place, number)),)
            notice = Durable(request(), Epoch(self._epoch), Offset(place), noted)
            self.give(unit, notice, unit_value(unit - 1).address)
        elif name in ("read", "park", "reread"):
            self._ask(name, place, number, size)
        elif name == "pause":
            for unit, both in self.units.items():
                self._left(unit, [process.wait(place / 100) for process in both])
        elif name == "epoch":
            self._first = max(self._first, place // 2)
            self._advance()
        else:
            self._closed = max(self._closed, place // 2)
            self._trim = self._closed if name == "trim" else self._trim
            for unit, both in self.units.items():
                order = both[0].bench.trim_message(self._trim, self._closed)
                self.give(unit, order, LEADER)

    def _share(self, name: str, wanted: Write) -> None:
        """Send an entry to the head or another unit, or relay it to all units."""
        fields = wanted.request, wanted.epoch, wanted.offset, wanted.entry_id, wanted.window_end
        if name == "spread":
            self.give(1, FanOutWrite(*fields, wanted.entry), CLIENT)
        elif name == "offer":
            self.give(2 + len(wanted.entry) % 2, Offer(*fields, wanted.entry), CLIENT)
        else:
            # The copies do not always arrive in chain order.
            units = (1, 2, 3) if wanted.offset % 2 else (3, 1, 2)
            for unit in units:
                self.give(unit, Deliver(*fields, CLIENT, wanted.entry), LEADER)

    def _fly(self, name: str, place: int) -> None:
        """Deliver or drop one of the messages in flight between units."""
        if not self._flying:
            return
        flying = self._flying.pop(place % len(self._flying))
        if name != "drop":
            self._deliver(*flying)
        if name == "again":
            self._flying.append(flying)

    def _ask(self, name: str, start: int, number: int, size: int) -> None:
        """Send or repeat a read to the tail unit. `size` limits the reply."""
        if name != "reread" or self._asked is None:
            end, wait_ms = start + 4 * number, 50 if name == "park" else 0
            self._asked = read(start, end, self._epoch, wait_ms=wait_ms)
            self._asked = replace(self._asked, bytes_max=size or self._asked.bytes_max)
        self.give(3, self._asked, CLIENT)

    def give(self, number: int, message: Message, sender: Address) -> None:
        self._deliver(number, (message, message), sender)

    def _deliver(self, number: int, messages: tuple[Message, ...], sender: Address) -> None:
        """Give each copy its own message. They differ only in the ids of units' own requests."""
        both = zip(self.units[number], messages, strict=True)
        self._left(number, [process.take(message, sender) for process, message in both])

    def _left(self, number: int, both: list[list[Send]]) -> None:
        one, other = (sorted(sends, key=_comparable) for sends in both)
        assert list(map(_comparable, one)) == list(map(_comparable, other))
        source = unit_value(number).address
        for sends in zip(one, other, strict=True):
            for receiver in self.units:
                if unit_value(receiver).address == sends[0].to:
                    messages = tuple(send.message for send in sends)
                    self._flying.append((receiver, messages, source))

    def _write(self, offset: int, number: int, size: int) -> Write:
        # A retransmission reuses the request id of the first attempt.
        key = offset, number, self._epoch
        if key not in self._writes:
            message = write(offset, number, self._epoch, bytes([number]) * size)
            self._writes[key] = replace(message, entry_id=self._entry_id(offset, number))
        return self._writes[key]

    def _entry_id(self, offset: int, number: int) -> EntryId:
        return with_predecessor(entry_id(number), self._distances[offset])

    def _advance(self) -> None:
        self._epoch += 1
        chain = [[1, 2, 3]] * self._chains if self._chains == 1 else [[1, 2, 3], [4]]
        new = layout(self._epoch, *chain, first_offset=self._first)
        for number, both in self.units.items():
            bench = both[0].bench
            self.give(number, bench.seal_message(self._epoch, self._trim, self._closed), LEADER)
            self.give(number, bench.install_message(new, self._trim, self._closed), LEADER)


def _comparable(send: Send) -> str:
    """Return a sent message without the ids that units give to their own requests."""
    message = send.message
    own = message.request.client.startswith(b"session-")
    return repr((send.to, replace(message, request=ANY) if own else message))


def run_pair(fast_path: ModuleType, seed: int) -> None:
    """Compare two chains over more steps than Hypothesis would generate."""
    rng = random.Random(seed)
    parallel, chains, count = rng.random() < 0.7, rng.choice([1, 1, 2]), rng.randrange(20, 250)
    steps = [
        (rng.choice(KINDS), rng.choice(ADDRESSES), rng.choice(NUMBERS), rng.choice(SIZES))
        for _ in range(count)
    ]
    distances = [rng.choice(DISTANCES) if seed % 2 else 0 for _ in OFFSETS]
    Pair(fast_path, parallel=parallel, chains=chains, distances=distances).run(steps)
