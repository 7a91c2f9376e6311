"""Requests about the leader's list of holds. Each raises the errors of `DirectoryClient.ask`."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from corfu.client.log_client import LogClient
from corfu.messages import (
    HOLDS_COUNTER,
    HOLDS_PER_MESSAGE_MAX,
    CountsAre,
    GetCounts,
    GetHolds,
    HoldForSubscriptions,
    HoldKind,
    HoldsAre,
    LimitRetention,
    SubscriptionHold,
)
from corfu.types import Offset, StreamId


async def _lists_holds(log: LogClient, deadline: float) -> bool:
    """Return False for a leader of the previous release, which would not answer."""
    message = GetCounts(log.endpoint.new_request())
    reply = await log.directory.expect(CountsAre, message, deadline, "read the leader's counters")
    return any(each.name == HOLDS_COUNTER for each in reply.counts)


async def read_holds(
    log: LogClient,
    end: Offset,
    deadline: float,
    *,
    stream: StreamId | None = None,
    kinds: Iterable[HoldKind] = (),
    holder: str = "",
) -> HoldsAre | None:
    """See `GetHolds`. Return None if the leader runs the previous release."""
    if not await _lists_holds(log, deadline):
        return None
    message = GetHolds(log.endpoint.new_request(), end, stream, tuple(sorted(kinds)), holder)
    return await log.directory.expect(HoldsAre, message, deadline, "read the holds")


async def limit_retention(
    log: LogClient, ends: Mapping[StreamId, Offset], deadline: float
) -> dict[StreamId, Offset]:
    """Return how far towards these offsets a retention may delete the records of streams."""
    if not (ends and await _lists_holds(log, deadline)):
        return dict.fromkeys(ends, Offset(0))
    allowed, wanted = dict(ends), tuple(ends.items())
    for at in range(0, len(wanted), HOLDS_PER_MESSAGE_MAX):
        part = wanted[at : at + HOLDS_PER_MESSAGE_MAX]
        message = LimitRetention(log.endpoint.new_request(), part)
        reply = await log.directory.expect(HoldsAre, message, deadline, "read the holds")
        allowed.update((each.stream, each.offset) for each in reply.holds)
    return allowed


async def hold_for_subscriptions(
    log: LogClient, topics: Sequence[SubscriptionHold], deadline: float
) -> bool:
    """Store the holds of Pulsar topics.

    Returns False before `corfu sequencer upgrade`. Until then, all their records are held.
    """
    if not await log.directory.is_upgraded(deadline):
        return False
    for at in range(0, len(topics), HOLDS_PER_MESSAGE_MAX):
        part = tuple(topics[at : at + HOLDS_PER_MESSAGE_MAX])
        message = HoldForSubscriptions(log.endpoint.new_request(), part)
        await log.directory.expect(HoldsAre, message, deadline, "hold a subscription's messages")
    return True
