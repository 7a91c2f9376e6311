"""Chooses the small files to merge, searching only around the files that have changed. No I/O."""

from __future__ import annotations

from collections.abc import Container, Sequence
from itertools import islice, takewhile

from corfu.archiver.files.file_tree import DataFile, FileTree

_SEPARATE_CHANGES_MAX = 500
"""More changes are searched as one range."""

_FOOTER_BYTES_MAX = 4 << 20
"""A file with such a footer counts as full. A merge needs about 30 times its footers in memory."""


class MergePlanner:
    """Finds small neighbouring files. Files for compaction are merged only with each other.

    No file is more than half of the result, so a byte is rewritten only a few times.
    """

    def __init__(self, file_bytes: int, count_min: int) -> None:
        self._file_bytes = file_bytes
        self._count_min, self._count_max = count_min, 4 * count_min
        self._files = FileTree()
        self._by_kind = {False: FileTree(), True: FileTree()}
        self._unsearched: set[tuple[bool, int, int]] = set()
        """A kind of file, with the first and last start around which a merge may be possible."""

    def next_merge(self, files: FileTree, skipped: Container[str]) -> list[DataFile]:
        """Return files to merge, if there are any without one of the `skipped` names."""
        self._follow(files)
        for kind, first, last in sorted(self._unsearched):
            tree = self._by_kind[kind]
            near = [
                *reversed(list(islice(tree.starting_below(first), self._count_max))),
                *_starting_in(tree, first, last),
                *islice(tree.starting_from(last + 1), self._count_max),
            ]
            self._unsearched.discard((kind, first, last))
            self._unsearched.update((kind, f.start, f.start) for f in near if f.name in skipped)
            if found := self._search(near, skipped):
                self._unsearched.add((kind, found[0].start, max(last, found[0].start)))
                return found
        return []

    def _follow(self, files: FileTree) -> None:
        changes, self._files = files.changes_since(self._files), files
        for kind, tree in self._by_kind.items():
            added, removed = ([f for f in e if f.is_for_compaction is kind] for e in changes)
            self._by_kind[kind] = tree.edited(added, removed)
            if len(starts := {file.start for file in added + removed}) > _SEPARATE_CHANGES_MAX:
                self._unsearched.add((kind, min(starts), max(starts)))
            else:
                self._unsearched.update((kind, start, start) for start in starts)

    def _search(self, files: Sequence[DataFile], skipped: Container[str]) -> list[DataFile]:
        for first in range(len(files)):
            total = largest = best = 0
            for count, file in enumerate(files[first : first + self._count_max], 1):
                footer_bytes = file.stored.size - file.footer_at
                size = max(file.stored.size, self._file_bytes * footer_bytes // _FOOTER_BYTES_MAX)
                total, largest = total + size, max(largest, size)
                if total > self._file_bytes or file.name in skipped:
                    break
                is_enough = count >= self._count_min or 2 * total >= self._file_bytes
                if is_enough and 2 * largest <= total:
                    best = count
            if best:
                return list(files[first : first + best])
        return []


def _starting_in(files: FileTree, first: int, last: int) -> list[DataFile]:
    return list(takewhile(lambda file: file.start <= last, files.starting_from(first)))
