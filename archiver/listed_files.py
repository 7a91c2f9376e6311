"""The names of the files that the current manifest needs."""

from __future__ import annotations

from corfu.messages import StoredFile

from .view import ArchiveView


class ListedFiles:
    """Follows the manifests. `files` has the last one and its data files, by name."""

    def __init__(self) -> None:
        self.files: dict[str, StoredFile] = {}

    def update(self, view: ArchiveView) -> tuple[list[StoredFile], list[StoredFile]]:
        """Change to any other view, and return the added and the removed files."""
        old, roots = self.files, [view.status.manifest] if view.status.manifest else []
        new = self.files = {e.name: e for e in (*roots, *(f.stored for f in view.manifest.files))}
        return [new[n] for n in new if n not in old], [old[n] for n in old if n not in new]
