"""Relayed appends on real servers, with a client that treats all servers as distant."""

from __future__ import annotations

from pathlib import Path

import pytest

import corfu
from corfu.client.log_client import LogClient
from corfu.client.settings import ClientSettings
from tests.integration.appending import contents
from tests.integration.running import local_cluster

pytestmark = [pytest.mark.processes, pytest.mark.more]

ALL_DISTANT = ClientSettings(spread_path_s=0.0)


async def test_relayed_entries_are_in_the_log_once(tmp_path: Path) -> None:
    async with local_cluster(tmp_path / "log", chains=2, replicas=3) as cluster:
        acknowledged = {}
        async with corfu.connect(cluster.cluster, settings=ALL_DISTANT) as log:
            for number in range(200):
                acknowledged[await log.append(b"%d" % number)] = b"%d" % number
            assert isinstance(log, LogClient)
            # The client has found that the leader can relay.
            assert log.internals.backend.appender._sender.round_trips.can_relay
        assert await contents(cluster) == acknowledged
