"""In-memory cache of a unit's recent entries, and of the entry names that requests may need."""

from __future__ import annotations

from collections import OrderedDict, deque

from corfu.types import Offset

from .index import EntryName, StoredEntry

_CACHED_OVERHEAD_BYTES = 400
"""Memory overhead of one cached entry, for its objects and dictionary slots."""


class EntryCache:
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

    def put(self, offset: Offset, stored: StoredEntry, commit: int, *, closed: bool) -> None:
        """Add an entry that will be written to disk by the next commit.

        Args:
            offset: The entry's offset.
            stored: The entry and its name.
            commit: The number of commits begun so far.
            closed: True if the offset is below `closed_until`, so that its name need not be kept.
        """
        size = len(stored.entry)
        # A rebuild may replace an entry, and the old name must not reappear.
        self._loaded.pop(offset, None)
        if not closed:
            self._names[offset] = stored.name
        self._commits.append((commit, offset, size))
        self._pending[offset] = commit
        self.uncommitted_bytes += size
        previous = self._cache.pop(offset, None)
        if previous is not None:
            self._cache_bytes -= _cached_bytes(previous)
        self._cache_bytes += size + _CACHED_OVERHEAD_BYTES
        self._cache[offset] = stored
        if self._cache_bytes > self._cache_bytes_max:
            self._evict()

    def resize(self, cache_bytes_max: int) -> None:
        """Change the limit in bytes."""
        self._cache_bytes_max = cache_bytes_max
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
        stored = self._cache.get(offset)
        return None if stored is None else stored.name.length

    def name(self, offset: Offset) -> EntryName | None:
        """Return the name of the entry at `offset`, if it is known."""
        name = self._names.get(offset)
        if name is None and (stored := self._cache.get(offset)) is not None:
            return stored.name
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


def _cached_bytes(stored: StoredEntry) -> int:
    return len(stored.entry) + _CACHED_OVERHEAD_BYTES
