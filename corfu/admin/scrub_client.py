"""Starts a unit's scrub and describes its progress, for `corfu scrub` and the console."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass

from corfu.admin.admin_client import AdminClient
from corfu.errors import UnavailableError, UsageError
from corfu.health.summary import leader_of
from corfu.messages import Scrub, ScrubIs, StatusIs, UnitStatus
from corfu.types import Address

_REQUEST_TIMEOUT_S = 2.0

_REPAIR_TIMEOUT_S = 20.0
"""How long to wait for a unit's damage to decrease before giving up on its repair."""


@dataclass(slots=True)
class ScrubProgress:
    """Tracks the scrub of one unit by polling it."""

    unit: UnitStatus
    timeout_s: float
    reply: ScrubIs | None = None
    passes_before: int = -1
    polled_at: float = 0.0
    heard_at: float = 0.0
    progress_at: float = 0.0
    silent: bool = False

    @property
    def checked(self) -> bool:
        """Whether the requested scrub pass has finished."""
        reply = self.reply
        return reply is not None and not reply.running and reply.passes > self.passes_before

    @property
    def intact(self) -> bool:
        """Whether the unit currently reports no damage."""
        return self.reply is not None and not self.reply.left and not self.reply.doubt

    @property
    def is_finished(self) -> bool:
        """Whether the unit is unresponsive, or its pass and repair have ended."""
        repaired = self.intact or self.polled_at - self.progress_at >= _REPAIR_TIMEOUT_S
        return self.silent or (self.checked and repaired)

    async def poll(self, client: AdminClient) -> None:
        """Poll the unit. Start a pass if none was started, or if the unit has restarted since."""
        reply = self.reply
        start = reply is None or (not reply.running and reply.passes <= self.passes_before)
        request = Scrub(client.new_request(), self.unit.unit, self.unit.incarnation, start)
        answer = await client.ask(
            self.unit.address, request, min(_REQUEST_TIMEOUT_S, self.timeout_s)
        )
        now = self.polled_at = client.driver.now()
        if not isinstance(answer, ScrubIs):
            # The unit is down, or has a new incarnation.
            self.silent = now - self.heard_at >= self.timeout_s
            return
        if start:
            self.passes_before = answer.passes if answer.running else answer.passes - 1
        if reply is None or (answer.left, answer.repaired) != (reply.left, reply.repaired):
            self.progress_at = now
        self.reply, self.heard_at, self.silent = answer, now, False


async def start_scrub(
    client: AdminClient, replicas: tuple[Address, ...], wanted: Sequence[int], timeout_s: float
) -> list[ScrubProgress]:
    """Start a scrub on the `wanted` units, or on all if it is empty. Return a tracker for each.

    Raises:
        AdminError: A unit is not in the cluster, or no replica responds.
    """
    status = await best_status(client, replicas)
    await client.require_supported(status, timeout_s)
    known = {unit.unit: unit for unit in status.units}
    for number in wanted:
        if number not in known:
            raise UsageError(f"the cluster has no unit {number}")
    chosen = [unit for id_, unit in sorted(known.items()) if not wanted or id_ in wanted]
    begun = client.driver.now()
    trackers = [ScrubProgress(unit, timeout_s, heard_at=begun) for unit in chosen]
    await asyncio.gather(*(tracker.poll(client) for tracker in trackers))
    return trackers


async def best_status(client: AdminClient, replicas: tuple[Address, ...]) -> StatusIs:
    """Return the most current status that a replica reports. Raises AdminError if none does."""
    answers = await client.statuses(replicas, _REQUEST_TIMEOUT_S)
    if not answers:
        raise UnavailableError(f"no replica answers at {', '.join(map(str, replicas))}")
    return leader_of(answers) or max(answers, key=lambda answer: answer.applied)


def scrub_text(tracker: ScrubProgress) -> str:
    """Describe the scrub progress of one unit."""
    reply = tracker.reply
    if reply is None:
        return f"unit {tracker.unit.unit} does not answer"
    percent = 100 if tracker.checked else 100 * reply.bytes_done // max(1, reply.bytes_total)
    return f"unit {tracker.unit.unit} {percent} %, {reply.left} damaged"
