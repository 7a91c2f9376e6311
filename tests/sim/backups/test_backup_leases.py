"""A backup completes although the archive is rewritten faster than it is copied."""

import asyncio

import pytest

from corfu.archiver.copies.leases import LEASE_S, FileLeases
from corfu.messages import LeaseArchiveFiles
from corfu.types import RequestId
from tests.sim.archive_store import bucket_test


@pytest.mark.more
@pytest.mark.parametrize("is_killed", [False, True])
@bucket_test(archivers=2, archiver={"merge_files": 50})
async def test_replaced_files_are_kept_only_while_a_backup_copies_them(scenario, is_killed):
    log, put, copied = await scenario.bucket_on(), scenario.store.put, []

    async def replace_all_files():
        await log.stream("s").trim(await log.tail())
        for _ in range(3):
            await scenario.archived(log, "s", b"record")

    async def slow_put(name, data):
        if name.endswith(".data"):
            copied.append(name)
            await replace_all_files()
            await asyncio.sleep(LEASE_S + 1)
            # The leased files, if any, and the current ones.
            assert len(scenario.bucket.with_bytes(b"record")) == (3 if len(copied) == 1 else 6)
            if is_killed and len(copied) == 3:
                backup.cancel()
        await put(name, data)

    await log.stream("s").append(b"first")
    await replace_all_files()
    scenario.store.put = slow_put
    await asyncio.wait([backup := asyncio.ensure_future(scenario.back_up())])
    assert backup.cancelled() if is_killed else backup.result().manifest
    await asyncio.sleep(2 + is_killed * LEASE_S)
    assert len(scenario.bucket.with_bytes(b"record")) == 3


@pytest.mark.parametrize(("is_disk_full", "number"), [(False, 5), (True, 0)])
def test_latest_request_of_each_client_applies_unless_the_disk_is_full(is_disk_full, number):
    leases = FileLeases(lambda: 0.0, lambda: is_disk_full)
    for client, sequence, wanted in [(b"a", 2, 5), (b"a", 1, None), (b"b", 1, 9), (b"b", 2, 0)]:
        leases.renew(LeaseArchiveFiles(RequestId(client, sequence), 0, wanted))
    assert leases.highest_number() == number
