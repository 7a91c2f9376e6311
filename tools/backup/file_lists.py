"""Divides the files of an index among *list files*, which the indexes of all series share.

The lists form a tree, and an index holds only the unfinished list of each level. The digest of a
file decides whether a list ends after it. Removing files therefore changes only the lists around
them, and appending files changes none, so an earlier version of an index needs no other lists.
"""

from __future__ import annotations

from collections.abc import Iterator

from msgspec.structs import replace

from corfu.messages import StoredFile
from corfu.types import ClusterId

from .files import FileList, Index, encode_index, encode_list

LIST_LENGTH_MIN = 32
"""The average list is twice as long."""

Encoded = tuple[StoredFile, bytes]


class _Tree:
    """The unfinished lists of one sequence of files."""

    def __init__(self, cluster: ClusterId, length_min: int) -> None:
        assert length_min > 1, "each level must be shorter than the one below"
        self._cluster = cluster
        self._length_min = length_min
        self._levels: list[list[StoredFile]] = []
        self.count = 0
        """The number of files that were appended."""
        self.listed = 0
        """How many of them are in finished lists."""

    def append(self, file: StoredFile) -> slice | None:
        """Append a file. If that ends a list, return the positions of its files."""
        self.count += 1
        if not self._ends_list(self.count - self.listed, file):
            return None
        start, self.listed = self.listed, self.count
        return slice(start, self.count)

    def _ends_list(self, length: int, last: StoredFile) -> bool:
        return length >= self._length_min and last.digest % self._length_min == 0

    def finish(self, files: FileList, level: int = 0) -> Iterator[Encoded]:
        """Yield the file of a finished list, and of each list above it that it ends."""
        stored, data = encode_list(self._cluster, files)
        yield stored, data
        if level == len(self._levels):
            self._levels.append([])
        siblings = self._levels[level]
        siblings.append(stored)
        if self._ends_list(len(siblings), stored):
            self._levels[level] = []
            yield from self.finish(FileList(lists=tuple(siblings)), level + 1)

    def roots(self) -> tuple[StoredFile, ...]:
        """Return the finished lists that no other list contains, in the order of their files."""
        return tuple(file for level in reversed(self._levels) for file in level)


class IndexEncoder:
    """Encodes the versions of an index. Each must begin with the files of the previous one."""

    def __init__(self, cluster: ClusterId, length_min: int = LIST_LENGTH_MIN) -> None:
        self._entries = _Tree(cluster, length_min)
        self._archive = _Tree(cluster, length_min)

    def encode(self, index: Index) -> list[Encoded]:
        """Return the lists that no earlier call has returned, and then the index itself."""
        entries, archive = self._entries, self._archive
        assert entries.count <= len(index.entries)
        assert archive.count <= len(index.archive_files)
        files: list[Encoded] = []
        for entry_file in index.entries[entries.count :]:
            if part := entries.append(entry_file.stored):
                files += entries.finish(FileList(entries=index.entries[part]))
        for file in index.archive_files[archive.count :]:
            if part := archive.append(file):
                files += archive.finish(FileList(archive_files=index.archive_files[part]))
        rest = replace(
            index,
            entries=index.entries[entries.listed :],
            archive_files=index.archive_files[archive.listed :],
            lists=entries.roots() + archive.roots(),
        )
        return [*files, encode_index(rest)]
