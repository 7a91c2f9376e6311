"""Tests of `FileDisk`, and of the simulated disk against it."""

from __future__ import annotations

import errno
import os
import resource
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from corfu.journal.execute import execute_all
from corfu.journal.format import Location, RecordHeader
from corfu.journal.recovery import create, recover
from corfu.ports import (
    Allocate,
    Disk,
    FolderRemovedError,
    Remove,
    Rename,
    Sync,
    SyncFolder,
    WriteAt,
)
from corfu.runtime.disk import FileDisk
from corfu.tools.lab.sim.machine.disk import SimDisk
from tests.unit.corfu.journal_folder import IDENTITY, SETTINGS, data_record


@pytest.fixture(params=["file", "simulated"])
def disk(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Disk]:
    """Both implementations, so that the simulated disk is checked against the real one."""
    if request.param == "simulated":
        yield SimDisk()
        return
    real = FileDisk(tmp_path)
    yield real
    real.close()


def test_disk_write_creates_and_reads_back(disk: Disk) -> None:
    disk.write("one", 4, b"data")
    assert disk.names() == ["one"]
    assert disk.size("one") == 8
    assert disk.read("one", 0, 100) == b"\0\0\0\0data"
    assert disk.read("one", 6, 1) == b"t"
    assert disk.read("one", 8, 5) == b""


def test_disk_allocate_makes_zeros_and_replaces(disk: Disk) -> None:
    disk.write("one", 0, b"data" * 3000)
    disk.allocate("one", 5000)
    assert disk.read("one", 0, 9999) == bytes(5000)
    disk.allocate("one", 0)
    assert disk.size("one") == 0


def test_disk_rename_replaces_and_keeps_content(disk: Disk) -> None:
    disk.write("one", 0, b"first")
    disk.write("two", 0, b"second")
    assert disk.read("two", 0, 9) == b"second"
    disk.rename("one", "two")
    assert disk.names() == ["two"]
    assert disk.read("two", 0, 9) == b"first"
    disk.write("one", 0, b"third")
    assert disk.read("two", 0, 9) == b"first"


def test_disk_executes_every_operation_type(disk: Disk) -> None:
    execute_all(
        disk,
        [
            Allocate("a", 10),
            WriteAt("a", 2, b"xy"),
            Sync("a"),
            Rename("a", "b"),
            WriteAt("c", 0, b"c"),
            Remove("c"),
            SyncFolder(),
        ],
    )
    assert disk.names() == ["b"]
    assert disk.read("b", 0, 10) == b"\0\0xy\0\0\0\0\0\0"


@pytest.mark.parametrize(
    "call",
    [
        lambda disk: disk.size("none"),
        lambda disk: disk.read("none", 0, 1),
        lambda disk: disk.sync("none"),
        lambda disk: disk.drop_cache("none"),
        lambda disk: disk.rename("none", "other"),
        lambda disk: disk.remove("none"),
    ],
)
def test_disk_missing_file_raises(disk: Disk, call: Callable[[Disk], None]) -> None:
    with pytest.raises(FileNotFoundError):
        call(disk)
    assert disk.names() == []


def test_disk_free_bytes_is_positive(disk: Disk) -> None:
    assert disk.free_bytes() > 0


def test_file_disk_short_writes_are_continued(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = FileDisk(tmp_path)
    write = os.pwrite
    monkeypatch.setattr(os, "pwrite", lambda fd, data, at: write(fd, data[:3], at))
    disk.write("one", 0, b"0123456789")
    assert disk.read("one", 0, 99) == b"0123456789"
    disk.close()


def test_file_disk_full_while_allocating_leaves_no_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = FileDisk(tmp_path)
    write = os.pwrite

    def full(descriptor: int, data: memoryview, position: int) -> int:
        if position >= 2**20:
            raise OSError(errno.ENOSPC, "full")
        return write(descriptor, data, position)

    monkeypatch.setattr(os, "pwrite", full)
    with pytest.raises(OSError, match="full") as caught:
        disk.allocate("one", 3 * 2**20)
    assert caught.value.filename == str(tmp_path / "one")
    assert disk.names() == []
    disk.close()


def test_file_disk_syncs_each_allocated_chunk_before_the_next(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Otherwise a commit of another file would wait until the whole file is on disk."""
    disk, write, sync = FileDisk(tmp_path), os.pwrite, os.fdatasync
    unsynced = peak = 0

    def counted_write(descriptor: int, data: memoryview, position: int) -> int:
        nonlocal unsynced, peak
        written = write(descriptor, data, position)
        unsynced += written
        peak = max(peak, unsynced)
        return written

    def counted_sync(descriptor: int) -> None:
        nonlocal unsynced
        sync(descriptor)
        unsynced = 0

    monkeypatch.setattr(os, "pwrite", counted_write)
    monkeypatch.setattr(os, "fdatasync", counted_sync)
    disk.allocate("one", 5 * 2**20 + 1)
    assert (disk.size("one"), peak, unsynced) == (5 * 2**20 + 1, 2**20, 0)
    disk.close()


def test_file_disk_open_files_are_bounded(tmp_path: Path) -> None:
    disk = FileDisk(tmp_path)
    before = len(os.listdir("/proc/self/fd"))
    for number in range(400):
        disk.write(f"file-{number}", 0, b"x")
    assert len(os.listdir("/proc/self/fd")) - before < 300
    assert disk.read("file-0", 0, 1) == b"x"
    disk.close()
    assert len(os.listdir("/proc/self/fd")) < before


def test_file_disk_drop_cache_reopens_the_file_by_name(tmp_path: Path) -> None:
    disk = FileDisk(tmp_path)
    disk.write("one", 0, b"old")
    (tmp_path / "one").unlink()
    assert disk.read("one", 0, 9) == b"old", "still open"
    with pytest.raises(FileNotFoundError):
        disk.drop_cache("one")
    with pytest.raises(FileNotFoundError):
        disk.read("one", 0, 9)
    (tmp_path / "one").write_bytes(b"new")
    disk.drop_cache("one")
    assert disk.read("one", 0, 9) == b"new"
    disk.close()


def test_journal_on_a_real_folder_is_recovered(tmp_path: Path) -> None:
    disk = FileDisk(tmp_path)
    journal = create(disk, IDENTITY, SETTINGS, list)
    for offset in range(8):
        journal.append(data_record(offset))
    execute_all(disk, journal.cut())
    journal.committed()
    disk.close()
    disk = FileDisk(tmp_path)
    offsets: list[int] = []

    def replay(location: Location, header: RecordHeader, body: bytes) -> None:
        offsets.append(header.offset)

    recovered = recover(disk, IDENTITY, SETTINGS, replay=replay, opening=list)
    assert offsets == list(range(8))
    assert not recovered.doubt
    disk.close()


def test_reserved_space_reads_as_zeros_and_is_not_sparse(tmp_path: Path) -> None:
    disk = FileDisk(tmp_path)
    disk.allocate("spare", 1 << 20, written=False)
    assert disk.read("spare", 0, 2 << 20) == bytes(1 << 20)
    assert (tmp_path / "spare").stat().st_blocks * 512 >= 1 << 20
    disk.write("spare", 5000, b"entry")
    assert disk.read("spare", 4999, 7) == b"\0entry\0"
    disk.close()


def test_space_is_written_where_it_cannot_be_reserved(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: int) -> None:
        raise OSError(errno.EOPNOTSUPP, "not supported")

    monkeypatch.setattr(os, "posix_fallocate", refuse)
    disk = FileDisk(tmp_path)
    disk.allocate("spare", 5000, written=False)
    assert disk.read("spare", 0, 9000) == bytes(5000)
    disk.close()


def test_file_disk_evicts_cached_files_when_out_of_descriptors(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk, names = FileDisk(tmp_path), [f"file-{number}" for number in range(3)]
    for name in names:
        disk.write(name, 0, name.encode())
    open_, close, free = os.open, os.close, 0

    def scarce_open(*arguments: Any, **options: Any) -> int:
        nonlocal free
        if not free:
            raise OSError(errno.EMFILE, "too many open files")
        free -= 1
        return open_(*arguments, **options)

    def counted_close(descriptor: int) -> None:
        nonlocal free
        free += 1
        close(descriptor)

    monkeypatch.setattr(os, "open", scarce_open)
    monkeypatch.setattr(os, "close", counted_close)
    disk.allocate("spare", 10)
    disk.write("more", 0, b"more")
    for name in names:
        assert disk.read(name, 0, 99) == name.encode()
    monkeypatch.setattr(os, "open", _refuse)
    with pytest.raises(OSError, match="too many"):
        disk.allocate("other", 10)
    monkeypatch.undo()
    disk.close()


def _refuse(*_: object, **__: object) -> int:
    raise OSError(errno.EMFILE, "too many open files")


def test_file_disk_keeps_no_more_open_than_a_low_limit_allows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda _: (28, 28))
    disk = FileDisk(tmp_path)
    before = len(os.listdir("/proc/self/fd"))
    for number in range(30):
        disk.write(f"file-{number}", 0, b"x")
    assert len(os.listdir("/proc/self/fd")) - before == 28 // 4
    disk.close()


@pytest.fixture
def served(tmp_path: Path) -> Iterator[tuple[FileDisk, Path]]:
    """A folder with an identity file and a journal file that is being written."""
    (folder := tmp_path / "data").mkdir()
    (folder / "identity").touch()
    disk = FileDisk(folder)
    disk.write("journal", 0, b"entry")
    yield disk, folder
    disk.close()


REMOVALS: dict[str, Callable[[Path], object]] = {
    "folder removed": shutil.rmtree,
    "folder moved": lambda folder: folder.rename(folder.with_name("old")),
    "folder replaced by a copy": lambda folder: shutil.copytree(
        folder.rename(folder.with_name("old")), folder
    ),
    "identity removed": lambda folder: (folder / "identity").unlink(),
    "journal removed": lambda folder: (folder / "journal").unlink(),
    "journal replaced": lambda folder: shutil.copy(
        (folder / "journal").rename(folder / "old"), folder / "journal"
    ),
}


@pytest.mark.rule("disk-is-checked")
@pytest.mark.parametrize("removal", REMOVALS)
def test_check_finds_what_writes_to_open_files_do_not(served, removal):
    disk, folder = served
    disk.check_folder("identity")
    REMOVALS[removal](folder)
    disk.write("journal", 5, b"more")
    with pytest.raises(FolderRemovedError):
        disk.check_folder("identity")


def test_check_accepts_own_changes_and_the_removal_of_files_that_can_be_restored(served):
    disk, folder = served
    for name in ("pages.tmp", "identity.tmp", "removed", "replaced"):
        disk.write(name, 0, b"x")
    (folder / "copy").touch()
    disk.read("copy", 0, 1)
    disk.rename("identity.tmp", "identity")
    disk.rename("journal", "replaced")
    disk.remove("removed")
    (folder / "pages.tmp").unlink()
    (folder / "copy").unlink()
    disk.check_folder("identity")
    assert disk.names() == ["identity", "replaced"]


def test_check_covers_the_written_file_and_not_those_that_are_opened_for_scans(served):
    disk, folder = served
    for number in range(10):
        (folder / f"old-{number}").touch()
        os.close(disk.descriptor(f"old-{number}"))
    (folder / "old-9").unlink()
    disk.check_folder("identity")
    (folder / "journal").unlink()
    with pytest.raises(FolderRemovedError):
        disk.check_folder("identity")


def test_check_accepts_a_file_system_without_permanent_inode_numbers(served, monkeypatch):
    """FUSE, SMB and overlays may number a file again whenever the kernel loads its inode."""
    disk, _ = served

    def renumbered(stat):
        def call(*arguments, **options):
            mode, inode, *rest = stat(*arguments, **options)
            return os.stat_result((mode, inode + 1, *rest))

        return call

    disk.drop_cache("journal")
    monkeypatch.setattr(os, "stat", renumbered(os.stat))
    monkeypatch.setattr(os, "fstat", renumbered(os.fstat))
    disk.check_folder("identity")
