"""How the disk check tells a slow disk from a hung one."""

from types import SimpleNamespace

from corfu.config import DISK_DOWN_S
from corfu.runtime.disk_check import CheckedDiskWorker


def test_read_from_the_page_cache_does_not_shorten_the_time_for_a_large_read():
    clock, reads = [0.0], []
    disk = SimpleNamespace(
        run=None, fetch=lambda name, position, length, done, fresh: reads.append(done)
    )
    worker = CheckedDiskWorker(disk, lambda: clock[0])
    worker.fetch("large", 0, 64 << 20, lambda _: None)
    worker.fetch("cached", 0, 100, lambda _: None)
    reads[1](b"")
    clock[0] = 15 + DISK_DOWN_S
    assert not worker.is_hung()
    clock[0] += 2
    assert worker.is_hung()
    reads[0](b"")
    assert not worker.is_hung()
