"""Places starts and cutoffs in topics with transactions (rule `start-after-last-removed`).

Native readers skip markers and the original batches of transactions, so the deletion of these rows
must give them no error. A start or a cutoff therefore ends after a native record. The rows that
follow it get a cutoff of revision 0, which every reader has accepted.
"""

from __future__ import annotations

from collections.abc import Mapping

from corfu.archiver.files.manifest import PartitionCutoff, PartitionKey
from corfu.archiver.files.view import ArchiveView
from corfu.types import Offset, Range, StreamId

from .inventory import Inventory
from .native_search import Scope

_Search = tuple[StreamId, Scope, Range]


class DeletionPlanner:
    """Plans deletions below the trim mark. Any row of an unreadable file counts as native."""

    def __init__(self) -> None:
        self._results: dict[_Search, Offset] = {}
        self._previous: dict[_Search, Offset] = {}
        """The results of the previous pass, so that an idle topic's blocks are not read again."""

    def begin_pass(self) -> None:
        """Forget the results that the last pass has not used."""
        self._previous, self._results = self._results, {}

    async def start(self, inventory: Inventory, stream: StreamId, end: Offset) -> Offset:
        """Return the start that deletes a stream's native records below `end`."""
        # Cutoffs of revision 0 will replace these, so the start must report their deletions.
        replaced = [at for at in _reported_cutoffs(inventory.view, stream).values() if at <= end]
        start = max([inventory.view.start_of(stream), *replaced])
        return (await self._native_ends(inventory, stream, {None: Range(start, end)}))[None]

    async def cutoffs(
        self, inventory: Inventory, stream: StreamId, ends: Mapping[PartitionKey, Offset]
    ) -> dict[PartitionKey, PartitionCutoff]:
        """Return the new cutoffs for the deletion of a stream's partitions below `ends`.

        A partition has only one cutoff. While that reports a deletion, the rows after it stay until
        a later native record is deleted.
        """
        view, found = inventory.view, {}
        ranges: dict[Scope, Range] = {k: Range(view.cutoff_of(k), at) for k, at in ends.items()}
        native = await self._native_ends(inventory, stream, ranges)
        reported = _reported_cutoffs(view, stream)
        for key, end in ends.items():
            if native[key] > view.cutoff_of(key):
                found[key] = PartitionCutoff(native[key])
            elif key not in reported:
                found[key] = PartitionCutoff(end, revision=0)
        return found

    async def _native_ends(
        self, inventory: Inventory, stream: StreamId, ranges: Mapping[Scope, Range]
    ) -> dict[Scope, Offset]:
        assert all(each.start <= each.end for each in ranges.values())
        if inventory.may_have_transactions(stream):
            known = self._previous
            new = {s: each for s, each in ranges.items() if (stream, s, each) not in known}
            found = await inventory.native_ends(stream, new)
            if not inventory.failure_of(stream):
                found |= {s: known[stream, s, each] for s, each in ranges.items() if s not in new}
                self._results |= {(stream, s, each): found[s] for s, each in ranges.items()}
                return found
        return {scope: each.end for scope, each in ranges.items()}


def _reported_cutoffs(view: ArchiveView, stream: StreamId) -> dict[PartitionKey, Offset]:
    """Return the cutoffs of a stream below which native readers can get an error."""
    own, stored = view.partition_cutoffs.get(stream, {}), view.manifest.partition_cutoffs
    return {key: at for key, at in own.items() if stored[key].revision}
