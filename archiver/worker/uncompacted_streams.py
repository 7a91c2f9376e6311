"""Tracks the streams that a compaction may need, so that planning skips the others. No I/O."""

from __future__ import annotations

from collections.abc import Callable

from corfu.archiver.files.file_tree import DataFile, FileTree
from corfu.archiver.files.manifest import CompactionProgress
from corfu.archiver.files.outline import Outline
from corfu.types import StreamId

from .inventory import Inventory


class UncompactedStreams:
    """Follows the manifest. A stream gets records to compact only through a new file."""

    def __init__(self, known_outline: Callable[[DataFile], Outline | None]) -> None:
        self._known_outline = known_outline
        self._files = FileTree()
        """The files whose streams were added. An unreadable one is left for a later call."""
        self._streams: set[StreamId] = set()

    def find(self, inventory: Inventory) -> set[StreamId]:
        """Return the compacted streams with new records, or with a tombstone that will be due."""
        self._follow(inventory)
        view, found = inventory.view, set[StreamId]()
        for key, streams in view.states.by_policy.items():
            for stream in self._streams & streams if key.policy.compacts else ():
                done = view.manifest.compactions.get(stream) or CompactionProgress()
                rows = inventory.ranges.get(stream)
                if rows is not None and (rows.last >= done.until or done.due_ms):
                    found.add(stream)
                else:
                    self._streams.remove(stream)
        return found

    def _follow(self, inventory: Inventory) -> None:
        files = inventory.view.manifest.files.edited((), inventory.unindexed)
        if not self._files or len(self._streams) > 2 * len(inventory.ranges):
            # This also forgets the streams that were removed without being compacted.
            self._streams = set(inventory.ranges)
        else:
            for file in files.changes_since(self._files).added:
                outline = self._known_outline(file)
                self._streams.update(inventory.ranges if outline is None else outline.stream_ids())
        self._files = files
