"""Decides which transaction markers a compaction pass keeps. No I/O.

A marker stays while a record of its transaction does, or while it ends its partition. No consumer
needs a marker to tell committed records from aborted ones (rule `aborts-within-page`).
"""

from __future__ import annotations

from corfu.archiver.files.entries import BatchGroup, RecordGroup
from corfu.archiver.files.manifest import PartitionKey


class MarkerCompaction:
    """Follows the transactions of one pass.

    A rewrite that is not in log order needs a trial in log order, whose decisions it repeats.
    """

    def __init__(self) -> None:
        self._is_trial = self._is_decided = False
        self._ends: dict[PartitionKey | None, int] = {}
        self._with_records: set[tuple[PartitionKey | None, int]] = set()
        """The partitions and producers with a kept record since their last marker."""
        self._kept_in_trial: set[tuple[PartitionKey | None, int]] = set()

    def begin_trial(self) -> None:
        """Remember the markers that are kept from now on."""
        self._is_trial = True

    def end_trial(self) -> None:
        """Keep only the markers that the trial has kept."""
        assert self._is_trial
        self._is_trial, self._is_decided = False, True
        self._with_records.clear()

    def note_new(self, group: RecordGroup) -> None:
        """Account for records that no earlier pass has covered. Call it in log order."""
        if group.span is not None:
            self._ends[group.partition] = group.span.end

    def note_kept(self, group: RecordGroup) -> None:
        """Account for a group of which some records stay."""
        # Native readers get the copy of a transaction's batch, and every other batch.
        if isinstance(group, BatchGroup) and not (group.is_native or self._is_decided):
            self._with_records.add((group.partition, group.label.producer))

    def keeps(self, marker: RecordGroup) -> bool:
        """End a marker's transaction, and return True if the marker stays."""
        assert isinstance(marker, BatchGroup)
        assert marker.span is not None
        partition, end = marker.partition, marker.span.end
        if (transaction := (partition, marker.label.producer)) in self._with_records:
            self._with_records.remove(transaction)
            if self._is_trial:
                self._kept_in_trial.add((partition, end))
            return True
        return (partition, end) in self._kept_in_trial or end >= self._ends.get(partition, 0)
