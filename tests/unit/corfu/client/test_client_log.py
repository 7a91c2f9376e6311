"""What a client writes to the program's log: failovers, silent servers, slow appends."""

from __future__ import annotations

import asyncio
import logging
import os
import socket
from pathlib import Path

import pytest

import corfu
from corfu.client.log_client import LogClient
from corfu.messages import GetToken, Message, Write
from corfu.types import Address
from tests.unit.corfu.client_world import DROP, REPLICAS, Drop, FakeCluster, make_layout, run

pytestmark = pytest.mark.usefixtures("each_way")


def test_log_names_a_new_epoch_a_silent_replica_and_a_slow_append(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def slow(to: Address, message: Message) -> Drop | None:
        if isinstance(message, GetToken) and to == REPLICAS[0]:
            return DROP
        # The units are busy at first.
        late = asyncio.get_running_loop().time() < began + 2.0
        return DROP if isinstance(message, Write) and late else None

    async def test(cluster: FakeCluster, log: LogClient) -> None:
        nonlocal began
        await log.append(b"quick")
        assert not caplog.records
        began = cluster.now()
        cluster.script = slow
        cluster.layout = make_layout(epoch=2, first_offset=cluster.tail)
        await log.append(b"slow", timeout=20)

    began = 0.0
    caplog.set_level(logging.INFO, "corfu.client")
    run(test)
    text = caplog.text
    assert "epoch 2: replica 0 leads, chains [[1, 2], [3, 4]]" in text
    assert f"replica {REPLICAS[0]} does not answer" in text
    assert [r.levelname for r in caplog.records if "an append took" in r.message] == ["WARNING"]


def test_client_is_silent_unless_logging_is_configured() -> None:
    handlers = logging.getLogger("corfu.client").handlers
    assert any(isinstance(each, logging.NullHandler) for each in handlers)


@pytest.mark.more
def test_opened_log_logs_its_client_id(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "corfu.client")
    with corfu.sync.local(tmp_path) as log:
        who = f"client {log.client_id} on host {socket.gethostname()}, process {os.getpid()}"
        assert caplog.messages == [f"{who}: opened the log in {tmp_path}"]
