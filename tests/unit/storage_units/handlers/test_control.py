"""Seal, Install, TrimTo and Probe: one test per rule."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from corfu.config import BLOCK_OFFSETS
from corfu.core.effects import Persist, Send
from corfu.messages import (
    Block,
    Installed,
    Message,
    Probed,
    Reason,
    Refused,
    Resolution,
    Resolve,
    Sealed,
    Trimmed,
    WrongEpoch,
)
from corfu.storage_units.process import format_unit
from corfu.storage_units.storage import store
from corfu.storage_units.storage.index import held_digest
from corfu.types import JUNK_ID, Digest, Epoch, Offset, State, SyncMode, UnitId
from tests.unit.storage_units.unit_bench import (
    CLUSTER,
    LEADER,
    OTHER,
    SETTINGS,
    Bench,
    control_refusal,
    entry_id,
    fill,
    layout,
    request,
    unit_value,
    write,
)

ONE = layout(1, [1])


@pytest.fixture
def bench() -> Bench:
    return Bench.serving(1, ONE)


def test_seal_is_journalled_and_reports_the_stored_offsets(bench: Bench) -> None:
    bench.give(write(3, 1))
    bench.effects(write(5, 2))
    message = bench.seal_message(4)
    bitmap = bytearray(128)
    bitmap[0] = 1 << 3 | 1 << 5
    digest = held_digest(Offset(3), entry_id(1)) ^ held_digest(Offset(5), entry_id(2))
    sealed = Sealed(
        message.request,
        Epoch(4),
        UnitId(1),
        unit_value(1).incarnation,
        bench.session,
        Epoch(1),
        Offset(6),
        Offset(0),
        Offset(0),
        (Block(0, bytes(bitmap), digest, ()),),
        doubt=False,
    )
    # The reply is ordered after the pending Write at offset 5, which it lists.
    assert bench.effects(message, LEADER) == [Persist(), Send(LEADER, sealed, ordered=True)]


def test_blocks_begin_at_closed_until_and_count_junk(bench: Bench) -> None:
    bench.give(write(3, 1))
    bench.give(fill(5))
    answer = bench.seal(4, closed_until=4)
    assert isinstance(answer, Sealed)
    (block,) = answer.blocks
    assert block.digest == held_digest(Offset(5), JUNK_ID)


def test_only_a_tail_unit_uses_the_whole_entry_cache() -> None:
    bench = Bench.fresh(1, replace(SETTINGS, upstream_cache_bytes_max=0))
    for epoch, chain in enumerate(([1, 2], [1], [1, 2]), 1):
        bench.seal(epoch)
        assert isinstance(bench.install(layout(epoch, chain)), Installed)
        bench.give(write(epoch, epoch, epoch))
        # The cache learns of the commit with the next message.
        bench.seal(epoch)
        memory = bench.unit.store.memory
        assert memory.name(Offset(epoch)) is not None
        assert (memory.entry(Offset(epoch)) is not None) == (chain == [1])


def test_lower_seal_is_stale(bench: Bench) -> None:
    bench.seal(4)
    message = bench.seal_message(3)
    assert bench.reply(message, LEADER) == control_refusal(message, Reason.STALE_EPOCH, 4)


def test_repeated_seal_reports_the_same_previous_epoch(bench: Bench) -> None:
    first = bench.seal(4)
    second = bench.seal(4)
    assert isinstance(first, Sealed)
    assert isinstance(second, Sealed)
    assert (first.epoch_before, second.epoch_before) == (1, 1)


@pytest.mark.rule("orders-name-incarnation")
def test_orders_for_another_incarnation_are_refused(bench: Bench) -> None:
    item = Resolution(Offset(0), State.EMPTY, JUNK_ID, Digest(0), None)
    resolve = Resolve(request(), Epoch(1), UnitId(1), OTHER, (item,), all_known=True)
    orders: list[Message] = [
        replace(bench.seal_message(9), incarnation=OTHER),
        replace(bench.install_message(ONE), incarnation=OTHER),
        replace(bench.trim_message(1, 1), incarnation=OTHER),
        replace(bench.probe_message(), incarnation=OTHER),
        resolve,
    ]
    for message in orders:
        answer = bench.reply(message, LEADER)
        assert answer == control_refusal(message, Reason.WRONG_INCARNATION, 1)
    assert bench.unit.store.unit_state.sealed == 1


def test_install_is_for_exactly_the_sealed_epoch(bench: Bench) -> None:
    bench.seal(4)
    for epoch in (3, 5):
        message = bench.install_message(layout(epoch, [1]))
        assert bench.reply(message, LEADER) == control_refusal(message, Reason.STALE_EPOCH, 4)
    message = bench.install_message(layout(4, [1]))
    own = unit_value(1)
    assert bench.effects(message, LEADER) == [
        Persist(),
        Send(LEADER, Installed(message.request, Epoch(4), own.id, own.incarnation)),
    ]


def test_second_install_of_the_same_layout_is_answered_again(bench: Bench) -> None:
    message = bench.install_message(ONE)
    assert isinstance(bench.reply(message, LEADER), Installed)


def test_second_layout_of_one_epoch_is_refused_and_alarms(bench: Bench) -> None:
    message = bench.install_message(layout(1, [1, 2]))
    assert bench.reply(message, LEADER) == control_refusal(message, Reason.OTHER_LAYOUT, 1)
    assert bench.alarms


def test_install_that_requires_a_stronger_sync_mode_is_refused() -> None:
    bench = Bench(1)
    own = unit_value(1)
    format_unit(
        bench.disk,
        cluster=CLUSTER,
        unit=own.id,
        incarnation=own.incarnation,
        sync=SyncMode.OS,
        settings=bench.settings,
    )
    bench.start()
    bench.seal(1)
    message = bench.install_message(ONE)
    assert bench.reply(message, LEADER) == control_refusal(message, Reason.SYNC_MODE, 1)
    assert isinstance(bench.install(layout(1, [1], sync=SyncMode.OS)), Installed)


def test_sealed_unit_without_the_layout_serves_nothing(bench: Bench) -> None:
    bench.seal(2)
    message = write(0, 1, epoch=2)
    assert bench.reply(message) == WrongEpoch(message.request, Epoch(2), Offset(0))


def test_layout_with_another_incarnation_gives_no_chain_position() -> None:
    bench = Bench.fresh(1)
    bench.seal(1)
    other_incarnation = replace(ONE.units[0], incarnation=OTHER)
    bench.install(replace(ONE, units=(other_incarnation,)))
    message = write(0, 1)
    answer = Refused(message.request, Epoch(1), Offset(0), Reason.WRONG_UNIT)
    assert bench.reply(message) == answer


def test_trim_goes_no_further_than_closed_until(bench: Bench) -> None:
    bench.maintain()
    # The restart has left one journal file to free.
    freed = _freed(bench, 0).freed_files
    message = bench.trim_message(50, 20)
    own = unit_value(1)
    trimmed = Trimmed(
        message.request, own.id, own.incarnation, Offset(20), freed, 16384 * freed, freeing=False
    )
    assert bench.effects(message, LEADER) == [Persist(), Send(LEADER, trimmed)]
    lower = bench.trim_message(5, 20)
    answer = bench.reply(lower, LEADER)
    assert isinstance(answer, Trimmed)
    assert answer.mark == 20


def test_trim_frees_whole_journal_files(bench: Bench) -> None:
    for offset in range(60):
        bench.give(write(offset, offset + 1, entry=bytes(1000)))
    bench.maintain()
    before = bench.disk.names()
    answer = bench.reply(bench.trim_message(60, 60), LEADER)
    assert isinstance(answer, Trimmed)
    # The files are released, but are freed only once the trim mark and the release are durable.
    assert (answer.freed_files, answer.freed_bytes, answer.freeing) == (0, 0, True)
    freed = _freed(bench, 60)
    bench.maintain()
    journals = {name for name in before if name.startswith("journal-")}
    gone = journals - set(bench.disk.names())
    assert freed.freed_files == len(gone) >= 3
    assert freed.freed_bytes == 16384 * len(gone)


def _freed(bench: Bench, mark: int) -> Trimmed:
    """Let an idle unit free all the files that it can, and return its last reply."""
    for _ in range(20):
        bench.mark()
        answer = bench.reply(bench.trim_message(mark, mark), LEADER)
        assert isinstance(answer, Trimmed)
        if not answer.freeing:
            return answer
    raise AssertionError("it never ends")


def test_trim_counts_files_that_were_finished_since_the_last_housekeeping(bench: Bench) -> None:
    for offset in range(60):
        bench.give(write(offset, offset + 1, entry=bytes(1000)))
    assert _freed(bench, 60).freed_files >= 3


def test_trim_that_frees_no_whole_file_reports_completion_immediately(bench: Bench) -> None:
    bench.give(write(0, 1, entry=bytes(1000)))
    freed = _freed(bench, 0).freed_files
    answer = bench.reply(bench.trim_message(1, 1), LEADER)
    assert isinstance(answer, Trimmed)
    assert (answer.mark, answer.freed_files, answer.freeing) == (1, freed, False)


def test_trim_of_more_than_one_step_continues_freeing(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Index cells are dropped in steps, between requests. Until then `freeing` is reported."""
    monkeypatch.setattr(store, "_RECLAIM_BLOCKS", 1)
    tail = 4 * BLOCK_OFFSETS
    for offset in range(0, tail, 64):
        bench.give(write(offset, offset + 1, entry=bytes(1000)))
    answers = [bench.reply(bench.trim_message(tail, tail), LEADER) for _ in range(3)]
    assert all(isinstance(each, Trimmed) and each.freeing for each in answers)
    assert _freed(bench, tail).freed_files >= 3


def test_probe_reports_state_and_raises_marks(bench: Bench) -> None:
    bench.give(write(3, 1))
    answer = bench.reply(bench.probe_message(closed_until=2), LEADER)
    assert isinstance(answer, Probed)
    assert answer.installed
    assert not answer.restarted
    assert not answer.doubt
    assert (answer.local_tail, answer.closed_until, answer.window_end) == (4, 2, 5000)


def test_probe_waits_for_the_commit_queue(bench: Bench) -> None:
    (send,) = bench.effects(bench.probe_message(), LEADER)
    assert isinstance(send, Send)
    assert send.ordered


@pytest.mark.rule("seal-lists-newest")
def test_seal_far_above_closed_until_lists_only_the_newest_blocks(bench: Bench) -> None:
    for number, offset in enumerate((3, 70 * 1024, 100 * 1024), 1):
        bench.give(replace(write(offset, number), window_end=offset + 1))
    sealed = bench.reply(bench.seal_message(4), LEADER)
    assert [block.number for block in sealed.blocks] == [70, 100]
    assert sealed.closed_until == 68 * 1024
