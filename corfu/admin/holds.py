"""Finds the subscriptions that hold nothing, and ends the holds of abandoned consumers."""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from itertools import compress

from corfu.client.directory.holds import read_holds
from corfu.client.log_client import LogClient
from corfu.errors import UsageError
from corfu.formats.filters import Filter
from corfu.messages import Hold, HoldKind, HoldsAre, ReleaseHold
from corfu.types import OFFSET_MAX


async def without_idle_subscriptions(log: LogClient, found: HoldsAre, timeout_s: float) -> HoldsAre:
    """Omit the subscriptions that have no backlog. The leader knows only their offsets.

    Raises:
        CorfuError: The log cannot be read.
    """
    tail = await log.tail(timeout=timeout_s)

    async def holds_records(hold: Hold) -> bool:
        if hold.kind is not HoldKind.SUBSCRIPTION:
            return True
        only = Filter(frozenset([hold.stream]))
        async with aclosing(log.internals.backend.scan(hold.offset, tail, timeout_s, only)) as scan:
            async for values in scan:
                if any(each.headers and only.wants(each.headers) for each in values):
                    return True
        return False

    kept = tuple(compress(found.holds, await asyncio.gather(*map(holds_records, found.holds))))
    return HoldsAre(found.request, kept, found.total - len(found.holds) + len(kept))


async def release_holds(log: LogClient, mirror: str | None, stream: str | None) -> bool:
    """End the hold of a mirror, or that of a stream's subscriptions. Return False if it has none.

    Raises:
        UsageError: The mirror is running, and would renew its hold.
    """
    deadline, is_released = log.internals.deadline(None), False
    kinds, id_ = [HoldKind.MIRROR], None
    if stream is not None:
        kinds = [HoldKind.SUBSCRIPTION]
        (id_,) = await log.directory.stream_ids([stream], deadline, create=False)
    # A mirror of many streams has several holds.
    while (
        found := await read_holds(
            log, OFFSET_MAX, deadline, stream=id_, kinds=kinds, holder=mirror or ""
        )
    ) and found.holds:
        hold = found.holds[0]
        if mirror and hold.is_active:
            raise UsageError(f"the mirror {mirror} is running: stop it, and wait ten seconds")
        message = ReleaseHold(log.endpoint.new_request(), hold.revision)
        await log.directory.expect(HoldsAre, message, deadline, "release the hold")
        is_released = True
    return is_released
