"""A stream follower's subscription to one chain: a parked Read to which the unit pushes entries.

Each push covers a range of offsets that begins where the previous one ended. The follower therefore
detects lost, repeated and reordered pushes by their offsets alone (rule `pushes-are-contiguous`).
"""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import Protocol

from corfu.client.appends.write import describe_reply
from corfu.client.cluster import Cluster
from corfu.client.reads.chain_reader import (
    ChainReader,
    EvictedError,
    ReadResult,
    Retry,
    filtered_request,
)
from corfu.cluster.chain_span import ChainSpan
from corfu.config import PART_BYTES_MAX
from corfu.errors import ConflictError
from corfu.formats.filters import Filter
from corfu.formats.value import Value
from corfu.messages import READ_PUSH, Entries, Message
from corfu.ports import UnansweredError
from corfu.types import OFFSET_MAX, Address, Offset, Range

_CREDIT_BYTES = 3 * PART_BYTES_MAX
"""Byte limit of one Read, which allows about 60 small pushes (rule `pushes-use-credit`)."""

_EARLY_MAX = 128
"""The most pushes that are kept while an earlier one is missing."""

_SILENCE_FRACTION = 0.25
"""Fraction of `follow_wait_s` without a further push after which one may have been lost."""


class Subscriber(Protocol):
    """The scan that a subscription delivers to. Its other Reads may advance the chain too."""

    def reached_on(self, span: ChainSpan) -> Offset:
        """Return the chain's first offset that has not been scanned."""
        ...

    def add_pushed(self, span: ChainSpan, found: ReadResult, end: Offset) -> None:
        """Take the values of a push that starts at or below `reached_on`."""
        ...

    def add_entries(self, span: ChainSpan, values: Collection[Value], end: Offset) -> None:
        """Like `add_pushed`, for a push that starts at `reached_on` and has only DATA."""
        ...

    def catch_up_to(self, granted: Offset) -> None:
        """Scan up to and including a granted offset with ordinary Reads."""
        ...


class ChainSubscription:
    """Receives the pushes of one tail unit in one epoch, and delivers them in offset order.

    Attributes:
        pushed_at: The time of the last push that had entries.
        largest_bytes: The size of the largest push to the last Read.
        is_confirmed: Whether the unit has sent anything for the last Read.
    """

    def __init__(
        self, cluster: Cluster, chains: ChainReader, span: ChainSpan, subscriber: Subscriber
    ) -> None:
        self.pushed_at = -math.inf
        self.largest_bytes = 0
        self.is_confirmed = False
        self._endpoint = cluster.endpoint
        self._settings = cluster.settings
        self._chains = chains
        self._span = span
        self._subscriber = subscriber
        # All Reads have this id, so that each replaces the previous one at the unit.
        self._request = cluster.endpoint.new_request()
        self._early: dict[Offset, Entries] = {}
        self._start, self._end = Offset(0), OFFSET_MAX
        self._partial_from: Address | None = None
        self._failure: Retry | ConflictError | EvictedError | None = None

    async def receive(self, only: Filter, bytes_max: int, wait_s: float) -> None:
        """Park a Read, and deliver its pushes until the unit ends it or falls silent.

        Raises:
            Retry: The unit has refused the Read, or has not answered.
            ConflictError: An entry is unreadable.
            EvictedError: The offsets have moved to the archive.
        """
        span, settings, address = self._span, self._settings, self._span.tail_unit.address
        self._start, self._end = wanted = Range(self._subscriber.reached_on(span), OFFSET_MAX)
        self.largest_bytes, self.is_confirmed = 0, False
        self._early.clear()
        if only.choice:
            self._partial_from = address
        credit = min(bytes_max, _CREDIT_BYTES)
        message = filtered_request(self._request, span, wanted, only, credit, wait_s, READ_PUSH)
        budget_s = wait_s + settings.unit_budget_s
        silence_s = _SILENCE_FRACTION * settings.follow_wait_s
        try:
            await self._endpoint.ask_parts(address, message, budget_s, silence_s, self._on_reply)
        except UnansweredError:
            raise self._chains.timed_out(span, span.tail_unit) from None
        if self._failure is not None:
            raise self._failure

    def cancel(self) -> None:
        """Replace the parked Read by one that wants nothing. If that is lost, the Read expires."""
        span, nothing = self._span, Filter(frozenset(), slots=0)
        wanted = Range(self._subscriber.reached_on(span), OFFSET_MAX)
        message = filtered_request(self._request, span, wanted, nothing, 1, 0.0)
        self._endpoint.send(span.tail_unit.address, message)

    def deliver_early(self) -> bool:
        """Deliver the pushes that no longer follow a gap. Return True if the Read has ended."""
        early, reached_on = self._early, self._subscriber.reached_on
        while early and (first := min(early)) <= reached_on(self._span):
            self._deliver(early.pop(first))
        return reached_on(self._span) >= self._end

    def _on_reply(self, reply: Message) -> bool:
        span, subscriber = self._span, self._subscriber
        if (
            type(reply) is Entries
            and reply.offset == subscriber.reached_on(span)
            and reply.epoch == span.layout.epoch
            and not self._early
            and (decoded := self._chains.decode_intact(reply, self._partial_from is not None))
        ):
            # The common case, which determines the CPU time of a follower.
            self.pushed_at, self.is_confirmed = self._endpoint.now(), True
            self.largest_bytes = max(self.largest_bytes, decoded[1])
            subscriber.add_entries(span, decoded[0].values(), reply.end)
            return reply.end >= self._end
        try:
            self._accept(reply)
            return self.deliver_early()
        except (Retry, ConflictError, EvictedError) as failure:
            self._failure = failure
            return True

    def _accept(self, reply: Message) -> None:
        span = self._span
        if not isinstance(reply, Entries) or reply.epoch != span.layout.epoch:
            raise Retry(describe_reply(reply, span.tail_unit.id))
        if reply.end < reply.offset:
            raise Retry(f"unit {span.tail_unit.id} replied with the wrong range")
        self.is_confirmed = True
        if self._start <= reply.offset == reply.end:
            # An empty part ends the Read. It can overtake a push that waits for its commit.
            self._end = reply.end
        if reply.offset <= self._subscriber.reached_on(span):
            self._deliver(reply)
        elif reply.offset < reply.end or reply.entries:
            if len(self._early) < _EARLY_MAX:
                self._early[reply.offset] = reply
            self._catch_up_below(reply.offset)

    def _deliver(self, reply: Entries) -> None:
        span, found = self._span, ReadResult(partial_from=self._partial_from)
        end = self._chains.add_filtered_reply(span, reply, found)
        if found.values:
            self.pushed_at = self._endpoint.now()
            self.largest_bytes = max(self.largest_bytes, found.size)
        self._subscriber.add_pushed(span, found, end)
        if self._subscriber.reached_on(span) < reply.end:
            # The rest is damaged, open, or too large to decompress at once.
            self._catch_up_below(reply.end)

    def _catch_up_below(self, end: Offset) -> None:
        """Request the chain's offsets below `end`. The unit has passed them, so all are granted."""
        self._subscriber.catch_up_to(Offset(self._span.first_from(end) - self._span.stride))
