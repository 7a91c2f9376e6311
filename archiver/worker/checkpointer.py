"""Writes the Kafka gateways' checkpoints while no gateway runs (rule `archivers-checkpoint`).

Cuts, evictions and trims wait for those checkpoints. The archivers take turns, so that they share
the cost of replaying the log. Asynchronous, using only the ports.
"""

from __future__ import annotations

import asyncio
import math
import random
from collections.abc import Mapping

from corfu.admin.services import list_services
from corfu.archiver.files.follower import request_deadline
from corfu.client.log_client import LogClient
from corfu.client.tasks import TaskTracker
from corfu.cluster.archive_counts import COUNTS_CELL
from corfu.cluster.trim_holds import LIMIT_CELL, POINTER_CELL, REQUEST_CELL, TrimLimit, is_released
from corfu.errors import CorfuError
from corfu.gateway.core.membership import live_gateways
from corfu.gateway.kafka.broker.checkpoints import CheckpointPointer
from corfu.gateway.kafka.broker.headless import HeadlessBroker
from corfu.gateway.kafka.broker.timeouts import StoredTimeouts
from corfu.messages import Cell
from corfu.types import Incarnation, Offset

_TASK = "Kafka checkpoint"

_TAKEOVER_S = 10.0
"""The next archiver steps in after this long, in case the one whose turn it is cannot."""

_FIRST_GATEWAY_S = 5.0
"""The interval of the check for a first gateway, and its time to write the first checkpoint."""

_REPEAT_S = 2.0
"""The pause after an attempt that has changed nothing, as during an open transaction."""

_QUIET_S, _QUIET_POLLS = 30.0, 3
"""After this long without a request, only one in this many polls is made: each needs a quorum."""


class Checkpointer:
    """Serves the requests for a checkpoint that no gateway serves."""

    def __init__(
        self, log: LogClient, own: Incarnation, problems: TaskTracker, rng: random.Random
    ) -> None:
        self._log = log
        self._own = own
        self._problems = problems
        self._rng = rng
        self._timeouts = StoredTimeouts(log)
        self._turn = 0
        """The number of the trim limit's cell, which each served request increments."""
        self._pending_since = math.inf
        self._repeat_at = -math.inf
        self._requested_at = log.endpoint.now()

    async def run(self, ready: asyncio.Event, poll_s: float) -> None:
        """Look for requests from when `ready` is set, until cancelled."""
        log = self._log
        await ready.wait()
        while True:
            pause_s = _FIRST_GATEWAY_S
            try:
                if await log.directory.has_gateways(request_deadline(log)):
                    await self._step()
                    is_quiet = log.endpoint.now() - self._requested_at > _QUIET_S
                    pause_s = _QUIET_POLLS * poll_s if is_quiet else poll_s
            except CorfuError as error:
                self._problems.failed(_TASK, error)
            else:
                self._problems.succeeded(_TASK)
            await asyncio.sleep(pause_s)

    async def _step(self) -> None:
        log = self._log
        cells = await log.directory.cells(request_deadline(log))
        wanted = Offset(cells[REQUEST_CELL].number if REQUEST_CELL in cells else 0)
        if (turn := cells[LIMIT_CELL].number if LIMIT_CELL in cells else 0) != self._turn:
            self._turn, self._pending_since, self._repeat_at = turn, math.inf, -math.inf
        if is_pending := _is_pending(cells, wanted):
            self._requested_at = log.endpoint.now()
        if not is_pending or await self._has_live_gateway():
            self._pending_since = math.inf
            return
        now = log.endpoint.now()
        self._pending_since = min(self._pending_since, now)
        delay_s = self._rank() * _TAKEOVER_S + (0 if POINTER_CELL in cells else _FIRST_GATEWAY_S)
        if now >= max(self._pending_since + delay_s, self._repeat_at):
            broker = HeadlessBroker(log, self._rng, self._timeouts)
            # The broker avoids units that still have offsets, which a repeated cut must read.
            with log.archive.restoring_preference():
                await broker.advance_to(wanted)
            for name in broker.aborted:
                self._problems.warn(f"aborted the Kafka transaction of {name!r}: no gateway runs")
            self._repeat_at = log.endpoint.now() + _REPEAT_S

    async def _has_live_gateway(self) -> bool:
        """Return True if a gateway runs that reaches the units."""
        log = self._log
        members = {each.member for each in await live_gateways(log, request_deadline(log))}
        if members and (leader := log.connection.leader) is not None:
            reports = (
                e.report.reachability for e in await list_services(log.endpoint, leader) or ()
            )
            members -= {each.member for each in reports if each and not each.reaches_units}
        return bool(members)

    def _rank(self) -> int:
        """Return how many archivers come before this one in the current turn."""
        ids = sorted({self._own, *(each.id for each in self._log.archive.archivers)})
        return (ids.index(self._own) - self._turn) % len(ids)


def _is_pending(cells: Mapping[str, Cell], wanted: Offset) -> bool:
    """Return True if something waits for a checkpoint, or for a higher trim limit."""
    limit = cells.get(LIMIT_CELL)
    if is_released(limit) and COUNTS_CELL not in cells:
        # Only cuts want checkpoints after a release, and the first cut creates that cell.
        return False
    if POINTER_CELL not in cells:
        return wanted > 0
    if limit is None or is_released(limit):
        return CheckpointPointer.of_cell(cells[POINTER_CELL]).at < wanted
    return TrimLimit.from_cell(limit).offset < wanted
