"""A unit with `--sync os` changes its identity at each start and stop, also on a full disk."""

import random

import pytest
from msgspec.structs import replace

from corfu.storage_units.storage.identity import UnitIdentity, read_identity, write_identity
from corfu.storage_units.storage.reserve_file import allocate_reserve
from corfu.tools.lab.sim.machine.disk import SimDisk
from corfu.types import SyncMode

RUNNING = UnitIdentity(bytes(8), 1, bytes(16), (), SyncMode.OS, "boot-1", clean=False)


def full_disk(identity):
    disk = SimDisk()
    write_identity(disk, identity)
    disk.capacity_bytes = disk.used_bytes
    return disk


def test_stops_and_starts_are_durable():
    disk = full_disk(RUNNING)
    for identity in (replace(RUNNING, clean=True), replace(RUNNING, boot_id="boot-2")):
        write_identity(disk, identity)
        disk.unsynced_kept_share = 0
        disk.power_cut(random.Random(1))
        assert read_identity(disk) == identity


def test_reserve_lets_the_identity_grow():
    disk, identity = SimDisk(1 << 20), RUNNING
    write_identity(disk, identity)
    allocate_reserve(disk)
    for number in range(100):
        disk.capacity_bytes = disk.used_bytes
        identity = identity.with_new_incarnation(number.to_bytes(16), 1 << 40)
        write_identity(disk, identity)
    assert read_identity(disk) == identity


@pytest.mark.parametrize(("old", "new"), [("a", "longer"), ("a" * 600, "b" * 600)], ids=len)
def test_change_that_could_be_torn_is_refused(old, new):
    disk = full_disk(replace(RUNNING, boot_id=old))
    with pytest.raises(OSError, match="no space"):
        write_identity(disk, replace(RUNNING, boot_id=new))
    assert read_identity(disk).boot_id == old
