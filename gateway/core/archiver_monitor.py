"""Detects that a gateway reaches no archiver, and reports that in its member label.

The gateway keeps its slots. Only reads of evicted records fail, and the other gateways may have the
same problem without having noticed it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress

from corfu.client.log_client import LogClient
from corfu.errors import CorfuError
from corfu.ports import answers_probe
from corfu.types import Address

from .tasks import LOG

_INTERVAL_S = 2.0
_PROBE_S = 1.0

_FAILURES_TO_REPORT = 4
"""Consecutive failed probes before the report. By then the leader has dropped a dead archiver."""


async def monitor_archivers(log: LogClient, report: Callable[[bool], None]) -> None:
    """Probe the archivers after each unanswered read, until one answers. Runs until cancelled.

    `report` gets True once no live archiver answers, and False once one does.
    """
    explained = failures = 0
    while True:
        await log.endpoint.sleep(_INTERVAL_S)
        if (unanswered := log.archive.unanswered) == explained:
            continue
        # A new leader lists no archivers at first, which proves nothing.
        if not (archivers := await _live_archivers(log)):
            continue
        probes = (answers_probe(log.endpoint, each, _PROBE_S) for each in archivers)
        if any(await asyncio.gather(*probes)):
            if failures >= _FAILURES_TO_REPORT:
                LOG.info("an archiver answers again")
                report(False)
            explained, failures = unanswered, 0
        elif (failures := failures + 1) == _FAILURES_TO_REPORT:
            LOG.warning("cannot reach the archivers at %s", ", ".join(map(str, archivers)))
            report(True)


async def _live_archivers(log: LogClient) -> list[Address]:
    """Return the archivers that the leader hears from; none if it does not answer."""
    with suppress(CorfuError):
        reply = await log.archive.report(log.endpoint.now() + _PROBE_S)
        return [each.address for each in reply.archivers]
    return []
