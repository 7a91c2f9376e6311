"""The write-once store of a unit: the value at each offset, and its place in the journal.

The store makes no decisions about epochs, roles or chains. Its state in memory is ahead of the
disk: a `put_*` becomes durable only with a later journal commit, and the driver delays replies
until then.
"""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Iterable
from types import ModuleType

from corfu.config import BLOCK_OFFSETS
from corfu.formats.disk_reserve import Reserve
from corfu.journal.format import (
    JournalRecord,
    Location,
    RecordHeader,
    journal_name,
    record_bytes,
)
from corfu.journal.planner import Journal
from corfu.messages import Block
from corfu.types import OFFSET_MAX, Digest, EntryId, Epoch, Offset, Range, State

from . import memory
from .damage import DamageTracker
from .entry_cache import EntryCache
from .gap_search import GapSearch
from .index import (
    JUNK_NAME,
    STATE_MASK,
    TENTATIVE,
    EntryName,
    StoredEntry,
    cell_length,
    cell_location,
    held_digest,
    pack_cell,
)
from .index_file import JunkRun
from .index_pages import IndexPages
from .journal_files import FileContents, JournalFiles
from .recent_streams import RecentStreams
from .records import (
    closed_record,
    confirmed_record,
    data_record,
    junk_record,
    lost_record,
    trim_record,
)
from .state import UnitState
from .tentative import ConfirmTo, TentativeEntries, TentativeEntry

_RECLAIM_BLOCKS = 8
"""Index blocks dropped per step after a trim: about 6 ms of work in Python."""

_CLOSED_EVERY = 4096
"""`closed_until` is journalled whenever it has risen by this much."""

_SIXTEENTHS_KEPT_FREE = {Reserve.STATE: 8, Reserve.TRIM: 4}
"""How much of the last journal file an entry with a `Reserve` must leave free."""

_CONFIRMED_RUNS_MAX = 32
"""Maximum number of confirmation records per commit; usually there is one."""

_STREAM_KEYS_MAX = 1 << 17
"""Size limit of `RecentStreams`: 65,536 entries with one stream each, or fewer with several."""

_STATES = (State.EMPTY, State.DATA, State.JUNK, State.TRIMMED, State.DAMAGED, State.LOST)


class Store:
    """The values of a unit, with their journal, index and cache.

    Recovery creates the store. It is not thread-safe. A query about a closed offset may raise
    `PagedOutError`. An update must follow a query of its offsets in the same event.
    """

    def __init__(
        self,
        journal: Journal,
        unit_state: UnitState,
        pages: IndexPages,
        damage: DamageTracker,
        *,
        names: dict[Offset, EntryName],
        unindexed: dict[int, FileContents],
        indexed: set[int],
        tentative: dict[Offset, TentativeEntry],
        cache_bytes_max: int,
        names_loaded_max: int,
        native: ModuleType | None = None,
        was_stopped_cleanly: bool = False,
    ) -> None:
        implementation = native or memory
        self.journal = journal
        self.was_stopped_cleanly = was_stopped_cleanly
        """Whether the recovered journal ended with the mark of a clean shutdown."""
        self._spares = journal.spare_pool
        self.unit_state = unit_state
        self.pages = pages
        index = self.index = pages.index
        self.damage = damage
        self.memory: EntryCache = implementation.EntryCache(
            names, cache_bytes_max=cache_bytes_max, names_loaded_max=names_loaded_max
        )
        self.tentative: TentativeEntries = implementation.TentativeEntries(tentative)
        pages.tentative_offsets = self.tentative.offsets
        self.streams: RecentStreams = implementation.RecentStreams(index.end, _STREAM_KEYS_MAX)
        self.gaps = GapSearch(unit_state, index, damage, self.tentative)
        self.files = JournalFiles(
            journal,
            unit_state,
            pages,
            damage,
            self.memory,
            self.tentative,
            unindexed=unindexed,
            indexed=indexed,
        )
        self.appended = False
        """True if a record was appended since the owner last reset this flag."""
        self.fresh: list[Range] = []
        """Ranges stored since the owner last cleared this list, used to wake parked reads."""
        self.awaited: set[Offset] = set()
        """The offsets for which requests wait, as those of their entries' predecessors."""
        self.arrived: deque[Offset] = deque()
        """The awaited offsets that have got a record. The owner removes them."""
        self.other_commit = -1
        """Commit number of the latest junk, seal, trim or other control record."""
        self._closed_recorded = unit_state.closed_until
        self._reclaiming = False

    # Queries.

    def state(self, offset: Offset) -> State:
        """Return the state of an offset for which this unit is not the head."""
        unit_state = self.unit_state
        if offset < unit_state.trim_mark:
            return State.TRIMMED
        if unit_state.lost and unit_state.is_lost(offset):
            return State.LOST
        cell = self.index.get(offset)
        # Rule `tentative-hidden`: a tentative entry is treated as if it were absent.
        if cell and cell & STATE_MASK != TENTATIVE:
            return _STATES[cell & STATE_MASK]
        # Rule `no-empty-below-closed`: closed offsets are decided on the whole chain, so a missing
        # record was stored here once and has been lost.
        if offset < unit_state.closed_until or offset in self.damage.offsets:
            return State.DAMAGED
        return State.EMPTY

    def is_empty(self, offset: Offset) -> bool:
        """Return True if `state` is EMPTY. This never needs a page of the index."""
        return offset >= self.unit_state.closed_until and self.state(offset) is State.EMPTY

    def state_at_head(self, offset: Offset) -> State:
        """Return the state of an offset for which this unit is the head.

        Rule `bad-never-empty`: an offset that is EMPTY at the head gets filled with junk, so the
        head must not report EMPTY where an acknowledged record may have been. An unidentified
        damaged record may belong to any offset, except those of a newer epoch. A head has a
        tentative entry only while it is in doubt about the entry's predecessor.
        """
        state = self.state(offset)
        if state is State.EMPTY and self.damage.may_be_at(offset):
            return State.DAMAGED
        if state is State.EMPTY and offset in self.tentative:
            return State.DAMAGED
        return state

    def junk_run(self, offsets: range) -> range:
        """Return a prefix of `offsets` that is all JUNK, given that the first offset is.

        The offsets of one junk record have equal cells, so this is much faster than `state`.
        """
        if self.unit_state.lost:
            return offsets[:1]
        cell, equal_cells = next(itertools.groupby(map(self.index.get, offsets)))
        assert cell & STATE_MASK == State.JUNK
        return offsets[: len(list(equal_cells))]

    def entry_name(self, offset: Offset) -> EntryName | None:
        """Return the id, digest and length of the entry at an offset.

        The result is `JUNK_NAME` if the offset has no intact, confirmed entry, and None if the
        entry must first be read from disk. That never happens at or above `closed_until`.
        """
        if self.index.get(offset) & STATE_MASK != State.DATA:
            return JUNK_NAME
        return self.memory.name(offset)

    def damaged_name(self, offset: Offset) -> EntryName | None:
        """Return the name of a damaged or doubtful entry, or None if it is unknown."""
        return self.damage.offsets.get(offset)

    def length_bound(self, offset: Offset) -> int:
        """Return an upper bound on the length of the entry at `offset`."""
        length = self.memory.length(offset)
        return cell_length(self.index.get(offset)) if length is None else length

    def durable(self, offset: Offset) -> bool:
        """Return True if the value at `offset` and all control records are durable."""
        return self.others_durable and not self.memory.pending(offset)

    @property
    def others_durable(self) -> bool:
        """True if no junk, seal, trim or other control record is waiting for a commit."""
        return self.other_commit < self.journal.commits_done

    @property
    def local_tail(self) -> Offset:
        """One more than the highest stored offset, but at least the trim mark."""
        return max(self.index.end, self.unit_state.trim_mark)

    def horizon(self, *, is_head: bool) -> Offset:
        """Return the offset from which everything is EMPTY: not stored, lost or in doubt."""
        unit_state, damage = self.unit_state, self.damage
        horizon = max(self.local_tail, unit_state.closed_until)
        if unit_state.lost:
            horizon = max(horizon, unit_state.lost[-1].end)
        if damage.offsets:
            horizon = max(horizon, Offset(max(damage.offsets) + 1))
        if is_head and damage.unknown:
            horizon = max(horizon, OFFSET_MAX if damage.bound is None else damage.bound)
        return Offset(horizon)

    def has_room(self, body_bytes: int, *, reserve: bool) -> bool:
        """Return True if a record with a body of this size fits on the disk.

        With `reserve`, it may use the last journal file, or on a full disk the last two.
        """
        size, spares = record_bytes(body_bytes), self._spares
        # Each append passes here, so test the attribute before the property.
        is_disk_full = spares.is_paused and spares.has_stopped_growing
        if is_disk_full and not reserve and size > self.append_room(0):
            return False
        return self.journal.fits(size, reserve=reserve)

    def append_room(self, free_bytes: int) -> int:
        """Return the room for new entries, if the journal can still grow by `free_bytes`.

        A full disk adds a file to the reserve, so that a spare remains for completions and starts.
        """
        journal = self.journal
        room = journal.room(reserve=False) - journal.record_bytes_max()
        return max(0, free_bytes + (room if journal.spares > 1 else min(0, room)))

    def has_completion_room(self, body_bytes: int) -> bool:
        """Return True if a value that the head has already accepted fits on the disk.

        Such a value may use part of the reserve. Heads stop accepting entries two files early. If
        downstream units stopped at the same point, the head's last entries would stay partly
        written and block every reader.
        """
        needed = record_bytes(body_bytes)
        keep_free = 3 * self.journal.record_bytes_max() // 4
        return needed + keep_free <= self.journal.room(reserve=True)

    def has_reserve_room(self, body_bytes: int, reserve: Reserve, *, at_head: bool) -> bool:
        """Return True if an entry fits in its part of the reserve.

        Downstream units allow more than the head, so that the head's last entries are completed.
        """
        needed, file_bytes = record_bytes(body_bytes), self.journal.record_bytes_max()
        keep_free = (_SIXTEENTHS_KEPT_FREE[reserve] - (not at_head)) * file_bytes // 16
        # The record may not fit in what remains of the current file.
        return needed + keep_free <= min(file_bytes, self.journal.room(reserve=True))

    def has_junk_room(self, count: int) -> bool:
        """Return True if `count` junk records fit, leaving half of the last file free.

        On a full disk every refused append becomes junk, so retrying clients use up all the space
        that junk is allowed. The rest is kept so that a trim can still free space.
        """
        return self._has_records_room(count, keep_free=self.journal.record_bytes_max() // 2)

    def has_closing_room(self, count: int) -> bool:
        """Return True if `count` junk records of ended epochs fit, which get more room than others.

        Until those offsets are closed, readers wait for them, and the unit cannot be replaced.
        """
        return self._has_records_room(count, keep_free=3 * self.journal.record_bytes_max() // 8)

    def has_order_room(self, count: int) -> bool:
        """Return True if `count` seal, layout or repair records fit, with room for a trim."""
        return self._has_records_room(count, keep_free=self.journal.record_bytes_max() // 8)

    def has_trim_room(self) -> bool:
        """Return True if a trim record fits. Only a trim may use all space, as it frees some."""
        return self._has_records_room(1, keep_free=0)

    def _has_records_room(self, count: int, *, keep_free: int) -> bool:
        # Double the size, because a record may not fit in what remains of the current file.
        return 2 * count * record_bytes(0) + keep_free <= self.journal.room(reserve=True)

    def fits(self, body_bytes: int) -> bool:
        """Return True if a record with a body of this size fits in an empty journal file."""
        return record_bytes(body_bytes) <= self.journal.record_bytes_max()

    # Updates.

    def put_data(
        self, offset: Offset, epoch: Epoch, entry_id: EntryId, digest: Digest, entry: bytes
    ) -> None:
        """Store an entry. The caller has checked that it may be stored at this offset."""
        location = self._append(data_record(offset, epoch, entry_id, entry, digest))
        self._set_cell(offset, pack_cell(State.DATA, location))
        self.files.put(location.serial, offset)
        self.streams.put(offset, entry)
        self.memory.put(
            offset,
            StoredEntry(EntryName(entry_id, digest, len(entry)), entry),
            self.journal.commits_begun,
            closed=offset < self.unit_state.closed_until,
        )
        self.fresh.append(Range(offset, Offset(offset + 1)))
        self._record_lazily()

    def put_tentative(
        self,
        offset: Offset,
        epoch: Epoch,
        name: EntryName,
        entry: bytes,
        confirm_to: ConfirmTo | None,
        *,
        offered: bool = False,
    ) -> None:
        """Store an entry that is not known to be durable upstream. The offset stays EMPTY."""
        record = data_record(offset, epoch, name.entry_id, entry, name.digest, tentative=True)
        location = self._append(record)
        self._set_cell(offset, pack_cell(TENTATIVE, location))
        self.files.put(location.serial, offset)
        self.streams.put(offset, entry)
        commit = self.journal.commits_begun
        closed = offset < self.unit_state.closed_until
        self.memory.put(offset, StoredEntry(name, entry), commit, closed=closed)
        tentative = TentativeEntry(name, epoch, location.serial, commit, confirm_to, offered)
        self.tentative.add(offset, tentative)
        self._record_lazily()

    def confirm(self, offset: Offset) -> TentativeEntry:
        """Make a tentative entry visible, now that it is durable at every upstream unit.

        The confirmation is journalled with the next commit instead of causing its own. After a
        crash before that commit the entry is tentative again. That contradicts no earlier reply,
        and the upstream unit repeats the confirmation.
        """
        entry = self.tentative.confirm(offset)
        self.index.set(offset, self.index.get(offset) & ~STATE_MASK | State.DATA)
        if self.damage.offsets:
            self._clear_doubt_if_settled(dropped=self.damage.drop(offset))
        self.fresh.append(Range(offset, Offset(offset + 1)))
        return entry

    def unconfirm(self, offset: Offset, name: EntryName) -> None:
        """Make a durable entry tentative, until it is confirmed or the unit restarts."""
        cell = self.index.get(offset)
        self.index.set(offset, cell & ~STATE_MASK | TENTATIVE)
        serial = cell_location(cell).serial
        self.tentative.add(offset, TentativeEntry(name, self.unit_state.epoch_before, serial, -1))

    def record_confirmed(self) -> None:
        """Append records for the confirmations that are not yet in the journal."""
        tentative = self.tentative
        if not tentative.unjournalled or not self.has_room(0, reserve=False):
            return
        tentative.flushed_commit = self.journal.commits_begun
        for run, step in tentative.take_confirmed(_CONFIRMED_RUNS_MAX):
            if not self.has_room(0, reserve=False):
                break
            self._append(confirmed_record(run, step, self.unit_state.sealed))

    def put_junk(self, run: Range, step: int, epoch: Epoch) -> None:
        """Store junk at every `step`-th offset of `run`, from its start, with one record."""
        location = self._append(junk_record(run, step, epoch))
        self.other_commit = self.journal.commits_begun
        cell = pack_cell(State.JUNK, location)
        for offset in range(run.start, run.end, step):
            self._set_cell(Offset(offset), cell)
        self.files.put_run(location.serial, JunkRun(run.start, run.end, step, cell))
        self.fresh.append(run)
        self._record_lazily()

    def put_other(self, record: JournalRecord) -> None:
        """Append a control record, which belongs to no single offset."""
        self._append(record)
        self.other_commit = self.journal.commits_begun

    def put_lost(self, lost: Iterable[Range]) -> None:
        """Record ranges that the sequencer declared LOST. This is final, whatever is stored."""
        for each in lost:
            if self.unit_state.add_lost(each):
                self.put_other(lost_record(each, self.unit_state.sealed))
                self._forget_tentative(each.start, each.end)
                self._clear_doubt_if_settled(dropped=self.damage.drop_range(each.start, each.end))
                self.fresh.append(each)

    def raise_marks(self, trim_mark: Offset, closed_until: Offset) -> bool:
        """Raise the trim mark and `closed_until`, and return True if the trim mark rose.

        The trim mark is capped at `closed_until`. All offsets below that are decided, so a trim
        never hides an offset whose value could still change.
        """
        unit_state = self.unit_state
        if closed_until > unit_state.closed_until:
            self.memory.closed(unit_state.closed_until, closed_until)
            unit_state.closed_until = closed_until
            self._end_unknown_if_closed()
        mark = min(trim_mark, unit_state.closed_until)
        if mark <= unit_state.trim_mark:
            return False
        unit_state.trim_mark = mark
        self.put_other(trim_record(mark))
        self._forget_tentative(Offset(0), mark)
        # An index file omits trimmed entries, so none may be written until the mark is durable.
        # Otherwise a crash could lose both the mark and those entries.
        self.files.replaced()
        self._reclaiming = True
        self._clear_doubt_if_settled(dropped=self.damage.drop_range(Offset(0), mark))
        return True

    def mark_damaged(self, offset: Offset, cell: int, header: RecordHeader | None) -> None:
        """Record that the record at `cell` fails its digest, unless it has been replaced.

        The offset becomes DAMAGED, never EMPTY, because an EMPTY offset could be filled with junk.
        """
        if self.index.get(offset) != cell:
            return
        location = cell_location(cell)
        self.damage.log(
            f"{journal_name(location.serial)} is damaged at byte {location.position}: "
            f"the entry at offset {offset} fails its digest, "
            "and needs another copy; check the disk if this repeats"
        )
        name = None
        if self.tentative.drop(offset) is not None:
            # Rule `bad-tentative-unnamed`: given the id and digest, a reader would mistake another
            # unit's tentative copy for a confirmed value.
            header = None
        else:
            name = self.memory.name(offset)
        if name is None and header is not None and header.offset == offset:
            name = EntryName(
                EntryId(header.entry_id), Digest(header.body_digest), header.body_bytes
            )
        self.index.set(offset, cell & ~STATE_MASK | State.DAMAGED)
        self.damage.add(offset, name)
        self.memory.forget_name(offset)

    def settle_empty(self, offset: Offset) -> None:
        """Make a damaged or doubtful offset EMPTY, because its record was never acknowledged."""
        if self.index.get(offset) & STATE_MASK == State.DAMAGED:
            self.index.set(offset, 0)
        self._clear_doubt_if_settled(dropped=self.damage.drop(offset))

    def settle_unknown(self) -> None:
        """End the doubt about damaged records whose offsets are unknown."""
        damage = self.damage
        if not damage.unknown:
            return
        damage.unknown = False
        self._unpin_damaged_files()
        self._clear_doubt_if_settled(dropped=True)

    def unpin_files(self) -> None:
        """Stop keeping files for a doubt that no leader will resolve. Call it in a new file.

        A spare stays in doubt until it joins a chain, so the journal's state records that instead.
        """
        damage = self.damage
        if (damage.unknown or damage.doubtful) and self.unit_state.is_spare:
            damage.unknown = self.appended = True
            self.journal.widen_doubt()
            # An index file hides the damage from recovery, so the doubt must be durable first.
            self.files.replaced()
            self._unpin_damaged_files()
        # A torn control record, or a torn entry that was trimmed, has no offset to resolve.
        self._clear_doubt_if_settled(dropped=True)

    def _unpin_damaged_files(self) -> None:
        damage = self.damage
        for serial in damage.missing:
            self.files.release(serial)
            self.appended = True
        damage.missing = ()
        damage.serials.clear()

    def bound_doubt(self, first_offset: Offset) -> None:
        """Limit unidentified damage to the offsets below T of the newly installed epoch."""
        if self.damage.unknown and self.damage.bound is None:
            self.damage.bound = first_offset
            self._end_unknown_if_closed()

    # Reading records.

    def parse(self, cell: int, data: memoryview) -> tuple[RecordHeader, memoryview]:
        """Return the header and body of the record at `cell`, given bytes that start with it.

        A cell stores only an upper bound on the length, so `data` may continue with other records.
        The body is verified against the digest in the header.

        Raises:
            DamagedRecordError: The record fails its digest.
        """
        location = cell_location(cell)
        return self.journal.parse_prefix(
            location.serial, location.position, data[: location.length]
        )

    # Reporting to the leader.

    def blocks(self, values_from: Offset, blocks_max: int) -> tuple[Block, ...]:
        """Return the intact values from an offset on, and all unclosed doubt, in sorted blocks."""
        start = max(self.unit_state.closed_until, self.unit_state.trim_mark)
        held: dict[int, tuple[bytearray, int, list[Offset]]] = {}

        def block_of(number: int) -> tuple[bytearray, int, list[Offset]]:
            return held.setdefault(number, (bytearray(BLOCK_OFFSETS // 8), 0, []))

        for offset, cell in self.index.items(max(start, values_from)):
            if cell & STATE_MASK in (State.DAMAGED, TENTATIVE):
                continue
            lost = self.unit_state.is_lost(offset)
            name = JUNK_NAME if lost else self.entry_name(offset)
            assert name is not None
            number, index = divmod(offset, BLOCK_OFFSETS)
            bitmap, digest, doubtful = block_of(number)
            bitmap[index // 8] |= 1 << index % 8
            held[number] = (bitmap, digest ^ held_digest(offset, name.entry_id), doubtful)
        # A tentative entry may have been visible before a restart, so report it as doubtful instead
        # of present or absent.
        for offset in sorted({*self.damage.offsets, *self.tentative.offsets()}):
            if offset >= start:
                block_of(offset // BLOCK_OFFSETS)[2].append(offset)
        return tuple(
            Block(number, bytes(bitmap), digest, tuple(doubtful))
            for number, (bitmap, digest, doubtful) in sorted(held.items())[:blocks_max]
        )

    # Background work.

    def release_committed(self) -> None:
        """Let the cache evict the entries that have become durable since the last call."""
        self.memory.committed(self.journal.commits_done)

    @property
    def closed_due(self) -> bool:
        """True if `closed_until` has risen enough for `record_closed` to shorten a recovery."""
        return self.unit_state.closed_until - self._closed_recorded >= _CLOSED_EVERY

    @property
    def reclaiming(self) -> bool:
        """True while trimmed offsets are still in the index, and their files not yet released."""
        return self._reclaiming

    @property
    def freeing(self) -> bool:
        """True while journal files of trimmed offsets are waiting to be freed."""
        return self._reclaiming or self.journal.freeing

    def reclaim(self) -> int:
        """Drop a bounded number of trimmed index blocks; return the number of files released."""
        if self._reclaiming:
            self._reclaiming = not self.index.drop_below(self.unit_state.trim_mark, _RECLAIM_BLOCKS)
        return self.release_dead()

    def release_dead(self) -> int:
        """Release the finished journal files without live records, and return their number."""
        released = self.files.release_dead()
        self.appended = self.appended or released > 0
        return released

    # Helpers.

    def _append(self, record: JournalRecord) -> Location:
        self.appended = True
        return self.journal.append(record)

    def _set_cell(self, offset: Offset, cell: int) -> None:
        if self.index.set(offset, cell):
            self.files.replaced()
            self.tentative.drop(offset)
        if offset in self.awaited:
            self.arrived.append(offset)
        if self.damage.offsets:
            dropped = self.damage.drop(offset)
            self.damage.repaired += dropped
            self._clear_doubt_if_settled(dropped=dropped)

    def _forget_tentative(self, start: Offset, end: Offset) -> None:
        for offset in self.tentative.in_range(start, end):
            self.tentative.drop(offset)
            self.index.set(offset, 0)

    def _record_lazily(self) -> None:
        """Add the pending confirmations to a commit that is needed anyway."""
        if self.tentative.flushed_commit != self.journal.commits_begun:
            self.record_confirmed()

    def record_closed(self) -> None:
        """Journal `closed_until`, if it has risen and there is room."""
        if self.unit_state.closed_until > self._closed_recorded and self.has_room(0, reserve=False):
            self._closed_recorded = self.unit_state.closed_until
            self._append(closed_record(self._closed_recorded))

    def _end_unknown_if_closed(self) -> None:
        if self.damage.unknown_is_closed(self.unit_state.closed_until):
            self.settle_unknown()

    def _clear_doubt_if_settled(self, *, dropped: bool) -> None:
        """End the journal's doubt if `dropped` and no doubtful or unidentified record remains."""
        damage = self.damage
        if dropped and self.journal.doubt and not (damage.unknown or damage.doubtful):
            self.journal.doubt_settled()
            self.appended = True
