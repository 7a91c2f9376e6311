"""Ends the holds of abandoned mirrors and Pulsar subscriptions."""

from __future__ import annotations

from corfu.client.directory.holds import read_holds
from corfu.client.log_client import LogClient
from corfu.errors import UsageError
from corfu.messages import HoldKind, HoldsAre, ReleaseHold
from corfu.types import OFFSET_MAX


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
