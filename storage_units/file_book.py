"""Which journal files still count, and which of them have an index file."""

from __future__ import annotations

from array import array
from bisect import bisect_left

from msgspec import Struct, field

from corfu.journal.planner import Journal
from corfu.types import Offset, State

from .index import (
    INDEX_BLOCK_OFFSETS,
    JUNK_NAME,
    SERIAL_AT,
    STATE_MASK,
    EntryName,
    FileIndex,
    JunkRun,
    OffsetIndex,
)
from .memory import Memory, Tentatives
from .state import ChainPosition, UnitState

# What a unit may have held and cannot read.

_LOG_LINES_MAX = 50
"""Most lines about damage told at once."""


class DamageTracker(Struct):
    """Damage and doubt, found by recovery or when something is read.

    Attributes:
        damaged: Offsets that surely had a record, with its name where that is known.
        doubtful: Those of them that only the journal's doubt names.
        unknown: There may be others, at any offset that seems EMPTY below `bound`.
        bound: T of the first epoch installed since; None until then: no offset is excepted.
        serials: Journal files that must not be freed or indexed while `unknown`.
        missing: Journal files that are not there.
        found: How many offsets were suspected so far, by this process.
        repaired: How many of them a record was stored for again.
        told: Lines for an operator that nobody has taken yet: where the damage lies.
    """

    offsets: dict[Offset, EntryName | None] = field(default_factory=dict)
    doubtful: set[Offset] = field(default_factory=set)
    unknown: bool = False
    bound: Offset | None = None
    serials: set[int] = field(default_factory=set)
    missing: tuple[int, ...] = ()
    found: int = 0
    repaired: int = 0
    log_lines: list[str] = field(default_factory=list)

    def add(self, offset: Offset, name: EntryName | None) -> None:
        """Suspect an offset that surely had a record."""
        if offset not in self.offsets:
            self.found += 1
        self.offsets[offset] = name

    def log(self, line: str) -> None:
        """Keep a line for the operator; of very many, the first ones say enough."""
        if len(self.log_lines) < _LOG_LINES_MAX:
            self.log_lines.append(line)
        elif len(self.log_lines) == _LOG_LINES_MAX:
            self.log_lines.append("... and more damage than is listed here")

    def may_be_at(self, offset: Offset) -> bool:
        """Tell whether a record that cannot be named may have stood at an EMPTY offset."""
        return self.unknown and (self.bound is None or offset < self.bound)

    def drop(self, offset: Offset) -> bool:
        """Forget one offset, which is settled; False if it was not suspected."""
        if offset not in self.offsets:
            return False
        del self.offsets[offset]
        self.doubtful.discard(offset)
        return True

    def drop_range(self, start: Offset, end: Offset) -> bool:
        """Forget the offsets in `[start, end)`; False if none was suspected."""
        dropped = [offset for offset in self.offsets if start <= offset < end]
        for offset in dropped:
            self.drop(offset)
        return bool(dropped)

    def unknown_is_closed(self, closed_until: Offset) -> bool:
        """Tell whether the unnamed doubt is moot: every offset it may be about is decided.

        Below closed_until nothing is answered EMPTY anyway, so it hides nothing more.
        """
        return self.unknown and self.bound is not None and self.bound <= closed_until

    def pins_file(self, serial: int) -> bool:
        """Tell whether a journal file is needed as it is until the doubt is settled."""
        return serial in self.serials or serial in self.missing


class FileContents(Struct):
    """What was put into one journal file that has no index file yet.

    Of entries only the blocks of the index that they lie in: the index has the rest.
    """

    blocks: set[int] = field(default_factory=set)
    runs: list[JunkRun] = field(default_factory=list)


class JournalFiles:
    """Keeps the account of finished journal files: frees them, and has them indexed."""

    def __init__(
        self,
        journal: Journal,
        index: OffsetIndex,
        damage: DamageTracker,
        memory: Memory,
        tentative: Tentatives,
        *,
        unindexed: dict[int, FileContents],
        indexed: set[int],
    ) -> None:
        self.indexed = indexed
        """Serials that have an index file."""
        self._journal = journal
        self._index = index
        self._damage = damage
        self._memory = memory
        self._tentative = tentative
        self._unindexed = unindexed
        self._finished: set[int] = set(journal.live)
        # Looked at some times a second, so neither is searched for among all files.
        self._empty = set(self._finished)
        self._stale = indexed - self._finished
        self._replaced_commit = -1

    def put(self, serial: int, offset: Offset) -> None:
        """Note that a record of `offset` went to the file `serial`."""
        self.put_block(serial, offset // INDEX_BLOCK_OFFSETS)

    def put_block(self, serial: int, number: int) -> None:
        """Note that records of offsets in a block of the index went to the file `serial`."""
        contents = self._unindexed.get(serial) or self._contents_of(serial)
        contents.blocks.add(number)

    def put_run(self, serial: int, run: JunkRun) -> None:
        """Note that a junk record went to the file `serial`."""
        self._contents_of(serial).runs.append(run)

    def replaced(self) -> None:
        """Note that a record just appended takes the place of older ones, or trims them."""
        self._replaced_commit = self._journal.commits_begun

    def release_dead(self) -> int:
        """Release every finished journal file in which no record counts any more.

        The trim mark, or the record that took the place of a damaged one, was appended before;
        the journal frees a file only after both are committed.
        """
        self._empty.update(self._index.take_emptied())
        # Those that wait for their end, or for a doubt to be settled, are looked at again.
        self._empty = {serial for serial in self._empty if not self._index.live_in(serial)}
        dead = sorted(
            serial for serial in self._empty & self._finished if not self._damage.pins_file(serial)
        )
        for serial in dead:
            self._unindexed.pop(serial, None)
            self.release(serial)
        return len(dead)

    def release(self, serial: int) -> None:
        """Release one finished journal file."""
        self._finished.discard(serial)
        self._empty.discard(serial)
        if serial in self.indexed:
            self._stale.add(serial)
        # Recovery may have released it: then the journal held it for a doubt that is settled now.
        if self._journal.is_live(serial):
            self._journal.release(serial)

    def drain_finished(self) -> None:
        """Take note of journal files that were finished since the last call."""
        finished = self._journal.drain_finished()
        if finished:
            # One that recovery reports may have been released since.
            finished_live = set(finished) & set(self._journal.live)
            self._finished |= finished_live
            self._empty |= finished_live

    def next_to_index(self) -> int | None:
        """Return the serial of a finished journal file that should have an index file.

        Not one that holds damage nobody can name: with an index file a restart would not read
        it, and the doubt would be forgotten before it is settled. And none while a record that
        took an older one's place, or a trim mark, is not durable: the index would leave the older
        one out, and after a crash neither would be found. Nor a file that holds a tentative entry:
        an index file lists what is held, so that its reader need no later record.
        """
        if self._replaced_commit >= self._journal.commits_done:
            return None
        due = (s for s in self._unindexed if s in self._finished and s not in self.indexed)
        return min((s for s in due if not self._is_pinned(s)), default=None)

    def _is_pinned(self, serial: int) -> bool:
        return self._damage.pins_file(serial) or self._tentative.has_entries_in(serial)

    def file_index(self, serial: int, closed_until: Offset) -> FileIndex:
        """Return what of one finished journal file still counts."""
        contents = self._unindexed[serial]
        index = FileIndex(serial, closed_until)
        for number in sorted(contents.blocks):
            self._add_block(index, number, junk=bool(contents.runs))
        offsets = index.offsets
        for offset in map(Offset, offsets[bisect_left(offsets, closed_until) :]):
            index.names[offset] = self._memory.name(offset) or JUNK_NAME
        for offset, name in self._damage.offsets.items():
            if self._index.get(offset) >> SERIAL_AT == serial:
                index.names[offset] = name or JUNK_NAME
        index.runs = [
            run
            for run in contents.runs
            if any(self._index.get(o) == run.cell for o in range(run.start, run.end, run.step))
        ]
        return index

    def _add_block(self, index: FileIndex, number: int, *, junk: bool) -> None:
        """Add the entries of one block that lie in the journal file; `junk`: it has junk, too."""
        offsets, cells = self._index.block(number) or (range(0), array("Q"))
        lowest, highest = index.serial << SERIAL_AT, (index.serial + 1 << SERIAL_AT) - 1
        if cells and not junk and lowest <= min(cells) and max(cells) <= highest:
            # As under load: a file of small entries fills whole blocks.
            index.offsets.extend(offsets)
            index.cells.extend(cells)
            return
        for offset, cell in zip(offsets, cells, strict=True):
            if lowest <= cell <= highest and cell & STATE_MASK != State.JUNK:
                index.offsets.append(offset)
                index.cells.append(cell)

    def index_written(self, serial: int) -> None:
        """Note that the index file of `serial` is durable."""
        self.indexed.add(serial)
        if serial not in self._finished:
            self._stale.add(serial)
        self._unindexed.pop(serial, None)

    def give_up_index(self, serial: int) -> None:
        """Do without an index file of `serial`: a restart reads the journal file itself."""
        self._unindexed.pop(serial, None)

    def is_finished(self, serial: int) -> bool:
        """Tell whether nothing is written to a journal file any more, and it still counts."""
        return serial in self._finished

    def without_index(self) -> list[int]:
        """Return the serials of finished files that have no index file and will get none."""
        return sorted(
            serial
            for serial in self._finished - self.indexed - self._unindexed.keys()
            if not self._damage.pins_file(serial)
        )

    def renew_index(self, serial: int, contents: FileContents) -> None:
        """Have the index file of `serial` written again; `contents` is what the index has of it."""
        if serial in self._finished:
            self.indexed.discard(serial)
            self._unindexed[serial] = contents

    def stale_indexes(self) -> list[int]:
        """Return the serials of released files that still have an index file."""
        self._stale &= self.indexed
        return sorted(self._stale)

    def _contents_of(self, serial: int) -> FileContents:
        contents = self._unindexed.get(serial)
        if contents is None:
            contents = self._unindexed[serial] = FileContents()
        return contents


# The search for gaps: what a unit should hold below closed_until and does not.

_DAMAGED_MAX = 4096
"""The search waits while so many offsets are suspected: each probe and report looks at them all."""

_GAPS_STEP = 2048
_SPAN_STEP = 1 << 18
"""Gaps, and offsets of which most have cells, looked at in one step: 1 or 2 ms of work."""


class GapSearch:
    """Suspects what the unit's seats say that it holds, and its index does not know.

    Damage that cannot name its offsets (a missing file, a bad header) is not repaired by what the
    chain does later: nothing is written below closed_until any more. Named, it is copied from the
    units that hold it, while one does. What is not named yet is answered DAMAGED all the same
    (`Store.state`), so only its repair waits for the search.

    Rule `closed-until-too-high`: it may be wrong, so neither the work of a step nor what is named
    at a time may depend on it.
    """

    def __init__(
        self,
        unit_state: UnitState,
        index: OffsetIndex,
        damage: DamageTracker,
        tentative: Tentatives,
    ) -> None:
        self._unit_state = unit_state
        self._index = index
        self._damage = damage
        self._tentative = tentative
        self._searched: dict[ChainPosition, Offset] = {}
        self._until = Offset(0)
        self._ended = True

    @property
    def can_continue(self) -> bool:
        """Something is left to search, and there is room for what it may name."""
        return not self._ended and len(self._damage.offsets) < _DAMAGED_MAX

    def begin(self) -> None:
        """Search below closed_until as it is now, in the seats as they are; takes the first step.

        Below closed_until nothing is forgotten without a name: no need to search twice.
        """
        self._searched = {
            position: self._searched.get(position, position.start)
            for position in self._unit_state.chain_positions
        }
        self._until = self._unit_state.closed_until
        self._ended = False
        # What was decided below closed_until this unit knew before it restarted: its head says it
        # again.
        mark = self._unit_state.trim_mark
        for offset in self._tentative.in_range(mark, self._until):
            in_chain = self._unit_state.chain_position_of(offset) is not None
            if in_chain and offset not in self._damage.offsets:
                self._damage.add(offset, None)
        self.step()

    def step(self) -> None:
        """Search on, up to a bound of work; does nothing unless it `can_continue`."""
        if not self.can_continue:
            return
        unit_state, damaged = self._unit_state, self._damage.offsets
        gaps, span = min(_GAPS_STEP, _DAMAGED_MAX - len(damaged)), _SPAN_STEP
        for position, searched in self._searched.items():
            until = self._until if position.end is None else min(position.end, self._until)
            start = max(searched, unit_state.trim_mark)
            end = Offset(min(until, start + span))
            span -= max(0, end - start)
            while start < end and gaps:
                start, gaps = self._mark_gaps(position, start, end, gaps)
            self._searched[position] = max(start, searched)
            if start < until:
                return
        self._ended = True

    def _mark_gaps(
        self, position: ChainPosition, start: Offset, end: Offset, gaps: int
    ) -> tuple[Offset, int]:
        """Name up to `gaps` gaps, up to a lost range; returns where to go on, and how many more."""
        damaged = self._damage.offsets
        for offset in self._index.without_cell(position.offsets(start, end)):
            if not gaps:
                return offset, 0
            gaps -= 1
            # A lost range has no end of offsets either: past all of it at once.
            after = self._unit_state.lost_until(offset)
            if after > offset:
                return after, gaps
            if offset not in damaged:
                self._damage.add(offset, None)
        return end, gaps
