"""Finds the Kafka offsets of a range that is cut again, if its first cut had counted them.

No checkpoint has these offsets (rule `first-gateway-continues`), and the lost file was their only
record. Consumers may have seen them once a gateway has run, so they must then be exactly the same.
Until then they only have to keep the order of each partition.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import aclosing

from corfu.archiver.files.catalog import Catalog
from corfu.archiver.files.manifest import PartitionKey
from corfu.archiver.files.view import ArchiveView
from corfu.archiver.stores.store import FileError, StoreError
from corfu.errors import UnavailableError
from corfu.formats.archived_entry import Row
from corfu.formats.generations import stream_of
from corfu.gateway.kafka.state.model import GatewayState
from corfu.types import Offset, Range

from .cutter import Cutter
from .kafka_offsets import CheckpointReader
from .native_offsets import PartitionEnds, RangeCounts
from .tasks import ReadRange


def require_counted(cutter: Cutter) -> None:
    """Raise StoreError if this archiver cannot count an entry that the first cut has counted."""
    if cutter.counts is not None and (until := cutter.counts.missing_until):
        raise StoreError(f"offset {until - 1} must be cut again, and needs a dictionary or a codec")


async def exact_ends(
    checkpoints: CheckpointReader,
    state: GatewayState,
    new_cutter: Callable[[], Cutter],
    view: ArchiveView,
    counted: Range,
) -> PartitionEnds | None:
    """Return the partitions' ends at the start of `counted`, after which the gateways continued.

    Returns None if the units have lost records that were counted.
    """
    if state.at < counted.end:
        await checkpoints.request_checkpoint(counted.end)
        raise UnavailableError(f"offset {counted.start} waits for a Kafka checkpoint")
    at_end = await checkpoints.offsets_in(state, counted.end, counted.end)
    ends, at = dict(at_end.first_offsets), counted.start
    while at < counted.end:
        read = await (cutter := new_cutter()).read_range(view, ReadRange(at, counted.end, True))
        require_counted(cutter)
        if cutter.has_losses:
            return None
        for key in ends.keys() & read.totals.keys():
            # A partition that the first gateway did not continue has no records left.
            ends[key] = max(0, ends[key] - read.totals[key])
        at = read.end
    return ends


async def ordered_ends(
    catalog: Catalog, view: ArchiveView, at: Offset, counts: RangeCounts, archived: Iterable[Row]
) -> PartitionEnds:
    """Return ends at `at` from which `counts` fit between the records of all other files.

    They never exceed the original ends. `archived` are the other files' rows within `counts`.
    """
    ends = await _ends_of_earlier_files(catalog, view, at)
    relative = (await counts.offsets({})).spans
    deleted = dict.fromkeys(counts.totals, 0)
    for offset, spans in relative.items():
        for span in spans:
            if offset < view.start_of(stream_of(span.generation)):
                deleted[span.generation, span.partition] = span.end
    # A partition's start applies to its first record that is not deleted.
    for key, count in deleted.items():
        ends[key] = max(ends.get(key, 0), view.manifest.partition_starts.get(key, 0) - count)
    for row in archived:
        counted = {(each.generation, each.partition): each.end for each in relative[row.offset]}
        for span in row.details.spans:
            if (key := (span.generation, span.partition)) in counted:
                ends[key] = max(0, span.end - counted[key])
    return ends


async def _ends_of_earlier_files(
    catalog: Catalog, view: ArchiveView, at: Offset
) -> dict[PartitionKey, int]:
    ends, start = dict[PartitionKey, int](), view.status.log_start
    earlier = [file for file in view.manifest.files.overlapping(0, at) if file.end <= at]
    async for file, summary in catalog.summaries(earlier):
        if not isinstance(summary, FileError):
            ends |= {k: max(e.end, ends.get(k, 0)) for k, e in summary.partitions.items()}
        elif file.end > start:
            raise summary
    around = view.manifest.files.overlapping(at, at + 1) if at > start else ()
    partly = [file for file in around if file.start < at]
    async with aclosing(catalog.runs(partly, lambda _: True, end=at)) as runs:
        async for run in runs:
            for span in (span for row in run.rows() for span in row.details.spans):
                key = span.generation, span.partition
                ends[key] = max(span.end, ends.get(key, 0))
    return ends
