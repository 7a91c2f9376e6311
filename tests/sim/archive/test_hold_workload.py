"""The simulator's consumer of a held stream fails for deleted records only if they were held."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from corfu.errors import TrimmedError
from corfu.groups.group_readers import GroupReaders
from corfu.tools.lab.sim.archive.holds import HoldWorkload
from tests.sim.archive.cluster import archive_test


@pytest.mark.parametrize("deletes_held", [False, True])
@archive_test()
async def test_deletion_after_the_group_has_joined_fails_only_for_held_records(
    scenario, monkeypatch, deletes_held
):
    log = await scenario.archive_on()
    workload = HoldWorkload(scenario, SimpleNamespace(is_archive_on=False, has_losses=False), None)
    held = workload._mirrored
    stream = log.stream(held.name)
    await stream.append(b"released")
    held.records = {await stream.append(data): data for data in (b"first", b"second")}
    feed, deleted = GroupReaders._feed, []

    async def delete_and_feed(*arguments):
        await stream.trim((max(held.records) if deletes_held else min(held.records)).offset)
        await scenario.run_archive(log)
        deleted.append(True)
        await feed(*arguments)

    monkeypatch.setattr(GroupReaders, "_feed", delete_and_feed)
    with pytest.raises(TrimmedError) if deletes_held else nullcontext():
        await workload.end_work()
    assert deleted
