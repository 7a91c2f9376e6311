"""Waits for the holds on a stream, and ends those of abandoned mirrors and subscriptions."""

from __future__ import annotations

from corfu.admin.waiting import Waiter
from corfu.client.directory.holds import read_holds
from corfu.client.log_client import LogClient
from corfu.cluster.holds import CONSUMER_KINDS
from corfu.errors import UsageError
from corfu.messages import Hold, HoldKind, HoldsAre, ReleaseHold, StreamState
from corfu.types import OFFSET_MAX, Offset

_POLL_S = 0.25


async def wait_for_holders(
    log: LogClient, state: StreamState, end: Offset, waiter: Waiter
) -> Hold | None:
    """Wait while running consumers hold records of a stream below `end`. Return a remaining hold.

    This is for a deletion that cannot be refused any more by the time it reaches the leader.
    """

    async def holds_below(offset: Offset) -> tuple[Hold, ...]:
        deadline = waiter.request_deadline()
        found = await read_holds(log, offset, deadline, stream=state.stream, kinds=CONSUMER_KINDS)
        return () if found is None else found.holds

    if not await holds_below(end):
        return None
    # An idle subscription or mirror may be far behind, although it has missed no record.
    end = await log.deleter.empty_from(state, end, waiter)
    while holds := await holds_below(end):
        if (idle := [each for each in holds if not each.is_active]) or not waiter.left_s:
            return (idle or holds)[0]
        await log.endpoint.sleep(_POLL_S)
    return None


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
