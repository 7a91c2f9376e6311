"""A table that is written between the trims of a simulated run, and must keep all its rows."""

from __future__ import annotations

from corfu.client.log_client import LogClient
from corfu.errors import AppendError, LostError, TrimmedError
from corfu.tools.lab.sim.checks.invariants import RuleBroken
from corfu.tools.lab.sim.fault.client_processes import open_log
from corfu.tools.lab.sim.world import World

from .model import ArchiveModel

_NAME = "kept"


class TrimmedTable:
    """Writes each row once, and checks the acknowledged ones (rule `trim-keeps-tables`)."""

    def __init__(self, world: World, model: ArchiveModel) -> None:
        self._world = world
        self._model = model
        self._attempts = 0
        self._acknowledged: set[tuple[bytes, bytes]] = set()

    async def add_row(self, log: LogClient, timeout_s: float) -> None:
        """Try to write a new row. Raises UnavailableError and UsageError."""
        self._attempts += 1
        row = b"row %d" % self._attempts, b"value %d" % self._attempts
        try:
            await log.table(_NAME).put(*row, timeout=timeout_s)
        except AppendError:
            self._world.count("table rows not acknowledged")
        else:
            self._acknowledged.add(row)

    async def check(self, timeout_s: float) -> None:
        """Load the table with a new client. Raises UnavailableError."""
        if not self._acknowledged:
            return
        async with await open_log(self._world) as log:
            try:
                rows = await log.table(_NAME).items(timeout=timeout_s)
            except (LostError, TrimmedError) as error:
                if isinstance(error, LostError) and self._model.has_losses:
                    return
                raise RuleBroken(f"rows: the table does not load: {error}") from error
        if missing := self._acknowledged.difference(rows):
            raise RuleBroken(f"rows: the table lacks {sorted(missing)}")
        self._world.count("tables loaded after trims")
