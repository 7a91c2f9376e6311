"""Tests of parallel persistence: tentative entries, notices and retransmissions."""

from __future__ import annotations

import dataclasses

import pytest
from msgspec.structs import replace

from corfu.config import NOTICE_ENTRIES_MAX
from corfu.core.effects import Effect, Persist, Send
from corfu.journal.execute import execute_all
from corfu.messages import (
    Copy,
    Durable,
    Entries,
    Entry,
    Filled,
    FillList,
    HeldOffset,
    Inspect,
    Inspected,
    InspectedOffset,
    Reason,
    Refused,
    Sealed,
    Write,
)
from corfu.storage_units.storage.index import cell_location, entry_digest
from corfu.storage_units.storage.index_file import index_name
from corfu.types import Address, Epoch, Incarnation, Offset, Range, RequestId, State
from tests.unit.corfu.disk_faults import durable_copy
from tests.unit.storage_units.unit_bench import (
    CLIENT,
    LEADER,
    PARALLEL,
    THREE,
    Bench,
    Chain,
    fill,
    forward,
    layout,
    notice,
    parallel_unit,
    read,
    request,
    unit_value,
    write,
    written,
)

pytestmark = pytest.mark.usefixtures("parts")

HEAD, MIDDLE, TAIL = (unit_value(number).address for number in (1, 2, 3))


def early_forward(to: Address, message: Write) -> Send:
    return Send(to, forward(message), ordered=False)


def acknowledged(message: Write) -> Send:
    return Send(CLIENT, written(message), ordered=False)


def are_notices(sends: list[Effect], *wanted: tuple[Address, Durable]) -> bool:
    """Return True if exactly these notices are sent, ignoring their request ids."""
    assert all(isinstance(send, Send) and not send.ordered for send in sends)
    sent = [
        (send.to, replace(send.message, request=_ANY))
        for send in sends
        if isinstance(send, Send) and isinstance(send.message, Durable)
    ]
    return len(sent) == len(sends) and sent == [
        (to, replace(each, request=_ANY)) for to, each in wanted
    ]


_ANY = RequestId(Incarnation(b"any-------------"), 0)


def commit(unit: Bench) -> list[Effect]:
    """Commit the journal, and return the unit's resulting effects."""
    operations = unit.unit.journal.cut()
    if operations:
        execute_all(unit.disk, operations)
        unit.unit.journal.committed()
    return unit.unit.durable(0.0)


def crash(unit: Bench) -> None:
    """Restart the unit from its disk, losing everything uncommitted."""
    unit.start()


# The normal path of an entry.


def test_head_forwards_immediately_and_sends_a_notice_when_durable(head: Bench) -> None:
    message = write(7, 1)
    assert head.effects(message) == [Persist(), early_forward(MIDDLE, message)]
    assert head.unit.durable(0.0) == []
    assert are_notices(commit(head), (MIDDLE, notice(message)))
    assert head.unit.durable(0.0) == []


def test_notices_of_one_commit_are_batched(head: Bench) -> None:
    messages = [write(offset, offset + 1) for offset in range(NOTICE_ENTRIES_MAX + 2)]
    for message in messages:
        head.effects(message)
    first, rest = messages[:NOTICE_ENTRIES_MAX], messages[NOTICE_ENTRIES_MAX:]
    assert are_notices(commit(head), (MIDDLE, notice(*first)), (MIDDLE, notice(*rest)))


@pytest.mark.rule("notice-after-fsync")
def test_middle_forwards_immediately_and_passes_the_notice_on_after_its_fsync(
    middle: Bench,
) -> None:
    first, second = write(7, 1), write(8, 2)
    assert middle.effects(forward(first), HEAD) == [Persist(), early_forward(TAIL, first)]
    assert commit(middle) == []
    assert middle.effects(forward(second), HEAD) == [Persist(), early_forward(TAIL, second)]
    # Only the first entry is durable here.
    assert are_notices(middle.effects(notice(first, second), HEAD), (TAIL, notice(first)))
    assert are_notices(commit(middle), (TAIL, notice(second)))


@pytest.mark.rule("notice-after-fsync")
def test_commit_in_flight_does_not_cover_later_entries(middle: Bench) -> None:
    first, second = write(7, 1), write(8, 2)
    middle.effects(forward(first), HEAD)
    operations = middle.unit.journal.cut()
    middle.effects(forward(second), HEAD)
    assert middle.effects(notice(first, second), HEAD) == []
    execute_all(middle.disk, operations)
    middle.unit.journal.committed()
    assert are_notices(middle.unit.durable(0.0), (TAIL, notice(first)))
    assert are_notices(commit(middle), (TAIL, notice(second)))


@pytest.mark.rule("notice-after-fsync")
def test_tail_unit_answers_after_notice_and_own_fsync_in_either_order(tail: Bench) -> None:
    first, second = write(7, 1), write(8, 2)
    assert tail.effects(forward(first), MIDDLE) == [Persist()]
    assert commit(tail) == []
    assert tail.effects(notice(first), MIDDLE) == [acknowledged(first)]
    assert tail.effects(forward(second), MIDDLE) == [Persist()]
    assert tail.effects(notice(second), MIDDLE) == []
    assert commit(tail) == [acknowledged(second)]


@pytest.mark.rule("early-notice-kept")
def test_early_notice_applies_when_its_entry_arrives(tail: Bench) -> None:
    message, other = write(7, 1), write(8, 2)
    assert tail.effects(notice(message, other), MIDDLE) == []
    assert tail.effects(forward(message), MIDDLE) == [Persist(), Send(CLIENT, written(message))]
    assert tail.state(7) is State.DATA
    # The notice does not confirm a different entry at its offset.
    tail.effects(forward(write(8, 3)), MIDDLE)
    assert tail.state(8) is State.EMPTY


def test_chain_of_three_acknowledges_and_shows_the_entry() -> None:
    chain = Chain({number: parallel_unit(number) for number in (1, 2, 3)})
    message = write(0, 1)
    assert chain.give(1, message) == [written(message)]
    reply = chain.reply(3, read(0))
    assert isinstance(reply, Entries)
    assert [entry.entry for entry in reply.entries] == [message.entry]
    assert all(chain[number].state(0) is State.DATA for number in (1, 2, 3))


@pytest.mark.rule("repeat-is-flagged")
def test_retransmitted_write_replaces_a_lost_forward() -> None:
    chain = Chain({number: parallel_unit(number) for number in (1, 2, 3)})
    chain.dropped = {(2, 3)}
    message = write(0, 1)
    assert chain.give(1, message) == []
    chain.dropped = set()
    assert chain.give(1, message) == [written(message)]


@pytest.mark.rule("repeat-is-flagged")
def test_retransmitted_write_is_forwarded_flagged_after_the_fsync(head: Bench) -> None:
    message = write(7, 1)
    head.effects(message)
    # The send is ordered after the local fsync, so the flag is correct.
    again = Send(MIDDLE, forward(message, durable_above=True))
    assert head.effects(message) == [again]
    commit(head)
    assert head.effects(message) == [again]


@pytest.mark.rule("repeat-is-flagged")
def test_flagged_forward_confirms_a_tentative_entry_and_is_passed_on_once_durable(
    middle: Bench, tail: Bench
) -> None:
    message = write(7, 1)
    flagged = forward(message, durable_above=True)
    middle.effects(forward(message), HEAD)
    assert middle.effects(flagged, HEAD) == [Send(TAIL, flagged)]
    assert middle.state(7) is State.DATA
    tail.effects(forward(message), MIDDLE)
    commit(tail)
    assert tail.effects(flagged, MIDDLE) == [acknowledged(message)]


def test_repeated_unflagged_forward_is_passed_on_unflagged(middle: Bench) -> None:
    message = write(7, 1)
    middle.effects(forward(message), HEAD)
    assert middle.effects(forward(message), HEAD) == [early_forward(TAIL, message)]
    assert middle.state(7) is State.EMPTY


def test_unit_without_parallel_persistence_accepts_tentative_entries() -> None:
    serial = Bench.serving(2, THREE)
    message = write(7, 1)
    assert serial.effects(forward(message), HEAD) == [Persist(), early_forward(TAIL, message)]
    assert commit(serial) == []
    assert are_notices(serial.effects(notice(message), HEAD), (TAIL, notice(message)))
    other = write(8, 2)
    assert serial.effects(forward(other, durable_above=True), HEAD) == [
        Persist(),
        Send(TAIL, forward(other, durable_above=True)),
    ]


def test_only_entries_of_the_minimum_size_are_forwarded_before_the_commit() -> None:
    message = write(7, 1)
    for extra, expected in [
        (0, early_forward(TAIL, message)),
        (1, Send(TAIL, forward(message, durable_above=True))),
    ]:
        unit = Bench.fresh(2, replace(PARALLEL, parallel_bytes_min=len(message.entry) + extra))
        unit.epoch(THREE)
        assert unit.effects(forward(message, durable_above=True), HEAD) == [Persist(), expected]


# Which notices and Forwards are accepted.


@pytest.mark.rule("notice-of-its-epoch")
@pytest.mark.parametrize("case", ["other epoch", "other sender", "other entry", "other chain"])
def test_notice_with_wrong_epoch_sender_or_entry_changes_nothing(tail: Bench, case: str) -> None:
    message = write(7, 1)
    tail.effects(forward(message), MIDDLE)
    commit(tail)
    sent, sender = notice(message), MIDDLE
    match case:
        case "other epoch":
            sent = notice(message, epoch=2)
        case "other sender":
            sender = HEAD
        case "other entry":
            sent = notice(write(7, 2))
        case _:
            sent = notice(write(6, 1))
    assert tail.effects(sent, sender) == []
    assert tail.state(7) is State.EMPTY


@pytest.mark.rule("notice-of-its-epoch")
def test_late_notice_and_late_forward_of_an_old_epoch_change_nothing(middle: Bench) -> None:
    message, late = write(7, 1), write(8, 2)
    middle.effects(forward(message), HEAD)
    commit(middle)
    middle.epoch(layout(2, [1, 2, 3], first_offset=10))
    assert middle.effects(notice(message), HEAD) == []
    replies = middle.give(forward(late), HEAD)
    assert [type(send.message).__name__ for send in replies] == ["WrongEpoch"]
    assert middle.state(7) is middle.state(8) is State.EMPTY
    assert Offset(8) not in middle.unit.store.tentative


@pytest.mark.rule("unflagged-claims-nothing")
def test_late_unflagged_forward_at_a_settled_offset_is_ignored(tail: Bench) -> None:
    held = write(7, 1)
    tail.give(forward(held, durable_above=True), MIDDLE)
    tail.give(_list(8, junk=(8, 9)), MIDDLE)
    assert tail.effects(forward(write(7, 2)), MIDDLE) == []
    assert tail.effects(forward(write(8, 3)), MIDDLE) == []
    assert not tail.unit.store.unit_state.frozen
    # A flagged Forward means that the head decided differently, which violates a rule.
    (reply,) = tail.give(forward(write(8, 3), durable_above=True), MIDDLE)
    assert isinstance(reply.message, Refused)
    assert reply.message.reason is Reason.CONFLICT


@pytest.mark.rule("tentative-gives-way")
def test_other_entry_of_the_same_epoch_over_a_tentative_one_is_a_conflict(tail: Bench) -> None:
    tail.give(forward(write(7, 1)), MIDDLE)
    (reply,) = tail.give(forward(write(7, 2)), MIDDLE)
    assert isinstance(reply.message, Refused)
    assert tail.unit.store.unit_state.frozen


@pytest.mark.rule("unflagged-claims-nothing")
def test_only_a_flagged_forward_repairs_damage(tail: Bench) -> None:
    message = write(7, 1)
    tail.give(forward(message, durable_above=True), MIDDLE)
    store = tail.unit.store
    store.mark_damaged(Offset(7), store.index.get(7), None)
    assert tail.effects(forward(message), MIDDLE) == []
    assert tail.state(7) is State.DAMAGED
    tail.give(forward(message, durable_above=True), MIDDLE)
    assert tail.state(7) is State.DATA


# Fills.


def _list(
    start: int,
    *held: Write,
    junk: tuple[int, int] | None = None,
    epoch: int = 1,
    end: int | None = None,
) -> FillList:
    named = tuple(
        HeldOffset(each.offset, State.DATA, each.entry_id, entry_digest(each.entry))
        for each in held
    )
    runs = () if junk is None else (Range(Offset(junk[0]), Offset(junk[1])),)
    stop = end or max([start + 1, *(each.offset + 1 for each in held), *(r.end for r in runs)])
    return FillList(request(), Epoch(epoch), Offset(start), Offset(stop), CLIENT, runs, named)


def test_list_that_names_a_tentative_entry_confirms_it(tail: Bench) -> None:
    message = write(7, 1)
    tail.effects(forward(message), MIDDLE)
    commit(tail)
    sent = tail.give(_list(7, message), MIDDLE)
    assert sent[0] == acknowledged(message)
    assert isinstance(sent[1].message, Filled)
    assert tail.state(7) is State.DATA


@pytest.mark.rule("tentative-gives-way")
def test_junk_of_a_newer_epoch_replaces_a_tentative_entry(tail: Bench) -> None:
    message = write(7, 1)
    tail.give(forward(message), MIDDLE)
    tail.epoch(layout(2, [1, 2, 3], first_offset=10))
    (reply,) = tail.give(_list(7, junk=(7, 8), epoch=2), MIDDLE)
    assert isinstance(reply.message, Filled)
    assert tail.state(7) is State.JUNK
    assert not tail.unit.store.tentative.offsets()
    crash(tail)
    assert tail.state(7) is State.JUNK


@pytest.mark.rule("tentative-gives-way")
def test_junk_of_the_same_epoch_over_a_tentative_entry_is_a_conflict(tail: Bench) -> None:
    tail.give(forward(write(7, 1)), MIDDLE)
    (reply,) = tail.give(_list(7, junk=(7, 8)), MIDDLE)
    assert isinstance(reply.message, Refused)
    assert tail.unit.store.unit_state.frozen


def test_fill_lists_an_uncommitted_entry_and_waits_for_its_fsync(head: Bench) -> None:
    message = write(7, 1)
    head.effects(message)
    filling = fill(6, 8)
    (send,) = (each for each in head.effects(filling) if isinstance(each, Send))
    assert send.ordered
    assert isinstance(send.message, FillList)
    assert [held.entry_id for held in send.message.held] == [message.entry_id]


# Tentative entries are invisible.


@pytest.mark.rule("held-above-first", "tentative-hidden", "tentative-told-to-leader")
def test_tentative_entry_is_invisible(tail: Bench) -> None:
    message = write(7, 1)
    tail.give(forward(message), MIDDLE)
    for query in (read(7), Copy(request(), Epoch(1), Offset(7), (Offset(7),))):
        reply = tail.reply(query)
        assert isinstance(reply, Entries)
        assert reply.entries == ()
    sealed = tail.seal(2)
    assert isinstance(sealed, Sealed)
    (block,) = sealed.blocks
    assert block.bitmap == bytes(128)
    assert block.named == (7,)
    assert sealed.local_tail == 8


@pytest.mark.rule("tentative-told-to-leader")
def test_inspect_reports_an_entry_as_tentative(tail: Bench) -> None:
    message = write(7, 1)
    tail.give(forward(message), MIDDLE)
    reply = tail.reply(Inspect(request(), Offset(0), Offset(10)), LEADER)
    assert isinstance(reply, Inspected)
    digest, length = entry_digest(message.entry), len(message.entry)
    assert reply.offsets == (
        InspectedOffset(Offset(7), State.DATA, message.entry_id, digest, length, tentative=True),
    )


@pytest.mark.rule("tentative-hidden")
def test_only_the_head_may_copy_a_tentative_entry(tail: Bench) -> None:
    message = write(7, 1)
    tail.give(forward(message), MIDDLE)
    query = Copy(request(), Epoch(1), Offset(7), (Offset(7),))
    digest = entry_digest(message.entry)
    copied = Entry(Offset(7), State.DATA, message.entry_id, digest, message.entry)
    for sender, seen in ((CLIENT, ()), (MIDDLE, ()), (HEAD, (copied,))):
        reply = tail.reply(query, sender)
        assert isinstance(reply, Entries)
        assert reply.entries == seen


def test_parked_read_is_answered_when_the_notice_arrives(tail: Bench) -> None:
    message = write(7, 1)
    assert tail.effects(read(7, wait_ms=1000)) == []
    assert tail.effects(forward(message), MIDDLE) == [Persist()]
    commit(tail)
    effects = tail.effects(notice(message), MIDDLE)
    assert effects[0] == acknowledged(message)
    shown = [each.message for each in effects[1:] if isinstance(each, Send)]
    assert [type(each).__name__ for each in shown] == ["Entries"]


@pytest.mark.rule("seal-waits-for-fsync")
def test_seal_waits_for_the_fsync_of_what_was_admitted_before_it(tail: Bench) -> None:
    assert tail.effects(forward(write(7, 1)), MIDDLE) == [Persist()]
    *_, last = tail.effects(tail.seal_message(2), LEADER)
    assert isinstance(last, Send)
    assert last.ordered
    assert isinstance(last.message, Sealed)


@pytest.mark.rule("seal-waits-for-fsync")
def test_seal_clears_the_recipient_and_keeps_the_tentative_entry(tail: Bench) -> None:
    message = write(7, 1)
    tail.give(forward(message), MIDDLE)
    tail.epoch(layout(2, [1, 2, 3], first_offset=10))
    kept = tail.unit.store.tentative.get(Offset(7))
    assert kept is not None
    assert kept.confirm_to is None
    sent = tail.give(_list(7, message, epoch=2), MIDDLE)
    assert [type(send.message).__name__ for send in sent] == ["Filled"]


# A new head.


@pytest.mark.rule("new-head-holds")
def test_unit_that_becomes_head_holds_what_was_tentative(middle: Bench) -> None:
    message = write(7, 1)
    middle.give(forward(message), HEAD)
    middle.epoch(layout(2, [2, 3], first_offset=10))
    assert middle.state(7) is State.DATA
    reply = middle.reply(fill(7, epoch=2))
    assert isinstance(reply, FillList)
    assert [held.entry_id for held in reply.held] == [message.entry_id]
    crash(middle)
    assert middle.state(7) is State.DATA


@pytest.mark.rule("new-head-holds")
def test_entry_stays_tentative_downstream_in_a_new_epoch(tail: Bench) -> None:
    tail.give(forward(write(7, 1)), MIDDLE)
    tail.epoch(layout(2, [2, 3], first_offset=10))
    assert tail.state(7) is State.EMPTY


# Restarts, and the journal.


def test_tentative_entry_is_tentative_after_a_restart(tail: Bench) -> None:
    message = write(7, 1)
    tail.give(forward(message), MIDDLE)
    crash(tail)
    assert tail.state(7) is State.EMPTY
    kept = tail.unit.store.tentative.get(Offset(7))
    assert kept is not None
    assert kept.name.entry_id == message.entry_id
    # As head, the unit reads the entry from disk.
    tail.epoch(layout(2, [3], first_offset=10))
    reply = tail.reply(read(7, epoch=2))
    assert isinstance(reply, Entries)
    assert [entry.entry for entry in reply.entries] == [message.entry]


@pytest.mark.rule("held-with-next-commit")
def test_confirmation_is_journalled_with_the_next_commit(tail: Bench) -> None:
    first, second = write(7, 1), write(8, 2)
    tail.give(forward(first), MIDDLE)
    tail.give(notice(first), MIDDLE)
    assert not tail.unit.journal.dirty
    copy = dataclasses.replace(tail, disk=durable_copy(tail.disk), _unit=None)
    copy.start()
    assert copy.state(7) is State.EMPTY
    tail.give(forward(second), MIDDLE)
    crash(tail)
    assert (tail.state(7), tail.state(8)) == (State.DATA, State.EMPTY)


@pytest.mark.rule("held-with-next-commit")
def test_idle_unit_journals_consecutive_confirmations_in_their_own_commit(
    tail: Bench,
) -> None:
    messages = [write(offset, offset + 1) for offset in range(5)]
    for message in messages:
        tail.give(forward(message), MIDDLE)
    tail.give(notice(*messages), MIDDLE)
    # The first call may find other work, and has no earlier state to compare with.
    tail.run(tail.unit.maintain(0.0))
    tail.run(tail.unit.maintain(0.05))
    assert not tail.unit.journal.dirty
    tail.unit.maintain(0.1)
    assert tail.unit.journal.dirty
    tail.commit()
    crash(tail)
    assert {tail.state(offset) for offset in range(5)} == {State.DATA}


def test_file_with_a_tentative_entry_gets_no_index_file_before_it_is_settled(
    tail: Bench,
) -> None:
    message = write(0, 1)
    tail.give(forward(message), MIDDLE)
    serial = cell_location(tail.unit.store.index.get(0)).serial
    for offset in range(1, 30):
        tail.give(forward(write(offset, offset, entry=bytes(1000)), durable_above=True), MIDDLE)
    tail.maintain()
    assert index_name(serial) not in tail.disk.names()
    tail.give(notice(message), MIDDLE)
    tail.maintain()
    assert index_name(serial) in tail.disk.names()
    crash(tail)
    assert tail.state(0) is State.DATA


def test_trim_and_loss_end_tentative_entries(tail: Bench) -> None:
    for offset in (3, 7):
        tail.give(forward(write(offset, offset)), MIDDLE)
    tail.give(tail.trim_message(5, 5), LEADER)
    assert tail.unit.store.tentative.offsets() == [7]
    seal = replace(tail.seal_message(2), lost=(Range(Offset(7), Offset(8)),))
    tail.give(seal, LEADER)
    assert not tail.unit.store.tentative.offsets()
    crash(tail)
    assert not tail.unit.store.tentative.offsets()
    assert (tail.state(3), tail.state(7)) == (State.TRIMMED, State.LOST)


@pytest.mark.rule("bad-tentative-unnamed")
def test_damaged_tentative_record_is_reported_without_its_id(tail: Bench) -> None:
    message = write(7, 1)
    tail.give(forward(message), MIDDLE)
    tail.mark()
    location = cell_location(tail.unit.store.index.get(7))
    name = f"journal-{location.serial:016x}"
    at = location.position + 64
    tail.disk.flip(name, at, 1)
    crash(tail)
    assert tail.state(7) is State.DAMAGED
    assert tail.unit.store.damage.offsets == {Offset(7): None}


@pytest.mark.rule("held-with-next-commit")
def test_closed_tentative_entry_is_requested_from_the_head_after_a_restart(
    tail: Bench,
) -> None:
    message = write(7, 1)
    tail.give(forward(message), MIDDLE)
    tail.give(notice(message), MIDDLE)
    crash(tail)
    tail.epoch(layout(2, [1, 2, 3], first_offset=10), closed_until=8)
    assert tail.state(7) is State.DAMAGED
    tail.now = 1.0
    asked = tail.run(tail.unit.tick(tail.now))
    assert any(send.to == HEAD and type(send.message).__name__ == "Fill" for send in asked)
    tail.give(_list(7, message, epoch=2), MIDDLE)
    assert tail.state(7) is State.DATA
    assert Offset(7) not in tail.unit.store.damage.offsets


def test_power_cut_at_the_head_alone_ends_in_junk_everywhere() -> None:
    chain = Chain({number: parallel_unit(number) for number in (1, 2, 3)})
    message = write(7, 1)
    # The head loses the entry before its fsync; the other units keep it.
    chain[1].effects(message)
    for number, upstream in ((2, HEAD), (3, MIDDLE)):
        chain[number].give(forward(message), upstream)
    crash(chain[1])
    chain.epoch(layout(2, [1, 2, 3], first_offset=10))
    reply = chain.reply(1, fill(0, 10, epoch=2))
    assert isinstance(reply, Filled)
    assert reply.junk == (Range(Offset(0), Offset(10)),)
    assert [chain[number].state(7) for number in (1, 2, 3)] == [State.JUNK] * 3


@pytest.mark.rule("held-with-next-commit")
def test_power_cut_of_all_after_the_answer_keeps_the_entry_everywhere() -> None:
    chain = Chain({number: parallel_unit(number) for number in (1, 2, 3)})
    message = write(7, 1)
    assert chain.give(1, message) == [written(message)]
    for number in (1, 2, 3):
        crash(chain[number])
    assert [chain[number].state(7) for number in (1, 2, 3)] == [
        State.DATA,
        State.EMPTY,
        State.EMPTY,
    ]
    chain.epoch(layout(2, [1, 2, 3], first_offset=10))
    reply = chain.reply(1, fill(0, 10, epoch=2))
    assert isinstance(reply, Filled)
    assert [held.entry_id for held in reply.held] == [message.entry_id]
    assert [chain[number].state(7) for number in (1, 2, 3)] == [State.DATA] * 3
