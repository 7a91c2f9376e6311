"""Scrub: periodically rereads and verifies the disk, to find damage before a reader does.

A pass checks the index files first, then every record in the offset index, block by block.
Damage is treated as if a request had found it. The scrub itself repairs only values that this unit
knows for certain. Control records (seals, marks, layouts) need no pass: only the copy at the start
of the newest journal file matters, and each new file rewrites it.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import deque
from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from corfu.core.effects import Effect, Send
from corfu.core.scheduler import WorkKind
from corfu.core.timers import Timers
from corfu.journal.format import journal_name
from corfu.messages import Scrub, ScrubIs
from corfu.messages.overloads import PurgeJournal
from corfu.storage_units.handlers.context import UnitContext
from corfu.storage_units.handlers.fill_plan import RangeBuilder
from corfu.storage_units.storage.index import (
    INDEX_BLOCK_OFFSETS,
    SERIAL_AT,
    STATE_MASK,
    StoredEntry,
    cell_length,
    cell_location,
    entry_digest,
)
from corfu.storage_units.storage.index_file import JunkRun, index_name, index_writer, is_valid_index
from corfu.storage_units.storage.journal_files import FileContents
from corfu.storage_units.storage.purge import JournalPurge
from corfu.types import Address, Offset, RequestId, State, UnitId

_FIRST_PASS_DELAY_S = 60.0
"""Delay of the first pass, so that it does not burden a starting or crash-looping process."""

_PAUSE_S = 30.0
_PAUSES_MAX = 10
_PAUSE_INTERVAL_S = 600.0
"""A background pass pauses when a unit leaves the chain, but for at most half of the time."""

_STEP_BYTES = 256 << 10
_STEP_RECORDS = 128
"""Limits of one step, which takes about a millisecond."""

_BUSY_STEP_DIVISOR = 6
"""While entries arrive, a background pass divides these limits, so that appends wait less."""

_STEP_BLOCKS = 2
"""Most index blocks that one step searches for records to check."""

_RECORD_COST_BYTES = 4096
"""Charged per record in addition to its size: small records cost CPU time, not bandwidth."""

_BUSY_S = 0.05
"""A step is postponed by this long while requests are waiting."""

_LISTED_MAX = 1000
"""Most damaged offsets listed in one reply."""


class Scrubber:
    """Runs rate-limited scrub passes, in the background or on request, and reports progress."""

    def __init__(self, context: UnitContext, timers: Timers) -> None:
        self._context = context
        self.purge = JournalPurge(context.store)
        self._running = False
        self._requested = False
        self._last_request: RequestId | None = None
        self._passes = 0
        self._bytes_done = 0
        self._blocks_done = 0
        self._journal_end = (0, 0)
        """Serial and position of the journal's end when the pass began."""
        self._junk_commit = -1
        """The commit after which all junk below that end is on disk."""
        self._blocks: deque[int] = deque()
        self._next_offset = 0
        self._commits_seen = 0
        self._indexes: deque[int] = deque()
        self._index_rewrites: dict[int, FileContents] = {}
        self._opened: set[int] = set()
        self._step_in_progress = False
        self._peers: set[UnitId] = set()
        self._paused_at = deque([-math.inf], maxlen=_PAUSES_MAX)
        self._timer = timers.add(self._tick)
        """Timer of the next step. It is unset during a step and before the first epoch."""

    def on_install(self, now: float) -> None:
        """Schedule the first pass at the first layout, and leave the disk to a unit's catch-up."""
        positions = self._context.unit_state.chain_positions
        peers = {unit.id for position in positions for unit in position.chain}
        if self._peers - peers and now >= self._paused_at[0] + _PAUSE_INTERVAL_S:
            self._paused_at.append(now)
        self._peers = peers
        if self._timer.at == math.inf and not self._step_in_progress:
            self._timer.set(now + min(_FIRST_PASS_DELAY_S, self._context.settings.scrub_rest_s))

    def _tick(self, now: float) -> list[Effect]:
        """Start a pass, or run its next step."""
        pause_s = min(_PAUSE_S, self._context.settings.scrub_rest_s)
        is_paused = now < self._paused_at[-1] + pause_s and not (self._running and self._requested)
        if is_paused or self._context.scheduler.is_congested:
            # Rule `scrub-gives-way`.
            self._timer.set(now + _BUSY_S)
            return []
        self._timer.set(None)
        self._step_in_progress = True
        return self._context.scheduler.step(WorkKind.SCRUB, self._run_step, now)

    def _run_step(self, now: float) -> list[Effect]:
        if not self._running:
            self._begin(requested=False)
        return self._step(now)

    def scrub(self, message: Scrub, sender: Address, now: float) -> list[Effect]:
        """Handle a Scrub: start a pass if requested, and reply with the progress."""
        effects: list[Effect] = []
        if message.start and message.request != self._last_request:
            # Restart a running pass: records that it has checked may have been damaged since.
            self._last_request = message.request
            self._begin(requested=True)
            if not self._step_in_progress:
                effects = self._tick(now)
        return [*effects, Send(sender, self._report(message.request), ordered=False)]

    def purge_journal(self, message: PurgeJournal, sender: Address) -> list[Effect]:
        """Start or continue a purge, and reply with its progress."""
        stage = self.purge.request(message.until)
        return [Send(sender, replace(self._report(message.request), purge=(stage,)), ordered=False)]

    def _report(self, request: RequestId) -> ScrubIs:
        unit_state, damage = self._context.unit_state, self._context.store.damage
        remaining = sorted(
            offset for offset in damage.offsets if unit_state.chain_position_of(offset) is not None
        )
        return ScrubIs(
            request,
            unit_state.unit,
            unit_state.incarnation,
            self._running,
            self._passes,
            self._bytes_done,
            self._bytes_total(),
            damage.found,
            damage.repaired,
            len(remaining),
            tuple(remaining[:_LISTED_MAX]),
            damage.unknown,
        )

    def _bytes_total(self) -> int:
        """Return the total bytes of the pass: an estimate while it runs, and exact at its end."""
        remaining = len(self._blocks)
        if not self._running or not remaining:
            return self._bytes_done
        if self._blocks_done:
            return self._bytes_done * (self._blocks_done + remaining) // self._blocks_done
        files = self._context.store.journal.file_count
        return max(self._bytes_done, files * self._context.settings.journal_file_bytes)

    def _begin(self, *, requested: bool) -> None:
        files, tail = self._context.store.files, self._context.store.journal.tail
        self._running, self._requested = True, requested
        self._journal_end = tail.serial, tail.end
        self._junk_commit = self._context.store.other_commit
        self._bytes_done = self._blocks_done = self._next_offset = 0
        self._blocks = deque(self._context.store.index.numbers())
        self._indexes = deque(sorted(files.indexed))
        self._index_rewrites = {serial: FileContents() for serial in files.without_index()}
        self._opened.clear()
        self._context.stream_index.start_scrub()

    def _end(self, now: float) -> list[Effect]:
        for serial, contents in self._index_rewrites.items():
            self._context.store.files.renew_index(serial, contents)
        self._index_rewrites = {}
        self._running = self._requested = self._step_in_progress = False
        self._passes += 1
        self._timer.set(now + self._context.settings.scrub_rest_s)
        return []

    def _step(self, now: float) -> list[Effect]:
        while self._indexes:
            serial = self._indexes.popleft()
            if serial in self._context.store.files.indexed:
                return self._read_index(serial)
        if self._context.store.journal.commits_done <= self._junk_commit:
            self._schedule_next_step(0, _STEP_RECORDS, now)
            return []
        first_block = self._context.unit_state.trim_mark // INDEX_BLOCK_OFFSETS
        while self._blocks and self._blocks[0] < first_block:
            self._blocks.popleft()
        commits, self._commits_seen = self._commits_seen, self._context.store.journal.commits_done
        divisor = 1 if self._requested or commits == self._commits_seen else _BUSY_STEP_DIVISOR
        limits = _STEP_BYTES // divisor, max(1, _STEP_RECORDS // divisor)
        for _ in range(min(_STEP_BLOCKS, len(self._blocks))):
            offsets = self._next_offsets(self._blocks[0], *limits)
            if offsets:
                return self._read_records(offsets)
            self._finish_block()
        if self._blocks:
            # A unit that is being rebuilt has any number of blocks with nothing to check.
            self._schedule_next_step(0, _STEP_RECORDS, now)
            return []
        return self._end(now)

    def _schedule_next_step(self, size: int, records: int, now: float) -> None:
        """Schedule the next step after the time that the rate limit allots to this one."""
        settings = self._context.settings
        rate = settings.scrub_asked_bytes_s if self._requested else settings.scrub_bytes_s
        self._step_in_progress = False
        self._bytes_done += size
        self._timer.set(now + (size + records * _RECORD_COST_BYTES) / rate)

    # Index files.

    def _read_index(self, serial: int) -> list[Effect]:
        # An index file is smaller than the records that it lists, whatever their size.
        length = 2 * self._context.settings.journal_file_bytes

        def then(files: Sequence[bytes | None], now: float) -> list[Effect]:
            (data,) = files
            self._schedule_next_step(len(data or b""), 1, now)
            self._check_index(serial, data)
            return []

        self._step_in_progress = True
        self._timer.set(None)
        whole = (index_name(serial), 0, length, True)
        return self._context.loads.read_ranges([whole], then)

    def _check_index(self, serial: int, data: bytes | None) -> None:
        unit_state, files = self._context.unit_state, self._context.store.files
        if serial not in files.indexed:
            # Its journal file was deleted meanwhile.
            return
        if data is None:
            self._context.log(f"{index_name(serial)} is missing: it is written again")
        elif not is_valid_index(data, serial, unit_state.unit, index_writer(data)):
            self._context.log(
                f"{index_name(serial)} is damaged: bytes 0 to {len(data)} fail their digest; "
                "it is written again"
            )
        else:
            return
        # The new file's contents are collected while the pass walks the offset index.
        self._index_rewrites[serial] = FileContents()

    # Records.

    def _next_offsets(self, number: int, bytes_max: int, records_max: int) -> list[Offset]:
        """Return the next offsets to check in an index block, continuing from the last step."""
        store = self._context.store
        offsets, cells = store.index.block(number) or (range(0), ())
        found: list[Offset] = []
        junk: set[int] = set()
        size = 0
        # The block may have gained cells since the last step.
        first = bisect_left(offsets, self._next_offset)
        for offset, cell in zip(map(Offset, offsets[first:]), cells[first:], strict=True):
            if cell and cell not in junk and self._is_on_disk(offset, cell):
                size += cell_length(cell)
                if found and (size > bytes_max or len(found) == records_max):
                    break
                found.append(offset)
                if cell & STATE_MASK == State.JUNK:
                    # One junk record covers many offsets, so it is checked only once.
                    junk.add(cell)
            self._next_offset = offset + 1
        return found

    def _is_on_disk(self, offset: Offset, cell: int) -> bool:
        """Return True if an offset's record must be readable: it is live and committed."""
        store, state = self._context.store, cell & STATE_MASK
        if state not in (State.DATA, State.JUNK) or offset < store.unit_state.trim_mark:
            return False
        # A unit serves no offsets outside its chains, and a rebuild verifies them before reuse.
        if store.unit_state.is_lost(offset) or store.unit_state.chain_position_of(offset) is None:
            return False
        if state == State.JUNK:
            return store.others_durable or cell_location(cell)[:2] < self._journal_end
        return not store.memory.pending(offset)

    def _read_records(self, offsets: list[Offset]) -> list[Effect]:
        index = self._context.store.index
        cells = {offset: index.get(offset) for offset in offsets}

        def then(values: Mapping[Offset, StoredEntry], now: float) -> list[Effect]:
            self._context.store.pages.require(cells)
            self._schedule_next_step(sum(map(cell_length, cells.values())), len(cells), now)
            for offset in sorted(cells.keys() - values.keys()):
                self._repair_locally(offset, cells[offset])
            return []

        self._step_in_progress = True
        self._timer.set(None)
        return self._context.loads.start(offsets, then, keep_names=False, fresh=self._is_first_read)

    def _is_first_read(self, serial: int) -> bool:
        """Return True the first time that this pass reads a finished journal file.

        The file is then evicted from the page cache; otherwise only the cached copy is checked.
        """
        if serial in self._opened or not self._context.store.files.is_finished(serial):
            return False
        self._opened.add(serial)
        return True

    def _repair_locally(self, offset: Offset, cell: int) -> None:
        """Repair a damaged record locally if possible. Reading has marked an entry DAMAGED."""
        store = self._context.store
        if cell & STATE_MASK != State.JUNK:
            self._rewrite_from_memory(offset)
        elif store.index.get(offset) == cell:
            self._rewrite_junk(offset, cell)

    def _rewrite_from_memory(self, offset: Offset) -> None:
        """Store a damaged entry again if an intact copy is still in memory.

        This is safe at any chain position and in any epoch: it is the value that this unit stored
        here, so no new decision is made.
        """
        store = self._context.store
        cached = store.memory.entry(offset)
        if cached is None or store.state(offset) is not State.DAMAGED or store.unit_state.frozen:
            return
        name = cached.name
        whole = entry_digest(cached.entry) == name.digest
        if whole and store.has_room(name.length, reserve=False):
            epoch = store.unit_state.sealed
            store.put_data(offset, epoch, name.entry_id, name.digest, cached.entry)

    def _rewrite_junk(self, offset: Offset, cell: int) -> None:
        """Rewrite a damaged junk record, for the offsets of this block that it covers.

        The index learned of the junk from that record or from an intact index file. The value is
        already decided, so recording it again decides nothing.
        """
        store, location = self._context.store, cell_location(cell)
        block = store.index.block(offset // INDEX_BLOCK_OFFSETS)
        assert block is not None
        offsets = [Offset(at) for at, each in zip(*block, strict=True) if each == cell]
        self._context.log(
            f"{journal_name(location.serial)} is damaged at byte {location.position}: "
            f"the record of junk from offset {offsets[0]} on; it is written again"
        )
        step = offsets[1] - offsets[0] if len(offsets) > 1 else 1
        runs = RangeBuilder(step)
        for each in offsets:
            runs.add(each)
        ranges = runs.ranges()
        if store.has_junk_room(len(ranges)):
            for run in ranges:
                store.put_junk(run, step, store.unit_state.sealed)

    def _finish_block(self) -> None:
        number = self._blocks.popleft()
        self._next_offset = 0
        self._blocks_done += 1
        if not self._index_rewrites or (block := self._context.store.index.block(number)) is None:
            return
        for offset, cell in zip(*block, strict=True):
            contents = self._index_rewrites.get(cell >> SERIAL_AT)
            if contents is None:
                continue
            if cell & STATE_MASK == State.JUNK:
                contents.runs.append(JunkRun(offset, offset + 1, 1, cell))
            else:
                contents.blocks.add(number)
