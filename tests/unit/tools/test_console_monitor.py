"""The console's cache of the cluster's state."""

import asyncio
import itertools
from types import SimpleNamespace
from unittest.mock import AsyncMock

from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.console import monitor
from tests.unit.tools.cli.cluster.snapshots import snapshot_at


async def test_requests_that_wait_during_an_outage_share_one_poll(monkeypatch):
    polls = []

    async def poll(_poller):
        polls.append(None)
        await asyncio.sleep(0)
        raise CommandError("no replica answers", Status.UNAVAILABLE)

    monkeypatch.setattr(monitor.ClusterPoller, "poll", poll)
    monkeypatch.setattr(monitor, "time", SimpleNamespace(monotonic=itertools.count().__next__))
    cache = monitor.ClusterMonitor("127.0.0.1:9700")
    for rounds in (1, 2):
        states = await asyncio.gather(*(cache.state() for _ in range(10)))
        assert states == 10 * [{"error": "no replica answers"}]
        assert len(polls) == rounds


async def test_leader_that_fails_during_a_poll_gets_no_further_request(monkeypatch):
    outage = CommandError("no replica answers", Status.UNAVAILABLE)
    poll = AsyncMock(side_effect=[snapshot_at(0, None, {}), outage])
    monkeypatch.setattr(monitor.ClusterPoller, "poll", poll)
    assert await monitor.ClusterMonitor("127.0.0.1:9700").state() == {"error": str(outage)}
