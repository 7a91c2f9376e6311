"""The names of the files that the current manifest needs, updated by each commit's change."""

from __future__ import annotations

from corfu.messages import StoredFile

from .file_tree import Changes, DataFile, FileTree
from .view import ArchiveView


class ListedFiles:
    """Follows the manifests. `files` has the last one's root and the files that it names."""

    def __init__(self) -> None:
        self.files: dict[str, StoredFile] = {}
        self._roots: list[StoredFile] = []
        self._tree = FileTree()

    def data_file(self, name: str) -> DataFile | None:
        """Return a data file's entry in the manifest. This visits all files."""
        return next((file for file in self._tree if file.name == name), None)

    def update(self, view: ArchiveView) -> Changes[StoredFile]:
        """Change to any other view, and return the difference."""
        tree, roots = view.manifest.files, [view.status.manifest] if view.status.manifest else []
        roots += view.manifest.erasures
        data, pages = tree.changes_since(self._tree), tree.pages_since(self._tree)
        changes = Changes.between(
            [*self._roots, *pages.removed, *(file.stored for file in data.removed)],
            [*roots, *pages.added, *(file.stored for file in data.added)],
        )
        self._tree, self._roots = tree, roots
        for file in changes.removed:
            del self.files[file.name]
        self.files.update((file.name, file) for file in changes.added)
        return changes
