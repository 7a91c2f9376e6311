"""The holds of Pulsar topics, as the leader stores them (rule `holds-limit-deletions`)."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from corfu.client.directory.holds import hold_for_subscriptions
from corfu.client.log_client import LogClient
from corfu.gateway.core.pulsar_rows import parse_queue_name
from corfu.gateway.core.pulsar_tables import StateTableReader
from corfu.messages import HOLDER_LENGTH_MAX, SubscriptionHold
from corfu.queues.rows import load_queues
from corfu.types import Offset, StreamId


def oldest_hold(
    stream: StreamId, version: tuple[Offset, int], subscriptions: Iterable[tuple[Offset, str, bool]]
) -> SubscriptionHold:
    """Return a topic's hold.

    Each subscription is its first unacknowledged offset, its name, and whether it has consumers.
    """
    offset, name, has_consumers = min(subscriptions, default=(Offset(0), "", False))
    return SubscriptionHold(stream, version, name[:HOLDER_LENGTH_MAX], offset, has_consumers)


async def hold_stored_subscriptions(
    log: LogClient, streams: Mapping[str, StreamId], version: tuple[Offset, int]
) -> None:
    """Derive the holds of topics that are not loaded from their state tables, and store them."""
    topics, holds = await StateTableReader(log).read(streams), []
    for name, stream in streams.items():
        subscriptions = [
            (state.first_unfinished.offset, parse_queue_name(queue)[1], False)
            for queue, state in load_queues(topics.get(name, {}).items()).items()
            if not state.is_removed
        ]
        holds.append(oldest_hold(stream, version, subscriptions))
    await hold_for_subscriptions(log, holds, log.internals.deadline(None))
