"""What a unit keeps in memory beside its index: recent entries, and names it may be asked for."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import Counter, OrderedDict, deque
from collections.abc import Iterable
from itertools import islice
from typing import NamedTuple

from msgspec import Struct

from corfu.filters import Filter, streams_in
from corfu.messages import Read
from corfu.types import Address, EntryId, Epoch, Offset, Range, RequestId

from .index import EntryName, OffsetIndex, StoredEntry

_CACHED_OVERHEAD_BYTES = 400
"""Memory overhead of one cached entry, for its objects and dictionary slots."""


class Memory:
    """Cache of recent entries, bounded in bytes, and of entry names (id, digest, length).

    It keeps all names at and above `closed_until`, and a bounded number below. An uncommitted entry
    is never evicted, even above the limit, because it cannot be read from disk yet.
    """

    def __init__(
        self, names: dict[Offset, EntryName], *, cache_bytes_max: int, names_loaded_max: int
    ) -> None:
        self.uncommitted_bytes = 0
        """Total size of the entries that are waiting for their commit."""
        self._names = names
        # Not a plain dict: finding its oldest key would scan all slots deleted before it.
        self._loaded: OrderedDict[Offset, EntryName] = OrderedDict()
        self._loaded_max = names_loaded_max
        self._cache: OrderedDict[Offset, StoredEntry] = OrderedDict()
        self._cache_bytes = 0
        self._cache_bytes_max = cache_bytes_max
        self._pending: dict[Offset, int] = {}
        self._commits: deque[tuple[int, Offset, int]] = deque()

    def put(self, offset: Offset, held: StoredEntry, commit: int, *, closed: bool) -> None:
        """Add an entry that will be written to disk by the next commit.

        Args:
            offset: The entry's offset.
            stored: The entry and its name.
            commit: The number of commits begun so far.
            closed: True if the offset is below `closed_until`, so that its name need not be kept.
        """
        size = len(held.entry)
        # A rebuild may replace an entry, and the old name must not reappear.
        self._loaded.pop(offset, None)
        if not closed:
            self._names[offset] = held.name
        self._commits.append((commit, offset, size))
        self._pending[offset] = commit
        self.uncommitted_bytes += size
        before = self._cache.pop(offset, None)
        if before is not None:
            self._cache_bytes -= _cached_bytes(before)
        self._cache_bytes += size + _CACHED_OVERHEAD_BYTES
        self._cache[offset] = held
        if self._cache_bytes > self._cache_bytes_max:
            self._evict()

    def committed(self, done: int) -> None:
        """Record that the first `done` commits are durable."""
        commits = self._commits
        while commits and commits[0][0] < done:
            commit, offset, size = commits.popleft()
            # The entry may have been replaced by one that waits for a later commit.
            if self._pending.get(offset) == commit:
                del self._pending[offset]
            self.uncommitted_bytes -= size
        if self._cache_bytes > self._cache_bytes_max:
            self._evict()

    def pending(self, offset: Offset) -> bool:
        """Return True if the entry at `offset` is waiting for its commit."""
        return offset in self._pending

    def entry(self, offset: Offset) -> StoredEntry | None:
        """Return the entry at `offset`, if it is cached."""
        return self._cache.get(offset)

    def length(self, offset: Offset) -> int | None:
        """Return the length of the entry at `offset`, if it is cached."""
        held = self._cache.get(offset)
        return None if held is None else held.name.length

    def name(self, offset: Offset) -> EntryName | None:
        """Return the name of the entry at `offset`, if it is known."""
        name = self._names.get(offset)
        if name is None and (held := self._cache.get(offset)) is not None:
            return held.name
        return name or self._loaded.get(offset)

    def remember(self, offset: Offset, name: EntryName) -> None:
        """Cache a name that was loaded from disk, evicting the oldest such name if necessary."""
        self._loaded[offset] = name
        if len(self._loaded) > self._loaded_max:
            self._loaded.popitem(last=False)

    def forget_name(self, offset: Offset) -> None:
        """Drop the name of an entry that was found to be damaged."""
        self._names.pop(offset, None)
        self._loaded.pop(offset, None)

    def closed(self, start: Offset, end: Offset) -> None:
        """Drop the names in `[start, end)`, after `closed_until` rose from `start` to `end`."""
        if end - start > len(self._names):
            self._names = {known: self._names[known] for known in self._names if known >= end}
        else:
            for offset in range(start, end):
                self._names.pop(Offset(offset), None)

    def _evict(self) -> None:
        while self._cache_bytes > self._cache_bytes_max:
            oldest = next(iter(self._cache))
            if oldest in self._pending:
                break
            self._cache_bytes -= _cached_bytes(self._cache.pop(oldest))


def _cached_bytes(held: StoredEntry) -> int:
    return len(held.entry) + _CACHED_OVERHEAD_BYTES


# Tentative entries: stored here, and not known to be durable at every unit above.
#
# With parallel persistence a unit forwards an entry before its own fsync has finished, so the units
# above may still lose it in a power cut. Until this unit knows better it counts the offset as
# EMPTY: nothing is read, answered, copied down or reported as held from here. What ends that is the
# word of the unit above, which says it only when it and all units above it hold the entry durably;
# so it stays true that *what a unit holds, every unit before it holds durably*.
#
# An offset is granted in one epoch, writes to it are forwarded in that epoch alone, and the process
# that is head in it decides once; so whatever is tentative at an offset, anywhere and at any time,
# is the same entry. The question is only whether it stays, or junk of a later epoch takes its
# place.
#
# An offered entry is one that the client itself has sent, of which the head may know nothing: it
# gives way to junk of its own epoch, too.


class ConfirmTo(Struct, frozen=True):
    """The recipient of the confirmation for a tentative entry.

    Attributes:
        request: Id of the request that carried the entry.
        client: Address of the client that sent the request.
        next: The next unit of the chain, which gets a notice. If None, the client gets Written.
    """

    request: RequestId
    client: Address
    next: Address | None


class TentativeEntry(Struct):
    """A stored entry that is not known to be durable upstream.

    Attributes:
        name: The entry's id, digest and length.
        epoch: The epoch in which it was stored.
        serial: The journal file that contains its record.
        commit: The record is durable once more than this many commits have completed.
        confirm_to: The recipient given by its latest Forward; None after a seal or a restart.
        offered: True if it came only from its client. The upstream unit has not forwarded it, and
            may have a different value.
    """

    name: EntryName
    epoch: Epoch
    serial: int
    commit: int
    confirm_to: ConfirmTo | None = None
    offered: bool = False


class Tentatives:
    """Table of tentative entries, and of confirmations that are not yet journalled."""

    def __init__(self, recovered: dict[Offset, TentativeEntry]) -> None:
        self.entries = recovered
        self._serials = Counter(entry.serial for entry in recovered.values())
        self._confirmed: set[Offset] = set()
        self.flushed_commit = -1
        """The commit with which confirmations were last journalled."""

    def __contains__(self, offset: Offset) -> bool:
        return offset in self.entries

    def get(self, offset: Offset) -> TentativeEntry | None:
        """Return the tentative entry at `offset`, if there is one."""
        return self.entries.get(offset)

    def has_entries_in(self, serial: int) -> bool:
        """Return True if a journal file contains the record of a tentative entry."""
        return self._serials[serial] > 0

    def add(self, offset: Offset, entry: TentativeEntry) -> None:
        """Add a tentative entry at an offset that has none."""
        assert offset not in self.entries
        self.entries[offset] = entry
        self._serials[entry.serial] += 1

    def wait(self, offset: Offset, confirm_to: ConfirmTo) -> None:
        """Set the recipient for an entry that the upstream unit has forwarded.

        The entry no longer counts as offered. Any previous recipient has either retransmitted or
        gone away.
        """
        entry = self.entries[offset]
        entry.confirm_to, entry.offered = confirm_to, False

    def drop(self, offset: Offset) -> TentativeEntry | None:
        """Remove and return the entry at `offset`, if any, when it is replaced or obsolete."""
        entry = self.entries.pop(offset, None)
        if entry is not None:
            self._serials[entry.serial] -= 1
        return entry

    def confirm(self, offset: Offset) -> TentativeEntry:
        """Remove and return an entry that is durable upstream; queue it for journalling."""
        entry = self.drop(offset)
        assert entry is not None
        self._confirmed.add(offset)
        return entry

    def offsets(self) -> list[Offset]:
        """Return the offsets of all tentative entries, in ascending order."""
        return sorted(self.entries)

    def in_range(self, start: Offset, end: Offset) -> list[Offset]:
        """Return the tentative offsets in `[start, end)`, in ascending order."""
        return sorted(offset for offset in self.entries if start <= offset < end)

    def end_waiting(self) -> None:
        """Clear all recipients at the end of an epoch. The entries stay tentative."""
        for entry in self.entries.values():
            entry.confirm_to = None

    @property
    def unjournalled(self) -> bool:
        """True if some confirmations are not yet in the journal."""
        return bool(self._confirmed)

    def take_confirmed(self, runs_max: int) -> list[tuple[Range, int]]:
        """Remove and return up to `runs_max` (range, step) pairs of confirmations to journal."""
        found = list(islice(_runs(sorted(self._confirmed)), runs_max))
        for run, step in found:
            self._confirmed.difference_update(range(run.start, run.end, step))
        return found


def _runs(offsets: list[Offset]) -> Iterable[tuple[Range, int]]:
    """Merge ascending offsets into (range, step) pairs that cover exactly those offsets."""
    at = 0
    while at < len(offsets):
        last = at
        step = offsets[at + 1] - offsets[at] if at + 1 < len(offsets) else 1
        while last + 1 < len(offsets) and offsets[last + 1] - offsets[last] == step:
            last += 1
        yield Range(offsets[at], Offset(offsets[last] + 1)), step
        at = last + 1


# Notices that came before their entries.

_EARLY_NOTICES_MAX = 4096
"""Maximum number of early notices; the oldest is evicted first."""


class EarlyNotices:
    """Durability notices that arrived before their entries."""

    def __init__(self) -> None:
        self._notices: OrderedDict[Offset, EntryId] = OrderedDict()

    def put(self, offset: Offset, entry_id: EntryId) -> None:
        """Record that the entry with this id at `offset` is durable upstream."""
        self._notices[offset] = entry_id
        if len(self._notices) > _EARLY_NOTICES_MAX:
            self._notices.popitem(last=False)

    def take(self, offset: Offset, entry_id: EntryId) -> bool:
        """Remove the notice for this entry, and return True if there was one."""
        if self._notices.get(offset) != entry_id:
            return False
        del self._notices[offset]
        return True

    def clear(self) -> None:
        """Remove all notices."""
        self._notices.clear()


# What a unit will say once a commit is done.


class Confirmation(NamedTuple):
    """A pending message that reports an entry as durable at this unit and all upstream units.

    If `request` is set, it is the tail unit's Written reply to that request. Otherwise it is a
    notice to the next unit.
    """

    to: Address
    epoch: Epoch
    offset: Offset
    entry_id: EntryId
    request: RequestId | None


class Confirmations:
    """Pending confirmations, grouped by the commit that they wait for."""

    def __init__(self) -> None:
        self.waiting: dict[int, list[Confirmation]] = {}

    def put(self, commit: int, confirmation: Confirmation) -> None:
        """Queue a confirmation until more than `commit` commits have completed."""
        self.waiting.setdefault(commit, []).append(confirmation)

    def take(self, done: int) -> list[Confirmation]:
        """Remove and return the confirmations of the first `done` commits, in commit order."""
        if not self.waiting:
            return []
        due = sorted(commit for commit in self.waiting if commit < done)
        return [each for commit in due for each in self.waiting.pop(commit)]


# Reads that a tail unit holds until there is something to answer.


class ParkedRead(NamedTuple):
    """A waiting Read, with its sender and expiry time.

    `answered` is True if part of the reply has been sent, and the Read waits for further values.
    """

    message: Read
    sender: Address
    until: float
    answered: bool = False


class ParkedReads:
    """The parked Reads in order of arrival, and the queue of those that were woken.

    Waking only marks a Read, so that the replies can be spread over several event-loop turns.
    """

    def __init__(self) -> None:
        self.deadline: float | None = None
        """No Read expires before this time. It may belong to a Read that was answered meanwhile:
        one needless timer costs less than moving the timer after each reply."""
        self._reads: dict[RequestId, ParkedRead] = {}
        self._woken: OrderedDict[RequestId, tuple[int, int]] = OrderedDict()

    def __len__(self) -> int:
        return len(self._reads)

    def put(self, parked: ParkedRead) -> None:
        """Park a Read, replacing one with the same request id."""
        self.drop(parked.message.request)
        self._reads[parked.message.request] = parked
        if self.deadline is None or parked.until < self.deadline:
            self.deadline = parked.until

    def drop(self, request: RequestId) -> None:
        """Remove a Read, if it is parked."""
        if self._reads.pop(request, None) is not None:
            self._woken.pop(request, None)

    def wake(self, start: int, end: int) -> None:
        """Wake the Reads that wait for offsets in `[start, end)`."""
        woken = self._woken
        for request, (message, _, _, _) in self._reads.items():
            if message.offset < end and start < message.end:
                low, high = woken.get(request, (0, 0))
                woken[request] = (min(low, start), max(high, end)) if low < high else (start, end)

    def wake_requests(self, requests: Iterable[RequestId]) -> None:
        """Wake those of these Reads that are parked."""
        for request in requests:
            if request in self._reads:
                self._woken.setdefault(request, (0, 0))

    def expire(self, now: float, below: int) -> int:
        """Wake the Reads that are due, and expire those that start below an offset.

        Returns:
            The number of the latter.
        """
        reads = self._reads
        early = [request for request, parked in reads.items() if parked.message.offset < below]
        for request in early:
            if reads[request].until > now:
                reads[request] = reads[request]._replace(until=now)
        self.wake_requests([request for request, parked in reads.items() if parked.until <= now])
        later = [parked.until for parked in reads.values() if parked.until > now]
        self.deadline = min(later, default=None)
        return len(early)

    @property
    def has_woken(self) -> bool:
        """True if a Read was woken and has not been served."""
        return bool(self._woken)

    def first_woken(self) -> tuple[ParkedRead, Offset, Offset] | None:
        """Return the Read that was woken first, and the range of its new values (maybe empty).

        It stays woken until `put`, `drop` or `sleep`.
        """
        for request, (start, end) in self._woken.items():
            return self._reads[request], Offset(start), Offset(end)
        return None

    def sleep(self) -> None:
        """Put the Read that was woken first back to sleep."""
        if self._woken:
            self._woken.popitem(last=False)


# Where the recent entries of each stream are, and who waits for the next one.
#
# Entries and readers are filed under keys: their streams, and these two. An entry and a reader
# share a key if the entry may be of one of the reader's streams.

_UNKNOWN_STREAMS = 2**32
"""Key of the entries whose header does not list their streams."""

_ANY_STREAM = _UNKNOWN_STREAMS + 1
"""Key of all entries that contain stream records."""

_EVICT_DIVISOR = 64
"""When the index is full, the number of entries to evict is their count divided by this."""


def _reader_keys(only: Filter) -> tuple[int, ...]:
    return (*only.streams, _UNKNOWN_STREAMS) if only.streams else (_ANY_STREAM,)


class RecentStreams:
    """Index of recent entries and waiting readers by stream.

    It finds the entries that match a filter, and the readers that an entry should wake, without
    scanning the others. It is not updated after an entry is stored, so an indexed entry may be
    tentative, damaged or deleted.
    """

    def __init__(self, start: Offset, keys_max: int) -> None:
        self.start = start
        """Every stream entry at or above this offset is indexed."""
        self._room = keys_max
        self._entries: dict[Offset, tuple[tuple[int, ...], int]] = {}
        self._offsets: dict[int, list[Offset]] = {}
        self._watches: dict[RequestId, tuple[Filter, Offset | None]] = {}
        self._by_key: dict[int, dict[RequestId, int]] = {}
        self._by_offset: list[tuple[Offset, RequestId]] = []
        self._woken: set[RequestId] = set()

    def put(self, offset: Offset, entry: bytes) -> None:
        """Index an entry that is being stored, evicting the lowest offsets if necessary."""
        streams, slots, _ = streams_in(entry)
        if not slots or offset < self.start:
            return
        # A replacement entry keeps the old entry's keys too; false positives are harmless.
        keys, before = self._entries.get(offset, ((), 0))
        more = [key for key in (*(streams or (_UNKNOWN_STREAMS,)), _ANY_STREAM) if key not in keys]
        self._entries[offset] = (*keys, *more), slots | before
        for key in more:
            insort(self._offsets.setdefault(key, []), offset)
        self._room -= len(more)
        while self._room < 0:
            self._evict_oldest()

    def matching(self, only: Filter, start: Offset, end: Offset, most: int) -> list[Offset]:
        """Return the first `most` offsets in `[start, end)` whose entries match a filter."""
        found: set[Offset] = set()
        for key in _reader_keys(only):
            passing = (
                o for o in self._offsets_of(key, start, end) if self._entries[o][1] & only.slots
            )
            found.update(islice(passing, most))
        return sorted(found)[:most]

    def watch(self, request: RequestId, only: Filter, offset: Offset | None) -> None:
        """Register a request to be woken by matching entries, and by any value at `offset`."""
        self.unwatch(request)
        self._watches[request] = only, offset
        for key in _reader_keys(only):
            self._by_key.setdefault(key, {})[request] = only.slots
        if offset is not None:
            insort(self._by_offset, (offset, request))

    def filter_of(self, request: RequestId) -> Filter:
        """Return the filter of a registered request."""
        return self._watches[request][0]

    def unwatch(self, request: RequestId) -> None:
        """Unregister a request, if it is registered."""
        if request not in self._watches:
            return
        only, offset = self._watches.pop(request)
        self._woken.discard(request)
        for key in _reader_keys(only):
            del self._by_key[key][request]
            if not self._by_key[key]:
                del self._by_key[key]
        if offset is not None:
            del self._by_offset[bisect_left(self._by_offset, (offset, request))]

    def wake(self, start: Offset, end: Offset) -> None:
        """Wake the requests that are waiting for the new values in `[start, end)`."""
        first, last = (bisect_left(self._by_offset, (edge,)) for edge in (start, end))
        self._woken.update(request for _, request in self._by_offset[first:last])
        for offset in self._offsets_of(_ANY_STREAM, start, end):
            keys, slots = self._entries[offset]
            for key in keys:
                readers = self._by_key.get(key, {})
                self._woken.update(request for request in readers if readers[request] & slots)

    def take_woken(self) -> list[RequestId]:
        """Return the requests that were woken since the last call, in ascending order."""
        woken, self._woken = self._woken, set()
        return sorted(woken)

    def _offsets_of(self, key: int, start: Offset, end: Offset) -> Iterable[Offset]:
        offsets = self._offsets.get(key, [])
        places = range(bisect_left(offsets, start), bisect_left(offsets, end))
        return map(offsets.__getitem__, places)

    def _evict_oldest(self) -> None:
        oldest = self._offsets[_ANY_STREAM][: 1 + len(self._entries) // _EVICT_DIVISOR]
        self.start = Offset(oldest[-1] + 1)
        counts = Counter(key for offset in oldest for key in self._entries.pop(offset)[0])
        self._room += counts.total()
        for key, count in counts.items():
            del self._offsets[key][:count]
            if not self._offsets[key]:
                del self._offsets[key]


# Each of these has a Rust version: `native or memory` has all of them.

__all__ = [
    "Confirmations",
    "EarlyNotices",
    "Memory",
    "OffsetIndex",
    "ParkedReads",
    "RecentStreams",
    "Tentatives",
]
