"""A journal with so many files that it writes compact state records."""

from __future__ import annotations

import sys

import pytest

from corfu.journal.files import JournalStart, LiveFile
from corfu.journal.format import VERSION_NAME, JournalSettings, journal_name
from corfu.journal.planner import Journal
from corfu.ports import WriteAt
from corfu.tools.lab.garbage_collection import without_gc
from tests.unit.corfu.journal_folder import IDENTITY, Folder, data_record


def grow(folder, journal, files, offset=0):
    while journal.file_count <= files:
        folder.spare(journal)
        folder.commit(journal, data_record(offset, 300))
        offset += 1
    return offset


@without_gc()
def cost_of_rotation_and_release(files):
    """Return the bytes written, the room for records, and the lines of Python executed."""
    live = dict.fromkeys(range(1, files + 1), LiveFile(1024, 1, 8192))
    start = JournalStart(files + 1, live, ["a", "b"], has_version_file=True)
    journal = Journal(IDENTITY, JournalSettings(8192), list, start)
    journal.finish_recovery()
    record, operations, lines = data_record(0, 4000), [], []

    def trace(*event):
        lines.append(None)
        return trace

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        for serial in (1, files // 2):
            journal.append(record)
            journal.release(serial)
            operations += journal.cut()
            journal.committed()
    finally:
        sys.settrace(before)
    assert journal.serial == files + 2
    written = sum(len(each.data) for each in operations if isinstance(each, WriteAt))
    return written, journal.record_bytes_max(), len(lines)


@pytest.mark.parametrize("files", [10_000, pytest.param(1_000_000, marks=pytest.mark.more)])
def test_rotation_and_release_cost_the_same_with_any_number_of_files(files):
    few, many = cost_of_rotation_and_release(300), cost_of_rotation_and_release(files)
    assert many[:2] == few[:2]
    assert many[2] < 2 * few[2]


@pytest.mark.rule("successors-record-the-end")
@pytest.mark.parametrize("missing", [(), (41,), (41, 42, 43)])
def test_stale_copy_of_an_old_file_is_detected_also_without_its_successors(missing):
    folder, name = Folder(), journal_name(40)
    journal = folder.create()
    offset = grow(folder, journal, 39)
    stale = folder.disk.read(name, 0, 4096)
    grow(folder, journal, 80, offset)
    folder.disk.write(name, 0, stale)
    for serial in missing:
        folder.disk.remove(journal_name(serial))
    for _ in range(2):
        recovered = folder.recover().recovered
        assert {damage.file for damage in recovered.damage} == {name}
        assert recovered.missing == missing


def test_rewritten_batches_of_old_files_are_replayed_once_after_any_releases():
    folder, offset = Folder(), 0
    journal = folder.create()
    for files in range(30, 70, 3):
        offset = grow(folder, journal, files, offset) + 1
        folder.commit(journal, data_record(offset - 1))
        back = folder.recover()
        journal = back.journal
    assert list(back.records) == list(range(offset))
    released = journal.live[5::17]
    for serial in released:
        journal.release(serial)
    while journal.dirty:
        folder.spare(journal)
        folder.commit(journal)
    kept = [at for at, place in back.places.items() if place.serial not in released]
    assert list(folder.recover().records) == kept


def test_full_journal_frees_files_whose_releases_split_many_runs():
    live = dict.fromkeys(range(1, 1001), LiveFile(1024, 1, 1 << 16))
    start = JournalStart(1001, live, ["a"], has_version_file=True)
    journal = Journal(IDENTITY, JournalSettings(1 << 16), list, start)
    journal.finish_recovery()
    while journal.fits(64, reserve=True):
        journal.append(data_record(0, 0))
    for serial in range(5, 1000, 10):
        journal.release(serial)
    while journal.cut() or journal.mark():
        journal.committed()
    assert journal.freed_files == 100


@pytest.mark.parametrize("files", [130, 300])
def test_folder_with_a_version_file_starts_on_a_full_disk_after_a_clean_shutdown(files):
    folder, offset = Folder(settings=JournalSettings(16384)), 0
    journal = folder.create()
    while journal.file_count <= files:
        folder.commit(journal, data_record(offset, 0)._replace(body=bytes(6000)))
        folder.spare(journal)
        offset += 1
    assert VERSION_NAME in folder.disk.names()
    folder.mark(journal, clean=True)
    # The start needs no free space.
    folder.disk.capacity_bytes = 0
    assert len(folder.recover().records) == offset
    assert VERSION_NAME in folder.disk.names()
