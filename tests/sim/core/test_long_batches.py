"""Calls whose records need many entries."""

import asyncio
from dataclasses import replace

import pytest
from msgspec import structs

from corfu.errors import AppendError, NotAppendedError, TooLargeError
from corfu.tools.lab.sim.machine.network import NetworkSettings
from tests.sim.archive.cluster import archive_test, read

pytestmark = pytest.mark.more

NETWORK = NetworkSettings(delay_s_min=0.001, delay_s_max=0.001)
cluster_test = archive_test(
    archivers=0, unit_journal_bytes=8 << 20, datagram_bytes_max=60_000, network=NETWORK
)
RECORDS = [letter * 600_000 for letter in (b"a", b"b", b"c")]


async def open_ordered(scenario, native_share=1, **settings):
    client = structs.replace(scenario.options.client, **settings)
    scenario.options = replace(scenario.options, native_share=native_share, client=client)
    log = await scenario.client(ordered=True)[0].open()
    await log.stream("s").create()
    return log


@pytest.mark.parametrize("native_share", [0, 1])
@cluster_test
async def test_later_ordered_call_follows_all_entries_of_a_batch(scenario, native_share):
    log = await open_ordered(scenario, native_share)
    batch = asyncio.create_task(log.stream("s").append_many(RECORDS))
    await asyncio.sleep(0)
    later = await log.stream("s").append(b"later")
    assert sorted([later, *await batch]) == [*await batch, later]
    assert [each.data for each in await read(log, "s")] == [*RECORDS, b"later"]


@pytest.mark.parametrize("native_share", [0, 1])
@pytest.mark.parametrize("wait_s", [0, 0.003, 0.007, 0.01])
@cluster_test
async def test_cancelled_ordered_batch_leaves_all_or_nothing(scenario, native_share, wait_s):
    log = await open_ordered(scenario, native_share)
    batch = asyncio.create_task(log.stream("s").append_many(RECORDS))
    await asyncio.sleep(wait_s)
    assert batch.cancel()
    await log.stream("s").append(b"later")
    assert [each.data for each in await read(log, "s")] in ([b"later"], [*RECORDS, b"later"])


@cluster_test
async def test_close_waits_for_a_backlog_that_was_never_drained(scenario):
    log = await open_ordered(scenario, queue_bytes_max=100_000)
    submitted = [log.submit(bytes(50_000)) for _ in range(60)]
    await log.close()
    assert len(set(await asyncio.gather(*submitted))) == 60


@cluster_test
async def test_close_with_a_timeout_does_not_wait_for_a_backlog(scenario):
    log = await open_ordered(scenario, queue_bytes_max=100_000)
    submitted = [log.submit(bytes(50_000)) for _ in range(60)]
    with pytest.raises(AppendError, match="not confirmed"):
        await log.close(timeout=0.005)
    *_, last = await asyncio.gather(*submitted, return_exceptions=True)
    assert isinstance(last, NotAppendedError)


@cluster_test
async def test_append_above_any_limit_raises_too_large_error(scenario):
    log = await scenario.log()
    with pytest.raises(TooLargeError):
        await log.append(bytes(2 << 20))
    with pytest.raises(TooLargeError):
        await log.stream("s").append(bytes(17 << 20))
    with pytest.raises(TooLargeError):
        await log.append_many([log.stream(name).record(bytes(900_000)) for name in "ab" * 10])
