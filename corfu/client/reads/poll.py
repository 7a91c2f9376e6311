"""A single filtered Read from each chain, for a reader that chooses when to look for entries.

A follow wakes its process for every entry, and starting a scan costs several tasks. A poll has
neither cost, but leaves holes, failures and new layouts to a scan.
"""

from __future__ import annotations

import asyncio

from corfu.chain_span import ChainSpan, spans_of
from corfu.client.cluster import Cluster
from corfu.client.reads.chain_reader import ChainReader, EvictedError, ReadResult, Retry
from corfu.config import PART_BYTES_MAX
from corfu.formats.filters import ALL_SLOTS
from corfu.formats.value import Value
from corfu.layout import Layout
from corfu.messages import FEATURE_HEADS, READ_HEADS, Entries, Message, ReadFiltered
from corfu.ports import UnansweredError
from corfu.types import OFFSET_MAX, Address, Offset, State, StreamId

_NEAR_S = 0.01
"""While units reply well within this time, retransmissions are set up only after it."""

_ChainResult = tuple[dict[Offset, Value], Offset]
"""A chain's entries in offset order, and its first offset that has not been scanned."""


class HeadPoller:
    """Polls the open segment for the entries of all streams, as `LogClient.heads` yields them."""

    def __init__(self, cluster: Cluster, chains: ChainReader) -> None:
        self._cluster = cluster
        self._chains = chains
        self._is_near = False
        self._layout: Layout | None = None
        self._spans: list[ChainSpan] = []
        """The chains of that layout's open segment, all of whose tail units support the Read."""

    async def poll(self, start: Offset, whole: StreamId) -> list[Value]:
        """Return the first values that a scan from `start` would yield, as far as all are DATA.

        Only the entries of the stream `whole` surely have their records. The list is empty if
        `start` is unwritten, or if only a scan can continue there.
        """
        if self._cluster.layout is not self._layout and not await self._learn_layout():
            return []
        spans = self._spans
        if start < spans[0].segment.start or start < self._cluster.archived_until:
            return []
        if len(spans) == 1:
            found, end = await self._poll_chain(spans[0], start, whole)
        else:
            reads = [self._poll_chain(span, span.first_from(start), whole) for span in spans]
            chains = await asyncio.gather(*reads)
            end = min([reached for _, reached in chains])
            found = dict(sorted([e for own, _ in chains for e in own.items() if e[0] < end]))
        values = list(found.values())
        if start < end and end - 1 not in found:
            values.append(Value(Offset(end - 1), State.DATA))
        return values

    async def _learn_layout(self) -> bool:
        """Return True if the current layout can be polled."""
        cluster = self._cluster
        layout = cluster.layout
        spans = spans_of(layout, layout.open_segment)
        if not spans or not all(span.units for span in spans):
            return False
        for span in spans:
            address, budget_s = span.tail_unit.address, cluster.settings.unit_budget_s
            if not await cluster.features.wait_for_flags(address, budget_s) & FEATURE_HEADS:
                return False
        self._layout, self._spans = layout, spans
        return True

    async def _poll_chain(self, span: ChainSpan, start: Offset, whole: StreamId) -> _ChainResult:
        cluster, chains = self._cluster, self._chains
        if chains.router.timeouts and chains.router.is_unreachable(span):
            return {}, start
        epoch, unit = span.layout.epoch, span.tail_unit
        message = ReadFiltered(
            cluster.endpoint.new_request(), epoch, start, OFFSET_MAX, PART_BYTES_MAX, 0,
            READ_HEADS, ALL_SLOTS, (whole,),
        )  # fmt: skip
        try:
            reply = await self._ask(unit.address, message)
        except UnansweredError:
            chains.timed_out(span, unit)
            return {}, start
        if type(reply) is not Entries or reply.epoch != epoch or reply.offset != start:
            return {}, start
        if decoded := chains.decode_intact(reply, accepts_partial=False):
            return decoded[0], span.first_from(reply.end)
        return self._decode_prefix(span, reply)

    async def _ask(self, unit: Address, message: ReadFiltered) -> Message:
        endpoint = self._cluster.endpoint
        if self._is_near and (reply := await endpoint.ask_once(unit, message, _NEAR_S)):
            return reply
        asked_at = endpoint.now()
        reply = await endpoint.ask(unit, message, self._cluster.settings.unit_budget_s)
        self._is_near = endpoint.now() - asked_at < _NEAR_S / 2
        return reply

    def _decode_prefix(self, span: ChainSpan, reply: Entries) -> _ChainResult:
        """Decode a reply up to its first offset that is damaged, lost, trimmed or evicted."""
        found = ReadResult()
        try:
            end = self._chains.add_filtered_reply(span, reply, found)
        except (Retry, EvictedError):
            return {}, reply.offset
        values = [each for each in found.values.values() if each.state is not State.JUNK]
        unreadable = [each.offset for each in values if each.state is not State.DATA]
        end = min([end, *unreadable, *(each.offset for each in found.damaged)])
        return {each.offset: each for each in values if each.offset < end}, span.first_from(end)
