"""The admin of a simulated archive, who turns it on, changes policies and deletes records."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TypeVarTuple

from msgspec.structs import replace

from corfu.api.policy_arguments import checked_policy
from corfu.client.log_client import LogClient
from corfu.errors import UnavailableError, UsageError
from corfu.messages import DEFAULT_ARCHIVE, ArchiveConfig, Retention, SetRetention, StreamPolicy
from corfu.messages.gateways import CACHE_LEASE_S
from corfu.tools.lab.sim.checks.invariants import RuleBroken
from corfu.tools.lab.sim.fault.client_processes import open_log
from corfu.tools.lab.sim.machine.object_store import STORE_URL
from corfu.tools.lab.sim.machine.randomness import generator
from corfu.tools.lab.sim.world import World
from corfu.types import StreamId

from .audit import ArchiveAuditor
from .clients import KEYS, STREAMS
from .model import ArchiveModel
from .table import TrimmedTable

Ts = TypeVarTuple("Ts")

_TIMEOUT_S = 4.0
_TABLE_TRIM_SHARE = 0.4


class ArchiveAdmin:
    """Runs the commands in `Options.archive_steps`, which are named like its methods."""

    def __init__(self, world: World, model: ArchiveModel, auditor: ArchiveAuditor) -> None:
        self._world = world
        has_gateways = world.options.gateways or world.options.pulsar_gateways
        self._deletion_s = _TIMEOUT_S + (CACHE_LEASE_S if has_gateways else 0)
        self._model = model
        self._auditor = auditor
        self._rng = generator("archive-admin", world.seed)
        self._requested: defaultdict[StreamId, int] = defaultdict(int)
        """The highest offset below which each stream was to be deleted."""
        self._deleting: tuple[StreamId, LogClient] | None = None
        self._trimmed = 0
        """The highest offset below which the log was to be trimmed without force."""
        self._kept: set[str] = set()
        """The streams that may have a policy which holds their records."""
        self.table = TrimmedTable(world, model)
        self.ends = False
        auditor.permits.append(self._has_requested)

    def _has_requested(self, stream: StreamId, start: int) -> bool:
        if self._deleting is not None and self._deleting[0] == stream:
            self._note_deletion()
        return start <= max(self._requested[stream], self._trimmed)

    def _note_deletion(self) -> None:
        """Allow the deletion in progress up to the tail that its client has learned."""
        assert self._deleting is not None
        stream, log = self._deleting
        self._requested[stream] = max(self._requested[stream], log.internals.backend.known.tail)

    async def configure_idle(self, log: LogClient) -> None:
        """Give the idle archive the run's settings."""
        options = self._world.options
        store = STORE_URL if options.object_store else ""
        config = replace(DEFAULT_ARCHIVE, store=store, hot_s=options.hot_s, hot_bytes=0)
        deadline = log.endpoint.now() + options.settle_s
        while await log.archive.idle_status(deadline) is None:
            if log.endpoint.now() + _TIMEOUT_S > deadline:
                raise RuleBroken("deletion: the new cluster has no idle archive")
            await asyncio.sleep(0.1)
        await log.archive.configure(config, deadline)

    async def _activate(self, log: LogClient) -> None:
        """Run commands until one has activated the archive. With `archive_late`, turn it on."""
        options = self._world.options
        steps = [*options.archive_steps, "request_run"]
        while not self._auditor.is_on:
            with suppress(UnavailableError, UsageError):
                deadline = log.endpoint.now() + _TIMEOUT_S
                if not options.archive_late:
                    await getattr(self, self._rng.choice(steps))(log)
                elif idle := await log.archive.idle_status(deadline):
                    await log.archive.configure(replace(idle.config, revision=1), deadline)
            await asyncio.sleep(0.1)
        self._world.count("idle archive activated")

    async def turn_on(self, log: LogClient) -> None:
        """Turn the archive on, and retry until it is."""
        options = self._world.options
        store = STORE_URL if options.object_store else ""
        config = ArchiveConfig(1, store, options.hot_s, 0, options.archivers)
        while True:
            # The leader refuses while a unit is down.
            with suppress(UnavailableError, UsageError):
                await log.archive.configure(config, log.endpoint.now() + _TIMEOUT_S)
                self._world.note("admin", "has turned the archive on")
                return
            await asyncio.sleep(0.3)

    async def run(self) -> None:
        """Turn the archive on if that is due, and run commands until `ends` is set."""
        options, rng = self._world.options, self._rng
        async with await open_log(self._world) as log:
            if options.idle_archive:
                await asyncio.sleep(rng.uniform(0, options.seconds / 3))
                await self._activate(log)
            elif options.archive_late:
                await asyncio.sleep(rng.uniform(0, options.seconds / 2))
                await self.turn_on(log)
            while options.archive_steps and not self.ends:
                step = rng.choice(options.archive_steps)
                if options.archive_table and rng.random() < _TABLE_TRIM_SHARE:
                    step = "trim_log"
                self._world.note("admin", step)
                # A request that has timed out may still take effect, and overtake the next one.
                with suppress(UnavailableError, UsageError):
                    await getattr(self, step)(log)
                    self._world.count(f"admin {step}")
                await asyncio.sleep(rng.expovariate(1 / options.archive_step_gap_s))

    async def limit_time(self, log: LogClient) -> None:
        """Give a stream a retention time."""
        await self._retain(log, time=self._rng.choice((1, 1, 2, 3)))

    async def limit_size(self, log: LogClient) -> None:
        """Give a stream a retention size."""
        await self._retain(log, size=self._rng.choice((1, 1500, 5000)))

    async def compact(self, log: LogClient) -> None:
        """Compact a stream, sometimes with a retention time."""
        time, tombstones = self._rng.choice((None, None, 3)), self._rng.choice((1, 1, 3, 1000))
        await self._retain(log, time=time, tombstones=tombstones)

    async def keep(self, log: LogClient) -> None:
        """Keep a stream forever, or remove its policy."""
        await self._retain(log, forever=self._rng.random() < 0.6)

    async def _retain(
        self,
        log: LogClient,
        *,
        time: int | None = None,
        size: int | None = None,
        tombstones: int | None = None,
        forever: bool = False,
    ) -> None:
        name, compact = self._rng.choice(STREAMS), tombstones is not None
        if forever or compact:
            self._kept.add(name)
        await log.stream(name).retain(
            time=time, size=size, forever=forever, compact=compact, tombstones=tombstones,
            timeout=_TIMEOUT_S,
        )  # fmt: skip
        self._expect(name, checked_policy(time, size, tombstones, forever=forever, compact=compact))
        if not (forever or compact):
            self._kept.discard(name)

    def _expect(self, name: str, policy: StreamPolicy) -> None:
        if (found := self._auditor.state_of(self._model.ids[name]).policy) != policy:
            raise RuleBroken(f"deletion: {name} was given {policy}, but has {found}")

    async def limit_log(self, log: LogClient) -> None:
        """Change or remove the log's retention."""
        limits = self._rng.choice(((0, 0), (1, 0), (2, 0), (0, 4000), (3, 10_000)))
        await log.directory.set_retention(*limits, log.endpoint.now() + _TIMEOUT_S)

    async def trim_stream(self, log: LogClient) -> None:
        """Delete a prefix of a stream."""
        name, offset = self._rng.choice(STREAMS), await self._any_offset(log)
        stream = self._model.ids[name]
        self._requested[stream] = max(self._requested[stream], offset)
        await log.stream(name).trim(offset, force=True, timeout=self._deletion_s)
        self._model.deletions.append((self._world.loop.now, name, offset))

    async def delete_stream(self, log: LogClient) -> None:
        """Delete the stream that no group reads. Its writers go on with the id that they know."""
        name, tail = STREAMS[-1], await log.tail(timeout=_TIMEOUT_S)
        self._deleting = self._model.ids[name], log
        try:
            await log.stream(name).delete(timeout=self._deletion_s)
        finally:
            self._note_deletion()
            self._deleting = None
        self._model.deletions.append((self._world.loop.now, name, tail))
        self._expect(name, StreamPolicy())
        if self._rng.random() < 0.5:
            await log.stream(name).create(timeout=_TIMEOUT_S)

    async def erase_key(self, log: LogClient) -> None:
        """Erase a key that the writers go on using, sometimes with a purge."""
        name, key = self._rng.choice(STREAMS), self._rng.choice([*filter(None, KEYS)])
        purge = self._rng.random() < 0.3
        until = await log.stream(name).erase_key(key, purge=purge, timeout=self._deletion_s)
        self._model.erasures.append((self._world.loop.now, name, key, until))

    async def trim_log(self, log: LogClient) -> None:
        """Delete a prefix of the whole log."""
        options = self._world.options
        if not (options.archive_table or options.holds):
            await log.trim(await self._any_offset(log), force=True, timeout=self._deletion_s)
            return
        if options.archive_table:
            await self.table.add_row(log, _TIMEOUT_S)
        offset = await self._any_offset(log)
        self._trimmed = max(self._trimmed, offset)
        await log.trim(offset, timeout=self._deletion_s)
        unheld = sorted(self._model.ids.keys() - self._kept)
        self._model.deletions += [(self._world.loop.now, name, offset) for name in unheld]
        await self.table.check(_TIMEOUT_S)

    async def request_run(self, log: LogClient) -> None:
        """Ask the worker to apply all policies now."""
        deadline = log.endpoint.now() + _TIMEOUT_S
        await log.archive.request_run(deadline, purges=self._rng.random() < 0.5)

    async def change_hot(self, log: LogClient) -> None:
        """Change how much the units keep."""
        deadline = log.endpoint.now() + _TIMEOUT_S
        old = (await log.archive.status(deadline)).config
        hot_s, hot_bytes = self._rng.choice(((0, 0), (1, 0), (1000, 3000), (1000, 0)))
        new = replace(old, revision=old.revision + 1, hot_s=hot_s, hot_bytes=hot_bytes)
        await log.archive.configure(new, deadline)

    async def _any_offset(self, log: LogClient) -> int:
        tail = await log.tail(timeout=_TIMEOUT_S)
        return int(tail * self._rng.choice((1, 0.5, self._rng.random())))

    async def stop_retention(self, log: LogClient) -> None:
        """Remove all limits of time and size, so that the final reads have a fixed result."""
        deadline = log.endpoint.now() + self._world.options.settle_s
        if "limit_log" in self._world.options.archive_steps:
            await end_log_retention(log, deadline)
        for name in STREAMS if self._world.options.archive_steps else ():
            policy = self._auditor.state_of(self._model.ids[name]).policy
            policy = replace(policy, inherits=False, time_s=0, size_bytes=0)
            await _repeat_if_overtaken(log.internals.backend.set_policy, name, policy, deadline)


async def end_log_retention(log: LogClient, deadline: float) -> None:
    """Turn retention off. This always uses a revision, so that no delayed request can undo it."""

    async def turn_off() -> None:
        revision = (await log.directory.retention(deadline)).retention.revision
        request = SetRetention(log.endpoint.new_request(), Retention(revision + 1, 0, 0))
        await log.directory.ask(request, deadline, "turn retention off")

    await _repeat_if_overtaken(turn_off)


async def _repeat_if_overtaken(call: Callable[[*Ts], Awaitable[object]], *arguments: *Ts) -> None:
    """Call a compare-and-set, and once more if a delayed request has come between."""
    try:
        await call(*arguments)
    except UsageError:
        await call(*arguments)
