"""The benchmarks explain a `nats-server` that is missing, too old or broken."""

from __future__ import annotations

import asyncio
import sys
from contextlib import AsyncExitStack

import pytest

from corfu.tools.cli.common.failure import CommandError
from corfu.tools.lab.bench import trials
from corfu.tools.lab.bench.comparison_command import unavailable
from corfu.tools.lab.bench.peers.base import PeerError, Setup
from corfu.types import SyncMode
from tests.integration.running import DEADLINE_S

pytestmark = [pytest.mark.more, pytest.mark.processes]


@pytest.fixture
def program(tmp_path, monkeypatch):
    """The only path at which the benchmarks look for the server."""
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(sys, "executable", str(tmp_path / "python"))
    return tmp_path / "nats-server"


def test_missing_server_is_reported_with_ways_to_install_it(program):
    with pytest.raises(CommandError, match=r"no nats-server in PATH.*conda-forge.*go install"):
        unavailable(["nats"], is_required=True)


@pytest.mark.parametrize(
    ("script", "message"),
    [
        ("echo nats-server: v2.9.10", r"needs nats-server 2\.10 or newer, but .* is 2\.9\.10"),
        ("echo hello", "printed 'hello': expected a version"),
        ("exit 1", "cannot run"),
        ('[ "$1" = --version ] && echo v2.10.0 || { echo bad setting; exit 1; }', "bad setting"),
    ],
    ids=["old", "no-version", "fails", "exits-at-start"],
)
async def test_unusable_server_is_reported(program, tmp_path, script, message):
    program.write_text(f"#!/bin/sh\n{script}\n")
    program.chmod(0o755)
    with pytest.raises(PeerError, match=message):
        async with asyncio.timeout(DEADLINE_S), AsyncExitStack() as stack:
            await trials.Testbed.start("nats", Setup(sync=SyncMode.ALWAYS), None, tmp_path, stack)
