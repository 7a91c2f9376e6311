"""The fast path of long scans (`corfu/fastpath/src/client/range_stream.rs`).

Python asks once for a range, and is woken once for each window of values. A stream ends at the
first delay or irregularity. The windows of `Reader` then continue, and handle or report it.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import suppress
from typing import TYPE_CHECKING

from corfu.client.cluster import Cluster
from corfu.client.reads.chain_reader import ChainReader, ReadResult
from corfu.client.reads.read_ahead import ReadAhead
from corfu.cluster.chain_span import spans_of
from corfu.errors import ConflictError
from corfu.formats.value import Value
from corfu.messages import Entries
from corfu.runtime.event_loop import wait_until_set
from corfu.types import Offset

if TYPE_CHECKING:
    from corfu.fastpath._native import RangeStream


async def stream_range(
    cluster: Cluster, chains: ChainReader, start: Offset, end: Offset, read_ahead: ReadAhead
) -> AsyncGenerator[list[Value], None]:
    """Yield the values of a prefix of `[start, end)`, which may be empty, in non-empty lists."""
    endpoint, layout, native = cluster.endpoint, cluster.layout, cluster.codec.native
    segment = layout.segment_of(start)
    spans = spans_of(layout, segment)
    tails = [endpoint.resolve(span.tail_unit.address) if span.units else None for span in spans]
    if not (native and endpoint.can_stream and tails and all(tails)) or chains.router.timeouts:
        return
    end = end if segment.end is None else min(end, segment.end)
    request, limits = endpoint.new_request(end - start), read_ahead.stream_limits(len(tails))
    stream: RangeStream = native.RangeStream(request, layout.epoch, tails, (start, end), limits)
    try:
        endpoint.run_stream(stream)
        continues = True
        while continues and cluster.layout.epoch == layout.epoch and cluster.trim_mark <= start:
            if not stream.is_ready:
                ready = asyncio.Event()
                stream.on_ready = ready.set
                await wait_until_set(ready, cluster.settings.part_gap_s)
            entries, trim_mark, continues = stream.take()
            if continues:
                endpoint.run_stream(stream)
            stop = Offset(start + len(entries))
            while start < stop:
                reply = Entries(request, layout.epoch, start, stop, trim_mark, entries)
                found = ReadResult()
                # The ordinary read meets the same entry, and raises this error.
                with suppress(ConflictError):
                    chains.add_entries(reply, found)
                if not found.values:
                    return
                start = Offset(start + len(found.values))
                yield list(found.values.values())
    finally:
        endpoint.run_stream(None)
