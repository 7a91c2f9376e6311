"""A journal is recovered on a disk without a free byte, any number of times."""

import contextlib
import random

import pytest

from corfu.journal.format import JournalSettings, journal_name, spare_name, spare_number
from corfu.tools.lab.sim.machine.disk import Crashed
from tests.unit.corfu.journal_folder import Folder, data_record

pytestmark = pytest.mark.rule("start-needs-no-space")

SETTINGS = JournalSettings(file_bytes=32 << 10, offset_kinds=frozenset({1}))


@pytest.fixture
def folder(tails):
    return Folder(settings=SETTINGS)


def fill(folder, spares):
    """Let another program take all free space, and that of all but some spares."""
    disk = folder.disk
    for name in [name for name in disk.names() if spare_number(name) is not None][spares:]:
        disk.remove(name)
    disk.sync_folder()
    disk.capacity_bytes = disk.used_bytes


@pytest.mark.parametrize("spares", [0, 1, 2])
def test_starts_with_a_commit_each_keep_all_records_and_the_last_spare(folder, spares):
    folder.create()
    fill(folder, spares)
    for offset in range(12):
        found = folder.recover()
        assert found.records == {each: data_record(each) for each in range(offset)}
        assert (bool(found.recovered.doubt), found.recovered.damage) == (False, ())
        folder.commit(found.journal, data_record(offset))
        if offset % 3:
            folder.mark(found.journal, clean=offset % 3 == 1)
    assert found.journal.spares >= min(spares, 1)


def test_starts_without_a_commit_use_no_room(folder):
    folder.commit(folder.create(), data_record(0))
    fill(folder, 0)
    rooms = {folder.recover().journal.room(reserve=True) for _ in range(100)}
    assert len(rooms) == 1


def test_start_after_a_clean_shutdown_is_not_mistaken_for_one(folder):
    folder.mark(folder.create(), clean=True)
    fill(folder, 0)
    assert [folder.recover().recovered.clean for _ in range(2)] == [True, False]


@pytest.mark.parametrize("seed", range(8))
def test_batch_whose_sync_has_failed_is_durable_after_a_start(folder, seed):
    journal = folder.create()
    fill(folder, 0)
    folder.disk.fail_next_sync()
    with pytest.raises(OSError, match="sync failure"):
        folder.commit(journal, data_record(0, size=3000))
    assert list(folder.recover().records) == [0]
    folder.disk.power_cut(random.Random(seed))
    found = folder.recover()
    assert (list(found.records), found.recovered.damage) == ([0], ())


@pytest.mark.parametrize("is_torn", [False, True])
def test_power_cuts_during_starts_lose_no_record_and_use_up_no_file(folder, is_torn):
    journal, disk, rng = folder.create(), folder.disk, random.Random(1)
    folder.commit(journal, data_record(0))
    (place,) = folder.commit(journal, data_record(1, size=3000))
    if is_torn:
        disk.flip(journal.locate(place)[0], place.position + 1000, 0)
    fill(folder, int(is_torn))
    for crash_in in [*range(8)] * 2:
        disk.crash_in = crash_in
        with contextlib.suppress(Crashed):
            folder.recover()
        disk.crash_in = None
        disk.power_cut(rng)
    found = folder.recover()
    in_doubt = [header.offset for header in found.recovered.doubt.named]
    assert (list(found.records), in_doubt) == (([0], [1]) if is_torn else ([0, 1], []))


def commit_torn(folder, journal, offset):
    (place,) = folder.commit(journal, data_record(offset, size=1000))
    folder.disk.flip(journal.locate(place)[0], place.position + 500, 0)


@pytest.mark.parametrize("seed", range(3))
def test_repeated_torn_writes_and_interrupted_starts_use_up_no_file(folder, seed):
    journal, disk, rng = folder.create(), folder.disk, random.Random(seed)
    fill(folder, 1)
    for step in range(30):
        folder.commit(journal, data_record(step))
        commit_torn(folder, journal, 100 + step)
        disk.crash_in = step
        with contextlib.suppress(Crashed):
            folder.recover()
        disk.crash_in = None
        disk.power_cut(rng)
        found = folder.recover()
        journal = found.journal
        assert found.records == {each: data_record(each) for each in range(step + 1)}
        assert [header.offset - 100 for header in journal.doubt.named] == list(found.records)
        assert (found.recovered.damage, found.recovered.missing, journal.spares) == ((), (), 1)
        for offset, place in found.places.items():
            assert journal.parse(place, disk.read(*journal.locate(place))) == data_record(offset)


def test_new_incarnations_use_up_no_file_and_keep_only_records_below_the_bound(folder):
    journal, bounds = folder.create(), {}
    fill(folder, 1)
    for offset in range(30):
        folder.commit(journal, data_record(offset), data_record(offset + 1, size=7))
        folder.mark(journal)
        bounds[folder.identity.incarnation] = offset + 1
        folder = folder.as_incarnation(offset.to_bytes(16), bounds)
        found = folder.recover()
        journal = found.journal
        assert found.records == {each: data_record(each) for each in range(offset + 1)}


def test_start_in_the_last_spare_hides_no_damage(folder):
    journal = folder.create()
    commit_torn(folder, journal, 0)
    folder.mark(journal)
    fill(folder, 1)
    for _ in range(2):
        assert [each.header.offset for each in folder.recover().recovered.damage] == [0]


def test_bad_block_at_the_end_of_a_copied_file_is_reported_as_damage(folder):
    journal = folder.create()
    folder.commit(journal, data_record(0), data_record(1, size=3500))
    commit_torn(folder, journal, 2)
    fill(folder, 1)
    folder.disk.write(journal_name(folder.recover().journal.serial), 4096, bytes(4096))
    found = folder.recover()
    assert list(found.records) == [0]
    assert found.recovered.damage[0].header.offset == 1


def interrupted_copy(folder, step):
    """Return a full folder with eight records, whose new incarnation lost power as it started."""
    journal = folder.create()
    for offset, size in enumerate((27_000, 6000, *[400] * 6)):
        folder.commit(journal, data_record(offset, size))
    folder.mark(journal)
    fill(folder, 1)
    folder = folder.as_incarnation(b"2" * 16, {folder.identity.incarnation: 100})
    start_until_power_cut(folder, step)
    return folder


def start_until_power_cut(folder, step):
    folder.disk.crash_in = step
    with contextlib.suppress(Crashed):
        folder.recover()
    folder.disk.crash_in = None
    folder.disk.power_cut(random.Random(step))


@pytest.mark.parametrize("step", range(26))
def test_new_incarnation_starts_after_an_interrupted_copy(folder, step):
    folder = interrupted_copy(folder, step)
    folder = folder.as_incarnation(b"3" * 16, {**folder.identity.incarnations, b"2" * 16: 100})
    for later_step in range(step % 3, 30, 3):
        start_until_power_cut(folder, later_step)
    found = folder.recover()
    assert (list(found.records), found.recovered.damage) == (list(range(8)), ())
    assert not found.recovered.doubt


@pytest.mark.parametrize("step", range(26))
def test_bad_block_after_an_interrupted_copy_is_reported_as_damage(folder, step):
    folder = interrupted_copy(folder, step)
    folder.disk.write(journal_name(folder.recover().journal.serial), 8192, bytes(4096))
    found = folder.recover()
    assert list(found.records) == list(range(5))
    assert found.recovered.damage


@pytest.mark.parametrize("size", range(20_000, 28_500, 700))
def test_nearly_full_file_with_a_torn_write_needs_only_one_spare(folder, size):
    journal = folder.create()
    folder.commit(journal, data_record(0, size=size))
    commit_torn(folder, journal, 1)
    fill(folder, 1)
    assert list(folder.recover().records) == [0]


def test_batches_that_a_power_cut_has_left_in_a_spare_never_become_valid(folder):
    journal, disk = folder.create(), folder.disk
    folder.commit(journal, data_record(0, size=27_000))
    folder.mark(journal)
    for offset in range(1, 6):
        folder.commit(journal, data_record(offset, size=4000))
    # Without syncs, the rotation is lost, but the later pages of the new file are on the disk.
    disk.write(journal_name(journal.serial), 0, bytes(4096))
    disk.rename(journal_name(journal.serial), spare_name(1))
    fill(folder, 1)
    journal = folder.recover(has_lost_writes=True).journal
    folder.commit(journal, data_record(6, size=3000))
    found = folder.recover()
    assert (list(found.records), found.recovered.damage) == ([0, 6], ())
