"""The embedded log's folder under kills, power cuts and damage, without threads or a clock."""

from __future__ import annotations

import contextlib
import errno
import random
from copy import deepcopy

import pytest
import xxhash
from msgspec.structs import replace

import corfu.embedded.store
from corfu.embedded.folder import IDENTITY_NAME, open_store
from corfu.embedded.store import LocalStore
from corfu.errors import CorruptionError, UsageError
from corfu.journal.execute import execute_all
from corfu.journal.format import JournalIdentity, JournalSettings
from corfu.journal.recovery import recover
from corfu.ports import WriteAt
from corfu.tools.lab.sim.machine.disk import Crashed
from corfu.types import ClusterId, Incarnation, Offset
from tests.size import sized, some
from tests.unit.corfu.disk_faults import CrashingDisk
from tests.unit.corfu.first_local_log import FirstLocalLog, write_identity

SETTINGS = JournalSettings(file_bytes=8192, spares_wanted=1)


def open_(disk: CrashingDisk) -> LocalStore:
    return open_store(disk, "folder", SETTINGS, random.Random(1).randbytes)


def commit(disk: CrashingDisk, store: LocalStore) -> None:
    execute_all(disk, store.journal.cut())
    store.journal.committed()
    store.committed()


def spares(disk: CrashingDisk, store: LocalStore) -> None:
    while (operations := store.journal.spare_wanted()) is not None:
        execute_all(disk, operations)
        store.journal.spare_ready()


def put(disk: CrashingDisk, store: LocalStore, entry: bytes) -> Offset:
    spares(disk, store)
    if store.needs_reservation:
        store.append_state()
        commit(disk, store)
    offset = store.append(entry)
    commit(disk, store)
    return offset


def get(disk: CrashingDisk, store: LocalStore, offset: Offset) -> bytes | None:
    """The entry, None if it is lost."""
    (cell,) = store.run([offset], 1)
    place = store.place([cell])
    if place is None:
        return None
    return store.entry(offset, cell, memoryview(disk.read(*place)), place[1])


def test_store_reopened_has_every_entry_and_goes_on_behind_them() -> None:
    disk = CrashingDisk()
    store = open_(disk)
    entries = [b"%d" % i * 40 for i in range(300)]
    assert [put(disk, store, entry) for entry in entries] == list(range(300))
    for _ in range(3):
        store = open_(disk)
        assert store.next == 300
        assert [get(disk, store, Offset(i)) for i in range(300)] == entries
    assert put(disk, store, b"next") == 300


def test_store_trimmed_frees_files_and_remembers_the_mark() -> None:
    disk = CrashingDisk()
    store = open_(disk)
    for i in range(400):
        put(disk, store, b"%d" % i * 40)
    before = len(disk.names())
    store.trim(Offset(390))
    commit(disk, store)
    store.free()
    for _ in range(before):
        commit_if_dirty(disk, store)
        execute_all(disk, store.journal.mark())
        if store.journal.committing:
            store.journal.committed()
    assert len(disk.names()) < before / 4
    store = open_(disk)
    assert (store.trim_mark, store.next) == (390, 400)
    assert get(disk, store, Offset(395)) == b"395" * 40


def commit_if_dirty(disk: CrashingDisk, store: LocalStore) -> None:
    if store.journal.dirty:
        commit(disk, store)


@pytest.mark.sized
@pytest.mark.parametrize("power", [False, True])
def test_store_cut_short_anywhere_keeps_what_was_acknowledged(power: bool) -> None:
    """Crash at every change, also while formatting and recovering; offsets are never reused."""
    for seed in range(some(200)):
        rng = random.Random(seed)
        disk = CrashingDisk()
        disk.rng = rng
        acknowledged: dict[Offset, bytes] = {}
        shown: dict[Offset, bytes] = {}
        number = 0
        for _ in range(8):
            disk.crash_in = rng.choice((None, rng.randrange(60), rng.randrange(8)))
            try:
                store = open_(disk)
                check(disk, store, acknowledged, shown, seed)
                for _ in range(rng.randrange(30)):
                    number += 1
                    entry = b"%d." % number * rng.randrange(1, 60)
                    acknowledged[put(disk, store, entry)] = entry
            except Crashed:
                pass
            disk.crash_in = None
            if power:
                disk.power_cut(rng)
        check(disk, open_(disk), acknowledged, shown, seed)


def check(
    disk: CrashingDisk,
    store: LocalStore,
    acknowledged: dict[Offset, bytes],
    shown: dict[Offset, bytes],
    seed: int,
) -> None:
    for offset, entry in acknowledged.items():
        assert offset < store.next, seed
        assert get(disk, store, offset) == entry, (seed, offset)
    for offset in map(Offset, range(store.next)):
        found = get(disk, store, offset)
        if found is not None:
            # An entry that was read once must stay, even if it was never acknowledged.
            assert shown.setdefault(offset, found) == found, seed
        else:
            assert offset not in shown, seed


@pytest.mark.sized
def test_store_any_flipped_bit_is_lost_or_harmless_never_unwritten() -> None:
    disk = CrashingDisk()
    store = open_(disk)
    entries = [b"%d" % i * 20 for i in range(60)]
    for entry in entries:
        put(disk, store, entry)
    rng = random.Random(3)
    names = [name for name in disk.names() if name.startswith("journal-")]
    for _ in range(some(400)):
        twin = deepcopy(disk)
        name = rng.choice(names)
        twin.flip(name, rng.randrange(twin.size(name)), rng.randrange(8))
        store = open_(twin)
        assert store.next >= 60
        found = [get(twin, store, Offset(i)) for i in range(60)]
        wrong = [i for i in range(60) if found[i] not in (None, entries[i])]
        assert not wrong
        # A flipped byte hits one record, or the header of one batch.
        assert found.count(None) <= 2
        offset = put(twin, store, b"new")
        assert offset == store.next - 1 >= 60
        again = open_(twin)
        assert get(twin, again, offset) == b"new"


def test_store_missing_journal_file_is_lost_once_and_not_an_end() -> None:
    disk = CrashingDisk()
    store = open_(disk)
    for i in range(300):
        put(disk, store, b"%d" % i * 40)
    names = [name for name in disk.names() if name.startswith("journal-")]
    disk.remove(names[1])
    disk.sync_folder()
    store = open_(disk)
    lost = [i for i in range(300) if get(disk, store, Offset(i)) is None]
    assert lost
    assert lost == list(range(lost[0], lost[-1] + 1))
    assert store.next == 300
    again = open_(disk)
    assert [i for i in range(300) if get(disk, again, Offset(i)) is None] == lost


def test_store_foreign_folder_is_refused() -> None:
    disk = CrashingDisk()
    disk.write("photo.jpg", 0, b"x")
    with pytest.raises(UsageError, match=r"photo\.jpg"):
        open_(disk)


def test_store_damaged_identity_is_corruption_naming_the_file() -> None:
    disk = CrashingDisk()
    open_(disk)
    for position in (0, 9, 12, 20, 40):
        twin = deepcopy(disk)
        twin.flip(IDENTITY_NAME, position, 1)
        with pytest.raises(CorruptionError, match="folder/identity"):
            open_(twin)


def test_store_lost_journal_is_corruption_not_a_new_log() -> None:
    disk = CrashingDisk()
    open_(disk)
    for name in disk.names():
        if name.startswith("journal-"):
            disk.remove(name)
    with pytest.raises(CorruptionError, match="no journal file"):
        open_(disk)


def test_store_settings_may_change_between_openings() -> None:
    disk = CrashingDisk()
    put(disk, open_(disk), b"x")
    wider = replace(SETTINGS, file_bytes=16384)
    store = open_store(disk, "folder", wider, random.Random(2).randbytes)
    assert get(disk, store, Offset(0)) == b"x"


@pytest.mark.more
def test_store_whose_restart_takes_the_last_spare_opens_all_the_same() -> None:
    """Recovery's rewrite may leave no room for the state record and no spare."""
    for size in range(5000, 5600, 8):
        disk = CrashingDisk()
        store = open_(disk)
        put(disk, store, b"first")
        offset = put(disk, store, b"x" * size)
        # Killed while a spare was being made: the one that is there is too short to be used.
        for name in disk.names():
            if name.startswith("spare-"):
                disk.remove(name)
        again = open_(disk)
        assert get(disk, again, offset) == b"x" * size
        assert again.next == 2


@pytest.mark.more
def test_store_never_reuses_a_lost_offset_after_its_state_record_is_damaged() -> None:
    disk = CrashingDisk()
    store = open_(disk)
    put(disk, store, b"kept")
    spares(disk, store)
    lost = store.append(b"x" * 1500)
    (write, _sync) = store.journal.cut()
    assert isinstance(write, WriteAt)
    # A power cut tears an entry that was never acknowledged. It is reported as lost.
    disk.write(write.name, write.position, write.data[:512])
    store = open_(disk)
    assert store.next == lost + 1
    # Then the last write is damaged: the state record, the only evidence of that offset.
    newest = max(name for name in disk.names() if name.startswith("journal-"))
    content = disk.read(newest, 0, disk.size(newest))
    for position, byte in enumerate(content):
        # Bytes that were never written are only sampled.
        if byte or position % 64 == 0:
            twin = deepcopy(disk)
            twin.flip(newest, position, 4)
            assert open_(twin).next >= lost + 1, position


# Folders of version 1.

INCARNATION = b"incarnation-0001"


def first_version(
    count: int, trim_mark: int = 0, settings: JournalSettings = SETTINGS
) -> tuple[CrashingDisk, dict[int, bytes]]:
    """Return a folder of release 0.1 after a kill, and its entries by offset."""
    disk = CrashingDisk()
    log = FirstLocalLog.fresh(disk, INCARNATION, settings)
    entries: dict[int, bytes] = {}
    while log.next < count:
        some_ = [b"%d." % (log.next + i) * 20 for i in range(1 + log.next % 3)]
        entries.update(zip(log.append(*some_), some_, strict=True))
    if trim_mark:
        log.trim(trim_mark)
        entries.update(zip(log.append(b"behind the state"), [b"behind the state"], strict=True))
        log.mark()
    return disk, {offset: entry for offset, entry in entries.items() if offset >= trim_mark}


def held(disk: CrashingDisk, store: LocalStore) -> dict[int, bytes | None]:
    return {o: get(disk, store, Offset(o)) for o in range(store.trim_mark, store.next)}


def kinds(disk: CrashingDisk) -> set[int]:
    """The kinds of record in the journal, as any release finds them."""
    found: set[int] = set()
    cluster, incarnation = ClusterId(INCARNATION[:8]), Incarnation(INCARNATION)
    recover(
        deepcopy(disk),
        JournalIdentity(cluster, 3, 0, incarnation),
        SETTINGS,
        replay=lambda place, header, body: found.add(header.kind),
        opening=list,
    )
    return found


@pytest.mark.more
@pytest.mark.parametrize("power", [False, True])
def test_first_version_opened_with_a_crash_anywhere_is_whole_and_marked_in_time(
    power: bool,
) -> None:
    """An older release refuses a folder as soon as there is anything that it would misread."""
    disk, entries = first_version(150, trim_mark=40)
    versions = []
    for crash_in in range(200):
        twin = deepcopy(disk)
        twin.crash_in = crash_in
        whole = False
        with contextlib.suppress(Crashed):
            open_(twin)
            whole = True
        twin.crash_in = None
        if power:
            twin.power_cut(random.Random(crash_in))
        versions.append(twin.read(IDENTITY_NAME, 8, 2)[1])
        assert versions[-1] == 2 or kinds(twin) <= {1, 2}, crash_in
        store = open_(twin)
        assert (store.trim_mark, store.next) == (40, len(entries) + 40), crash_in
        assert held(twin, store) == entries, crash_in
        if whole:
            break
    else:
        pytest.fail("no opening came to its end")
    assert set(versions) == {1, 2}


def test_first_version_goes_on_and_is_reopened_with_both_kinds_of_record() -> None:
    disk, entries = first_version(100)
    for _ in range(4):
        store = open_(disk)
        assert held(disk, store) == entries
        for _ in range(60):
            entry = b"new %d" % store.next * 10
            entries[put(disk, store, entry)] = entry


def test_first_version_with_a_torn_end_gives_no_offset_again() -> None:
    disk, entries = first_version(30)
    newest = max(name for name in disk.names() if name.startswith("journal-"))
    at = disk.read(newest, 0, disk.size(newest)).rindex(b"CJR") - 1
    for position in range(at, at + 64):
        disk.flip(newest, position, 7)
    store = open_(disk)
    # The offset is unknown, so it may be any reserved one.
    assert store.next >= 256
    assert held(disk, store) == {o: entries.get(o) for o in range(store.next)} | {
        len(entries) - 1: None
    }


@pytest.mark.sized
def test_first_version_with_longer_files_than_a_unit_knows_is_copied(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(corfu.embedded.store, "FILE_BYTES_MAX", SETTINGS.file_bytes)
    disk, entries = first_version(300, trim_mark=10, settings=replace(SETTINGS, file_bytes=32768))
    for crash_in in (*range(0, 400, sized(21, 14, 7)), None):
        twin = deepcopy(disk)
        twin.crash_in = crash_in
        with contextlib.suppress(Crashed):
            open_(twin)
        twin.crash_in = None
        for _ in range(2):
            found = held(twin, open_(twin))
            # A torn end may have held more than copies.
            assert found == dict.fromkeys(found) | entries


class FullDisk(CrashingDisk):
    """A full disk: existing bytes can be overwritten, but nothing can be allocated."""

    def write(self, name: str, position: int, data: bytes) -> None:
        if name not in self.names() or position + len(data) > self.size(name):
            raise OSError(errno.ENOSPC, "No space left on device")
        super().write(name, position, data)


def test_first_version_on_a_full_disk_opens_so_that_it_can_be_trimmed() -> None:
    disk, entries = first_version(60)
    disk.__class__ = FullDisk
    store = open_(disk)
    assert held(disk, store) == entries
    assert disk.read(IDENTITY_NAME, 8, 2) == b"\0\2"
    store.trim(Offset(50))
    commit(disk, store)
    assert open_(disk).trim_mark == 50


def test_first_version_with_interrupted_formatting_is_formatted_again() -> None:
    disk = CrashingDisk()
    write_identity(disk, INCARNATION[:8], INCARNATION, formatted=False)
    store = open_(disk)
    assert (store.next, disk.read(IDENTITY_NAME, 8, 2)) == (0, b"\0\2")


def test_store_of_a_newer_version_is_refused_by_name() -> None:
    disk = CrashingDisk()
    open_(disk)
    data = bytearray(disk.read(IDENTITY_NAME, 0, 48))
    data[9] = 4
    data[40:] = xxhash.xxh3_64_digest(data[:40])
    disk.write(IDENTITY_NAME, 0, bytes(data))
    with pytest.raises(CorruptionError, match="format version 4; this program knows up to 3"):
        open_(disk)
