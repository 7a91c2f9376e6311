"""The hold with which a loaded topic keeps unacknowledged messages from trims and retention."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable

from msgspec.structs import replace

from corfu.client.directory.holds import hold_for_subscriptions
from corfu.client.log_client import LogClient
from corfu.gateway.core.pulsar_holds import oldest_hold
from corfu.gateway.pulsar.topics.topic import LoadedTopic
from corfu.messages import SubscriptionHold
from corfu.types import Offset


class TopicHold:
    """Tells the leader which durable subscription of a topic is furthest behind.

    The leader keeps the report with the highest version, so the order of arrival does not matter.
    """

    def __init__(
        self, topic: LoadedTopic, subscriptions: Callable[[], Iterable[tuple[Offset, str, bool]]]
    ) -> None:
        """See `oldest_hold` for the result of `subscriptions`."""
        self._topic = topic
        self._subscriptions = subscriptions
        self._last = SubscriptionHold(topic.stream.id, (topic.fence.offset, 0))
        self._is_stored = False
        """Whether the leader is known to have `_last`."""
        self._lock = asyncio.Lock()

    def next_report(self) -> SubscriptionHold | None:
        """Return the hold to send; None if the leader already has it."""
        last = self._last
        new = oldest_hold(last.stream, last.version, self._subscriptions())
        if new != last:
            self._last = replace(new, version=(last.version[0], last.version[1] + 1))
            self._is_stored = False
        return None if self._is_stored else self._last

    def on_stored(self, report: SubscriptionHold) -> None:
        """Record that the leader has stored a report."""
        self._is_stored |= report is self._last

    async def require(self, offset: Offset) -> None:
        """Wait until the messages from `offset` on are held. Raises UnavailableError."""
        async with self._lock:
            if not (self._is_stored and self._last.subscription and self._last.offset <= offset):
                await report_holds(self._topic.log, [self])

    async def update(self) -> None:
        """Wait until the leader has the present hold. Raises UnavailableError."""
        async with self._lock:
            await report_holds(self._topic.log, [self])


async def report_holds(log: LogClient, holds: Iterable[TopicHold]) -> None:
    """Send the holds that have changed to the leader. Raises UnavailableError."""
    reports = {hold: report for hold in holds if (report := hold.next_report())}
    deadline = log.internals.deadline(None)
    if reports and await hold_for_subscriptions(log, [*reports.values()], deadline):
        for hold, report in reports.items():
            hold.on_stored(report)
