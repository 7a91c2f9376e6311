"""A simulated client that writes rows near their expiry, and checks when they are deleted."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial

from corfu.client.log_client import LogClient
from corfu.errors import AppendError, LostError, UnavailableError
from corfu.refusals import PolicyChangedError
from corfu.tools.lab.sim.checks.invariants import RuleBroken
from corfu.tools.lab.sim.checks.watchdog import wait_until_finished
from corfu.tools.lab.sim.fault.client_processes import (
    ClientProcesses,
    connect,
    repeat_on_error,
    until_available,
)
from corfu.tools.lab.sim.machine.randomness import generator
from corfu.tools.lab.sim.world import World
from corfu.transactional.tables import Table

_TABLE, _ROWS, _TIMEOUT_S, _POLL_S = "sessions", 3, 3.0, 0.2


class ExpiryWorkload:
    """Runs the client, if the run has a `row_expiry_s`."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = generator("expiring-rows", world.seed)
        self._process = ClientProcesses(world, "expiry writer")
        self._may_have_limit = False

    def begin(self) -> None:
        """Start the client."""
        if self._world.options.row_expiry_s and self._world.options.archivers:
            self._process.start(self._run)

    async def end_work(self) -> None:
        """Wait until all rows have expired. Then end the expiry: later checks need an idle log."""
        self._process.kill()
        if self._may_have_limit:
            async with await connect(self._world) as log:
                await wait_until_finished(self._world, "expiry", partial(_present_rows, log))
                await _set_limit(log, 0)

    async def _run(self) -> None:
        log = await connect(self._world)

        async def is_possible() -> bool:
            deadline = log.internals.deadline(None)
            return await log.archive.is_on() and await log.directory.is_upgraded(deadline)

        while not await until_available(is_possible):  # noqa: ASYNC110
            await asyncio.sleep(_POLL_S)
        self._may_have_limit = True
        await _set_limit(log, self._world.options.row_expiry_s)
        table = log.table(_TABLE, on_lost="skip")
        await asyncio.gather(*(self._use_row(table, f"k{number}") for number in range(_ROWS)))

    async def _use_row(self, table: Table, key: str) -> None:
        while True:
            with suppress(AppendError, UnavailableError):
                await self._write_and_read(table, key)
            await asyncio.sleep(self._rng.uniform(0, _POLL_S))

    async def _write_and_read(self, table: Table, key: str) -> None:
        world, time_s = self._world, self._world.options.row_expiry_s
        written_at = world.loop.now
        await table.put(key, key, timeout=_TIMEOUT_S)
        for pause_s in (time_s / 2, self._rng.uniform(time_s / 2, time_s / 2 + 2)):
            await asyncio.sleep(pause_s)
            if await table.get(key, timeout=_TIMEOUT_S) is None:
                if (age_s := (world.loop.now - written_at) * world.fastest_replica_clock) < time_s:
                    raise RuleBroken(f"expiry: row {key} is gone after {age_s:.2f} s")
                world.count("rows expired")
                return


async def _present_rows(log: LogClient) -> list[str]:
    try:
        rows = await until_available(log.table(_TABLE).items)
    except LostError:
        # A lost record may be a newer value, so the expirer must not pass it.
        return []
    return [f"row {key!r} does not expire" for key in dict(rows)]


async def _set_limit(log: LogClient, time_s: int) -> None:
    """Like `Table.retain`, but keep the simulator's short time for tombstones."""

    async def change() -> None:
        await log.table(_TABLE).create()
        deadline = log.internals.deadline(None)
        policy = (await log.deleter.read_state(_TABLE, deadline)).policy.with_expiry(time_s)
        await log.internals.backend.set_policy(_TABLE, policy, deadline)

    await repeat_on_error(change, UnavailableError, PolicyChangedError, pause_s=_POLL_S)
