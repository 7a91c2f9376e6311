"""Closing a client whose appends cannot finish."""

import asyncio

import pytest

from corfu.client.settings import ClientSettings
from corfu.errors import AppendError, UnavailableError, UsageError
from tests.sim.archive.cluster import archive_test


@pytest.mark.parametrize("timeout_s", [0.001, 1.0])
@archive_test(archivers=0, native_share=1, client=ClientSettings(queue_bytes_max=1500))
async def test_drain_ends_when_the_log_is_closed(scenario, timeout_s):
    log = await scenario.log()
    await log.append(b"")
    scenario.network.isolate(scenario.client_addresses[-1])
    submitted = log.submit(bytes(2000))
    draining = asyncio.create_task(log.drain())
    await asyncio.sleep(0.001)
    assert not draining.done()
    with pytest.raises(AppendError, match="1 submitted record is not confirmed"):
        await log.close(timeout=timeout_s)
    with pytest.raises(AppendError, match="closed"):
        await submitted
    await asyncio.wait_for(draining, 1)


@archive_test(archivers=0)
async def test_trim_that_close_interrupts_reports_an_unknown_outcome(scenario):
    other, log = await scenario.log(), await scenario.log()
    await log.append(b"")
    tail = await log.tail()
    trimming = asyncio.create_task(log.trim(tail))
    # The leader answers a trim once every unit has it.
    scenario.network.isolate(log.connection.layout.units[0].address)
    await asyncio.sleep(0.2)
    await log.close()
    with pytest.raises(UnavailableError, match="closed") as raised:
        await trimming
    assert raised.value.outcome == "unknown"
    scenario.network.heal()
    await asyncio.sleep(3)
    assert (await other.prefix(tail)).start == tail


@archive_test(archivers=0)
async def test_request_that_begins_after_close_is_refused(scenario):
    log = await scenario.log()
    await log.close()
    with pytest.raises(UsageError, match="closed"):
        await log.internals.backend.list_streams(log.internals.now() + 1)
