"""Loads manifests, reading only the pages that the previous manifest did not have."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from msgspec.structs import replace
from xxhash import xxh3_64_intdigest

from corfu.messages import StoredFile

from .file_tree import FileTree, Node
from .manifest import Manifest, ManifestPage, ManifestRoot, check_digest

ReadFile = Callable[[StoredFile], Awaitable[bytes]]

PAGES_IN_FLIGHT_MAX = 32


class ManifestLoader:
    """Loads the manifests of one store. Successive ones share their unchanged nodes and fields.

    Attributes:
        root: The root of the last manifest that was loaded.
    """

    def __init__(self) -> None:
        self.root: ManifestRoot | None = None
        self._last: tuple[StoredFile, Manifest] | None = None
        self._tree = FileTree()
        self._nodes: dict[StoredFile, Node] = {}
        """The nodes of `_tree` that have a page."""
        self._loaded: dict[StoredFile, Node] = {}
        """Nodes read since then. A load that a commit has overtaken does not begin again."""
        self._lock = asyncio.Lock()

    def page_content(self, page: StoredFile) -> bytes | None:
        """Return a page of the last manifest from memory; None if that is not possible."""
        if (node := self._nodes.get(page)) is None:
            return None
        # A later version may have stored fields that this one does not keep.
        return (
            data
            if xxh3_64_intdigest(data := ManifestPage.of(node).encode()) == page.digest
            else None
        )

    def loaded(self, file: StoredFile) -> Manifest | None:
        """Return a manifest if it is the last one that was loaded."""
        return self._last[1] if self._last is not None and self._last[0] == file else None

    async def load(self, file: StoredFile, read: ReadFile) -> Manifest:
        """Return a manifest. Raises like `read` and `Manifest.decode`."""
        check_digest(file, data := await read(file))
        async with self._lock:
            if (manifest := self.loaded(file)) is not None:
                return manifest
            root = ManifestRoot.decode(file, data, self.root)
            manifest = root.manifest([await self._read(level, read) for level in root.pages])
            if not root.pages and not self._nodes and self._tree:
                # Without shared nodes, each user of the tree would compare all files again.
                changes = manifest.files.changes_since(self._tree)
                manifest = replace(manifest, files=self._tree.edited(*changes))
            added, removed = manifest.files.nodes_since(self._tree)
            for page in filter(None, (node.page for node in removed)):
                del self._nodes[page]
            self._nodes.update((node.page, node) for node in added if node.page)
            self._last, self._tree, self._loaded = (file, manifest), manifest.files, {}
            self.root = root
        return manifest

    async def _read(self, pages: Sequence[StoredFile], read: ReadFile) -> list[Node]:
        unknown = [page for page in pages if page not in self._nodes and page not in self._loaded]
        for at in range(0, len(unknown), PAGES_IN_FLIGHT_MAX):
            batch = unknown[at : at + PAGES_IN_FLIGHT_MAX]
            results = await asyncio.gather(*map(read, batch), return_exceptions=True)
            for file, data in zip(batch, results, strict=True):
                if isinstance(data, BaseException):
                    raise data
                page = ManifestPage.decode(file, data)
                self._loaded[file] = Node(page.files, await self._read(page.pages, read), file)
        return [self._nodes.get(page) or self._loaded[page] for page in pages]


async def read_manifest(file: StoredFile, read: ReadFile) -> Manifest:
    """Read a manifest and all its pages. Raises like `read` and `Manifest.decode`."""
    return await ManifestLoader().load(file, read)
