"""Tests of a unit whose disk is full: it can be trimmed even while clients keep retrying."""

from __future__ import annotations

import errno
import os

import pytest

from corfu.journal import recovery
from corfu.messages import (
    Copy,
    Entries,
    Entry,
    Filled,
    FillList,
    Forward,
    HeldOffset,
    Installed,
    Reason,
    Refused,
    Sealed,
    Trimmed,
    Write,
    Written,
)
from corfu.storage_units.storage.index import entry_digest
from corfu.types import Offset, State
from tests.unit.storage_units import unit_bench
from tests.unit.storage_units.unit_bench import (
    CLIENT,
    LEADER,
    Bench,
    fill,
    layout,
    unit_value,
    write,
)


@pytest.fixture
def full(monkeypatch: pytest.MonkeyPatch) -> tuple[Bench, int]:
    """Return a unit that accepts neither entries nor junk, and its local tail."""
    bench = Bench.serving(1, layout(1, [1]))
    monkeypatch.setattr(unit_bench, "allocate_spares", lambda disk, journal: None)
    bench.unit.free_bytes = 0
    offset = 0
    while isinstance(bench.reply(write(offset, offset + 1, entry=bytes(400))), Written):
        offset += 1
    # Each refused append becomes junk at its offset.
    while isinstance(bench.reply(fill(offset)), Filled):
        offset += 1
    refusal = bench.reply(fill(offset))
    assert isinstance(refusal, Refused)
    assert refusal.reason is Reason.NO_SPACE
    return bench, offset


def test_unit_full_of_junk_is_sealed_and_gets_its_layout(full: tuple[Bench, int]) -> None:
    bench, _ = full
    assert isinstance(bench.seal(2), Sealed)
    assert isinstance(bench.install(layout(2, [1])), Installed)


def test_unit_full_of_junk_closes_the_offsets_of_an_ended_epoch(full: tuple[Bench, int]) -> None:
    bench, tail = full
    bench.epoch(layout(2, [1], first_offset=tail + 1))
    assert isinstance(bench.reply(fill(tail, epoch=2)), Filled)
    assert bench.reply(fill(tail + 1, epoch=2)).reason is Reason.NO_SPACE


def test_unit_full_of_junk_and_seals_is_trimmed_and_accepts_entries_again(
    full: tuple[Bench, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    bench, tail = full
    epoch = 2
    while isinstance(bench.seal(epoch), Sealed):
        epoch += 1
    reply = bench.reply(bench.trim_message(tail, tail), LEADER)
    assert isinstance(reply, Trimmed)
    assert reply.mark == Offset(tail)
    assert reply.freeing
    monkeypatch.undo()
    bench.mark()
    assert bench.unit.journal.freed_bytes > 0
    bench.commit()
    bench.epoch(layout(epoch, [1], first_offset=tail), trim_mark=tail, closed_until=tail)
    again = write(tail, 999, epoch=epoch, entry=bytes(400))
    assert isinstance(bench.reply(again), Written)


def test_unit_restarted_on_a_full_disk_starts_and_keeps_room_to_be_trimmed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    bench = Bench.serving(1, layout(1, [1]))

    def no_space(*_: object) -> bool:
        raise OSError(errno.ENOSPC, "no space")

    monkeypatch.setattr(unit_bench, "allocate_spares", lambda disk, journal: None)
    monkeypatch.setattr(recovery, "_allocate_spare", no_space)
    bench.unit.free_bytes = 0
    tail = 0
    while isinstance(bench.reply(write(tail, tail + 1, entry=bytes(400))), Written):
        tail += 1
    assert bench.unit.journal.spares == 1
    # The file that recovery starts is the reserve, so entries cannot use it.
    bench.start()
    bench.unit.free_bytes = 0
    bench.epoch(layout(2, [1], first_offset=tail), closed_until=tail)
    assert bench.unit.journal.spares == 0
    refusal = bench.reply(write(tail, tail + 1, epoch=2))
    assert isinstance(refusal, Refused)
    assert refusal.reason is Reason.NO_SPACE
    assert isinstance(bench.reply(bench.trim_message(tail, tail), LEADER), Trimmed)
    bench.mark()
    assert bench.unit.journal.spares > 0
    assert isinstance(bench.reply(write(tail, tail + 1, epoch=2)), Written)


@pytest.mark.rule("reserve-to-settle")
def test_downstream_unit_accepts_more_entries_than_the_head(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Otherwise the head's last entries stay partly written, and block readers until a trim."""
    monkeypatch.setattr(unit_bench, "allocate_spares", lambda disk, journal: None)
    accepted: dict[int, int] = {}
    for own in (1, 2):
        bench = Bench.serving(own, layout(1, [1, 2]))
        bench.unit.free_bytes = 0
        offset = 0
        while True:
            message: Write | Forward = write(offset, offset + 1, entry=bytes(400))
            sender = CLIENT
            if own == 2:
                sent = message
                message = Forward(
                    sent.request, sent.epoch, sent.offset, sent.entry_id, CLIENT, sent.entry
                )
                sender = unit_value(1).address
            if isinstance(bench.reply(message, sender), Refused):
                break
            offset += 1
        accepted[own] = offset
    assert accepted[2] > accepted[1] > 0


def test_head_refuses_entries_while_its_successor_reports_a_full_disk() -> None:
    bench = Bench.serving(1, layout(1, [1, 2]))
    unrelated = write(9, 9)
    report = Refused(unrelated.request, unrelated.epoch, Offset(0), Reason.NO_SPACE)
    bench.give(report, CLIENT)
    assert isinstance(bench.reply(write(0, 1)), Forward)
    bench.give(report, unit_value(2).address)
    assert bench.reply(write(1, 2)).reason is Reason.NO_SPACE
    bench.unit.tick(bench.now + 1.0)
    assert isinstance(bench.reply(write(1, 2)), Forward)


def test_failed_file_allocation_is_no_space_regardless_of_free_bytes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """If two units allocate at once on a disk with room for one file, both may fail."""
    monkeypatch.setattr(unit_bench, "allocate_spares", lambda disk, journal: None)
    bench = Bench.serving(1, layout(1, [1]))
    bench.unit.free_bytes = 1 << 30
    offset = 0
    while isinstance(refusal := bench.reply(write(offset, offset + 1, entry=bytes(400))), Written):
        offset += 1
    assert isinstance(refusal, Refused)
    assert refusal.reason is Reason.BUSY, "the next file is on its way"
    journal = bench.unit.journal
    assert journal.spare_wanted() is not None
    journal.spare_failed(OSError(errno.ENOSPC, "no space"))
    refusal = bench.reply(write(offset, offset + 1, entry=bytes(400)))
    assert isinstance(refusal, Refused)
    assert refusal.reason is Reason.NO_SPACE
    assert journal.spare_wanted() is not None
    journal.spare_ready()
    assert isinstance(bench.reply(write(offset, offset + 1, entry=bytes(400))), Written)


def test_downstream_unit_without_room_for_a_copied_entry_refuses(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Without a refusal, the writer would wait for a reply that never arrives."""
    monkeypatch.setattr(unit_bench, "allocate_spares", lambda disk, journal: None)
    bench = Bench.serving(2, layout(1, [1, 2]))
    bench.unit.free_bytes = 0
    head, store = unit_value(1).address, bench.unit.store
    large = write(1000, 1000, entry=bytes(3000))
    offset = 0
    while store.has_completion_room(len(large.entry)):
        small = write(offset, offset + 1, entry=bytes(400))
        forward = Forward(
            small.request, small.epoch, small.offset, small.entry_id, CLIENT, small.entry
        )
        assert isinstance(bench.reply(forward, head), Written)
        offset += 1
    assert store.has_completion_room(0)
    name = HeldOffset(large.offset, State.DATA, large.entry_id, entry_digest(large.entry))
    end = Offset(large.offset + 1)
    message = FillList(large.request, large.epoch, large.offset, end, CLIENT, (), (name,))
    (copy_request,) = bench.give(message, head)
    assert isinstance(copy_request.message, Copy)
    found = Entry(name.offset, name.state, name.entry_id, name.digest, large.entry)
    copied = Entries(
        copy_request.message.request,
        copy_request.message.epoch,
        name.offset,
        end,
        Offset(0),
        (found,),
    )
    (response,) = bench.give(copied, head)
    assert response.to == CLIENT
    assert response.message == Refused(
        message.request, message.epoch, message.offset, Reason.NO_SPACE
    )
    assert store.state(name.offset) is State.EMPTY


def test_full_disk_is_logged_once(full: tuple[Bench, int]) -> None:
    bench, tail = full
    bench.reply(write(tail, tail + 1, entry=bytes(400)))
    assert sum("the disk is full" in line for line in bench.alarms) == 1


@pytest.mark.parametrize(
    ("number", "reason"),
    [
        (errno.EMFILE, Reason.BUSY),
        (errno.EDQUOT, Reason.BUSY),
        (errno.EROFS, Reason.BUSY),
        (errno.ENOSPC, Reason.NO_SPACE),
    ],
)
def test_failed_file_allocation_logs_its_cause_once(
    monkeypatch: pytest.MonkeyPatch, number: int, reason: Reason
) -> None:
    monkeypatch.setattr(unit_bench, "allocate_spares", lambda disk, journal: None)
    bench = Bench.serving(1, layout(1, [1]))
    bench.unit.free_bytes = 1 << 30
    offset = 0
    while isinstance(bench.reply(write(offset, offset + 1, entry=bytes(400))), Written):
        offset += 1
    assert not bench.alarms
    for _ in range(2):
        assert bench.unit.journal.spare_wanted() is not None
        bench.unit.journal.spare_failed(OSError(number, os.strerror(number)))
        refusal = bench.reply(write(offset, offset + 1, entry=bytes(400)))
        assert isinstance(refusal, Refused)
        assert refusal.reason is reason
    (alarm,) = bench.alarms
    assert alarm.startswith(f"no new journal file can be made ({os.strerror(number)}")
    assert ("1024 MiB are free" in alarm) == (number == errno.ENOSPC)

    # The next poll of the free space shows the actual cause.
    bench.unit.free_bytes = 0
    for _ in range(2):
        bench.reply(write(offset, offset + 1, entry=bytes(400)))
    _, alarm = bench.alarms
    assert alarm.startswith("the disk is full")
