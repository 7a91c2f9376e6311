"""A broker without listeners, which an archiver runs briefly while no gateway is alive.

It does the part of a gateway's work that trims and the archive wait for. It registers no node, so
clients never see it. Like any second gateway, it is safe beside one that starts meanwhile.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable
from contextlib import suppress

from corfu.client.log_client import LogClient
from corfu.cluster.trim_holds import LIMIT_CELL, POINTER_CELL, is_released
from corfu.errors import UnavailableError
from corfu.formats.disk_reserve import Reserve
from corfu.gateway.core.tasks import POLL_INTERVAL_S, run_until_first
from corfu.gateway.kafka.state.commands import (
    CreateIndexPage,
    InitTransactionalId,
    next_index_command,
)
from corfu.types import OFFSET_MAX, Offset

from .archived_offsets import prefer_archive
from .broker import Broker
from .checkpoints import REQUEST_TIMEOUT_S
from .commit_copier import CommitCopier
from .recovery import BrokerSettings
from .timeouts import StoredTimeouts, write_expiry
from .topics import discover_topics
from .trim_limit import needed_from

_STALLED_S = 2.0
"""Replay counts as stalled after this long without progress, as at a hole on a full disk."""


class HeadlessBroker(Broker):
    """Replays the log once, finishes transactions, and writes a checkpoint.

    Attributes:
        aborted: The transactional ids whose open transactions it has aborted.
    """

    def __init__(self, log: LogClient, rng: random.Random, timeouts: StoredTimeouts) -> None:
        """`timeouts` must outlive this broker, which ends long before a transaction times out."""
        super().__init__(
            log, "", 0, rng=rng, label="archiver",
            settings=BrokerSettings(skipped_offsets_min=OFFSET_MAX),
        )  # fmt: skip
        self.aborted: list[str] = []
        self._timeouts = timeouts

    async def advance_to(self, wanted: Offset) -> None:
        """Raise the checkpoint and the trim limit towards `wanted`. Call this only once.

        A transaction that has not timed out stays open, because its producer may still commit it.

        Raises:
            UsageError: This process lacks the version, codec or key that it needs.
            UnavailableError, AppendError: A later attempt may succeed.
        """
        await self._replayer.open()
        cells = await self._replayer.checkpoints.refresh_cells()
        if POINTER_CELL not in cells:
            await self._trim_limit.hold()
        await prefer_archive(self.log)

        async def work() -> None:
            await self._checkpoint(wanted, aborts_all=is_released(cells.get(LIMIT_CELL)))
            await self._trim_limit.refresh()
            await self._trim_limit.advance()

        await run_until_first(self._replayer.run(), self.writer.run(), work())

    async def _checkpoint(self, wanted: Offset, *, aborts_all: bool) -> None:
        replayer = self._replayer
        await replayer.wait_until(0)
        if await self._replay_to_tail():
            # On a full disk these writes fail, and only the checkpoint leads to free space.
            with suppress(TimeoutError, UnavailableError):
                async with asyncio.timeout(REQUEST_TIMEOUT_S):
                    await self._raise_level()
                    await self._abort_transactions(aborts_all=aborts_all)
                    await self._trim_limit.refresh()
                    self.aborted += await self._trim_limit.abort_overdue()
                    await self._copy_commits()
                    await self._write_index_pages()
        pointer = replayer.checkpoints.pointer
        is_held = needed_from(self.state, pointer, self.applied_until).offset < pointer.at
        is_due = self.aborted or (pointer.at < wanted and not is_held)
        if is_due and self.state.at > pointer.at:
            await replayer.checkpoint_now(Reserve.TRIM)

    async def _replay_to_tail(self) -> bool:
        """Wait until the state is current. Return False if replay has stalled."""
        tail, reached = await self.log.tail(timeout=REQUEST_TIMEOUT_S), -1
        self._replayer.request_replay(tail)
        while reached < self.applied_until < tail or not self._replayer.is_replaying:
            reached = self.applied_until
            with suppress(TimeoutError):
                async with asyncio.timeout(_STALLED_S):
                    await self._replayer.wait_until(tail)
        return self.applied_until >= tail

    async def _abort_transactions(self, *, aborts_all: bool) -> None:
        transactions = self.state.transactions
        producers = {name: transactions.transactors[name] for name in transactions.open}
        aborts: dict[str, Awaitable[object]] = {
            name: write_expiry(self, name, producers[name].deadline_ms, None)
            for name in self._timeouts.overdue(producers)
        }
        for name, producer in producers.items():
            if aborts_all and name not in aborts:
                aborts[name] = self.write(InitTransactionalId(name, producer.timeout_ms))
        results = await asyncio.gather(*aborts.values())
        self.aborted += [name for name, result in zip(aborts, results, strict=True) if result]

    async def _copy_commits(self) -> None:
        """Copy committed batches. The lease on their slots keeps gateways from doing so too."""

        async def copy() -> None:
            while not (fences := self._claimed()):
                await self.log.endpoint.sleep(POLL_INTERVAL_S)
            # This finds the copies of the slots' previous holder.
            await self.catch_up()
            self._set_leading(dict(fences.items() & self._claimed().items()))
            await CommitCopier(self).copy_all()
            self._membership.leave()
            await self.log.endpoint.sleep(_STALLED_S)

        if self.state.transactions.uncopied:
            await run_until_first(self._membership.run(), copy())

    def _claimed(self) -> dict[int, int]:
        return self._membership.fences if self._replayer.is_replaying else {}

    async def _write_index_pages(self) -> None:
        """Move old extents out of the state, which would otherwise grow with the log."""
        if any(command.generation in self.state.unnamed for command in self._index_commands()):
            await discover_topics(self)
        # A fixed number of rounds, because writers keep adding extents.
        for _ in range(2):
            commands = [e for e in self._index_commands() if e.generation in self.state.topics]
            await asyncio.gather(*map(self.write, commands))

    def _index_commands(self) -> list[CreateIndexPage]:
        state, sizes = self.state, (self.settings.page_extents, self.settings.part_bytes)
        return [
            command
            for topic in (*state.topics.values(), *state.unnamed.values())
            for number, partition in enumerate(topic.partitions)
            if (command := next_index_command(partition, (topic.generation, number), *sizes))
        ]
