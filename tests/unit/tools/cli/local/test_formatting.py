"""Data folders that the tools format."""

from __future__ import annotations

from pathlib import Path

from corfu.runtime.disk import FileDisk
from corfu.storage_units.storage.identity import UnitIdentity, read_identity
from corfu.tools.cli.local.formatting import format_folders, reformat_unit
from corfu.types import Address, SyncMode


def _identity(folder: Path) -> UnitIdentity:
    disk = FileDisk(folder)
    try:
        return read_identity(disk)
    finally:
        disk.close()


def test_reformat_unit_keeps_only_the_unit_id_and_cluster(tmp_path: Path) -> None:
    host = "127.0.0.1"
    format_folders(
        tmp_path,
        sequencers={1: Address(host, 9001)},
        units={1: Address(host, 9101)},
        chains=[[1]],
        sync=SyncMode.OS,
        journal_mb=4,
    )
    folder = tmp_path / "storage-1"
    (folder / "left-behind").write_text("of the old disk")
    before = _identity(folder)
    reformat_unit(folder, 4)
    after = _identity(folder)
    assert (after.cluster, after.unit, after.sync) == (before.cluster, before.unit, SyncMode.OS)
    assert after.incarnation != before.incarnation
    assert after.earlier == ()
    assert not (folder / "left-behind").exists()
    assert {path.stat().st_size for path in folder.glob("spare-*")} == {4 << 20}
    assert {path.name for path in tmp_path.iterdir()} == {"sequencer-1", "storage-1"}
