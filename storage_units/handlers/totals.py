"""Handler of GetTotals, which reads the stream index and no entry."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from functools import partial

from xxhash import xxh3_64_intdigest

from corfu.core.effects import Effect, Send
from corfu.core.scheduler import WorkKind
from corfu.formats.stream_totals import TOTAL
from corfu.messages import TOTALS_PER_MESSAGE, GetTotals, TotalsAre
from corfu.storage_units.storage.posting_file import PostingFile
from corfu.storage_units.storage.stream_index import clip, place_of
from corfu.types import OFFSET_MAX, Address, Offset

from .context import UnitContext

_BUFFERED_OFFSETS_MAX = 1 << 16
_PYTHON_BUFFERED_OFFSETS_MAX = 4096
"""Most buffered offsets that one reply counts, with and without the fast path."""


def report_totals(
    context: UnitContext, message: GetTotals, sender: Address, now: float
) -> list[Effect]:
    """Submit a GetTotals to the scheduler, which serves it now or queues it."""
    job = _TotalsQuery(context, message, sender).step
    return context.scheduler.submit(WorkKind.SHORT_READS, message, sender, job, now)


class _TotalsQuery:
    """The progress of one GetTotals."""

    def __init__(self, context: UnitContext, message: GetTotals, sender: Address) -> None:
        self._context = context
        self._message = message
        self._sender = sender

    def step(self, _now: float) -> list[Effect]:
        """Reply from the buffer or the file that has the first offset, or report a gap."""
        context, index = self._context, self._context.stream_index
        start, end = self._message.start, min(self._message.end, OFFSET_MAX)
        position = context.unit_state.chain_position_of(start)
        if position is None or not (offsets := position.offsets(start, end)):
            return self._reply(range(start, end), None)
        if start >= index.buffer.start:
            most = _BUFFERED_OFFSETS_MAX if index.is_native else _PYTHON_BUFFERED_OFFSETS_MAX
            offsets = offsets[:most]
            context.scheduler.charge(len(offsets) / (32 if index.is_native else 1))
            totals = index.buffer.totals(context.store.index, start, offsets.stop, offsets.step)
            return self._reply(offsets, totals)
        files = index.files_of(offsets)
        at = place_of(files, start)
        if at < len(files) and (file := files[at]).offsets.start <= start:
            if file.totals is None or not file.totals[0]:
                return self._reply(file.offsets, None if file.totals is None else b"")
            extent = file.name, *file.totals_extent, False
            return context.loads.read_ranges([extent], partial(self._on_read, file))
        for lost in context.unit_state.lost:
            if lost.start <= start < lost.end:
                return self._reply(clip(offsets, start, lost.end), b"")
        until = min([index.buffer.start, *(each.offsets.start for each in files[at : at + 1])])
        return self._reply(clip(offsets, start, until), None)

    def _on_read(self, file: PostingFile, read: Sequence[bytes | None], now: float) -> list[Effect]:
        (data,) = read
        if data is None or (len(data), xxh3_64_intdigest(data)) != file.totals:
            self._context.stream_index.mark_damaged(file)
            return self.step(now)
        self._context.scheduler.charge(len(data) / 512)
        return self._reply(file.offsets, data)

    def _reply(self, offsets: range, totals: bytes | None) -> list[Effect]:
        more = False
        if data := totals:
            rows, wanted = range(0, len(data), TOTAL.size), self._message.first_stream
            first = bisect_left(rows, wanted, key=lambda at: TOTAL.unpack_from(data, at)[0])
            totals = data[first * TOTAL.size : (first + TOTALS_PER_MESSAGE) * TOTAL.size]
            more = first + TOTALS_PER_MESSAGE < len(rows)
        bounds = Offset(offsets.start), Offset(min(offsets.stop, OFFSET_MAX))
        reply = TotalsAre(self._message.request, *bounds, totals, more)
        return [Send(self._sender, reply, ordered=False)]
