"""Checks the Kafka offsets that archivers assign before the first gateway."""

from __future__ import annotations

from collections.abc import Iterable

from corfu.archiver.files.manifest import Manifest, PartitionKey
from corfu.tools.lab.sim.checks.invariants import RuleBroken

from .files import StoredRecord


def check_counts(manifest: Manifest, records: Iterable[StoredRecord], cut_from: int) -> None:
    """Raise RuleBroken unless a first gateway could serve all records of a manifest, in order.

    The manifest has added the records from the log offset `cut_from` on.
    """
    next_offsets = dict[PartitionKey, int]()
    for record in sorted(records, key=lambda each: each.position):
        key, offset = record.partition, record.kafka_offset
        if key is None or offset is None:
            if record.stream and record.position.offset >= cut_from:
                raise RuleBroken(f"counted: {record} has no Kafka offset")
        elif next_offsets.get(key, 0) <= offset < manifest.partition_ends.get(key, 0):
            next_offsets[key] = offset + 1
        else:
            raise RuleBroken(
                f"counted: {record} is not between offset {next_offsets.get(key, 0)} and the "
                f"partition's end, {manifest.partition_ends.get(key, 0)}"
            )
