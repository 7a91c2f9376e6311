"""Joins the batches of a partition into a page for a gateway. No I/O."""

from __future__ import annotations

from collections.abc import Iterable

from corfu.formats.archive_results import AbortedBatch, PartitionPage
from corfu.formats.archived_entry import KafkaSpan, TransactionSpan, is_marker_span
from corfu.formats.batches import producer_of

PageBatch = tuple[int, int, bytes, KafkaSpan]
"""The Kafka offset after a batch's last record, its log offset, the batch itself, and its span."""


def build_page(start: int, batches: Iterable[PageBatch]) -> PartitionPage:
    """Return the page of a partition whose offsets below `start` are deleted."""
    parts: list[bytes] = []
    aborted: list[AbortedBatch] = []
    # The first offsets of the aborted transactions without a marker so far, by producer.
    awaiting_marker: dict[int, int] = {}
    position = reached = 0
    for end, _, batch, span in batches:
        first = span.aborted_from if isinstance(span, TransactionSpan) else None
        if awaiting_marker and awaiting_marker.pop(producer_of(batch), first) != first:
            # The marker is missing, so a consumer would take this batch for an aborted one.
            break
        if first is None:
            parts.append(batch)
            position += len(batch)
        else:
            aborted.append(AbortedBatch(position, producer_of(batch), first, memoryview(batch)))
            if not is_marker_span(span):
                awaiting_marker[producer_of(batch)] = first
        reached = end
    return PartitionPage(start, reached, memoryview(b"".join(parts)), tuple(aborted))
