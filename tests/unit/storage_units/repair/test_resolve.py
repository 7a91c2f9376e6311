"""Resolve: the leader's resolutions of damaged offsets at a head."""

from __future__ import annotations

import pytest

from corfu.core.effects import Persist, Send
from corfu.messages import Copy, Entries, Entry, Reason, Resolution, Resolve, Resolved, WrongEpoch
from corfu.storage_units.storage.index import entry_digest
from corfu.types import JUNK_ID, Digest, EntryId, Epoch, Offset, State
from tests.unit.storage_units.unit_bench import (
    LEADER,
    Bench,
    control_refusal,
    entry_id,
    layout,
    request,
    unit_value,
    write,
)


def damaged_head() -> Bench:
    bench = Bench.serving(1, layout(1, [1, 2]))
    bench.give(write(3, 1))
    store = bench.unit.store
    store.mark_damaged(Offset(3), store.index.get(3), None)
    return bench


def resolve(item: Resolution, epoch: int = 1, *, all_known: bool = False) -> Resolve:
    own = unit_value(1)
    return Resolve(request(), Epoch(epoch), own.id, own.incarnation, (item,), all_known)


def resolved(message: Resolve, *, doubt: bool) -> Resolved:
    own = unit_value(1)
    return Resolved(message.request, own.id, own.incarnation, doubt)


def test_resolve_data_copies_and_verifies_before_it_answers() -> None:
    bench = damaged_head()
    assert bench.probed().doubt
    source = unit_value(2).address
    digest = entry_digest(b"entry 1")
    message = resolve(Resolution(Offset(3), State.DATA, entry_id(1), digest, source))
    (ask,) = bench.effects(message, LEADER)
    assert isinstance(ask, Send)
    assert isinstance(ask.message, Copy)
    assert ask.to == source
    found = Entry(Offset(3), State.DATA, entry_id(1), digest, b"entry 1")
    entries = Entries(ask.message.request, Epoch(1), Offset(3), Offset(4), Offset(0), (found,))
    assert bench.effects(entries, source) == [
        Persist(),
        Send(LEADER, resolved(message, doubt=False)),
    ]


@pytest.mark.parametrize(
    ("resolution", "state"), [(State.EMPTY, State.EMPTY), (State.JUNK, State.JUNK)]
)
def test_resolve_settles_a_damaged_offset(resolution: State, state: State) -> None:
    bench = damaged_head()
    message = resolve(Resolution(Offset(3), resolution, JUNK_ID, Digest(0), None))
    assert bench.reply(message, LEADER) == resolved(message, doubt=False)
    assert bench.unit.store.state_at_head(Offset(3)) is state


def test_resolve_lost_survives_a_restart() -> None:
    bench = damaged_head()
    bench.give(resolve(Resolution(Offset(3), State.LOST, JUNK_ID, Digest(0), None)), LEADER)
    assert bench.unit.store.state(Offset(3)) is State.LOST
    bench.start()
    assert bench.unit.store.state(Offset(3)) is State.LOST


def test_resolve_empty_keeps_an_intact_value() -> None:
    bench = Bench.serving(1, layout(1, [1, 2]))
    bench.give(write(3, 1))
    bench.give(resolve(Resolution(Offset(3), State.EMPTY, JUNK_ID, Digest(0), None)), LEADER)
    assert bench.unit.store.state(Offset(3)) is State.DATA


def test_resolve_empty_below_closed_until_is_not_empty() -> None:
    bench = damaged_head()
    bench.give(bench.probe_message(closed_until=10), LEADER)
    bench.give(resolve(Resolution(Offset(3), State.EMPTY, JUNK_ID, Digest(0), None)), LEADER)
    assert bench.unit.store.state(Offset(3)) is State.DAMAGED


def test_resolve_of_another_epoch_is_wrong_epoch() -> None:
    bench = damaged_head()
    message = resolve(Resolution(Offset(3), State.EMPTY, JUNK_ID, Digest(0), None), epoch=2)
    assert bench.reply(message, LEADER) == WrongEpoch(message.request, Epoch(1), Offset(0))


def test_resolve_that_contradicts_an_intact_value_is_a_conflict() -> None:
    bench = Bench.serving(1, layout(1, [1, 2]))
    bench.give(write(3, 1))
    other = Resolution(
        Offset(3), State.DATA, EntryId(bytes(15) + b"x"), Digest(5), unit_value(2).address
    )
    message = resolve(other)
    assert bench.reply(message, LEADER) == control_refusal(message, Reason.CONFLICT, 1)
    assert bench.unit.store.unit_state.frozen
