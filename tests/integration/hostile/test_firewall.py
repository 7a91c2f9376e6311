"""Clients behind a stateful firewall, which admits only peers that they have contacted."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.integration.bad_cases.network import OwnNetwork
from tests.integration.running import corfu, local_cluster

pytestmark = [pytest.mark.processes, pytest.mark.more]


@pytest.mark.rule("greet-through-firewalls")
@pytest.mark.parametrize("fast_path", ["on", "off"])
async def test_append_through_a_stateful_firewall_is_acknowledged(
    tmp_path: Path, network: OwnNetwork, monkeypatch: pytest.MonkeyPatch, fast_path: str
) -> None:
    monkeypatch.setenv("CORFU_FAST_PATH", fast_path)
    async with local_cluster(tmp_path / "log", sequencers=1, chains=1, replicas=2) as cluster:
        shape = cluster.shape
        servers = (*shape.sequencer_addresses().values(), *shape.unit_addresses().values())
        wall = network.answers_only(server.port for server in servers)
        appended = corfu("append", "--timeout", "5", cluster=cluster.cluster, stdin=b"one\ntwo\n")
        assert appended.returncode == 0, appended.stderr.decode()
        assert wall.dropped == 0
        assert corfu("read", cluster=cluster.cluster).stdout == b"one\ntwo\n"
