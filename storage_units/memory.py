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
"""What one entry in the cache costs beside its bytes: objects and dictionary slots."""


class Memory:
    """Recent entries, bounded in bytes; all names at and above closed_until, some below.

    An entry whose record is not committed stays, whatever the bound says: it can be read from
    nowhere else.
    """

    def __init__(
        self, names: dict[Offset, EntryName], *, cache_bytes_max: int, names_loaded_max: int
    ) -> None:
        self.uncommitted_bytes = 0
        """Entries that wait for their commit."""
        self._names = names
        # Ordered: the oldest key of a plain dict is found behind all that were deleted before it.
        self._loaded: OrderedDict[Offset, EntryName] = OrderedDict()
        self._loaded_max = names_loaded_max
        self._cache: OrderedDict[Offset, StoredEntry] = OrderedDict()
        self._cache_bytes = 0
        self._cache_bytes_max = cache_bytes_max
        self._pending: dict[Offset, int] = {}
        self._commits: deque[tuple[int, Offset, int]] = deque()

    def put(self, offset: Offset, held: StoredEntry, commit: int, *, closed: bool) -> None:
        """Take an entry that goes to disk with the commit after number `commit`.

        Args:
            offset: Its place.
            held: The entry.
            commit: How many commits were begun before.
            closed: It lies below closed_until: its name need not stay.
        """
        size = len(held.entry)
        # In a rebuild an entry takes the place of another one, whose name must not come back.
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
        """Note that so many commits are durable."""
        commits = self._commits
        while commits and commits[0][0] < done:
            commit, offset, size = commits.popleft()
            # Another entry may have taken its place, and wait for a later commit.
            if self._pending.get(offset) == commit:
                del self._pending[offset]
            self.uncommitted_bytes -= size
        if self._cache_bytes > self._cache_bytes_max:
            self._evict()

    def pending(self, offset: Offset) -> bool:
        """Tell whether the entry here waits for its commit."""
        return offset in self._pending

    def entry(self, offset: Offset) -> StoredEntry | None:
        """Return the entry if it is here."""
        return self._cache.get(offset)

    def length(self, offset: Offset) -> int | None:
        """Return the length of the entry if it is here."""
        held = self._cache.get(offset)
        return None if held is None else held.name.length

    def name(self, offset: Offset) -> EntryName | None:
        """Return the name of the entry if it is here."""
        name = self._names.get(offset)
        if name is None and (held := self._cache.get(offset)) is not None:
            return held.name
        return name or self._loaded.get(offset)

    def remember(self, offset: Offset, name: EntryName) -> None:
        """Keep the name of an old entry for a while; the oldest of them gives way."""
        self._loaded[offset] = name
        if len(self._loaded) > self._loaded_max:
            self._loaded.popitem(last=False)

    def forget_name(self, offset: Offset) -> None:
        """Drop the name of an entry that turned out to be damaged."""
        self._names.pop(offset, None)
        self._loaded.pop(offset, None)

    def closed(self, start: Offset, end: Offset) -> None:
        """Drop the names in `[start, end)`: closed_until has risen from `start` to `end`."""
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
    """Whom to tell when an entry is no longer tentative.

    Attributes:
        request: That brought it.
        client: Who asked.
        next: The next unit of the chain, which is told; None: the client is.
    """

    request: RequestId
    client: Address
    next: Address | None


class TentativeEntry(Struct):
    """One of them.

    Attributes:
        name: Which entry.
        epoch: That stored it.
        serial: The journal file that its record lies in.
        commit: The record is durable once more commits than this are done.
        confirm_to: Of the last Forward that brought it; None after a seal or a restart.
        offered: Only its client has brought it: the unit above has not said a word of it, and may
            have something else.
    """

    name: EntryName
    epoch: Epoch
    serial: int
    commit: int
    confirm_to: ConfirmTo | None = None
    offered: bool = False


class Tentatives:
    """The book of them, and of those that are none any more but whose journal still says so."""

    def __init__(self, recovered: dict[Offset, TentativeEntry]) -> None:
        self.entries = recovered
        self._serials = Counter(entry.serial for entry in recovered.values())
        self._confirmed: set[Offset] = set()
        self.flushed_commit = -1
        """The commit that the last confirmations went with."""

    def __contains__(self, offset: Offset) -> bool:
        return offset in self.entries

    def get(self, offset: Offset) -> TentativeEntry | None:
        """Return what is tentative at an offset."""
        return self.entries.get(offset)

    def has_entries_in(self, serial: int) -> bool:
        """Tell whether a journal file holds the record of one of them."""
        return self._serials[serial] > 0

    def add(self, offset: Offset, entry: TentativeEntry) -> None:
        """Take one."""
        assert offset not in self.entries
        self.entries[offset] = entry
        self._serials[entry.serial] += 1

    def wait(self, offset: Offset, confirm_to: ConfirmTo) -> None:
        """Note whom to tell of one that the unit above has forwarded, again or for the first time.

        Whoever waited before has asked again, or is gone.
        """
        entry = self.entries[offset]
        entry.confirm_to, entry.offered = confirm_to, False

    def drop(self, offset: Offset) -> TentativeEntry | None:
        """Forget one, if there is one: another value took its place, or it is not asked for."""
        entry = self.entries.pop(offset, None)
        if entry is not None:
            self._serials[entry.serial] -= 1
        return entry

    def confirm(self, offset: Offset) -> TentativeEntry:
        """Take one out that is durable above; the journal has yet to say so."""
        entry = self.drop(offset)
        assert entry is not None
        self._confirmed.add(offset)
        return entry

    def offsets(self) -> list[Offset]:
        """Return the offsets of all of them, ascending."""
        return sorted(self.entries)

    def in_range(self, start: Offset, end: Offset) -> list[Offset]:
        """Return those in `[start, end)`, ascending."""
        return sorted(offset for offset in self.entries if start <= offset < end)

    def end_waiting(self) -> None:
        """Forget whom to tell: an epoch ends. The entries stay."""
        for entry in self.entries.values():
            entry.confirm_to = None

    @property
    def unjournalled(self) -> bool:
        """Some are confirmed, and the journal does not say so."""
        return bool(self._confirmed)

    def take_confirmed(self, runs_max: int) -> list[tuple[Range, int]]:
        """Take out up to so many (range, step) of what the journal has yet to say."""
        found = list(islice(_runs(sorted(self._confirmed)), runs_max))
        for run, step in found:
            self._confirmed.difference_update(range(run.start, run.end, step))
        return found


def _runs(offsets: list[Offset]) -> Iterable[tuple[Range, int]]:
    """Join ascending offsets into ranges with a step; each stands for exactly its members."""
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
"""So many are kept; the oldest gives way."""


class EarlyNotices:
    """Which entries are durable above, though they have yet to arrive."""

    def __init__(self) -> None:
        self._notices: OrderedDict[Offset, EntryId] = OrderedDict()

    def put(self, offset: Offset, entry_id: EntryId) -> None:
        """Note that the entry of this id at an offset is durable above."""
        self._notices[offset] = entry_id
        if len(self._notices) > _EARLY_NOTICES_MAX:
            self._notices.popitem(last=False)

    def take(self, offset: Offset, entry_id: EntryId) -> bool:
        """Tell, once, whether the notice of an entry came before it."""
        if self._notices.get(offset) != entry_id:
            return False
        del self._notices[offset]
        return True

    def clear(self) -> None:
        """Forget all of them."""
        self._notices.clear()


# What a unit will say once a commit is done.


class Confirmation(NamedTuple):
    """That an entry is durable at a unit and at all above it.

    `request`: of the client that is told, by the tail unit; None: the next unit is told.
    """

    to: Address
    epoch: Epoch
    offset: Offset
    entry_id: EntryId
    request: RequestId | None


class Confirmations:
    """What waits to be said, by the commit that it waits for."""

    def __init__(self) -> None:
        self.waiting: dict[int, list[Confirmation]] = {}

    def put(self, commit: int, confirmation: Confirmation) -> None:
        """Owe something until more commits than `commit` are done."""
        self.waiting.setdefault(commit, []).append(confirmation)

    def take(self, done: int) -> list[Confirmation]:
        """Take out what waits for commits that are done, in their order."""
        if not self.waiting:
            return []
        due = sorted(commit for commit in self.waiting if commit < done)
        return [each for commit in due for each in self.waiting.pop(commit)]


# Reads that a tail unit holds until there is something to answer.


class ParkedRead(NamedTuple):
    """One of them, who asked, and until when it waits.

    `answered`: a part of its answer has left, and it is held for what comes next.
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
        """Let the Read that was woken first continue to wait."""
        if self._woken:
            self._woken.popitem(last=False)


# Where the recent entries of each stream are, and who waits for the next one.
#
# Entries and readers are filed under keys: their streams, and these two. An entry and a reader
# share a key if the entry may be of one of the reader's streams.

_UNKNOWN_STREAMS = 2**32
"""Entries that do not tell their streams."""

_ANY_STREAM = _UNKNOWN_STREAMS + 1
"""All entries of streams."""

_EVICT_DIVISOR = 64
"""When there are too many, one in so many is forgotten."""


def _reader_keys(only: Filter) -> tuple[int, ...]:
    return (*only.streams, _UNKNOWN_STREAMS) if only.streams else (_ANY_STREAM,)


class RecentStreams:
    """Finds what a filter passes, and whom an entry concerns, without a look at the others.

    It knows what was stored, not what became of it: an entry may be tentative, damaged or gone.
    """

    def __init__(self, start: Offset, keys_max: int) -> None:
        self.start = start
        """It knows every entry of a stream at or above this offset."""
        self._room = keys_max
        self._entries: dict[Offset, tuple[tuple[int, ...], int]] = {}
        self._offsets: dict[int, list[Offset]] = {}
        self._watches: dict[RequestId, tuple[Filter, Offset | None]] = {}
        self._by_key: dict[int, dict[RequestId, int]] = {}
        self._by_offset: list[tuple[Offset, RequestId]] = []
        self._woken: set[RequestId] = set()

    def put(self, offset: Offset, entry: bytes) -> None:
        """Note an entry that is being stored; those at the lowest offsets give way."""
        streams, slots, _ = streams_in(entry)
        if not slots or offset < self.start:
            return
        # One that takes another's place is found as both: too much does no harm.
        keys, before = self._entries.get(offset, ((), 0))
        more = [key for key in (*(streams or (_UNKNOWN_STREAMS,)), _ANY_STREAM) if key not in keys]
        self._entries[offset] = (*keys, *more), slots | before
        for key in more:
            insort(self._offsets.setdefault(key, []), offset)
        self._room -= len(more)
        while self._room < 0:
            self._evict_oldest()

    def matching(self, only: Filter, start: Offset, end: Offset, most: int) -> list[Offset]:
        """Return the first `most` offsets in `[start, end)` whose entries pass a filter."""
        found: set[Offset] = set()
        for key in _reader_keys(only):
            passing = (
                o for o in self._offsets_of(key, start, end) if self._entries[o][1] & only.slots
            )
            found.update(islice(passing, most))
        return sorted(found)[:most]

    def watch(self, request: RequestId, only: Filter, offset: Offset | None) -> None:
        """Have a request woken by entries that pass a filter, and by any value at `offset`."""
        self.unwatch(request)
        self._watches[request] = only, offset
        for key in _reader_keys(only):
            self._by_key.setdefault(key, {})[request] = only.slots
        if offset is not None:
            insort(self._by_offset, (offset, request))

    def filter_of(self, request: RequestId) -> Filter:
        """Return what a request that is here waits for."""
        return self._watches[request][0]

    def unwatch(self, request: RequestId) -> None:
        """Forget a request, if it is here."""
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
        """Wake the requests that values in `[start, end)` concern."""
        first, last = (bisect_left(self._by_offset, (edge,)) for edge in (start, end))
        self._woken.update(request for _, request in self._by_offset[first:last])
        for offset in self._offsets_of(_ANY_STREAM, start, end):
            keys, slots = self._entries[offset]
            for key in keys:
                readers = self._by_key.get(key, {})
                self._woken.update(request for request in readers if readers[request] & slots)

    def take_woken(self) -> list[RequestId]:
        """Return the requests that were woken since the last call, ascending."""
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
