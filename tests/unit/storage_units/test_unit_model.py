"""Model-based test of a unit: replies stay true through seals, trims and power failures.

The model is a dict of each offset's value, and a few numbers. The unit is the real core on a fake
disk. A reply is sent only once its records are durable, so every reported value must survive.
"""

from __future__ import annotations

import random

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from corfu.messages import (
    AlreadyWritten,
    Entries,
    Filled,
    Message,
    NotWritten,
    Reason,
    Refused,
    Sealed,
    Trimmed,
    Written,
    WrongEpoch,
)
from corfu.storage_units.handlers.context import UnitContext
from corfu.storage_units.handlers.writes import WriteHandler
from corfu.storage_units.storage.store import Store
from corfu.types import EntryId, Offset, State
from tests.unit.machines import Plant, explore
from tests.unit.storage_units.unit_bench import (
    CLIENT,
    LEADER,
    SETTINGS,
    Bench,
    entry_id,
    fill,
    layout,
    read,
    write,
)

pytestmark = pytest.mark.usefixtures("parts")

OFFSETS = st.integers(0, 30)
IDS = st.integers(1, 4)


class UnitModel(RuleBasedStateMachine):
    """A chain of one: the unit is head and tail unit at once, and answers everything itself."""

    def __init__(self) -> None:
        super().__init__()
        self.bench = Bench.fresh(1, SETTINGS)
        self.epoch = 0
        self.served = False
        self.first = 0
        self.trim = 0
        self.closed = 0
        self.values: dict[int, EntryId | None] = {}
        """What each offset holds; None is junk."""
        self.advance(0)

    # Leader actions.

    @rule(first=st.integers(0, 20))
    def advance(self, first: int) -> None:
        """Seal and install the next epoch. T never decreases."""
        self.epoch += 1
        self.first = max(self.first, first)
        sealed = self.bench.seal(self.epoch, self.trim, self.closed)
        assert isinstance(sealed, Sealed)
        assert sealed.epoch_before == self.epoch - 1
        assert sealed.local_tail == max([self.trim, *(offset + 1 for offset in self.values)])
        self.bench.install(layout(self.epoch, [1], first_offset=self.first), self.trim, self.closed)
        self.served = True

    @rule()
    def seal_only(self) -> None:
        """Seal without installing, so that nothing is served until the next install."""
        self.epoch += 1
        assert isinstance(self.bench.seal(self.epoch), Sealed)
        self.served = False

    @precondition(lambda self: self.epoch > 1)
    @rule(back=st.integers(1, 3))
    def seal_old_epoch(self, back: int) -> None:
        """Seal with an older epoch: refused, nothing changes."""
        reply = self.bench.seal(max(0, self.epoch - back))
        assert isinstance(reply, Refused)
        assert reply.reason is Reason.STALE_EPOCH

    @rule(mark=OFFSETS)
    def trim_to(self, mark: int) -> None:
        """Close the contiguous decided offsets, and trim at most up to their end."""
        whole = self.closed
        while whole in self.values:
            whole += 1
        self.closed = whole
        self.trim = max(self.trim, min(mark, self.closed))
        (send,) = self.bench.give(self.bench.trim_message(mark, self.closed), LEADER)
        assert isinstance(send.message, Trimmed)
        assert send.message.mark == self.trim

    # Client actions.

    @rule(offset=OFFSETS, number=IDS, late=st.integers(0, 1))
    def write(self, offset: int, number: int, late: int) -> None:
        """Write, sometimes in the previous epoch."""
        reply = self._ask(write(offset, number, self.epoch - late))
        if self._fenced(reply, late):
            return
        held = self.values.get(offset)
        if offset < self.first:
            assert isinstance(reply, Refused)
            assert reply.reason is Reason.BELOW_FIRST_OFFSET
        elif offset < self.trim:
            assert isinstance(reply, AlreadyWritten)
            assert reply.state is State.TRIMMED
        elif offset not in self.values or held == entry_id(number):
            assert isinstance(reply, Written)
            self.values[offset] = entry_id(number)
        else:
            assert isinstance(reply, AlreadyWritten)
            assert reply.state is (State.JUNK if held is None else State.DATA)
            assert held is None or reply.entry_id == held

    @rule(start=OFFSETS, count=st.integers(1, 6), late=st.integers(0, 1))
    def fill(self, start: int, count: int, late: int) -> None:
        """Fill a range: existing values stay, and all other offsets become junk."""
        reply = self._ask(fill(start, start + count, self.epoch - late))
        if self._fenced(reply, late):
            return
        assert isinstance(reply, Filled)
        assert reply.end == start + count
        for offset in range(max(start, self.trim), start + count):
            self.values.setdefault(offset, None)
        junk = {o for run in reply.junk for o in range(run.start, run.end)}
        held = {h.offset: h.entry_id for h in reply.held}
        for offset in range(max(start, self.trim), start + count):
            value = self.values[offset]
            assert (offset in junk) == (value is None)
            assert held.get(Offset(offset)) == value

    @rule(offset=OFFSETS)
    def fill_if_written(self, offset: int) -> None:
        """Fill with only-if-written, which returns an existing value but creates none."""
        reply = self._ask(fill(offset, None, self.epoch, only=True))
        if self._fenced(reply, 0):
            return
        empty = offset >= self.trim and offset not in self.values
        assert isinstance(reply, NotWritten if empty else Filled)

    @rule(start=OFFSETS, count=st.integers(1, 12), late=st.integers(0, 1))
    def read(self, start: int, count: int, late: int) -> None:
        """Read a range, which must match the model exactly."""
        reply = self._ask(read(start, start + count, self.epoch - late))
        if self._fenced(reply, late):
            return
        assert isinstance(reply, Entries)
        assert reply.trim_mark == self.trim
        listed = {e.offset: (e.state, e.entry_id) for e in reply.entries}
        for offset in range(max(start, self.trim), min(start + count, reply.end)):
            if offset not in self.values:
                assert Offset(offset) not in listed
                continue
            value = self.values[offset]
            state, id_ = listed[Offset(offset)]
            assert state is (State.JUNK if value is None else State.DATA)
            assert value is None or id_ == value

    # Machine events.

    @rule(seed=st.integers(0, 2**16), power=st.booleans())
    def restart(self, seed: int, power: bool) -> None:
        """Crash, possibly with a power failure. Everything acknowledged must survive."""
        if power:
            self.bench.disk.power_cut(random.Random(seed))
        self.bench.start()
        self.served = False
        # The previously sealed epoch is not served again, even if it is reinstalled.
        assert self.bench.unit.store.unit_state.restarted

    @rule()
    def maintain(self) -> None:
        """Write index files and delete trimmed journal files."""
        self.bench.maintain()

    @rule()
    def mark(self) -> None:
        """Write a mark, as an idle process does."""
        self.bench.mark()

    @invariant()
    def nothing_is_forgotten(self) -> None:
        """The unit's values, sealed epoch and trim mark match the model."""
        store = self.bench.unit.store
        assert store.unit_state.sealed == self.epoch
        assert store.unit_state.trim_mark == self.trim
        assert self.bench.alarms == []
        for offset, value in self.values.items():
            if offset < self.trim:
                assert store.state(Offset(offset)) is State.TRIMMED
                continue
            assert store.state(Offset(offset)) is (State.JUNK if value is None else State.DATA)
            name = store.entry_name(Offset(offset))
            assert value is None or name is None or name.entry_id == value

    def _ask(self, message: Message) -> Message:
        (send,) = self.bench.give(message, CLIENT)
        return send.message

    def _fenced(self, reply: Message, late: int) -> bool:
        if self.served and not late:
            return False
        assert isinstance(reply, WrongEpoch)
        assert reply.epoch == self.epoch
        return True


@pytest.mark.sized
def test_unit_matches_the_model_after_random_requests() -> None:
    explore(UnitModel, 70, 40)


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_unit_matches_the_model_after_many_random_sequences() -> None:
    explore(UnitModel, 2500, 50)


def seal_is_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    put = Store.put_other
    monkeypatch.setattr(
        Store, "put_other", lambda self, record: put(self, record) if record.kind > 90 else None
    )


def epoch_is_not_checked(monkeypatch: pytest.MonkeyPatch) -> None:
    """Requests of every epoch are served."""
    monkeypatch.setattr(UnitContext, "check_epoch", lambda self, message, to: None)


def second_writer_wins(monkeypatch: pytest.MonkeyPatch) -> None:
    state = Store.state_at_head

    def state_at_head(self: Store, offset: Offset) -> State:
        return State.EMPTY if state(self, offset) is State.DATA else state(self, offset)

    write_at = WriteHandler._write_at

    def planted(self, *args):  # type: ignore[no-untyped-def]
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Store, "state_at_head", state_at_head)
            return write_at(self, *args)

    monkeypatch.setattr(WriteHandler, "_write_at", planted)


def trim_passes_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    raised = Store.raise_marks

    def raise_marks(self: Store, trim_mark: Offset, closed_until: Offset) -> bool:
        return raised(self, trim_mark, max(closed_until, trim_mark))

    monkeypatch.setattr(Store, "raise_marks", raise_marks)


def restart_forgets_the_last_record(monkeypatch: pytest.MonkeyPatch) -> None:
    begin = Bench.start

    def start(self: Bench) -> None:
        begin(self)
        store = self.unit.store
        held = [offset for offset in range(100) if store.state(Offset(offset)) is State.DATA]
        if held:
            store.index.set(held[-1], 0)

    monkeypatch.setattr(Bench, "start", start)


@pytest.mark.more
@pytest.mark.parametrize(
    "plant",
    [
        seal_is_forgotten,
        epoch_is_not_checked,
        pytest.param(second_writer_wins, marks=pytest.mark.long),
        trim_passes_closed,
        restart_forgets_the_last_record,
    ],
)
def test_unit_model_finds_a_planted_bug(plant: Plant, monkeypatch: pytest.MonkeyPatch) -> None:
    plant(monkeypatch)
    with pytest.raises(AssertionError):
        explore(UnitModel, 300, 30, shrink=False)
