"""Compares an archiver's store with the manifest and the placement. No I/O.

A commit costs only its changed files. All files are visited after a new placement.
"""

from __future__ import annotations

from corfu.archiver.files.listed_files import ListedFiles
from corfu.archiver.files.manifest import DATA, MANIFEST, DataFile, is_placeholder, key_index_name
from corfu.archiver.files.placement import FilePlacement
from corfu.archiver.files.starts_file import starts_name
from corfu.archiver.files.view import ArchiveView
from corfu.messages import StoredFile
from corfu.types import Incarnation


class LocalFiles:
    """The files that one archiver has, lacks and does not need.

    Attributes:
        placement: The placement that the other attributes refer to.
        number: The number of the manifest that they refer to.
        sizes: The files that the store is known to have.
        damaged: Those that have failed a read.
        missing: The listed files that this archiver owns and has no intact copy of. Every archiver
            lacks a placeholder.
        surplus: The listed files that it has and does not own.
        unlisted: The files that the manifest does not need: garbage, and uncommitted files.
        stored_bytes: The size of the listed files that it has or owns.
    """

    def __init__(self, own_id: Incarnation, *, is_shared: bool) -> None:
        self._own_id = own_id
        self._is_shared = is_shared
        self._listed = ListedFiles()
        self._derived: set[str] = set()
        """The names that the key indexes and the starts file of the listed files would have."""
        self._counted: dict[str, int] = {}
        self.placement = FilePlacement()
        self.number = 0
        self.sizes: dict[str, int] = {}
        self.damaged: set[str] = set()
        self.missing: dict[str, StoredFile] = {}
        self.surplus: dict[str, StoredFile] = {}
        self.unlisted: dict[str, None] = {}
        self.stored_bytes = 0

    def listed(self, name: str) -> StoredFile | None:
        """Return the manifest's description of a file, if it lists the file."""
        return self._listed.files.get(name)

    def data_file(self, name: str) -> DataFile | None:
        """See `ListedFiles`."""
        return self._listed.data_file(name)

    @property
    def listed_files(self) -> list[StoredFile]:
        """The files that the manifest lists."""
        return list(self._listed.files.values())

    def has(self, file: StoredFile) -> bool:
        """Return True if the store has a file, and no read of it has failed."""
        return self.sizes.get(file.name) == file.size and file.name not in self.damaged

    def owns(self, name: str) -> bool:
        """Return True if this archiver must store a file."""
        return self.placement.owns(self._own_id, name)

    def follow(self, view: ArchiveView) -> None:
        """Apply the changes of the manifest, unless a later one is already applied."""
        if view.manifest.number <= self.number:
            return
        self.number = view.manifest.number
        added, removed = self._listed.update(view)
        for file in removed:
            self.damaged.discard(file.name)
            self._derived.difference_update(_derived_names(file.name))
        for file in added:
            self._derived.update(_derived_names(file.name))
        for file in (*removed, *added):
            for name in (*_derived_names(file.name), file.name):
                self._classify(name)
            if self._is_shared and self.listed(file.name) is None:
                # Another archiver may have written the file since the last listing.
                self.unlisted[file.name] = None

    def set_placement(self, placement: FilePlacement) -> None:
        """Apply a new placement."""
        self.placement = placement
        for name in {**self._listed.files, **self.sizes}:
            self._classify(name)

    def on_listing(self, sizes: dict[str, int]) -> None:
        """Replace what is known of the store."""
        old, self.sizes = self.sizes, sizes
        for name in {**old, **sizes, **self.unlisted}:
            # Another archiver may have deleted a file that no listing has shown.
            if name not in sizes or old.get(name) != sizes[name]:
                self._classify(name)

    def on_stored(self, name: str, size: int) -> None:
        """Record that the store has an intact file."""
        self.sizes[name] = size
        self.damaged.discard(name)
        self._classify(name)

    def on_deleted(self, name: str) -> None:
        """Record that the store no longer has a file."""
        self.sizes.pop(name, None)
        self.damaged.discard(name)
        self._classify(name)

    def on_damage(self, name: str) -> None:
        """Record that a file has failed a read."""
        self.damaged.add(name)
        self._classify(name)

    def _classify(self, name: str) -> None:
        for group in (self.missing, self.surplus, self.unlisted):
            group.pop(name, None)
        self.stored_bytes -= self._counted.pop(name, 0)
        if (file := self.listed(name)) is None:
            if name in self.sizes and name not in self._derived:
                self.unlisted[name] = None
            return
        if is_placeholder(file):
            self.missing[name] = file
        elif self.owns(name):
            if name in self.damaged or not (self._is_shared or self.has(file)):
                self.missing[name] = file
        elif name in self.sizes:
            self.surplus[name] = file
        else:
            return
        self._counted[name] = file.size
        self.stored_bytes += file.size


def _derived_names(name: str) -> list[str]:
    if name.endswith(DATA):
        return [key_index_name(name)]
    return [starts_name(name)] if name.endswith(MANIFEST) else []
