"""Kafka's DeleteRecords: translates the start offsets of partitions into cutoffs in the log.

One search of the index serves all partitions, and reads only the blocks at their starts.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import NamedTuple

from corfu.archiver.files.data_file import Contents, StreamRange
from corfu.archiver.files.manifest import PartitionKey
from corfu.formats.generations import stream_of
from corfu.gateway.kafka.state.topics import Topic
from corfu.types import Offset

from .inventory import Cutoffs, Inventory


class _Boundary(NamedTuple):
    """A partition's start offset, its cutoff, and the log offset of its first kept batch."""

    start: int
    cutoff: Offset
    first_kept: Offset


class DeletedRecords:
    """Finds what DeleteRecords has deleted in the archive."""

    def __init__(self) -> None:
        self._known: dict[PartitionKey, _Boundary] = {}
        """The boundaries that a higher limit cannot move."""

    async def cutoffs(
        self, inventory: Inventory, topics: Collection[Topic], limit: Offset
    ) -> Cutoffs:
        """Return the cutoffs up to `limit`, except in topics that may have an unreadable file."""
        view, starts = inventory.view, _start_offsets(inventory, topics)
        found = {
            key: known
            for key, known in self._known.items()
            if known.start == starts.get(key) and view.cutoff_of(key) <= known.first_kept < limit
        }
        unknown = {key: start for key, start in starts.items() if key not in found}
        first_kept = await _first_kept(inventory, unknown, limit)
        ends = await _ends_below(inventory, first_kept)
        found |= {key: _Boundary(starts[key], ends[key], at) for key, at in first_kept.items()}
        cutoffs, self._known = Cutoffs({}, {}), {}
        for key, boundary in found.items():
            if inventory.failure_of(stream := stream_of(key[0])):
                continue
            lowest = cutoffs.streams.get(stream, boundary.first_kept)
            cutoffs.streams[stream] = min(lowest, boundary.first_kept)
            if boundary.start and boundary.cutoff > view.cutoff_of(key):
                assert boundary.cutoff <= boundary.first_kept
                cutoffs.partitions.setdefault(stream, {})[key] = boundary.cutoff
            if boundary.first_kept < limit:
                self._known[key] = boundary
        return cutoffs


def _start_offsets(inventory: Inventory, topics: Collection[Topic]) -> dict[PartitionKey, int]:
    """Return the start of each partition. It is 0 for those that are newer than the checkpoint."""
    starts: dict[PartitionKey, int] = {}
    for topic in topics:
        archived = inventory.partitions_of(topic.stream)
        starts |= {key: 0 for key in archived if key[0] >= topic.generation}
        starts |= {(topic.generation, n): each.start for n, each in enumerate(topic.partitions)}
    return starts


def _log_range(contents: Contents, key: PartitionKey) -> StreamRange | Contents:
    """Return the range of a partition's rows, or that of all rows if it was not measured."""
    return (contents.partition_bytes or {}).get(key, contents)


async def _first_kept(
    inventory: Inventory, starts: Mapping[PartitionKey, int], limit: Offset
) -> dict[PartitionKey, Offset]:
    """Return the log offset of each partition's first kept batch, at most `limit`."""
    view = inventory.view
    found = dict.fromkeys(starts, limit)

    def visit(contents: Contents, key: PartitionKey) -> bool:
        offsets, rows = contents.partitions.get(key), _log_range(contents, key)
        if offsets is None or offsets.end <= starts[key] or rows.last < view.cutoff_of(key):
            return False
        if rows.first == rows.last:
            found[key] = min(found[key], rows.first)
        return rows.first < found[key]

    await inventory.search_partitions(set(starts), visit)
    return found


async def _ends_below(
    inventory: Inventory, limits: Mapping[PartitionKey, Offset]
) -> dict[PartitionKey, Offset]:
    """Return the offset after each partition's last row below a limit, or its present cutoff.

    The rows include the copies of transactions, which follow their originals.
    """
    found = {key: inventory.view.cutoff_of(key) for key in limits}

    def visit(contents: Contents, key: PartitionKey) -> bool:
        rows = _log_range(contents, key)
        if isinstance(rows, StreamRange) and rows.last < limits[key]:
            found[key] = max(found[key], Offset(rows.last + 1))
        return rows.first < limits[key] and rows.last >= found[key]

    await inventory.search_partitions(set(limits), visit, newest_first=True)
    return found
