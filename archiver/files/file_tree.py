"""The data files of a manifest, in a copy-on-write B-tree that is sorted by their start. No I/O.

Versions of the tree share their unchanged nodes, in memory and in the store. Editing a tree,
storing it and comparing it with another version therefore cost time only for the nodes that differ.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import reduce
from itertools import chain, groupby
from operator import attrgetter, xor
from typing import Generic, NamedTuple, TypeVar, overload

from msgspec import Struct

from corfu.messages import StoredFile
from corfu.types import Offset

from .outline import Outline

T = TypeVar("T")

NODE_ITEMS_MAX = 64
"""A larger node is split. One with less than a quarter of this is joined with a neighbour."""

_START, _ORDER = attrgetter("start"), attrgetter("start", "stored.name")


class DataFile(Struct, frozen=True, gc=False):
    """A file with entries at offsets in `[start, end)`. Its footer begins at byte `footer_at`.

    The ranges of files may overlap. Entries of compacted streams go to separate files, so that
    compaction rewrites little else. A worker of an earlier version stores no `outline`.
    """

    stored: StoredFile
    start: Offset
    end: Offset
    footer_at: int
    footer_digest: int
    is_for_compaction: bool = False
    outline: Outline | None = None

    @property
    def name(self) -> str:
        """The file's name."""
        return self.stored.name


class Changes(NamedTuple, Generic[T]):
    """The difference between two versions. An item that has changed is in both lists."""

    added: list[T]
    removed: list[T]

    @staticmethod
    def between(old: Sequence[T], new: Sequence[T]) -> Changes[T]:
        """Compare two sequences. The results keep their order."""
        if not (old and new):
            return Changes(list(new), list(old))
        both = set(old).intersection(new)
        return Changes([e for e in new if e not in both], [e for e in old if e not in both])


class Node:
    """An immutable leaf with `files`, or branch with `children`, and the totals of its subtree.

    Files with the same start are in the same leaf. `page` is the node's file, if it has one.
    """

    def __init__(
        self,
        files: Sequence[DataFile] = (),
        children: Sequence[Node] = (),
        page: StoredFile | None = None,
    ) -> None:
        assert not (files and children)
        self.files, self.children, self.page = tuple(files), tuple(children), page
        items: Sequence[DataFile | Node] = files or children
        self.length = len(items)
        self.height: int = children[0].height + 1 if children else 0
        self.start: Offset = items[0].start if items else Offset(0)
        self.end: Offset = max([each.end for each in items], default=Offset(0))
        self.count: int = len(files) + sum([each.count for each in children])
        self.size: int = sum([e.stored.size for e in files] + [e.size for e in children])
        self.lacks_outlines: bool = any(
            [e.outline is None for e in files] + [e.lacks_outlines for e in children]
        )
        # Files with equal content count once. They have the same start, and so the same leaf.
        digests = {each.stored.digest ^ each.footer_digest for each in files}
        self.digest: int = reduce(xor, [*digests, *(each.digest for each in children)], 0)

    def child_for(self, start: int) -> int:
        """Return the index of the child to which a file with this start belongs."""
        return max(0, bisect_right(self.children, start, key=_START) - 1)

    def leaves(self, wants: Callable[[Node], bool], step: int = 1) -> Iterator[Sequence[DataFile]]:
        """Yield the files of each wanted leaf below wanted branches. A `step` of -1 reverses."""
        if wants(self):
            yield self.files[::step]
            for child in self.children[::step]:
                yield from child.leaves(wants, step)

    def overlapping_pages(self, start: int, end: int) -> Iterator[StoredFile]:
        """Yield the pages below this node that lead to the files with offsets in a range."""
        for child in self.children:
            if child.start < end and start < child.end:
                if child.page is not None:
                    yield child.page
                yield from child.overlapping_pages(start, end)


class FileTree(Sequence[DataFile]):
    """An immutable set of data files, sorted by their start and name."""

    def __init__(self, files: Iterable[DataFile] | Node = ()) -> None:
        self.root = files if isinstance(files, Node) else _root(_leaves(files))

    @property
    def size(self) -> int:
        """The size of all files in bytes."""
        return self.root.size

    def __len__(self) -> int:
        return self.root.count

    def __iter__(self) -> Iterator[DataFile]:
        return chain.from_iterable(self.root.leaves(lambda _: True))

    def __reversed__(self) -> Iterator[DataFile]:
        return chain.from_iterable(self.root.leaves(lambda _: True, -1))

    def __contains__(self, file: object) -> bool:
        """Return True if the tree has a file, with or without its outline."""
        return isinstance(file, DataFile) and self.find(file.start, file.name) is not None

    @overload
    def __getitem__(self, index: int) -> DataFile: ...

    @overload
    def __getitem__(self, index: slice) -> list[DataFile]: ...

    def __getitem__(self, index: int | slice) -> DataFile | list[DataFile]:
        if isinstance(index, slice):
            return [self[at] for at in range(len(self))[index]]
        node, index = self.root, range(len(self))[index]
        while node.children:
            children = iter(node.children)
            while index >= (node := next(children)).count:
                index -= node.count
        return node.files[index]

    def __eq__(self, other: object) -> bool:
        return isinstance(other, FileTree) and not any(self.changes_since(other))

    def __hash__(self) -> int:
        return len(self)

    def __repr__(self) -> str:
        return f"<{len(self):,} data files>"

    def find(self, start: Offset, name: str) -> DataFile | None:
        """Return the file with this start and name, or None."""
        node = self.root
        while node.children:
            node = node.children[node.child_for(start)]
        return next((file for file in node.files if file.stored.name == name), None)

    def overlapping(self, start: int, end: int) -> Iterator[DataFile]:
        """Yield the files that start below `end` and end above `start`."""
        leaves = self.root.leaves(lambda node: node.start < end and start < node.end)
        return (f for leaf in leaves for f in leaf if f.start < end and start < f.end)

    def starting_from(self, start: int) -> Iterator[DataFile]:
        """Yield the files that start at `start` or later."""
        leaves = self.root.leaves(lambda node: start < node.end)
        return (file for leaf in leaves for file in leaf if file.start >= start)

    def starting_below(self, end: int) -> Iterator[DataFile]:
        """Yield the files that start below `end`, the last one first."""
        leaves = self.root.leaves(lambda node: node.start < end, -1)
        return (file for leaf in leaves for file in leaf if file.start < end)

    def without_outline(self) -> Iterator[DataFile]:
        """Yield the files that have no outline."""
        leaves = self.root.leaves(lambda node: node.lacks_outlines)
        return (file for leaf in leaves for file in leaf if file.outline is None)

    def edited(self, added: Iterable[DataFile], removed: Iterable[DataFile] = ()) -> FileTree:
        """Return the tree without `removed`, and with `added` instead of files of those names."""
        edit = Changes(list(added), list(removed))
        return FileTree(_root(_edited(self.root, edit))) if any(edit) else self

    def changes_since(self, old: FileTree) -> Changes[DataFile]:
        """Return the files that were added to and removed from any other version."""
        new_nodes, old_nodes = self.nodes_since(old)
        return Changes.between(
            [file for node in old_nodes for file in node.files],
            [file for node in new_nodes for file in node.files],
        )

    def pages_since(self, old: FileTree) -> Changes[StoredFile]:
        """Return the pages that were added to and removed from any other version."""
        new_nodes, old_nodes = self.nodes_since(old)
        return Changes.between(
            [node.page for node in old_nodes if node.page],
            [node.page for node in new_nodes if node.page],
        )

    def pages(self) -> list[StoredFile]:
        """Return the files of all nodes that have one."""
        return self.pages_since(FileTree()).added

    def nodes_since(self, old: FileTree) -> Changes[Node]:
        """Return the nodes that only one of two trees has, from the roots down."""
        result, level = Changes[Node]([], []), Changes.between([old.root], [self.root])
        while any(level):
            height = max(nodes[0].height for nodes in level if nodes)
            for nodes, found in zip(level, result, strict=True):
                if nodes and nodes[0].height == height:
                    found.extend(nodes)
                    nodes[:] = [child for node in nodes for child in node.children]
            level = Changes.between(level.removed, level.added)
        return result


def overlapping(files: Iterable[DataFile], start: int, end: int) -> Iterator[DataFile]:
    """Like `FileTree.overlapping`, for any files."""
    if isinstance(files, FileTree):
        return files.overlapping(start, end)
    return iter(sorted((f for f in files if f.start < end and start < f.end), key=_START))


def _split(items: Sequence[T]) -> list[Sequence[T]]:
    """Divide items evenly among as few nodes as possible."""
    count = -(-len(items) // NODE_ITEMS_MAX)
    return [items[n * len(items) // count : (n + 1) * len(items) // count] for n in range(count)]


def _leaves(files: Iterable[DataFile]) -> list[Node]:
    ordered = sorted({file.stored.name: file for file in files}.values(), key=_ORDER)
    by_start = [list(same) for _, same in groupby(ordered, _START)]
    return [Node(list(chain.from_iterable(part))) for part in _split(by_start)]


def _branches(children: Sequence[Node]) -> list[Node]:
    return [Node((), part) for part in _split(children)]


def _root(nodes: Sequence[Node]) -> Node:
    while len(nodes) > 1:
        nodes = _branches(nodes)
    root = nodes[0] if nodes else Node()
    while len(root.children) == 1:
        root = root.children[0]
    return root


def _edited(node: Node, edit: Changes[DataFile]) -> list[Node]:
    """Return the nodes of the same height that replace a node."""
    if not node.children:
        names = {file.name for file in edit.removed}
        return _leaves([file for file in node.files if file.stored.name not in names] + edit.added)
    edits = defaultdict[int, Changes[DataFile]](lambda: Changes([], []))
    for file in edit.added:
        edits[node.child_for(file.start)].added.append(file)
    for file in edit.removed:
        edits[node.child_for(file.start)].removed.append(file)
    children: list[Node] = []
    for index, old in enumerate(node.children):
        for new in _edited(old, edits[index]) if index in edits else [old]:
            if children and 4 * min(children[-1].length, new.length) < NODE_ITEMS_MAX:
                left = children.pop()
                children += _leaves(left.files + new.files)
                children += _branches(left.children + new.children)
            else:
                children.append(new)
    return _branches(children)
