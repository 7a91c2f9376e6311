"""The space that moves of archive files and backups need."""

import shutil
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from corfu.admin.placement import with_retired
from corfu.archiver.stores.store import DiskFullError
from corfu.errors import UsageError
from corfu.messages import (
    ArchiveIs,
    ArchiveMember,
    ArchiveMembership,
    ArchivePlacement,
    ArchiverInfo,
)
from corfu.tools.cli.lifecycle.backup import writable_store
from corfu.types import Address

pytestmark = pytest.mark.rule("space-in-order")

GB = 10**9


def test_retirement_needs_room_for_the_larger_shares():
    members = [ArchiveMember(bytes([n]) * 16, n, Address("a", n + 1), "", "") for n in range(3)]
    infos = [ArchiverInfo(e.id, e.address, "", 1, 0, 20 * GB, 50 * GB, "") for e in members]
    membership = ArchiveMembership(ArchivePlacement(1, 2, tuple(members)))
    reply, leaving = ArchiveIs(None, 1, None, tuple(infos), 0, True, (membership,)), members[2]
    assert len(with_retired(reply, [leaving.address]).active) == 2
    reply = replace(reply, archivers=(replace(infos[0], free_bytes=7 * GB), *infos[1:]))
    with pytest.raises(UsageError, match=r"a:1 needs about 3\.8 GB more"):
        with_retired(reply, [leaving.address])
    assert len(with_retired(reply, [leaving.address], force=True).active) == 2


async def test_backup_leaves_room_on_a_disk_that_reports_its_size(tmp_path, monkeypatch):
    disk = SimpleNamespace(total=100 * GB, free=GB // 2)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: disk)
    with writable_store(str(tmp_path)) as store:
        with pytest.raises(DiskFullError, match="MB more free space"):
            await store.put("a", b"x")
        disk.total = disk.free = 0
        await store.put("a", b"x")
        assert await store.sizes("a") == {"a": 1}
