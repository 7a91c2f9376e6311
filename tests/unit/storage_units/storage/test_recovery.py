"""Crash recovery of a unit: acknowledged data survives, and a doubtful offset is never EMPTY."""

from __future__ import annotations

import contextlib
import random
from copy import deepcopy

import pytest
from msgspec.structs import replace

from corfu.errors import CorruptionError
from corfu.journal.execute import execute_all
from corfu.journal.format import journal_name
from corfu.messages import (
    AlreadyWritten,
    Entries,
    Forward,
    Inspect,
    Inspected,
    Reason,
    Refused,
    Resolution,
    Resolve,
    Resolved,
    Sealed,
    Write,
    WrongEpoch,
)
from corfu.storage_units.settings import UnitSettings
from corfu.storage_units.storage.index import SERIAL_AT
from corfu.storage_units.storage.index_file import FileIndex, index_name
from corfu.tools.lab.sim.machine.disk import Crashed
from corfu.types import JUNK_ID, Digest, Epoch, Incarnation, Offset, Range, State, UnitId
from tests.size import some
from tests.unit.corfu.disk_faults import CrashingDisk, durable_copy
from tests.unit.storage_units.unit_bench import (
    CLIENT,
    LEADER,
    Bench,
    encode_index,
    entry_id,
    fill,
    layout,
    read,
    request,
    unit_value,
    write,
)

pytestmark = pytest.mark.usefixtures("parts")

ONE = layout(1, [1])
LARGE_FILES = UnitSettings(journal_file_bytes=65536)


def serving(id_: int = 1, settings: UnitSettings = LARGE_FILES) -> Bench:
    bench = Bench.fresh(id_, settings)
    bench.epoch(layout(1, [1, 2]) if id_ != 1 else ONE)
    return bench


def restart(bench: Bench, epoch: int = 2, first_offset: int = 1000) -> Bench:
    """Restart the unit and start a new epoch with the same chain."""
    bench.start()
    bench.epoch(layout(epoch, [1], first_offset=first_offset))
    return bench


def states(bench: Bench, start: int, end: int, epoch: int = 2) -> dict[int, State]:
    answer = bench.reply(read(start, end, epoch))
    assert isinstance(answer, Entries)
    return {int(each.offset): each.state for each in answer.entries}


def position_of(bench: Bench, entry: bytes) -> tuple[str, int]:
    """Return the file and position of an entry's bytes."""
    for name in bench.disk.names():
        found = bench.disk.read(name, 0, bench.disk.size(name)).rfind(entry)
        if name.startswith("journal-") and found >= 0:
            return name, found
    raise AssertionError("not on disk")


def test_committed_values_survive_a_power_cut() -> None:
    bench = serving()
    stored = [write(offset, offset + 1) for offset in range(10)]
    for message in stored:
        bench.give(message)
    bench.give(fill(10, 15))
    bench.disk.power_cut(random.Random(1))
    restart(bench)
    answer = bench.reply(read(0, 20, epoch=2))
    assert isinstance(answer, Entries)
    assert [each.entry for each in answer.entries[:10]] == [m.entry for m in stored]
    assert [each.state for each in answer.entries[10:]] == [State.JUNK] * 5


@pytest.mark.rule("restart-waits-for-epoch")
def test_restarted_unit_serves_nothing_before_a_newer_epoch() -> None:
    bench = serving()
    bench.start()
    assert bench.probed().restarted
    message = write(0, 1)
    assert bench.reply(message) == WrongEpoch(message.request, Epoch(1), Offset(0))
    # Repeating the Seal and the Install does not make the unit serve that epoch again.
    resealed = bench.seal(1)
    assert isinstance(resealed, Sealed)
    assert resealed.epoch_before == 0
    bench.install(ONE)
    assert isinstance(bench.reply(write(0, 1)), WrongEpoch)
    assert bench.probed().restarted
    bench.seal(2)
    assert bench.probed().restarted
    bench.install(layout(2, [1]))
    assert not bench.probed().restarted
    assert not isinstance(bench.reply(write(0, 1, epoch=2)), WrongEpoch)


def test_freshly_formatted_unit_is_not_restarted() -> None:
    assert not Bench.fresh(1).probed().restarted


def test_seal_survives_a_power_cut() -> None:
    bench = serving()
    bench.seal(7)
    bench.disk.power_cut(random.Random(2))
    bench.start()
    message = bench.seal_message(6)
    answer = Refused(message.request, Epoch(7), Offset(0), Reason.STALE_EPOCH)
    assert bench.reply(message, LEADER) == answer


@pytest.mark.rule("restart-waits-for-epoch")
def test_restored_old_folder_is_visible_in_the_sealed_reply() -> None:
    bench = serving()
    bench.give(write(0, 1))
    old: CrashingDisk = durable_copy(bench.disk)
    bench.give(write(1, 2))
    fresh = bench.seal(2)
    bench.disk = old
    bench.start()
    stale = bench.seal(2)
    assert isinstance(fresh, Sealed)
    assert isinstance(stale, Sealed)
    assert stale.blocks != fresh.blocks
    assert stale.local_tail == 1


def test_restored_folder_of_an_older_epoch_reports_its_epoch() -> None:
    bench = serving()
    old = durable_copy(bench.disk)
    bench.epoch(layout(5, [1]))
    bench.disk = old
    bench.start()
    answer = bench.seal(6)
    assert isinstance(answer, Sealed)
    assert answer.epoch_before == 1


@pytest.mark.rule("old-folder-not-sealed")
def test_restored_folder_refuses_every_later_seal() -> None:
    """If a seal raised the epoch, the next seal could not detect the data loss."""
    bench = serving()
    old = durable_copy(bench.disk)
    bench.epoch(layout(5, [1]))
    bench.disk = old
    bench.start()
    for epoch in (6, 7):
        answer = bench.reply(bench.seal_message(epoch, sealed_for=5), LEADER)
        assert isinstance(answer, Refused)
        assert (answer.epoch, answer.reason) == (1, Reason.LOST_STATE)


@pytest.mark.rule("seal-for-one-process")
def test_seal_for_the_previous_process_is_refused() -> None:
    """A late Seal and its Install would otherwise make an old copy of a folder the head."""
    bench = Bench.fresh(1, LARGE_FILES)
    old = durable_copy(bench.disk)
    late = bench.seal_message(1)
    bench.epoch(ONE)
    bench.give(write(0, 1))
    bench.disk = old
    bench.start()
    for _ in range(2):
        answer = bench.reply(late, LEADER)
        assert isinstance(answer, Refused)
        assert (answer.epoch, answer.reason) == (0, Reason.RESTARTED)
    assert not bench.probed().restarted
    assert isinstance(bench.reply(read(0, 1), CLIENT), WrongEpoch)


def test_trim_mark_survives_and_trimmed_values_do_not_come_back() -> None:
    bench = serving()
    bench.give(write(0, 1))
    bench.give(bench.trim_message(1, 1), LEADER)
    bench.disk.power_cut(random.Random(3))
    restart(bench)
    answer = bench.reply(read(0, 5, epoch=2))
    assert isinstance(answer, Entries)
    assert (answer.trim_mark, answer.entries) == (1, ())


def test_everything_trimmed_keeps_the_local_tail_after_restart() -> None:
    bench = serving()
    for offset in range(30):
        bench.give(write(offset, offset + 1, entry=bytes(3000)))
    bench.maintain()
    bench.give(bench.trim_message(30, 30), LEADER)
    bench.maintain()
    bench.start()
    answer = bench.seal(2)
    assert isinstance(answer, Sealed)
    assert (answer.local_tail, answer.trim_mark) == (30, 30)


def damaged(*, mark: bool) -> Bench:
    """Return a one-unit chain with a corrupt entry at offset 3; with `mark`, a mark follows it."""
    bench = serving()
    bench.give(write(3, 1, entry=b"precious" * 20))
    if mark:
        bench.give(write(4, 2))
        bench.mark()
    name, position = position_of(bench, b"precious" * 20)
    bench.disk.flip(name, position + 3, 4)
    bench.start()
    return bench


@pytest.mark.rule("bad-never-empty")
@pytest.mark.parametrize("mark", [True, False])
def test_bad_record_is_damaged_and_named_never_empty(mark: bool) -> None:
    bench = damaged(mark=mark)
    answer = bench.seal(2)
    assert isinstance(answer, Sealed)
    assert answer.blocks[0].named == (3,)
    bench.install(layout(2, [1], first_offset=1000))
    assert states(bench, 0, 10)[3] is State.DAMAGED
    assert bench.probed().doubt
    message = fill(3, epoch=2)
    assert bench.reply(message) == Refused(message.request, Epoch(2), Offset(3), Reason.DAMAGED)
    inspected = bench.reply(Inspect(request(), Offset(0), Offset(10)))
    assert isinstance(inspected, Inspected)
    assert inspected.offsets[0].state is State.DAMAGED
    assert inspected.offsets[0].entry_id == entry_id(1)
    # A record before a mark was durable; one after the last mark may never have been.
    assert inspected.offsets[0].doubtful is not mark
    # The damage survives restarts until it is resolved.
    bench.start()
    assert bench.unit.store.state(Offset(3)) is State.DAMAGED


def resolve(*items: Resolution, all_known: bool = True) -> Resolve:
    own = unit_value(1)
    return Resolve(request(), Epoch(2), own.id, own.incarnation, items, all_known)


def test_doubt_resolved_as_empty_is_cleared_permanently() -> None:
    bench = damaged(mark=False)
    bench.epoch(layout(2, [1], first_offset=1000))
    item = Resolution(Offset(3), State.EMPTY, JUNK_ID, Digest(0), None)
    answer = bench.reply(resolve(item), LEADER)
    assert isinstance(answer, Resolved)
    assert not answer.doubt
    assert bench.unit.store.state_at_head(Offset(3)) is State.EMPTY
    bench.start()
    assert bench.unit.store.state_at_head(Offset(3)) is State.EMPTY


def test_file_retained_for_a_doubt_is_released_once() -> None:
    """A second start finds the doubt in a file written by the first, and retains no other file."""
    bench = damaged(mark=False)
    bench.start()
    bench.epoch(layout(2, [1], first_offset=1000))
    item = Resolution(Offset(3), State.EMPTY, JUNK_ID, Digest(0), None)
    bench.give(resolve(item), LEADER)
    # The doubt was resolved before any housekeeping.
    bench.maintain()
    bench.start()
    assert bench.unit.store.state_at_head(Offset(3)) is State.EMPTY


def doubtful_head() -> Bench:
    """Return a head whose last batch lost a whole record header, so its offset is unknown."""
    bench = serving()
    bench.give(write(0, 1))
    bench.give(write(3, 2, entry=b"precious" * 20))
    name, position = position_of(bench, b"precious" * 20)
    for at in range(position - 64, position):
        bench.disk.flip(name, at, 7)
    bench.start()
    return bench


@pytest.mark.rule("bad-never-empty")
def test_head_in_unnamed_doubt_answers_damaged_below_the_next_first_offset() -> None:
    bench = doubtful_head()
    answer = bench.seal(2)
    assert isinstance(answer, Sealed)
    assert answer.doubt
    bench.install(layout(2, [1], first_offset=10))
    assert bench.probed().doubt
    assert states(bench, 0, 20) == {0: State.DATA} | dict.fromkeys(range(1, 10), State.DAMAGED)
    message = fill(5, epoch=2)
    assert bench.reply(message) == Refused(message.request, Epoch(2), Offset(5), Reason.DAMAGED)
    # The damaged record cannot belong to an offset of the new epoch.
    assert not isinstance(bench.reply(write(10, 9, epoch=2)), Refused)


def test_unnamed_doubt_ends_with_all_known_and_not_before() -> None:
    bench = doubtful_head()
    bench.epoch(layout(2, [1], first_offset=10))
    answer = bench.reply(resolve(all_known=False), LEADER)
    assert isinstance(answer, Resolved)
    assert answer.doubt
    bench.start()
    assert bench.unit.store.damage.unknown
    bench.epoch(layout(3, [1], first_offset=10))
    bench.give(replace(resolve(), epoch=Epoch(3)), LEADER)
    assert bench.unit.store.state_at_head(Offset(5)) is State.EMPTY
    bench.start()
    assert not bench.unit.store.damage.unknown


def test_unnamed_doubt_ends_when_all_candidate_offsets_are_closed() -> None:
    bench = doubtful_head()
    bench.epoch(layout(2, [1], first_offset=10))
    bench.give(bench.probe_message(closed_until=10), LEADER)
    assert not bench.probed().doubt


def test_downstream_unit_in_doubt_is_repaired_by_the_forwarded_value() -> None:
    bench = Bench.fresh(2, LARGE_FILES)
    two = layout(1, [1, 2])
    bench.epoch(two)
    head = unit_value(1).address

    def forward(message: Write) -> Forward:
        fields = (message.request, message.epoch, message.offset, message.entry_id)
        return Forward(*fields, CLIENT, message.entry)

    first = write(3, 1, entry=b"precious" * 20)
    bench.give(forward(first), head)
    name, position = position_of(bench, b"precious" * 20)
    bench.disk.flip(name, position, 1)
    bench.start()
    bench.epoch(layout(2, [1, 2], first_offset=3))
    assert states(bench, 0, 10)[3] is State.DAMAGED
    # The unit is not the head for the offset, so no new epoch is needed.
    assert not bench.probed().doubt
    bench.give(forward(replace(first, epoch=Epoch(2))), head)
    assert states(bench, 0, 10)[3] is State.DATA
    bench.start()
    assert bench.unit.store.state(Offset(3)) is State.DATA
    assert not bench.unit.store.damage.offsets


def write_many(bench: Bench, count: int = 100) -> list[Write]:
    stored = [write(offset, offset + 1, entry=bytes([offset]) * 1000) for offset in range(count)]
    for message in stored:
        bench.give(message)
    return stored


def test_recovery_reads_index_files_instead_of_finished_journal_files() -> None:
    bench = serving(settings=UnitSettings(journal_file_bytes=16384))
    stored = write_many(bench)
    bench.give(fill(100, 140))
    bench.maintain()
    indexed = sorted(bench.unit.store.files.indexed)
    assert len(indexed) > 4
    before = bench.unit.store
    bench.start()
    after = bench.unit.store
    assert after.files.indexed >= set(indexed) - set(range(indexed[0]))
    for offset in range(140):
        assert after.index.get(offset) == before.index.get(offset)
        assert after.entry_name(Offset(offset)) == before.entry_name(Offset(offset))
    bench.epoch(layout(2, [1], first_offset=1000))
    answer = bench.reply(read(50, 60, epoch=2))
    assert isinstance(answer, Entries)
    assert [each.entry for each in answer.entries] == [m.entry for m in stored[50:60]]
    other = write(60, 999, epoch=2)
    bench.unit.store.unit_state.layout = replace(layout(2, [1]), first_offset=Offset(0))
    assert isinstance(bench.reply(other), AlreadyWritten)


@pytest.mark.parametrize("fault", ["flip", "remove", "earlier incarnation"])
def test_bad_or_missing_index_file_loses_no_data(fault: str) -> None:
    bench = serving(settings=UnitSettings(journal_file_bytes=16384))
    write_many(bench)
    bench.maintain()
    before = bench.unit.store
    for serial in before.files.indexed:
        if fault == "flip":
            bench.disk.flip(index_name(serial), 200, 1)
        else:
            bench.disk.remove(index_name(serial))
        if fault == "earlier incarnation":
            written = encode_index(FileIndex(serial, Offset(0)), UnitId(1), Incarnation(bytes(16)))
            bench.disk.write(index_name(serial), 0, written)
    bench.start()
    logged = any("read instead" in line for line in bench.unit.store.damage.log_lines)
    assert logged == (fault == "flip")
    assert not bench.unit.store.files.indexed
    for offset in range(100):
        assert bench.unit.store.entry_name(Offset(offset)) == before.entry_name(Offset(offset))


def test_index_files_of_freed_journal_files_are_removed() -> None:
    bench = serving(settings=UnitSettings(journal_file_bytes=16384))
    write_many(bench)
    bench.maintain()
    bench.give(bench.trim_message(90, 90), LEADER)
    bench.maintain()
    serials = {name[6:] for name in bench.disk.names() if name.startswith("index-")}
    assert len(serials) <= 2


def test_file_with_unidentified_damage_is_not_indexed_until_resolved() -> None:
    bench = serving(settings=UnitSettings(journal_file_bytes=16384))
    write_many(bench, 40)
    place = bench.unit.store.index.get(5) >> SERIAL_AT
    name, position = position_of(bench, bytes([5]) * 1000)
    for at in range(position - 64, position):
        bench.disk.flip(name, at, 7)
    for _ in range(2):
        bench.start()
        assert bench.unit.store.damage.unknown
        bench.maintain()
        assert name == journal_name(place)
        assert place not in bench.unit.store.files.indexed
    bench.epoch(layout(2, [1], first_offset=1000))
    assert bench.unit.store.state_at_head(Offset(5)) is State.DAMAGED
    bench.give(resolve(), LEADER)
    bench.maintain()
    assert place in bench.unit.store.files.indexed
    bench.start()
    assert not bench.unit.store.damage.unknown


def test_index_file_waits_for_a_repair_that_is_not_durable() -> None:
    """Otherwise a power cut could lose both the damaged record and its repair."""
    bench = Bench.fresh(2, UnitSettings(journal_file_bytes=16384))
    bench.epoch(layout(1, [1, 2]))
    head = unit_value(1).address
    stored = [write(offset, offset + 1, entry=bytes([offset]) * 1000) for offset in range(30)]
    for each in stored:
        fields = (each.request, each.epoch, each.offset, each.entry_id)
        bench.give(Forward(*fields, CLIENT, each.entry), head)
    store = bench.unit.store
    store.mark_damaged(Offset(3), store.index.get(3), None)
    fields = (stored[3].request, Epoch(1), Offset(3), stored[3].entry_id)
    bench.unit.handle(Forward(*fields, CLIENT, stored[3].entry), head, 0.0)
    bench.unit.maintain(0.0)
    assert bench.unit.store.files.next_index() is None
    bench.commit()
    assert bench.unit.store.files.next_index() is not None
    bench.maintain()
    bench.start()
    assert bench.unit.store.state(Offset(3)) is State.DATA


def test_index_file_waits_for_a_trim_that_is_not_durable() -> None:
    """Otherwise a power cut could lose both the trimmed entries and the trim mark."""
    bench = Bench.fresh(1, UnitSettings(journal_file_bytes=16384))
    bench.epoch(layout(1, [1]))
    for offset in range(30):
        bench.give(write(offset, offset + 1, entry=bytes([offset]) * 1000))
    bench.unit.handle(bench.trim_message(5, 10), LEADER, 0.0)
    bench.unit.maintain(0.0)
    assert bench.unit.store.files.next_index() is None
    before = deepcopy(bench.disk)
    bench.commit()
    assert bench.unit.store.files.next_index() is not None
    bench.disk = before
    bench.start()
    assert bench.unit.store.unit_state.trim_mark == 0
    assert bench.unit.store.state(Offset(3)) is State.DATA


def test_missing_journal_file_is_doubt() -> None:
    bench = serving(settings=UnitSettings(journal_file_bytes=16384))
    write_many(bench, 40)
    bench.disk.remove(journal_name(bench.unit.store.index.get(5) >> SERIAL_AT))
    bench.start()
    bench.epoch(layout(2, [1], first_offset=1000))
    assert bench.unit.store.state_at_head(Offset(5)) is State.DAMAGED
    assert bench.probed().doubt


def test_lost_ranges_survive_a_restart() -> None:
    bench = serving()
    bench.give(replace(bench.seal_message(2), lost=(Range(Offset(5), Offset(7)),)), LEADER)
    bench.start()
    assert [bench.unit.store.state(Offset(o)) for o in (4, 5, 6, 7)] == [
        *(State.EMPTY, State.LOST, State.LOST, State.EMPTY)
    ]


def test_folder_without_journal_is_refused() -> None:
    bench = serving()
    for name in bench.disk.names():
        if name.startswith("journal-"):
            bench.disk.remove(name)
    with pytest.raises(CorruptionError):
        bench.start()


@pytest.mark.sized
@pytest.mark.parametrize("seed", range(some(30)))
def test_random_crashes_preserve_committed_values(seed: int) -> None:
    """Writes, fills and trims with crashes at random disk operations, power cuts included."""
    rng = random.Random(seed)
    bench = serving(settings=UnitSettings(journal_file_bytes=8192))
    epoch, offset, mark = 1, 0, 0
    known: dict[int, bytes] = {}
    junk: set[int] = set()
    for _ in range(6):
        for _ in range(rng.randrange(1, 25)):
            if rng.random() < 0.2:
                end = offset + rng.randrange(1, 5)
                bench.give(fill(offset, end, epoch))
                junk |= set(range(offset, end))
                offset = end
            else:
                body = rng.randbytes(rng.randrange(0, 900))
                bench.give(write(offset, offset + 1, epoch, entry=body))
                known[offset] = body
                offset += 1
        if rng.random() < 0.3:
            mark = max(mark, rng.randrange(offset + 1))
            bench.give(bench.trim_message(mark, mark), LEADER)
        if rng.random() < 0.5:
            bench.maintain()
        pending = [write(offset + i, offset + i + 1, epoch, entry=b"late") for i in range(3)]
        for message in pending:
            bench.effects(message)
        crash(bench, rng)
        epoch += 1
        bench.epoch(layout(epoch, [1], first_offset=offset + 100), trim_mark=mark)
        for found in sorted(junk | known.keys()):
            intact = State.JUNK if found in junk else State.DATA
            expected = State.TRIMMED if found < mark else intact
            assert bench.unit.store.state(Offset(found)) is expected
        settle(bench, epoch, offset)
        check_values(bench, known, mark, epoch)
        offset += 100


def crash(bench: Bench, rng: random.Random) -> None:
    """Crash the process during its last commit, and sometimes again during recovery."""
    bench.disk.rng = rng
    bench.disk.crash_in = rng.randrange(4)
    with contextlib.suppress(Crashed):
        execute_all(bench.disk, bench.unit.journal.cut())
    for _ in range(rng.randrange(3)):
        if rng.random() < 0.5:
            bench.disk.power_cut(rng)
        bench.disk.crash_in = rng.randrange(12)
        with contextlib.suppress(Crashed):
            bench.start()
    bench.disk.crash_in = None
    bench.start()


def settle(bench: Bench, epoch: int, offset: int) -> None:
    """Resolve doubtful offsets as EMPTY. Uncommitted entries may be present, absent or in doubt."""
    named = sorted(bench.unit.store.damage.offsets)
    items = tuple(Resolution(o, State.EMPTY, JUNK_ID, Digest(0), None) for o in named)
    assert all(o >= offset for o in named)
    own = unit_value(1)
    message = Resolve(request(), Epoch(epoch), own.id, own.incarnation, items, all_known=True)
    answer = bench.reply(message, LEADER)
    assert isinstance(answer, Resolved)
    assert not answer.doubt


def check_values(bench: Bench, known: dict[int, bytes], mark: int, epoch: int) -> None:
    for offset, body in known.items():
        if offset >= mark:
            answer = bench.reply(read(offset, offset + 1, epoch))
            assert isinstance(answer, Entries)
            assert answer.entries[0].entry == body
