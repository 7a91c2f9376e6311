"""Load as a fault: many readers that catch up at once."""

from __future__ import annotations

import asyncio
import contextlib
import random

from corfu.client.log_client import LogClient
from corfu.errors import AccessError, LostError, TrimmedError, UnavailableError
from corfu.keys import Role
from corfu.tools.lab.sim.checks.invariants import RuleBroken
from corfu.tools.lab.sim.world import World
from corfu.types import Position

from .base import Faults

_READERS = (12, 40)
"""Range of the number of readers in a storm."""


class LoadFaults(Faults):
    """Faults that only add load."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._records: dict[Position, bytes] = {}

    async def reader_storm(self, rng: random.Random) -> None:
        """Let many new clients scan the whole log at once."""
        clients = [self._world.client(role=Role.READER) for _ in range(rng.randint(*_READERS))]
        try:
            await asyncio.gather(*(self._scan(log) for log, _, _ in clients))
        finally:
            for _, driver, process in clients:
                driver.stop()
                process.kill()

    async def _scan(self, log: LogClient) -> None:
        # Other faults of the same run may end a scan.
        with contextlib.suppress(AccessError, LostError, TrimmedError, UnavailableError):
            async with await log.open():
                async for batch in log.scan_batches():
                    for record in batch:
                        if self._records.setdefault(record.position, record.data) != record.data:
                            text = f"readers of a storm disagree at {record.position}"
                            self._world.fail(RuleBroken(f"alarm: {text}"))
