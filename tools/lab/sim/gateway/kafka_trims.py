"""Trims and retention beside Kafka gateways in `corfu simulate`, and what must survive them.

Committed offsets, partition offsets and transactions are checked by their own clients. This module
adds the faults, and checks topic configs and deleted topics.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from functools import partial

from corfu.client.directory.trim_holds import release_trim_limit
from corfu.client.log_client import LogClient
from corfu.errors import UnavailableError, UsageError
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka.handlers.config_defs import ConfigOperation, ConfigResourceType
from corfu.gateway.kafka.state.errors import Code
from corfu.tools.lab.history.operations import Trim
from corfu.tools.lab.sim.archive.admin import end_log_retention
from corfu.tools.lab.sim.checks.invariants import RuleBroken
from corfu.tools.lab.sim.fault.base import FaultFunction
from corfu.tools.lab.sim.world import World
from corfu.tools.lab.workload.recorder import Recorder

from .kafka_clients import Client, RetriableError, retry

CONFIGURED, DELETED = "configured", "deleted"

_CONFIG = "min.compaction.lag.ms"
"""A config without effect, in which a client counts its changes."""

_TIMEOUT_S = 2.0

Outage = Callable[[random.Random], AbstractAsyncContextManager[None]]
"""Returns a context in which no gateway runs."""


class TrimFaults:
    """Faults that trim the log as far as the sequencer allows, mostly while no gateway runs."""

    def __init__(self, world: World, recorder: Recorder, outage: Outage) -> None:
        self._world = world
        self._recorder = recorder
        self._outage = outage
        self._retention_since: float | None = None
        self._count = 0

    def kinds(self) -> dict[str, FaultFunction]:
        """Return the fault functions by name."""
        steps = (
            self.trim_to_tail,
            self.short_retention,
            self.gateway_state_trimmed,
            self.gateways_released,
            self.gateways_absent,
        )
        return {step.__name__: step for step in steps}

    async def trim_to_tail(self, rng: random.Random) -> None:
        """Trim everything."""
        await self._as_admin(self._mostly_outage(rng), self._trim)

    async def short_retention(self, rng: random.Random) -> None:
        """Set a retention that keeps almost nothing, and turn it off again."""
        limits = rng.choice(((1, 0), (0, 1), (0, 2000)))

        async def retain(log: LogClient) -> None:
            if self._retention_since is None:
                self._retention_since = self._recorder.now()
            # The leader enforces a retention at once when it is set, and otherwise once a minute.
            for _ in range(rng.randint(2, 4)):
                await log.directory.set_retention(*limits, log.endpoint.now() + _TIMEOUT_S)
                await asyncio.sleep(0.6)
            await log.directory.set_retention(0, 0, log.endpoint.now() + _TIMEOUT_S)

        await self._as_admin(self._mostly_outage(rng), retain)

    async def gateway_state_trimmed(self, rng: random.Random) -> None:
        """Release the trim limit and trim everything, so that the gateways must rebuild."""

        async def release_and_trim(log: LogClient) -> None:
            await release_trim_limit(log, log.endpoint.now() + _TIMEOUT_S)
            await self._trim(log)

        await self._as_admin(self._outage(rng), release_and_trim)

    async def gateways_released(self, rng: random.Random) -> None:
        """Release the trim limit, so that the archive goes on and evicts the gateways' state."""

        async def release_and_wait(log: LogClient) -> None:
            await release_trim_limit(log, log.endpoint.now() + _TIMEOUT_S)
            await asyncio.sleep(rng.uniform(0, 2))

        await self._as_admin(self._outage(rng), release_and_wait)

    async def gateways_absent(self, rng: random.Random) -> None:
        """Keep all gateways down until about when the archivers write their checkpoints."""
        async with self._outage(rng):
            await asyncio.sleep(rng.uniform(3, 7))

    async def finish(self) -> None:
        """After healing, turn retention off, and record how far it may have trimmed."""
        if self._retention_since is None:
            return
        async with await self._world.client()[0].open() as log:
            settle_s = self._world.options.settle_s
            await end_log_retention(log, log.endpoint.now() + settle_s)
            mark = await log.tail(timeout=settle_s)
        self._recorder.save(Trim(self._retention_since, None, "retention", mark, None))

    def _mostly_outage(self, rng: random.Random) -> AbstractAsyncContextManager[None]:
        return self._outage(rng) if rng.random() < 0.7 else nullcontext()

    async def _as_admin(
        self,
        during: AbstractAsyncContextManager[None],
        work: Callable[[LogClient], Awaitable[None]],
    ) -> None:
        log, driver, process = self._world.client()
        try:
            # Other faults may make the cluster unavailable, revoke the key or change the retention.
            with suppress(UnavailableError, UsageError):
                async with await log.open(), during:
                    await work(log)
        finally:
            driver.stop()
            process.kill()

    async def _trim(self, log: LogClient) -> None:
        mark = await log.tail(timeout=_TIMEOUT_S)
        self._count += 1
        name, invoked = f"trim{self._count}", self._recorder.now()
        reached = completed = None
        try:
            reached = await log.trim(mark, force=True, timeout=_TIMEOUT_S)
            completed = self._recorder.now()
        finally:
            self._recorder.save(Trim(invoked, completed, name, mark, reached))


class TopicChanges:
    """Changes a topic's config and deletes a topic, and checks that neither change is undone."""

    def __init__(self) -> None:
        self._acknowledged = 0
        self._is_deleted = False
        self._violation: str | None = None

    async def run(self, client: Client) -> None:
        """Create both topics, delete one, and then count in the other's config."""
        # A creation without a response may take effect later, so that topic is not checked.
        with suppress(RetriableError):
            await client.create(DELETED)
            delete = m.DeleteTopicsRequest([m.DeleteTopicsRequest.Topic(DELETED)], 10_000)
            await client.ask(None, [delete], lambda r: r.responses[0])
            self._is_deleted = True
        await retry(partial(client.create, CONFIGURED, Code.TOPIC_ALREADY_EXISTS))
        kind = m.IncrementalAlterConfigsRequest
        while not client.ends:
            change = kind.Config(_CONFIG, ConfigOperation.SET, str(self._acknowledged + 1))
            request = kind([kind.Resource(ConfigResourceType.TOPIC, CONFIGURED, [change])])
            try:
                await client.ask(None, [request], lambda r: r.responses[0], wait_s=5)
            except RetriableError:
                # The request may still overwrite a later one, so make no further change.
                return
            self._acknowledged += 1
            await asyncio.sleep(client.rng.uniform(0, 1))

    async def finish(self, client: Client) -> None:
        """After healing, read the config and look for the deleted topic."""
        configured, deleted = [
            await retry(partial(_describe, client, name)) for name in (CONFIGURED, DELETED)
        ]
        if configured is None or configured < self._acknowledged:
            self._violation = f"config: {self._acknowledged} was set, but {configured} is read"
        elif self._is_deleted and deleted is not None:
            self._violation = "deleted: a deleted topic exists again"

    def check(self) -> None:
        """Raise RuleBroken if a change was undone."""
        if self._violation is not None:
            raise RuleBroken(self._violation)


async def _describe(client: Client, topic: str) -> int | None:
    """Return the counting config of a topic; None if the topic does not exist."""
    kind = m.DescribeConfigsRequest
    request = kind([kind.Resource(ConfigResourceType.TOPIC, topic, [_CONFIG])])
    (result,) = await client.ask(
        None, [request], lambda r: r.results[0], allowed=[Code.UNKNOWN_TOPIC_OR_PARTITION], wait_s=5
    )
    return None if result.error_code else int(result.configs[0].value)
