"""A purge of a unit whose journal files are kept for a doubt."""

import pytest

from corfu.journal.format import journal_name
from corfu.messages import PurgeStage
from corfu.storage_units.settings import UnitSettings
from corfu.storage_units.storage.identity import write_identity
from corfu.storage_units.storage.purge import JournalPurge
from corfu.storage_units.storage.records import layout_record
from tests.unit.storage_units.unit_bench import Bench, layout, write

pytestmark = pytest.mark.usefixtures("parts")

SECRET = b"personal-data" * 9


def holders(bench):
    files = {name: bench.disk.read(name, 0, bench.disk.size(name)) for name in bench.disk.names()}
    return [(name, data.rindex(SECRET)) for name, data in files.items() if SECRET in data]


def damaged(fault):
    """Return a restarted unit that cannot read its entry at offset 20."""
    bench = Bench.serving(1, layout(1, [1]), UnitSettings(journal_file_bytes=16384))
    bench.give(write(0, 1, entry=SECRET))
    bench.give(write(20, 2, entry=SECRET))
    [(name, position)] = holders(bench)
    if not fault.startswith("torn"):
        bench.mark()
        bench.start()
    if fault == "missing file":
        bench.disk.remove(name)
    else:
        bench.disk.flip(name, position - 8 if fault.endswith("header") else position, 7)
    bench.start()
    return bench


def purge(bench, until):
    bench.unit.store.raise_marks(until, until)
    bench.unit.store.reclaim()
    journal_purge = JournalPurge(bench.unit.store)
    for _ in range(5):
        stage = journal_purge.request(until)
        bench.commit()
        bench.maintain()
        bench.mark()
    return stage


@pytest.mark.parametrize("fault", ["bad header", "missing file", "torn header", "torn body"])
def test_spare_is_purged_and_stays_in_doubt(fault):
    bench = damaged(fault)
    write_identity(bench.disk, bench.identity.with_new_incarnation(b"unit-1-again-000", 10))
    bench.start()
    assert purge(bench, 10) is PurgeStage.DONE
    assert not holders(bench)
    bench.start()
    assert bench.unit.store.damage.may_be_at(20)


def test_member_keeps_a_damaged_file_until_its_doubt_ends():
    bench = damaged("bad header")
    assert purge(bench, 10) is PurgeStage.WAITING
    bench.epoch(layout(2, [1], first_offset=30))
    assert purge(bench, 30) is PurgeStage.DONE


def test_torn_layout_record_does_not_block_a_purge():
    bench = Bench.serving(1, layout(1, [1]))
    name = journal_name(bench.unit.journal.serial)
    body = layout_record(layout(1, [1])).body
    bench.disk.flip(name, bench.disk.read(name, 0, bench.disk.size(name)).rindex(body), 7)
    bench.start()
    assert bench.unit.journal.doubt.named
    bench.epoch(layout(2, [1]))
    assert purge(bench, 10) is PurgeStage.DONE
