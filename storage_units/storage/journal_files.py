"""Tracking of finished journal files: when to release them and when to index them."""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections import deque
from collections.abc import Iterator, Sequence
from itertools import starmap

from msgspec import Struct, field

from corfu.journal.planner import Journal, replace_file
from corfu.ports import DiskOperation, Remove
from corfu.types import Offset

from .damage import DamageTracker
from .entry_cache import EntryCache
from .index import INDEX_BLOCK_OFFSETS, JUNK_NAME, SERIAL_AT
from .index_file import IndexEncoder, JunkRun, index_name
from .index_pages import IndexPages
from .state import UnitState
from .tentative import TentativeEntries

IndexWork = tuple[int, Sequence[DiskOperation]]
"""The serial of a journal file, and the operations that write or remove its index file."""

_STEP_NAMES = 96
_STEP_RUNS = 48
"""A step of an index file handles one block's closed offsets, or this many names or junk runs."""

_CHECKED_RUN_OFFSETS_MAX = 4


class FileContents(Struct):
    """The contents of a journal file that has no index file yet.

    For entries it keeps only the numbers of their `OffsetIndex` blocks; the index has the details.
    """

    blocks: set[int] = field(default_factory=set)
    runs: list[JunkRun] = field(default_factory=list)


class _IndexBuild(Struct):
    """An index file that is being built. Nothing is written before it is complete."""

    serial: int
    contents: FileContents
    pieces: list[bytes]
    steps: Iterator[Sequence[int]]
    needed: Sequence[int] | None = ()
    """Offsets whose blocks the next step reads, or None after the last step."""


class JournalFiles:
    """Tracks finished journal files, releases unused ones and builds their index files."""

    def __init__(
        self,
        journal: Journal,
        unit_state: UnitState,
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
        self._unit_state = unit_state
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
        self._build: _IndexBuild | None = None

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
        dead = self._find_dead()
        for serial in dead:
            self._unindexed.pop(serial, None)
            self.release(serial)
        return len(dead)

    def _find_dead(self) -> list[int]:
        self._empty.update(self._index.take_emptied())
        # Files that are unfinished or pinned by a doubt stay in the set for the next call.
        self._empty = {serial for serial in self._empty if not self._index.live_in(serial)}
        return sorted(
            serial for serial in self._empty & self._finished if not self._damage.pins_file(serial)
        )

    @property
    def has_finished_or_dead(self) -> bool:
        """True if `drain_finished` or `release_dead` has work."""
        return self._journal.has_finished or bool(self._find_dead())

    def release(self, serial: int) -> None:
        """Release a finished journal file."""
        self._finished.discard(serial)
        self._empty.discard(serial)
        if self._build is not None and self._build.serial == serial:
            self._build = None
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

    @property
    def has_index_work(self) -> bool:
        """True if an index file must be removed or built."""
        return bool(self._stale) or any(starmap(self._may_index, self._unindexed.items()))

    def index_step(self) -> bool:
        """Run one short step of building an index file. Return True if more steps remain.

        Every step checks these conditions again, so it lists what a complete build would list at
        that moment. To recovery, a change after a step is like one after the file was written.

        - A file with unidentified damage is skipped. A restart does not read an indexed file, so it
          would forget the doubt before it is settled.
        - A file with a tentative entry is skipped. An index file lists only confirmed values, so
          that it can be used without any later record.
        - No step runs until all replacement records and trim marks are durable. The index would
          omit the older record, and a crash could then lose both.

        Raises:
            PagedOutError: The step needs a page, and has changed nothing.
        """
        build = self._build
        if build is None or not self._may_index(build.serial, build.contents):
            due = (each for each in self._unindexed.items() if self._may_index(*each))
            build = self._build = next((self._begin_build(*each) for each in due), None)
        if (
            build is None
            or build.needed is None
            or self._replaced_commit >= self._journal.commits_done
        ):
            return False
        self._pages.require(build.needed)
        build.needed = next(build.steps, None)
        return build.needed is not None

    def next_index(self) -> IndexWork | None:
        """Return the operations that write or remove an index file, or None if none is due.

        This runs all remaining steps of `index_step`. Call `index_done` when the operations have
        finished, before calling either method again.
        """
        while self._stale and self._stale[0] not in self.indexed:
            self._stale.popleft()
        if self._stale:
            return self._stale[0], (Remove(index_name(self._stale[0])),)
        while self.index_step():
            pass
        if (build := self._build) is None or build.needed is not None:
            return None
        self._build = None
        return build.serial, replace_file(index_name(build.serial), *build.pieces)

    def index_done(self, serial: int, error: OSError | None) -> None:
        """Record the result of `next_index`'s operations. A failure only slows the next start."""
        if serial in self.indexed:
            self.indexed.discard(serial)
            return
        self._unindexed.pop(serial, None)
        if error is None:
            self.indexed.add(serial)
            if serial not in self._finished:
                self._stale.append(serial)

    def _may_index(self, serial: int, contents: FileContents) -> bool:
        return (
            serial in self._finished
            and serial not in self.indexed
            and self._unindexed.get(serial) is contents
            and not (self._damage.pins_file(serial) or self._tentative.has_entries_in(serial))
        )

    def _begin_build(self, serial: int, contents: FileContents) -> _IndexBuild:
        pieces: list[bytes] = []
        return _IndexBuild(serial, contents, pieces, self._steps(serial, contents, pieces))

    def _steps(
        self, serial: int, contents: FileContents, pieces: list[bytes]
    ) -> Iterator[Sequence[int]]:
        """Encode an index file into `pieces`. Before each step, yield the offsets that it needs."""
        encoder, index, state = IndexEncoder(), self._index, self._unit_state
        for number in sorted(contents.blocks):
            block = (number * INDEX_BLOCK_OFFSETS,)
            yield block
            offsets, cells = index.entries_in(number, serial)
            closed = bisect_left(offsets, state.closed_until)
            self._add_entries(encoder, offsets[:closed], cells[:closed])
            for first in range(closed, len(offsets), _STEP_NAMES):
                yield block
                # A name must be read together with its cell, which may have changed meanwhile.
                part = offsets[first : first + _STEP_NAMES]
                live = {at: cell for at in part if (cell := index.get(at)) >> SERIAL_AT == serial}
                self._add_entries(encoder, array("Q", live), array("Q", live.values()))
        for first in range(0, len(contents.runs), _STEP_RUNS):
            yield ()
            encoder.add_runs(list(filter(self._is_live, contents.runs[first : first + _STEP_RUNS])))
        # `closed_until` only rises, so all entries from its last value on have their names.
        for piece in encoder.pieces(serial, state.closed_until, state.unit, state.incarnation):
            pieces.append(piece)
            yield ()

    def _add_entries(self, encoder: IndexEncoder, offsets: array[int], cells: array[int]) -> None:
        unclosed = map(Offset, offsets[bisect_left(offsets, self._unit_state.closed_until) :])
        names = {offset: self._memory.name(offset) or JUNK_NAME for offset in unclosed}
        for offset, name in self._damage.offsets.items():
            if (at := bisect_left(offsets, offset)) < len(offsets) and offsets[at] == offset:
                names[offset] = name or JUNK_NAME
        encoder.add_entries(offsets, cells, names)

    def _is_live(self, run: JunkRun) -> bool:
        """Return True if a junk record may still be the value of an offset.

        A run that was replaced may stay: recovery applies the newer records after it.
        """
        offsets, index = range(run.start, run.end, run.step), self._index
        if len(offsets) > _CHECKED_RUN_OFFSETS_MAX:
            return offsets[-1] >= self._unit_state.trim_mark
        return any(index.is_paged_out(at) or index.get(at) == run.cell for at in offsets)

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

    def _contents_of(self, serial: int) -> FileContents:
        contents = self._unindexed.get(serial)
        if contents is None:
            contents = self._unindexed[serial] = FileContents()
        return contents
