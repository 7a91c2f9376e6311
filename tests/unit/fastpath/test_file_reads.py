"""Reads that a unit's fast path serves from the page cache of its journal files."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from corfu.storage_units.settings import UnitSettings
from tests.unit.storage_units.unit_bench import LEADER, Bench, layout, read, write

COUNT = 100


@pytest.fixture
def bench(fast_path, tmp_path):
    """A unit with several journal files, whose fast path reads copies of them."""

    class NativeBench(Bench):
        native = fast_path

    def open_copy(name):
        (tmp_path / name).write_bytes(bench.disk.read(name, 0, bench.disk.size(name)))
        descriptor = os.open(tmp_path / name, os.O_RDWR)
        if fast_path.read_cached(descriptor, 0, 1) is None:
            pytest.skip("the file system has no reads that never wait")
        return descriptor

    settings = UnitSettings(journal_file_bytes=16384, cache_bytes_max=0)
    bench = NativeBench.serving(1, layout(1, [1]), settings)
    for offset in range(COUNT):
        bench.give(write(offset, offset + 1, entry=entry(offset)))
    bench.unit.read_directly(bench.disk.read)
    bench.unit.commit_directly(open_copy)
    return bench


def entry(offset):
    return b"<%03d>" % offset * 200


def is_read_without_python(bench, start, end):
    before = bench.fast_path.taken
    found = [each.entry for each in bench.reply(read(start, end)).entries]
    assert found == list(map(entry, range(start, end)))
    return bench.fast_path.taken > before


def open_files(folder):
    return {it for it in map(Path.resolve, Path("/proc/self/fd").iterdir()) if it.parent == folder}


def test_python_serves_only_the_first_read_of_each_file(bench, tmp_path):
    served = [is_read_without_python(bench, start, start + 2) for start in range(0, COUNT, 2)]
    assert served.count(False) == len(list(tmp_path.iterdir())) > len(open_files(tmp_path)) == 4


def test_damaged_record_is_left_to_python(bench, tmp_path):
    assert not is_read_without_python(bench, 0, 1)
    first = min(tmp_path.iterdir())
    first.write_bytes(first.read_bytes().replace(b"<002>", b"<bad>", 1))
    assert [is_read_without_python(bench, n, n + 1) for n in (1, 2, 3)] == [True, False, True]


def test_released_file_is_closed(bench, tmp_path):
    assert not is_read_without_python(bench, 0, 1)
    first = min(tmp_path.iterdir())
    assert first in open_files(tmp_path)
    bench.give(bench.trim_message(50, 50), LEADER)
    bench.probed()
    assert first not in open_files(tmp_path)


def test_stopped_unit_holds_no_file(bench, tmp_path):
    assert not is_read_without_python(bench, 0, 1)
    bench.unit.close_files()
    assert not open_files(tmp_path)
