"""Collects the totals of streams from the units' indexes and the archive, which read no entry."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import NamedTuple

from corfu.admin.record_counts import RangeTotals
from corfu.client.log_client import LogClient
from corfu.cluster.chain_span import ChainSpan, spans_of
from corfu.cluster.layout import overlap
from corfu.errors import UnavailableError
from corfu.formats.archive_results import ArchiveUsage
from corfu.formats.labels import NO_STREAM
from corfu.formats.stream_totals import (
    TOTAL,
    add_totals,
    decode_totals,
    encode_totals,
    merge_totals,
    total_within,
)
from corfu.messages import UNKNOWN_STREAM, GetTotals, TotalsAre
from corfu.ports import UnansweredError
from corfu.types import Address, Epoch, Offset, Range, StreamId

_CACHED_REPLIES = 32
"""The sum of this many replies about closed offsets is cached, so a refresh asks for few files."""

_REQUEST_S = 2.0

_NOT_INDEXED = "the storage units have not indexed all offsets yet"
_NOT_DECODED = "some entries are lost, or their labels need a dictionary"


class _ChainTotals(NamedTuple):
    """The encoded totals of a chain's offsets in `[start, end)`; None if they are not indexed."""

    start: Offset
    end: Offset
    totals: bytes | None


def archive_totals(usage: ArchiveUsage) -> RangeTotals:
    """Return the totals in an archiver's result. All count as being at its last offset."""
    found, last = RangeTotals(), usage.end - 1
    for each in usage.streams:
        if not each.kept_bytes:
            continue
        if each.stream == UNKNOWN_STREAM:
            found.gap = _NOT_DECODED
        elif each.total is None:
            found.uncounted[each.stream] = each.kept_bytes
        else:
            found.totals[each.stream] = each.stream, *each.total, last, last
    return found


class UnitTotals:
    """Sums the totals that the units report for a range. Calls must not overlap."""

    def __init__(self, log: LogClient) -> None:
        self._cluster = log.connection
        self._backend = log.internals.backend
        native = self._backend.codec.native
        self._merge = merge_totals if native is None else native.merge_totals
        self._cache: dict[tuple[Offset, int], _ChainTotals] = {}
        """By first offset and stride."""
        self._cached_epoch = Epoch(0)
        self._silent: set[Address] = set()
        """The units that are asked last."""

    async def collect(self, offsets: range) -> RangeTotals:
        """Return the totals of a range that ends at the tail."""
        layout, found = self._cluster.layout, RangeTotals()
        if layout.epoch != self._cached_epoch:
            # A restriping or an abandonment may have changed the chains of the cached offsets.
            self._cache, self._cached_epoch = {}, layout.epoch
        self._cache = {key: each for key, each in self._cache.items() if key[0] >= offsets.start}
        # A posting file can continue into the next segment.
        reached: dict[tuple[int, int], Offset] = {}
        for segment in layout.segments:
            start, end = overlap(segment, Range(Offset(offsets.start), Offset(offsets.stop)))
            for span in spans_of(layout, segment):
                chain = span.stride, span.index
                first = span.first_from(max(start, reached.get(chain, start)))
                if not span.units:
                    found.unreadable += len(span.offsets(first, end))
                    continue
                try:
                    reached[chain] = await self._add_chain(found, span, first, end)
                except UnavailableError as error:
                    found.gap = str(error)
                    await self._cluster.refresh()
                    return found
        if found.totals.pop(UNKNOWN_STREAM, None):
            found.gap = found.gap or _NOT_DECODED
        return found

    async def _add_chain(
        self, found: RangeTotals, span: ChainSpan, first: Offset, end: Offset
    ) -> Offset:
        """Add the totals of one chain, and return the offset that they reach."""
        summed, closed_until, limit = b"", self._backend.closed_until, _stripe_end(span)
        uncached: list[_ChainTotals] = []
        previous: _ChainTotals | None = None
        at = first
        while at < end:
            cached = self._cache.get((at, span.stride))
            part = cached or await self._ask_chain(span, at, end)
            if part.totals is None:
                found.gap = _NOT_INDEXED
            elif part.start < at and previous is not None:
                # A merge of files has removed the boundary at which this cached sum ends.
                del self._cache[previous.start, span.stride]
                return await self._add_chain(found, span, first, end)
            elif part.start < at or part.end > limit:
                summed = self._merge(summed + _totals_within(part.totals, at, limit))
            else:
                summed = self._merge(summed + part.totals)
            is_whole = at == part.start and part.end <= limit
            is_final = part.totals is not None and is_whole and part.end <= closed_until
            uncached = [*uncached, part] if is_final and not cached else []
            if len(uncached) == _CACHED_REPLIES:
                start, totals = uncached[0].start, b"".join(e.totals or b"" for e in uncached)
                self._cache[start, span.stride] = _ChainTotals(start, part.end, self._merge(totals))
                uncached = []
            at, previous = span.first_from(min(part.end, limit)), cached
            await asyncio.sleep(0)
        add_totals(found.totals, decode_totals(summed))
        return min(at, limit)

    async def _ask_chain(self, span: ChainSpan, start: Offset, end: Offset) -> _ChainTotals:
        """Ask the units from the tail unit on, until one has indexed `start`."""
        found = None
        tail_first = span.units[::-1]
        for unit in sorted(tail_first, key=lambda each: each.address in self._silent):
            if found is None or (found.totals is None and unit.address not in self._silent):
                self._silent.add(unit.address)
                with suppress(UnansweredError):
                    found = await self._ask_unit(unit.address, start, end)
                    self._silent.remove(unit.address)
        if found is None:
            raise UnavailableError(f"no reply in time at offset {start:,}")
        return found

    async def _ask_unit(self, unit: Address, start: Offset, end: Offset) -> _ChainTotals:
        endpoint = self._cluster.endpoint
        found = missing = _ChainTotals(start, end, None)
        while True:
            known = found.totals or b""
            first = StreamId(TOTAL.unpack(known[-TOTAL.size :])[0] + 1) if known else NO_STREAM
            request = GetTotals(endpoint.new_request(), start, end, first)
            reply = await endpoint.ask(unit, request, _REQUEST_S)
            if not isinstance(reply, TotalsAre):
                return missing
            if reply.totals is None:
                return _ChainTotals(start, reply.end, None)
            if known and (reply.start, reply.end) != (found.start, found.end):
                # The unit has written or merged files between two pages.
                found = missing
                continue
            found = _ChainTotals(reply.start, reply.end, known + reply.totals)
            if not reply.more:
                return found


def _stripe_end(span: ChainSpan) -> Offset:
    """Return the offset from which a chain's stripe has another stride, or is abandoned.

    A posting file can continue beyond it, because the layout of closed offsets can change. Those
    offsets are counted under their own segment.
    """
    start, layout = span.segment.start, span.layout
    end = layout.stride_end(start)
    alike = (each for each in layout.segments if start < each.start < end)
    return next((each.start for each in alike if not each.chains[span.index]), end)


def _totals_within(encoded: bytes, start: Offset, end: Offset) -> bytes:
    parts = (total_within(each, start, end) for each in decode_totals(encoded))
    return encode_totals(filter(None, parts))
