"""Reads of offsets that are expected to be written, such as the parts of a large append.

Consecutive offsets of a chain share one Read. Nothing is retried and no hole is filled, so the
offsets need not be below a known tail.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import suppress

from corfu.client.cluster import Cluster
from corfu.client.reads.chain_reader import EvictedError, Retry
from corfu.client.reads.read import Reader
from corfu.cluster.chain_span import ChainSpan
from corfu.formats.value import Value
from corfu.types import Offset, State

_ENTRY_OVERHEAD_BYTES = 256
"""Covers the head and labels of an entry with one record, and what a reply adds to each entry."""


async def read_written(
    cluster: Cluster, reader: Reader, offsets: Sequence[Offset], record_bytes: int, deadline: float
) -> dict[Offset, Value]:
    """Return the DATA values of offsets whose records have about `record_bytes` each.

    Any offset may be omitted. `Reader.read_offset` then finds its value, or reports the error.
    """
    bytes_max, values = cluster.settings.read_bytes, dict[Offset, Value]()

    async def read(span: ChainSpan, start: Offset, end: Offset) -> None:
        with suppress(Retry, EvictedError):
            found, _ = await reader.chains.read(span, start, end, bytes_max=bytes_max)
            values.update(found.values)

    offsets_max = max(1, bytes_max // (record_bytes + _ENTRY_OVERHEAD_BYTES))
    reads = [read(*each) for each in _ranges(reader, sorted(offsets), offsets_max)]
    with suppress(TimeoutError):
        async with asyncio.timeout(deadline - cluster.endpoint.now()):
            results = await asyncio.gather(*reads, return_exceptions=True)
        if errors := [each for each in results if each is not None]:
            raise errors[0]
    return {offset: value for offset, value in values.items() if value.state is State.DATA}


def _ranges(
    reader: Reader, offsets: Sequence[Offset], offsets_max: int
) -> Iterator[tuple[ChainSpan, Offset, Offset]]:
    """Group ascending offsets into ranges of at most `offsets_max` offsets of one chain."""
    chains: dict[tuple[Offset, int], tuple[ChainSpan, list[Offset]]] = {}
    for offset in offsets:
        if (span := reader.span_of(offset)) is not None:
            chains.setdefault((span.segment.start, span.index), (span, []))[1].append(offset)
    for span, own in chains.values():
        for at in range(0, len(own), offsets_max):
            for start, end in span.to_ranges(own[at : at + offsets_max]):
                yield span, start, end
