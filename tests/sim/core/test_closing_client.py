"""Closing a client whose appends cannot finish."""

import asyncio

import pytest

from corfu.client.settings import ClientSettings
from corfu.errors import AppendError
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
