"""Replies to Read and Copy: select the offsets, load their entries, and split the result."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING

import xxhash
from msgspec import Struct
from msgspec.structs import replace

from corfu.config import ENTRY_BYTES_MAX, HELD_MAX, PART_BYTES_MAX
from corfu.core.effects import Effect, Send, SendEncoded
from corfu.core.scheduler import Job
from corfu.formats.archived_entry import NO_DETAILS, Row
from corfu.formats.filters import Filter
from corfu.formats.partial import NO_RECORDS
from corfu.formats.reducer import PartialReader
from corfu.formats.sparse import ROW_MARKER, is_reduced_in_scan, with_only_keys
from corfu.formats.stop_entry import stop_entry
from corfu.journal.format import RECORD_HEADER_BYTES, Location, journal_name
from corfu.messages import (
    READ_SPARSE,
    Copy,
    Entries,
    Entry,
    Read,
    ReadKeyed,
)
from corfu.storage_units.storage.index import JUNK_NAME, EntryName, StoredEntry, cell_location
from corfu.types import JUNK_ID, OFFSET_MAX, Address, Digest, Offset, State

from .context import UnitContext

if TYPE_CHECKING:
    from corfu.fastpath import _native

_ENTRY_OVERHEAD_BYTES = 64
"""Upper bound of the bytes that one listed offset takes in a reply, without its entry."""

LISTED_MAX = HELD_MAX // 4
"""Most offsets in a reply that Python builds, which takes a few milliseconds. The fast path lists
up to `HELD_MAX`. The reader asks again for the rest."""

_REDUCING_US_MAX = 2000
"""A reply ends once reducing its entries to partial entries has taken about this long."""

_BLOCK_OFFSETS_MIN = 4
"""A reply with fewer offsets compresses each entry by itself, which can use a dictionary."""

_PARTIAL_BLOCK_BYTES = 48 << 10
"""A block of partial entries ends once it has this many bytes, so that it fits in one part."""

_SPARSE_OFFSETS_MAX = 4
"""The entries of a longer reply are not reduced to their keys, which bounds the work."""

_HOLE_ROWS_MAX = 16
"""A reply that lists this many offsets ends at the next hole (rule `holes-in-first-fragment`)."""

_ENTRY_US = 4
_KILOBYTE_US = 2
"""Estimated cost of selecting or encoding one entry in Python, and of sending 1 KiB."""

_FAST_ENTRIES_PER_US = 2


class Selection(Struct, frozen=True):
    """The offsets that one reply will list, in order, with the reply's size and end offset.

    `cached` keeps the entries that were in memory, because the cache may evict them while the
    `uncached` offsets are read from disk.
    """

    offsets: tuple[Offset, ...]
    size: int
    end: Offset
    cached: dict[Offset, StoredEntry]
    uncached: tuple[Offset, ...]
    durable: bool
    tentative: frozenset[Offset] = frozenset()
    """Offsets whose tentative entries the requester may copy."""
    only: Filter | None = None
    """Filter to apply once the entries have been read."""
    match_after_hole: Offset | None = None
    """Offset of a matching entry beyond `end`; see `ReadFiltered`."""
    open_offsets: tuple[Entry, ...] = ()
    """The EMPTY offsets below `end` to list with their streams; see `READ_OPEN`."""
    for_blocks: frozenset[Offset] = frozenset()
    """The offsets whose partial entries are still to be compressed, in blocks."""
    has_no_records: bool = False
    """Whether the only listed entry is a partial entry without records."""


def _strip_if_unneeded(entry: Entry, only: Filter) -> Entry:
    needed = only.strip_if_unneeded(entry.entry)
    return entry if needed is entry.entry else _with_bytes(entry, needed)


def _with_bytes(entry: Entry, data: bytes) -> Entry:
    return entry._replace(digest=Digest(xxhash.xxh3_64_intdigest(data)), entry=data)


def _overestimate(previous: Location | None, following: Location) -> int:
    """Return by how much the length of `previous` is too large, given a record that follows it.

    A cell rounds a length up by as much as a quarter. Without this correction, a reply from files
    would end before the range that a reader has sized to fit in it.
    """
    if previous is None or previous.serial != following.serial:
        return 0
    distance = following.position - previous.position
    return max(0, previous.length - distance) if distance > 0 else 0


def _allows_sparse(message: Read | Copy, offset_count: int) -> bool:
    is_asked = isinstance(message, ReadKeyed) and bool(message.flags & READ_SPARSE)
    return is_asked and offset_count <= _SPARSE_OFFSETS_MAX


def _is_short_by_key(message: Read | Copy, listed: Sequence[Entry]) -> bool:
    if not _allows_sparse(message, len(listed)):
        return False
    return sum([len(each.entry) + _ENTRY_OVERHEAD_BYTES for each in listed]) <= PART_BYTES_MAX


class FastSelector:
    """Builds replies on the fast path, also from entries that are only in the journal files."""

    def __init__(
        self, context: UnitContext, unit: _native.Unit, on_cached: Callable[[int], None]
    ) -> None:
        """`on_cached` gets the serial of a journal file that a Read has found in the page cache."""
        self._on_cached = on_cached
        self._context = context
        self._unit = unit

    def select(
        self, message: Read, offsets: Sequence[int], end: Offset, only: Filter | None = None
    ) -> _native.Selection | None:
        """Select what fits in one reply. Return None if it is empty or Python must build it."""
        unit_state, damage = self._context.unit_state, self._context.store.damage
        if not offsets or message.offset < unit_state.trim_mark:
            return None
        if any(lost.start < end and message.offset < lost.end for lost in unit_state.lost):
            return None
        in_doubt = damage.offsets or damage.unknown
        selection = self._unit.select(
            offsets,
            end,
            bytes_max=min(message.bytes_max, ENTRY_BYTES_MAX),
            empty_from=OFFSET_MAX if in_doubt else unit_state.closed_until,
            only=only,
        )
        if selection is None:
            # After reading the pages, the fast path can serve this Read too.
            self._context.store.pages.require(offsets)
        return selection if selection is not None and selection.count else None

    def answer(
        self,
        message: Read,
        selection: _native.Selection,
        sender: Address,
        now: float,
        fallback: Job,
    ) -> list[Effect]:
        """Load a selection's entries and send them.

        `fallback` serves the Read in Python if a record is damaged, or if a trim or a loss was
        recorded while the disk was read.
        """
        context = self._context
        unit_state, journal = context.unit_state, context.store.journal
        extents, marks = selection.extents, (unit_state.trim_mark, tuple(unit_state.lost))
        # The reply waits for the commit of everything that it lists.
        ordered = not (selection.durable and context.store.others_durable)

        def reply(data: Sequence[bytes | None], later: float) -> list[Effect]:
            size = selection.size + sum(length for _, _, length in extents)
            context.scheduler.charge(selection.count / _FAST_ENTRIES_PER_US + size / 1024)
            files = [
                (read or b"", journal.seed_of(serial) or 0)
                for read, (serial, _, _) in zip(data, extents, strict=True)
            ]
            unchanged = marks == (unit_state.trim_mark, tuple(unit_state.lost))
            mark = unit_state.mark_for_readers
            before_us = context.reducer.spent_us
            parts = selection.encode(message, mark, files) if unchanged else None
            context.scheduler.charge(context.reducer.spent_us - before_us)
            if parts is None:
                return fallback(later)
            return [SendEncoded(sender, parts, ordered)]

        if not extents:
            return reply((), now)
        ranges = [(journal_name(serial), at, length, False) for serial, at, length in extents]
        if (cached := context.loads.read_at_once(ranges)) is not None:
            if type(message) is Read:
                self._on_cached(extents[-1][0])
            return reply(cached, now)
        return context.loads.read_ranges(ranges, reply)


class Selector:
    """Builds replies in Python: the fallback of `FastSelector`, which covers all cases."""

    def __init__(self, context: UnitContext) -> None:
        self._context = context

    def select(
        self,
        offsets: range | list[Offset],
        end: Offset,
        bytes_max: int,
        *,
        is_head: bool,
        tentative: frozenset[Offset] = frozenset(),
        only: Filter | None = None,
    ) -> Selection:
        """Select as many of the offsets as fit in one reply."""
        store = self._context.store
        state_of = store.state_at_head if is_head else store.state
        listed: list[Offset] = []
        cached: dict[Offset, StoredEntry] = {}
        uncached: list[Offset] = []
        durable = store.others_durable
        total, previous = 0, None
        for number in offsets:
            offset = Offset(number)
            state = State.DATA if offset in tentative else state_of(offset)
            if state is State.EMPTY and len(listed) >= _HOLE_ROWS_MAX:
                end = offset
                break
            if state in (State.EMPTY, State.TRIMMED):
                continue
            size = _ENTRY_OVERHEAD_BYTES
            stored = store.memory.entry(offset) if state is State.DATA else None
            if stored is not None and only is not None:
                # `reduce` applies the limit to what is left of a cached entry.
                size += 0 if only.choice else len(only.strip_if_unneeded(stored.entry))
            elif state is State.DATA and store.memory.length(offset) is None:
                location = cell_location(store.index.get(offset))
                size += location.length - RECORD_HEADER_BYTES - _overestimate(previous, location)
                previous = location
            elif state is State.DATA:
                size += store.length_bound(offset)
            if listed and (total + size > bytes_max or len(listed) == LISTED_MAX):
                end = offset
                break
            total += size
            listed.append(offset)
            if state is State.DATA:
                durable = durable and store.durable(offset)
                if stored is None:
                    uncached.append(offset)
                else:
                    cached[offset] = stored
        self._context.scheduler.charge(
            _ENTRY_US * len(listed) + min(len(offsets), 4 * HELD_MAX) / 2
        )
        return Selection(
            tuple(listed), total, end, cached, tuple(uncached), durable, tentative, only
        )

    def is_sparse(self, message: Read | Copy, offsets: Sequence[Offset]) -> bool:
        """Return True if a reply with these offsets should omit the records of other keys."""
        lengths = map(self._context.store.length_bound, offsets)
        return _allows_sparse(message, len(offsets)) and any(map(is_reduced_in_scan, lengths))

    def _with_only_keys(self, entry: Entry, only: Filter) -> Entry:
        """Return a reply's item for `READ_SPARSE`."""
        if not is_reduced_in_scan(len(entry.entry)):
            return entry
        whole = Row(entry.offset, NO_DETAILS, entry.entry)
        row = with_only_keys(whole, only.keys, self._context.stream_index.codec)
        # Rule `verify-before-reducing`.
        if row is whole or xxhash.xxh3_64_intdigest(entry.entry) != entry.digest:
            return entry
        return _with_bytes(entry._replace(entry_id=JUNK_ID), ROW_MARKER + row.encode())

    def reduce(self, message: Read | Copy, found: Selection) -> Selection:
        """Apply a filter that has a choice to the loaded entries, which may end the reply earlier.

        Entries without a chosen record are omitted, except for one in a reply that has nothing
        else. Readers thus get a value from every reply that makes progress.
        """
        if (only := found.only) is None or not only.choice or not isinstance(message, Read):
            return found
        context, uses_blocks = self._context, len(found.offsets) >= _BLOCK_OFFSETS_MIN
        reader = PartialReader(
            message.request.client, sorted(only.streams), only.choice, uses_blocks
        )
        reducer, bytes_max = context.reducer, min(message.bytes_max, ENTRY_BYTES_MAX)
        listed: list[Offset] = []
        omitted: list[Offset] = []
        for_blocks: list[Offset] = []
        entries, size, end, before_us = dict(found.cached), 0, found.end, reducer.spent_us
        for offset in found.offsets:
            if reducer.spent_us - before_us >= _REDUCING_US_MAX:
                end = offset
                break
            length = _ENTRY_OVERHEAD_BYTES
            if (whole := entries.get(offset)) is not None:
                if not context.stream_index.passes(only, whole.entry):
                    continue
                reduced = reducer.reduce(offset, whole.name.digest, whole.entry, reader)
                entry, is_for_block = reduced or (b"", False)
                for_blocks += [offset] * is_for_block
                if entry:
                    digest = Digest(xxhash.xxh3_64_intdigest(entry))
                    entries[offset] = StoredEntry(
                        EntryName(whole.name.entry_id, digest, len(entry)), entry
                    )
                if entry == NO_RECORDS:
                    omitted = [offset]
                    continue
                length += len(entry or whole.entry)
            if listed and size + length > bytes_max:
                end = offset
                break
            listed.append(offset)
            size += length
        context.scheduler.charge(reducer.spent_us - before_us)
        return replace(
            found,
            offsets=tuple(listed or omitted),
            size=size or (_ENTRY_OVERHEAD_BYTES + len(NO_RECORDS)) * len(omitted),
            end=end,
            cached=entries,
            only=None,
            open_offsets=tuple(each for each in found.open_offsets if each.offset < end),
            for_blocks=frozenset(for_blocks),
            has_no_records=bool(omitted and not listed),
        )

    def answer(self, message: Read | Copy, found: Selection, sender: Address) -> list[Effect]:
        """Send the selected entries, after reading from disk those that are not in memory."""
        context = self._context
        if not found.uncached:
            return self._replies(message, found, found.cached, sender)

        def then(values: Mapping[Offset, StoredEntry], _: float) -> list[Effect]:
            # Reply in the epoch that admitted the request, even if it was sealed meanwhile: values
            # are final, and EMPTY is only a hint.
            loaded = self.reduce(message, replace(found, cached={**found.cached, **values}))
            return self._replies(message, loaded, loaded.cached, sender)

        return context.loads.start(found.uncached, then, keep_names=False)

    def answer_without_match(self, message: Read, sender: Address) -> list[Effect]:
        """Report that a whole range has no match, as most chains do for a read by key."""
        found = Selection((), 0, message.end, {}, (), self._context.store.others_durable)
        return self._replies(message, found, {}, sender)

    def _replies(
        self,
        message: Read | Copy,
        found: Selection,
        values: Mapping[Offset, StoredEntry],
        sender: Address,
    ) -> list[Effect]:
        """Return the reply, as one message or in parts.

        Parts cover consecutive ranges. Each is sent as one burst, because only the fragments of a
        larger body are acknowledged. The last part reaches the requested end; a reply that stops
        earlier indicates this with an extra, empty part.
        """
        unit_state, request, epoch = self._context.unit_state, message.request, message.epoch
        mark, first = unit_state.mark_for_readers, message.offset
        if unit_state.uses_archive and isinstance(message, Read) and first < unit_state.trim_mark:
            # Rule `stop-entry`. This is decided last, because a trim can overtake a disk read.
            stop = stop_entry(request, first, unit_state.trim_mark)
            return [Send(sender, Entries(request, epoch, first, Offset(first + 1), mark, (stop,)))]
        cost_us = 2 * _ENTRY_US * len(found.offsets) + _KILOBYTE_US * found.size / 1024
        self._context.scheduler.charge(cost_us)
        listed = [
            entry
            for offset in found.offsets
            if (entry := self._entry(offset, values, found.tentative)) is not None
        ]
        if found.only is not None:
            listed = [
                _strip_if_unneeded(each, found.only)
                for each in listed
                if self._matches(each, found.only)
            ]
            if _allows_sparse(message, len(listed)):
                listed = [self._with_only_keys(each, found.only) for each in listed]
        if found.open_offsets:
            listed = sorted([*listed, *found.open_offsets])
        listed = self._with_blocks(listed, found.for_blocks) if found.for_blocks else listed
        if found.match_after_hole is not None:
            listed.append(Entry(found.match_after_hole, State.EMPTY, JUNK_ID, Digest(0), b""))
        in_parts = isinstance(message, Read) and message.bytes_max > PART_BYTES_MAX
        start, end = message.offset, found.end
        parts: list[tuple[Offset, Offset, list[Entry]]] = []
        group: list[Entry] = []
        size = 0
        for entry in listed if in_parts else ():
            size += len(entry.entry) + _ENTRY_OVERHEAD_BYTES
            if group and size > PART_BYTES_MAX:
                parts.append((start, entry.offset, group))
                start, group = entry.offset, []
                size = len(entry.entry) + _ENTRY_OVERHEAD_BYTES
            group.append(entry)
        parts.append((start, end, group if in_parts else listed))
        if isinstance(message, Read) and in_parts and start < end < message.end:
            parts.append((end, end, []))
        # If a listed record still awaits its fsync, the reply waits for it too.
        ordered = not found.durable
        # A short reply is one burst in any case, and with the flag the fast path sends it at once.
        burst = _is_short_by_key(message, listed)
        return [
            Send(sender, Entries(request, epoch, first, last, mark, tuple(group)), ordered, burst)
            for first, last, group in parts
        ]

    def _with_blocks(self, listed: list[Entry], offsets: frozenset[Offset]) -> list[Entry]:
        """Replace adjacent entries at these offsets by blocks, each at its first offset."""
        runs: list[tuple[Entry, list[tuple[Offset, bytes]]]] = []
        room = 0
        for each in listed:
            is_for_block = each.offset in offsets and each.state is State.DATA
            if room <= 0 or not is_for_block:
                runs.append((each, []))
                room = _PARTIAL_BLOCK_BYTES * is_for_block
            if is_for_block:
                runs[-1][1].append((each.offset, each.entry))
                room -= _ENTRY_OVERHEAD_BYTES + len(each.entry)
        encode = self._context.reducer.encode_block
        return [_with_bytes(first, encode(run)) if run else first for first, run in runs]

    def _matches(self, entry: Entry, only: Filter) -> bool:
        if entry.state is State.DATA:
            return self._context.stream_index.passes(only, entry.entry)
        return entry.state is not State.JUNK

    def _entry(
        self,
        offset: Offset,
        values: Mapping[Offset, StoredEntry],
        tentative: frozenset[Offset],
    ) -> Entry | None:
        """Return the reply's item for an offset's current state, or None if it was trimmed."""
        store = self._context.store
        state = store.state(offset)
        if offset in tentative and offset in store.tentative:
            state = State.DATA
        match state:
            case State.DATA:
                stored = values.get(offset)
                if stored is not None:
                    name = stored.name
                    return Entry(offset, state, name.entry_id, name.digest, stored.entry)
                # Repaired while the other entries were being read. The reader will retry.
                return Entry(offset, State.DAMAGED, JUNK_ID, Digest(0), b"")
            case State.JUNK | State.LOST:
                return Entry(offset, state, JUNK_ID, Digest(0), b"")
            case State.DAMAGED | State.EMPTY:
                # The offset was selected, so EMPTY means that a head has it in doubt, without an
                # id.
                name = store.damaged_name(offset) or JUNK_NAME
                return Entry(offset, State.DAMAGED, name.entry_id, name.digest, b"")
            case State.TRIMMED:
                return None
