"""The gateway level in `corfu simulate`: the upgrade, and the rule `level`.

A simulation has no gateway of an earlier release. The rule checks instead that such a gateway would
compute the same state until the upgrade, and would be stopped by it.
"""

from __future__ import annotations

import asyncio
import math
from contextlib import suppress

from corfu.client.directory.gateway_level import LARGE_LEVEL
from corfu.client.log_client import LogClient
from corfu.errors import AppendError, UnavailableError
from corfu.gateway.kafka.broker.upgrade import raise_level
from corfu.gateway.kafka.state.levels import LATEST_LEVEL
from corfu.gateway.kafka.state.model import GatewayState
from corfu.gateway.kafka.state.partitions import NativeExtent
from corfu.tools.lab.sim.clients.large import STREAMS
from corfu.tools.lab.sim.world import World
from corfu.types import StreamId

from .kafka_clients import Client


class LevelChecker:
    """Raises the gateway level during a simulation, and checks the state of each gateway."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._upgraded_below: float = math.inf
        """The tail of the log after the upgrade."""
        self._large_streams: tuple[StreamId, ...] = ()
        """The streams that get only large appends, most of them without a check of the level."""

    async def begin(self, log: LogClient) -> None:
        """Create the streams of the large writers, if there are any."""
        if self._world.options.large_writers:
            deadline = log.endpoint.now() + self._world.options.settle_s
            self._large_streams = await log.directory.stream_ids(STREAMS, deadline, create=True)

    async def upgrade(self, client: Client) -> None:
        """Raise the gateway level at a random time, and retry after errors."""
        world = self._world
        async with await world.client()[0].open() as log:
            await asyncio.sleep(client.rng.uniform(0, world.options.seconds / 2))
            while not client.ends:
                with suppress(AppendError, UnavailableError):
                    if await raise_level(log, int(world.loop.now * 1e6)) != LATEST_LEVEL:
                        world.count("gateway upgrade")
                    self._upgraded_below = await log.tail()
                    return

    def find_violation(self, state: GatewayState) -> str | None:
        """Check a gateway's state after it has applied an entry."""
        if state.level < LATEST_LEVEL and state.at > self._upgraded_below:
            return f"level: a gateway is still at level {state.level} after the upgrade"
        for stream in self._large_streams if state.level < LARGE_LEVEL else ():
            topic = state.topic_of(stream) or state.unnamed.get(stream)
            partitions = () if topic is None else topic.partitions
            if any(isinstance(e, NativeExtent) for each in partitions for e in each.levels[0]):
                return f"level: a large append was counted at level {state.level}"
        return None
