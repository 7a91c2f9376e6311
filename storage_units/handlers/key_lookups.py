"""Handler of ReadLastOfKeys, which finds the last entries of many keys in the stream index."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial

from xxhash import xxh3_64_intdigest

from corfu.config import ENTRY_BYTES_MAX
from corfu.core.effects import Effect, Send
from corfu.core.scheduler import WorkKind
from corfu.formats.archived_entry import NO_DETAILS, Row
from corfu.formats.filters import Filter
from corfu.formats.sparse import with_only_keys
from corfu.messages import FILTER_KEYS_MAX, LastOfKeysAre, Read, ReadLastOfKeys, Reason
from corfu.storage_units.storage.index import StoredEntry
from corfu.storage_units.storage.index_search import IndexSearch, KeyCandidates
from corfu.types import Address, Digest, Offset, State

from .context import UnitContext
from .reads import admit_read

_ENTRY_BYTES_MAX = 8 << 20
"""The most bytes of whole entries that one request examines. The client asks for the rest."""

_ENTRY_US, _BYTES_PER_US = 60, 2048
"""The estimated cost of reducing an entry."""


def read_last_of_keys(
    context: UnitContext, message: ReadLastOfKeys, sender: Address, now: float
) -> list[Effect]:
    """Submit a ReadLastOfKeys to the scheduler, which serves it now or queues it."""
    job = partial(_start, context, message, sender)
    return context.scheduler.submit(WorkKind.SHORT_READS, message, sender, job, now)


def _start(
    context: UnitContext, message: ReadLastOfKeys, sender: Address, now: float
) -> list[Effect]:
    read = Read(message.request, message.epoch, message.start, message.end, 1, 0)
    position = admit_read(context, read, sender)
    if isinstance(position, list):
        return position
    if not 0 < len(message.keys) <= FILTER_KEYS_MAX:
        return context.refuse(read, Reason.MALFORMED, sender)
    offsets = position.offsets(message.start, message.end)
    return _KeyLookup(context, message, sender, offsets).search(now)


class _KeyLookup:
    """The progress of one ReadLastOfKeys. It replies in the epoch that admitted it."""

    def __init__(
        self, context: UnitContext, message: ReadLastOfKeys, sender: Address, offsets: range
    ) -> None:
        self._context = context
        self._message = message
        self._sender = sender
        self._offsets = offsets
        only = Filter(frozenset([message.stream]), keys=frozenset(message.keys))
        self._search = IndexSearch(context.stream_index, only)

    def search(self, now: float) -> list[Effect]:
        """Find the entries, after reading the pages that this needs, and load them."""
        context, store = self._context, self._context.store
        found = self._search.last_of_keys(self._offsets)
        context.scheduler.charge(self._search.cost_us)
        if self._search.missing:
            return context.loads.read_pages(self._search, self.search)
        offsets = sorted(set(found.lasts.values()), reverse=True)
        count = store.pages.count_for_reply(offsets)
        store.pages.require(offsets[:count])
        keys_at: dict[Offset, list[int]] = {}
        for key, offset in found.lasts.items():
            keys_at.setdefault(offset, []).append(key)
        rows: dict[Offset, bytes] = {}
        entry: bytes | None
        uncached, room = list[Offset](), _ENTRY_BYTES_MAX
        for number, offset in enumerate(offsets):
            if number == count or room <= 0:
                found = found.above(offset)
                break
            if store.state(offset) is not State.DATA:
                continue
            if (stored := store.memory.entry(offset)) is not None:
                # Rule `verify-before-reducing`.
                if xxh3_64_intdigest(entry := stored.entry) != stored.name.digest:
                    continue
            elif (entry := context.loads.entry_at_once(offset)) is None:
                uncached.append(offset)
                room -= store.length_bound(offset)
                continue
            rows[offset], room = self._reduce(offset, entry, keys_at[offset]), room - len(entry)

        def on_loaded(loaded: Mapping[Offset, StoredEntry], _now: float) -> list[Effect]:
            more = {at: self._reduce(at, each.entry, keys_at[at]) for at, each in loaded.items()}
            return self._reply(found, rows | more)

        if uncached:
            return context.loads.start(sorted(uncached), on_loaded, keep_names=False)
        return on_loaded({}, now)

    def _reduce(self, offset: Offset, entry: bytes, keys: list[int]) -> bytes:
        self._context.scheduler.charge(_ENTRY_US + len(entry) / _BYTES_PER_US)
        whole = Row(offset, NO_DETAILS, entry)
        return with_only_keys(whole, keys, self._context.stream_index.codec).encode()

    def _reply(self, found: KeyCandidates, by_offset: Mapping[Offset, bytes]) -> list[Effect]:
        context, rows, room = self._context, list[bytes](), ENTRY_BYTES_MAX
        for offset, row in sorted(by_offset.items(), reverse=True):
            if (room := room - len(row)) < 0 and rows:
                found = found.above(offset)
                break
            rows.append(row)
        data, lasts = b"".join(reversed(rows)), (tuple(found.lasts), tuple(found.lasts.values()))
        digest = Digest(xxh3_64_intdigest(data))
        reply = LastOfKeysAre(self._message.request, found.start, found.end, *lasts, digest, data)
        # An omitted entry need not be synced yet: a crash can only turn it into junk.
        is_durable = context.store.others_durable and all(map(context.store.durable, by_offset))
        return [Send(self._sender, reply, ordered=not is_durable)]
