"""Tracking of finished journal files: when to release them and when to index them."""

from __future__ import annotations

from bisect import bisect_left
from collections import deque

from msgspec import Struct, field

from corfu.journal.planner import Journal
from corfu.types import Offset

from .damage import DamageTracker
from .entry_cache import EntryCache
from .index import INDEX_BLOCK_OFFSETS, JUNK_NAME, SERIAL_AT
from .index_file import FileIndex, JunkRun
from .index_pages import IndexPages
from .tentative import TentativeEntries


class FileContents(Struct):
    """The contents of a journal file that has no index file yet.

    For entries it keeps only the numbers of their `OffsetIndex` blocks; the index has the details.
    """

    blocks: set[int] = field(default_factory=set)
    runs: list[JunkRun] = field(default_factory=list)


class JournalFiles:
    """Tracks finished journal files, releases unused ones and builds their index files."""

    def __init__(
        self,
        journal: Journal,
        pages: IndexPages,
        damage: DamageTracker,
        memory: EntryCache,
        tentative: TentativeEntries,
        *,
        unindexed: dict[int, FileContents],
        indexed: set[int],
    ) -> None:
        self.indexed = indexed
        """Serials of the journal files that have an index file."""
        self._journal = journal
        self._pages = pages
        self._index = pages.index
        self._damage = damage
        self._memory = memory
        self._tentative = tentative
        self._unindexed = unindexed
        self._finished: set[int] = set(journal.live)
        # These sets are checked several times a second, so they are maintained incrementally.
        self._empty = set(self._finished)
        self._stale = deque(sorted(indexed - self._finished))
        self._replaced_commit = -1

    def put(self, serial: int, offset: Offset) -> None:
        """Record that the entry at `offset` was appended to the file `serial`."""
        self.put_block(serial, offset // INDEX_BLOCK_OFFSETS)

    def put_block(self, serial: int, number: int) -> None:
        """Record that entries of the index block `number` were appended to the file `serial`."""
        contents = self._unindexed.get(serial) or self._contents_of(serial)
        contents.blocks.add(number)

    def put_run(self, serial: int, run: JunkRun) -> None:
        """Record that a junk record was appended to the file `serial`."""
        self._contents_of(serial).runs.append(run)

    def replaced(self) -> None:
        """Record that the record just appended replaces or trims older records."""
        self._replaced_commit = self._journal.commits_begun

    def release_dead(self) -> int:
        """Release the finished journal files without live records, and return their number.

        The trim mark or replacement record that made a file unused was appended earlier. The
        journal frees the file only after both that record and the release are committed.
        """
        self._empty.update(self._index.take_emptied())
        # Files that are unfinished or pinned by a doubt stay in the set for the next call.
        self._empty = {serial for serial in self._empty if not self._index.live_in(serial)}
        dead = sorted(
            serial for serial in self._empty & self._finished if not self._damage.pins_file(serial)
        )
        for serial in dead:
            self._unindexed.pop(serial, None)
            self.release(serial)
        return len(dead)

    def release(self, serial: int) -> None:
        """Release a finished journal file."""
        self._finished.discard(serial)
        self._empty.discard(serial)
        if serial in self.indexed:
            self._stale.append(serial)
        # Recovery may have released it already, while the journal kept it for a doubt that is now
        # settled.
        if self._journal.is_live(serial):
            self._journal.release(serial)

    def drain_finished(self) -> None:
        """Collect the journal files that were finished since the last call."""
        finished = self._journal.drain_finished()
        if finished:
            # A file reported by recovery may have been released since then.
            finished_live = set(filter(self._journal.is_live, finished))
            self._finished |= finished_live
            self._empty |= finished_live

    def next_to_index(self) -> int | None:
        """Return the serial of the next finished journal file to index, or None.

        - A file with unidentified damage is skipped. A restart does not read an indexed file, so it
          would forget the doubt before it is settled.
        - A file with a tentative entry is skipped. An index file lists only confirmed values, so
          that it can be used without any later record.
        - No file is indexed until all replacement records and trim marks are durable. The index
          would omit the older record, and a crash could then lose both.
        """
        if self._replaced_commit >= self._journal.commits_done:
            return None
        due = (s for s in self._unindexed if s in self._finished and s not in self.indexed)
        return next((s for s in due if not self._is_pinned(s)), None)

    def _is_pinned(self, serial: int) -> bool:
        return self._damage.pins_file(serial) or self._tentative.has_entries_in(serial)

    def file_index(self, serial: int, closed_until: Offset) -> FileIndex:
        """Build the index of the live records in a finished journal file."""
        contents = self._unindexed[serial]
        self._pages.require(number * INDEX_BLOCK_OFFSETS for number in contents.blocks)
        is_paged_out = self._index.is_paged_out
        index = FileIndex(serial, closed_until)
        for number in sorted(contents.blocks):
            offsets, cells = self._index.entries_in(number, serial)
            index.offsets += offsets
            index.cells += cells
        offsets = index.offsets
        for offset in map(Offset, offsets[bisect_left(offsets, closed_until) :]):
            index.names[offset] = self._memory.name(offset) or JUNK_NAME
        for offset, name in self._damage.offsets.items():
            if not is_paged_out(offset) and self._index.get(offset) >> SERIAL_AT == serial:
                index.names[offset] = name or JUNK_NAME
        # A run that was replaced may stay: recovery applies the newer records after it.
        index.runs = [
            run
            for run in contents.runs
            if any(
                is_paged_out(o) or self._index.get(o) == run.cell
                for o in range(run.start, run.end, run.step)
            )
        ]
        return index

    def index_written(self, serial: int) -> None:
        """Record that the index file of `serial` is durable."""
        self.indexed.add(serial)
        if serial not in self._finished:
            self._stale.append(serial)
        self._unindexed.pop(serial, None)

    def give_up_index(self, serial: int) -> None:
        """Stop trying to index `serial`. A restart will read the journal file instead."""
        self._unindexed.pop(serial, None)

    def is_finished(self, serial: int) -> bool:
        """Return True if a journal file is no longer written to and has not been released."""
        return serial in self._finished

    def without_index(self) -> list[int]:
        """Return the serials of finished files that have no index file and none pending."""
        return sorted(
            serial
            for serial in self._finished - self.indexed - self._unindexed.keys()
            if not self._damage.pins_file(serial)
        )

    def renew_index(self, serial: int, contents: FileContents) -> None:
        """Schedule the index file of `serial` to be rewritten, given the file's live contents."""
        if serial in self._finished:
            self.indexed.discard(serial)
            self._unindexed[serial] = contents

    def next_stale_index(self) -> int | None:
        """Return the serial of a released journal file that still has an index file, or None."""
        while self._stale and self._stale[0] not in self.indexed:
            self._stale.popleft()
        return self._stale[0] if self._stale else None

    def _contents_of(self, serial: int) -> FileContents:
        contents = self._unindexed.get(serial)
        if contents is None:
            contents = self._unindexed[serial] = FileContents()
        return contents
