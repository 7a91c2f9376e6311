"""Handler of ReadLast, which searches a chain backwards."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial

from xxhash import xxh3_64_intdigest

from corfu.config import ENTRY_BYTES_MAX
from corfu.core.effects import Effect, Send
from corfu.core.scheduler import WorkKind
from corfu.formats.archived_entry import NO_DETAILS, Row
from corfu.formats.sparse import with_only_keys
from corfu.messages import READ_SPARSE, UNSETTLED_MAX, Entries, Entry, ReadLast, Reason
from corfu.storage_units.storage.index import JUNK_NAME, StoredEntry
from corfu.storage_units.storage.index_search import Candidates, IndexSearch
from corfu.storage_units.storage.state import ChainPosition
from corfu.types import Address, Digest, Offset, State

from .context import UnitContext
from .reads import admit_read, filter_of
from .selection import LISTED_MAX

_LOOKUPS_MAX = 8
"""Most index lookups for one reply. Each false positive needs another one."""

_CANDIDATE_US = 8


def read_last(context: UnitContext, message: ReadLast, sender: Address, now: float) -> list[Effect]:
    """Submit a ReadLast to the scheduler, which serves it now or queues it."""
    job = partial(_start, context, message, sender)
    return context.scheduler.submit(WorkKind.SHORT_READS, message, sender, job, now)


def _start(context: UnitContext, message: ReadLast, sender: Address, now: float) -> list[Effect]:
    position = admit_read(context, message, sender)
    if isinstance(position, list):
        return position
    if message.flags & ~READ_SPARSE:
        return context.refuse(message, Reason.MALFORMED, sender)
    return _BackwardSearch(context, position, message, sender).step(now)


class _BackwardSearch:
    """The progress of one ReadLast.

    Like a Read, it replies in the epoch that admitted it: values are final, and EMPTY is a hint.
    """

    def __init__(
        self, context: UnitContext, position: ChainPosition, message: ReadLast, sender: Address
    ) -> None:
        self._context = context
        self._position = position
        self._message = message
        self._sender = sender
        self._only = filter_of(message)
        self._search = IndexSearch(context.stream_index, self._only) if message.streams else None
        self._lookups_left = _LOOKUPS_MAX
        self._reached = message.end
        """The offsets from here on have been searched."""
        self._listed: list[Entry] = []
        """The items of the reply, descending."""

    def step(self, now: float) -> list[Effect]:
        """Examine the next candidates, after reading the pages and entries that this needs."""
        context, store, search = self._context, self._context.store, self._search
        if not (remaining := self._position.offsets(self._message.offset, self._reached)):
            return self._reply(self._message.offset)
        if not self._lookups_left:
            return self._reply(self._reached)
        start = max(self._message.offset, context.unit_state.trim_mark)
        found: Candidates = [], self._reached
        if search is not None and start <= remaining[-1]:
            found = search.backward(self._position.offsets(start, self._reached))
            context.scheduler.charge(search.cost_us)
            if search.missing:
                return context.loads.read_pages(search, self.step)
        if is_unindexed := found[1] > remaining[-1]:
            found = self._unindexed(remaining)
        store.pages.require(found[0])
        self._lookups_left = 0 if is_unindexed else self._lookups_left - 1
        context.scheduler.charge(_CANDIDATE_US * len(found[0]))
        # The cache may evict an entry while the others are read.
        cached = {at: store.memory.entry(at) for at in found[0] if store.state(at) is State.DATA}
        examine = partial(self._examine, found, cached)
        if uncached := [at for at, stored in cached.items() if stored is None]:
            return context.loads.start(uncached, examine, keep_names=False)
        return examine({}, now)

    def _unindexed(self, offsets: range) -> Candidates:
        """Return the last offsets of a range, as many as one step can read."""
        store, room = self._context.store, ENTRY_BYTES_MAX
        found: list[Offset] = []
        for offset in map(Offset, reversed(offsets[-self._context.settings.read_offsets_max :])):
            if store.state(offset) is not State.JUNK:
                found.append(offset)
                room -= store.length_bound(offset)
                if room < 0 or len(found) == LISTED_MAX:
                    break
        return found[::-1], offset

    def _examine(
        self,
        found: Candidates,
        cached: Mapping[Offset, StoredEntry | None],
        loaded: Mapping[Offset, StoredEntry],
        now: float,
    ) -> list[Effect]:
        self._context.store.pages.require(found[0])
        offsets, self._reached = found
        for offset in filter(self._position.holds, reversed(offsets)):
            entry = self._entry(offset, cached.get(offset) or loaded.get(offset))
            if entry is not None:
                self._listed.append(entry)
                if entry.state in (State.DATA, State.TRIMMED) or len(self._listed) == UNSETTLED_MAX:
                    return self._reply(offset)
        return self._context.loads.with_index(self.step, now)

    def _entry(self, offset: Offset, stored: StoredEntry | None) -> Entry | None:
        """Return the reply's item for an offset, or None if it will never match."""
        store = self._context.store
        state = store.state(offset) if self._position.previous else store.state_at_head(offset)
        if state is State.DATA and stored is not None:
            matches = self._context.stream_index.passes(self._only, stored.entry)
            return self._match(offset, stored) if matches else None
        if state is State.DATA:
            # It was written or repaired while the other entries were read.
            state = State.EMPTY
        if state is State.JUNK or (
            state is State.EMPTY and store.streams.may_pass(self._only, offset)
        ):
            return None
        return Entry(offset, state, *(store.damaged_name(offset) or JUNK_NAME)[:2], b"")

    def _match(self, offset: Offset, stored: StoredEntry) -> Entry:
        """Return the reply's item for an entry that passes the filter."""
        context = self._context
        # Reducing an entry costs about as much as sending it.
        context.scheduler.charge(len(stored.entry) / 512)
        if not self._message.flags & READ_SPARSE:
            return Entry(offset, State.DATA, *stored.name[:2], stored.entry)
        whole = Row(offset, NO_DETAILS, stored.entry)
        row = with_only_keys(whole, self._only.keys, context.stream_index.codec).encode()
        return Entry(offset, State.DATA, stored.name.entry_id, Digest(xxh3_64_intdigest(row)), row)

    def _reply(self, start: Offset) -> list[Effect]:
        context, message = self._context, self._message
        mark, entries = context.unit_state.mark_for_readers, tuple(reversed(self._listed))
        reply = Entries(message.request, message.epoch, start, message.end, mark, entries)
        # An omitted entry need not be synced yet: a crash can only turn it into junk.
        return [Send(self._sender, reply, ordered=not context.store.durable(start))]
