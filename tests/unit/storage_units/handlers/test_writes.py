"""Tests of Write at the head and Forward downstream, one per rule."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from corfu.core.effects import Persist, Send
from corfu.journal.execute import execute_all
from corfu.messages import (
    AlreadyWritten,
    Entries,
    Forward,
    Inspected,
    Message,
    Reason,
    Refused,
    Write,
    WrongEpoch,
)
from corfu.messages.units import Inspect
from corfu.storage_units.settings import UnitSettings
from corfu.types import JUNK_ID, OFFSET_MAX, Address, Digest, Epoch, Offset, State
from tests.unit.storage_units.unit_bench import (
    CLIENT,
    LEADER,
    SETTINGS,
    Bench,
    Chain,
    entry_id,
    fill,
    forward,
    layout,
    read,
    refused,
    request,
    unit_value,
    write,
    written,
)

pytestmark = pytest.mark.usefixtures("parts")

ONE = layout(1, [1])
TWO = layout(1, [1, 2])
THREE = layout(1, [1, 2, 3])
HEAD = unit_value(1).address
SECOND = unit_value(2).address


def serial_forward(message: Write) -> Forward:
    return forward(message, durable_above=True)


@pytest.fixture
def head() -> Bench:
    return Bench.serving(1, TWO)


@pytest.fixture
def second() -> Bench:
    return Bench.serving(2, TWO)


def test_write_at_head_is_stored_then_forwarded(head: Bench) -> None:
    message = write(7, 1)
    assert head.effects(message) == [Persist(), Send(SECOND, serial_forward(message))]


def test_forward_at_tail_unit_is_stored_then_answered_to_client(second: Bench) -> None:
    message = write(7, 1)
    assert second.effects(serial_forward(message), HEAD) == [
        Persist(),
        Send(CLIENT, written(message)),
    ]


def test_write_in_chain_of_one_is_answered_by_the_only_unit() -> None:
    bench = Bench.serving(1, ONE)
    message = write(0, 1)
    assert bench.effects(message) == [Persist(), Send(CLIENT, written(message))]


def test_write_through_chain_of_three_is_held_by_all() -> None:
    chain = Chain.fresh(THREE)
    message = write(3, 9)
    assert chain.reply(1, message) == written(message)
    for id_ in (1, 2, 3):
        inspected = chain[id_].reply(Inspect(request(), Offset(0), Offset(10)))
        assert isinstance(inspected, Inspected)
        assert [each.offset for each in inspected.offsets] == [3]
        assert inspected.offsets[0].entry_id == entry_id(9)
        assert inspected.offsets[0].length == len(b"entry 9")


@pytest.mark.rule("pending-waits")
def test_same_entry_again_is_forwarded_again_and_waits_for_the_pending_record(
    head: Bench,
) -> None:
    message = write(7, 1)
    head.effects(message)
    again = head.effects(message)
    # The send is ordered, because the first Write's record is not committed yet.
    assert again == [Send(SECOND, serial_forward(message), ordered=True)]


@pytest.mark.rule("head-decides")
def test_other_entry_at_held_offset_is_already_written_ordered(head: Bench) -> None:
    head.effects(write(7, 1))
    other = write(7, 2)
    reply = AlreadyWritten(other.request, Epoch(1), Offset(7), entry_id(1), State.DATA)
    assert head.effects(other) == [Send(CLIENT, reply, ordered=True)]


def test_same_id_with_other_bytes_is_conflict_and_alarms(head: Bench) -> None:
    head.give(write(7, 1))
    other = write(7, 1, entry=b"forged")
    assert head.reply(other) == refused(other, Reason.CONFLICT)
    assert head.alarms


def test_write_at_junk_is_already_written_junk(head: Bench) -> None:
    head.give(fill(7))
    message = write(7, 1)
    assert head.reply(message) == AlreadyWritten(
        message.request, Epoch(1), Offset(7), JUNK_ID, State.JUNK
    )


def test_write_below_trim_mark_is_already_written_trimmed(head: Bench) -> None:
    head.give(write(3, 1))
    head.give(head.trim_message(5, 10), LEADER)
    message = write(3, 1)
    assert head.reply(message) == AlreadyWritten(
        message.request, Epoch(1), Offset(3), JUNK_ID, State.TRIMMED
    )


def test_write_of_other_epoch_is_wrong_epoch_before_anything_else(head: Bench) -> None:
    head.give(write(7, 1))
    late = write(7, 2, epoch=3)
    assert head.reply(late) == WrongEpoch(late.request, Epoch(1), Offset(7))


@pytest.mark.rule("forwarded-only")
def test_write_at_downstream_unit_is_wrong_unit(second: Bench) -> None:
    message = write(7, 1)
    assert second.reply(message) == refused(message, Reason.WRONG_UNIT)


def test_write_for_another_chain_is_wrong_unit() -> None:
    bench = Bench.serving(1, layout(1, [1, 2], [3, 4]))
    message = write(7, 1)
    assert bench.reply(message) == refused(message, Reason.WRONG_UNIT)
    assert isinstance(bench.give(write(8, 2))[0].message, Forward)


@pytest.mark.rule("no-write-below-t")
def test_write_below_first_offset_is_refused() -> None:
    bench = Bench.fresh(1)
    bench.epoch(layout(2, [1], first_offset=10))
    message = write(9, 1, epoch=2)
    assert bench.reply(message) == refused(message, Reason.BELOW_FIRST_OFFSET)


@pytest.mark.rule("window-end")
def test_write_above_window_is_refused(head: Bench) -> None:
    message = replace(write(6000, 1), window_end=Offset(100))
    assert head.reply(message) == refused(message, Reason.ABOVE_WINDOW)


@pytest.mark.rule("window-end")
def test_token_advances_the_window_end_by_at_most_one_window(head: Bench) -> None:
    far = replace(write(2**40, 1), window_end=Offset(2**41))
    assert head.reply(far) == refused(far, Reason.ABOVE_WINDOW)
    near = replace(write(6000, 1), window_end=Offset(6001))
    assert isinstance(head.reply(near), Forward)


def test_write_with_impossible_fields_is_malformed(head: Bench) -> None:
    for message in (
        replace(write(0, 1), entry_id=JUNK_ID),
        replace(write(0, 1), offset=OFFSET_MAX),
        replace(write(0, 1), entry=bytes(SETTINGS.journal_file_bytes)),
    ):
        assert head.reply(message) == refused(message, Reason.MALFORMED)


@pytest.mark.rule("forwarded-only")
def test_forward_not_sent_by_the_predecessor_is_refused(second: Bench) -> None:
    message = write(7, 1)
    for sender in (CLIENT, unit_value(3).address, Address("10.0.1.1", 1)):
        reply = second.give(serial_forward(message), sender)
        assert reply == [Send(CLIENT, refused(message, Reason.WRONG_UNIT), ordered=False)]
    second.give(serial_forward(message), sender)
    assert len(second.alarms) == 3, "each is named once: a translated address, perhaps"
    assert f"entries of the unit at {HEAD} come from {sender}" in second.alarms[-1]


@pytest.mark.rule("conflict-stops-writes")
def test_forward_of_other_value_freezes_and_keeps_serving_reads(second: Bench) -> None:
    first = write(7, 1)
    second.give(serial_forward(first), HEAD)
    other = write(7, 2)
    assert second.reply(serial_forward(other), HEAD) == refused(other, Reason.CONFLICT)
    assert second.alarms
    later = write(8, 3)
    assert second.reply(serial_forward(later), HEAD) == refused(later, Reason.CONFLICT)
    entries = second.reply(read(7))
    assert isinstance(entries, Entries)
    assert entries.entries[0].entry == first.entry
    # A retransmission of a stored entry is not a new value.
    assert second.reply(serial_forward(first), HEAD) == written(first)


def test_frozen_unit_is_frozen_after_restart(second: Bench) -> None:
    second.give(serial_forward(write(7, 1)), HEAD)
    second.give(serial_forward(write(7, 2)), HEAD)
    second.start()
    assert second.unit.store.unit_state.frozen


def test_forward_of_same_value_again_is_answered_again(second: Bench) -> None:
    message = write(7, 1)
    second.give(serial_forward(message), HEAD)
    assert second.effects(serial_forward(message), HEAD) == [Send(CLIENT, written(message))]


@pytest.mark.rule("epoch-before-identity")
def test_late_forward_of_old_epoch_over_junk_changes_nothing(second: Bench) -> None:
    second.epoch(layout(2, [2], first_offset=100))
    second.give(fill(7, epoch=2))
    late = write(7, 1, epoch=1)
    assert second.reply(serial_forward(late), HEAD) == WrongEpoch(late.request, Epoch(2), Offset(7))
    assert not second.unit.store.unit_state.frozen


@pytest.mark.rule("request-keeps-epoch")
def test_forward_and_reply_keep_the_epoch_and_layout_that_admitted_them(head: Bench) -> None:
    """The Write is admitted in epoch 1, and commits after epoch 2 made this unit the tail."""
    message = write(7, 1)
    effects = head.effects(message)
    head.give(head.seal_message(2), LEADER)
    head.install(layout(2, [1], first_offset=100))
    assert effects == [Persist(), Send(SECOND, serial_forward(message))]


@pytest.mark.rule("epoch-before-identity")
def test_write_handled_after_seal_is_refused(head: Bench) -> None:
    head.effects(head.seal_message(2), LEADER)
    message = write(7, 1)
    assert head.effects(message)[-1] == Send(
        CLIENT, WrongEpoch(message.request, Epoch(2), Offset(7))
    )


def test_backlog_above_its_bound_is_busy_and_held_entries_are_forwarded() -> None:
    bench = Bench.fresh(1, replace(SETTINGS, backlog_bytes_max=1500))
    bench.epoch(TWO)
    first = write(0, 1, entry=bytes(1000))
    bench.effects(first)
    second = write(1, 2, entry=bytes(1000))
    assert bench.effects(second) == [Send(CLIENT, refused(second, Reason.BUSY), ordered=False)]
    assert bench.effects(first) == [Send(SECOND, serial_forward(first))]
    bench.commit()
    assert bench.effects(second)[-1] == Send(SECOND, serial_forward(second))


def fill_up(bench: Bench) -> tuple[list[Write], Message]:
    """Write, without allocating spare files, until the unit refuses."""
    bench.unit.free_bytes = 0
    stored: list[Write] = []
    for number in range(1, 200):
        message = write(number, number, entry=bytes(1000))
        effects = bench.effects(message)
        execute_commit(bench)
        last = effects[-1]
        assert isinstance(last, Send)
        if isinstance(last.message, Refused):
            return stored, last.message
        stored.append(message)
    raise AssertionError("never full")


def execute_commit(bench: Bench) -> None:
    operations = bench.unit.journal.cut()
    if operations:
        execute_all(bench.disk, operations)
        bench.unit.journal.committed()


@pytest.mark.rule("reserve-to-settle")
def test_full_disk_refuses_writes_one_file_early_and_still_settles(head: Bench) -> None:
    stored, refusal = fill_up(head)
    assert isinstance(refusal, Refused)
    assert refusal.reason is Reason.NO_SPACE
    # A full unit still forwards entries that it already holds.
    assert head.effects(stored[0])[-1] == Send(SECOND, serial_forward(stored[0]))
    # Junk, trim marks, seals and installs use the reserve.
    assert head.effects(fill(1000, 1010))[0] == Persist()
    assert head.effects(head.trim_message(1, 1), LEADER)[0] == Persist()
    assert head.effects(head.seal_message(2), LEADER)[0] == Persist()
    assert head.effects(head.install_message(layout(2, [1])), LEADER)[0] == Persist()
    execute_commit(head)


def test_missing_spare_alone_is_busy_not_no_space(head: Bench) -> None:
    fill_up(head)
    head.unit.free_bytes = 1 << 30
    message = write(4000, 9, entry=bytes(1000))
    assert head.effects(message)[-1] == Send(CLIENT, refused(message, Reason.BUSY), ordered=False)


def test_ids_of_closed_entries_are_loaded_for_late_retransmissions() -> None:
    bench = Bench.fresh(1, UnitSettings(journal_file_bytes=16384, cache_bytes_max=0))
    bench.epoch(TWO)
    message = write(7, 1)
    bench.give(message)
    bench.give(bench.probe_message(closed_until=100), LEADER)
    bench.give(write(200, 2))
    assert [send.message for send in bench.give(message)] == [serial_forward(message)]
    other = write(7, 3)
    reply = AlreadyWritten(other.request, Epoch(1), Offset(7), entry_id(1), State.DATA)
    assert bench.reply(other) == reply


def test_write_at_empty_offset_below_closed_until_is_damaged(head: Bench) -> None:
    head.give(head.probe_message(closed_until=100), LEADER)
    message = write(7, 1)
    assert head.reply(message) == refused(message, Reason.DAMAGED)


def test_inspect_reports_id_digest_and_length(head: Bench) -> None:
    head.give(write(7, 1, entry=b""))
    inspected = head.reply(Inspect(request(), Offset(7), Offset(8)))
    assert isinstance(inspected, Inspected)
    assert inspected.offsets[0].digest != Digest(0)
    assert inspected.offsets[0].length == 0
