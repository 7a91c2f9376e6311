"""Which journal files a unit drops from the page cache."""

import errno
import threading

import pytest

from corfu.journal.format import journal_name
from corfu.messages import Write
from corfu.runtime import page_cache
from corfu.runtime.memory import dirty_bytes
from corfu.runtime.page_cache import UpstreamCacheDropper
from corfu.tools.lab.sim.machine.disk import SimDisk
from tests.unit.storage_units.process_bench import OWN, Machine, close_loops, formatted
from tests.unit.storage_units.unit_bench import entry_id, layout

_close_loops = pytest.fixture(autouse=True)(close_loops)

FILE_BYTES = 64 << 20


@pytest.fixture(autouse=True)
def _nothing_is_dirty(monkeypatch):
    monkeypatch.setattr(page_cache, "dirty_bytes", lambda: 0)


class RecordingDisk:
    def __init__(self):
        self.dropped, self.errors, self.is_ready = [], {}, threading.Event()
        self.is_ready.set()

    def drop_cache(self, name):
        assert self.is_ready.wait(30)
        if name in self.errors:
            raise self.errors[name]
        self.dropped.append(name)


def names(*serials):
    return list(map(journal_name, serials))


def run_rounds(disk, *polls):
    """Poll with each serial and position. Return the lines that were logged."""
    lines = []
    dropper = UpstreamCacheDropper(disk, FILE_BYTES, lines.append)
    for serial, is_upstream in polls:
        dropper.poll(serial, is_upstream=is_upstream)
        dropper.join()
    return lines


def test_finished_file_is_dropped_in_four_rounds_and_the_current_one_never():
    disk = RecordingDisk()
    run_rounds(disk, *[(serial, True) for serial in (5, 5, 6, 6, 7, 8, 9, 10, 11)])
    assert [disk.dropped.count(name) for name in names(4, 5, 6, 10, 11)] == [0, 4, 4, 1, 0]


def test_burst_stays_cached_until_the_kernel_has_written_it(monkeypatch):
    dirty_files = iter([1, 2, 3, 0])
    monkeypatch.setattr(page_cache, "dirty_bytes", lambda: next(dirty_files) * FILE_BYTES)
    disk = RecordingDisk()
    run_rounds(disk, *[(serial, True) for serial in (1, 2, 2, 3, 4, 5)])
    assert disk.dropped == names(1, 2, 3, 4)


def test_at_most_256_mib_of_dirty_files_stay_cached(monkeypatch):
    monkeypatch.setattr(page_cache, "dirty_bytes", lambda: 1 << 40)
    disk = RecordingDisk()
    run_rounds(disk, *[(serial, True) for serial in range(1, 8)])
    assert disk.dropped == names(1, 1, 2)


def test_dirty_bytes_are_read_from_the_host_and_are_zero_if_unknown(tmp_path):
    assert dirty_bytes(tmp_path) == 0
    (tmp_path / "proc").mkdir()
    (tmp_path / "proc/meminfo").write_text("Cached:  900 kB\nDirty:     12 kB\n")
    assert dirty_bytes(tmp_path) == 12 * 1024


def test_files_that_a_tail_has_written_stay_cached():
    disk = RecordingDisk()
    run_rounds(disk, (1, False), (2, False), (3, False), (4, True), (5, False), (6, False))
    assert disk.dropped == names(3)


def test_busy_disk_delays_no_poll_and_its_files_get_the_next_round():
    disk = RecordingDisk()
    dropper = UpstreamCacheDropper(disk, FILE_BYTES, print)
    disk.is_ready.clear()
    for serial in (1, 2, 3, 4):
        dropper.poll(serial, is_upstream=True)
    disk.is_ready.set()
    dropper.join()
    dropper.poll(4, is_upstream=True)
    dropper.join()
    assert disk.dropped == names(1, 1, 2, 3)


def test_released_file_is_skipped_and_another_error_is_logged():
    disk = RecordingDisk()
    disk.errors[journal_name(1)] = FileNotFoundError()
    disk.errors[journal_name(3)] = OSError(errno.EMFILE, "Too many open files")
    (line,) = run_rounds(disk, (1, True), (4, True))
    assert disk.dropped == names(2)
    assert "Too many open files; check" in line


def test_refused_thread_is_logged_and_stops_nothing(monkeypatch):
    def refuse(_thread):
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", refuse)
    (line,) = run_rounds(RecordingDisk(), (1, True), (2, True))
    assert "can't start new thread; check" in line


@pytest.mark.parametrize("chain", [[1], [1, 2]], ids=["tail", "head"])
def test_process_drops_its_finished_files_unless_it_is_a_tail(chain, monkeypatch):
    dropped = []
    monkeypatch.setattr(SimDisk, "drop_cache", lambda _, name: dropped.append(name))
    # These two make it a disk of the operating system.
    monkeypatch.setattr(SimDisk, "read_cached", lambda *_: None, raising=False)
    monkeypatch.setattr(SimDisk, "descriptor", lambda *_: None, raising=False)
    machine = Machine(formatted())

    async def serve():
        machine.process.start()
        await machine.epoch(layout(1, chain))
        first = machine.process.core.store.journal.serial
        for offset in range(8):
            write = Write(machine.new_request(), 1, offset, entry_id(offset + 1), 9, bytes(4000))
            machine.replica.send(OWN.address, write)
            await machine.replica.sleep(0.3)
        last = machine.process.core.store.journal.serial
        await machine.process.drain()
        assert last > first + 1
        assert (journal_name(first) in dropped) == (len(chain) > 1)
        assert journal_name(last) not in dropped

    machine.loop.run(serve())
