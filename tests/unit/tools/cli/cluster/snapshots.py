"""Test helpers: cluster snapshots, and their display in `corfu top`."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from dataclasses import replace

from rich.console import Console

from corfu.health.checks import assess
from corfu.health.status import ClusterStatus, ServerSample
from corfu.messages import TailIs
from corfu.tools.cli.cluster.top import View, screen
from corfu.types import NO_INCARNATION, Address, Epoch, Offset, RequestId
from tests.unit.tools.statuses import ASKED, HEALTHY

HERE = Address("127.0.0.1", 9700)


def server(counts: Mapping[str, int] | None) -> ServerSample:
    return ServerSample("unit 1", HERE, counts, 0.002)


def snapshot_at(at: float, tail: int | None, counts: Mapping[str, int] | None) -> ClusterStatus:
    health = assess(ASKED, HEALTHY)
    tail_reply = None
    if tail is not None:
        request = RequestId(NO_INCARNATION, 1)
        tail_reply = TailIs(request, Epoch(4), Offset(tail), Offset(0), Offset(tail - 3), 1500, 0)
    return replace(health, at=at, tail=tail_reply, servers=(server(counts),))


def shown(before: ClusterStatus, after: ClusterStatus, *sections: str, error: str = "") -> str:
    console = Console(width=80)
    with console.capture() as captured:
        console.print(screen(deque([before, after]), View(set(sections)), error=error))
    return captured.get()
