"""A cache of final values: a client's parts of large appends, or an embedded log's new entries.

A client caches no other entry, because it would not learn of that entry's erasure or deletion. It
uses a part only for a main entry that a unit has just returned (rule `final-values-kept`).
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Sequence

from corfu.formats.value import Value
from corfu.types import Offset, State

_VALUE_OVERHEAD_BYTES = 300
"""Memory overhead of a cached value: its objects and its dictionary slot."""

_RECORD_OVERHEAD_BYTES = 50
"""Memory overhead of each record, in addition to its data."""


class ValueCache:
    """LRU cache of values by offset, bounded in bytes. A bound of 0 disables it.

    Only DATA and JUNK are cached. Every method takes the latest known trim mark, and the values
    below it are evicted before any lookup.

    Attributes:
        hits: Number of lookups that found a value.
        misses: Number of lookups that found none.
        bytes: Current size of the cache, including overhead.
    """

    def __init__(self, bytes_max: int) -> None:
        self.hits = 0
        self.misses = 0
        self.bytes = 0
        self._bytes_max = bytes_max
        self._values: OrderedDict[Offset, Value] = OrderedDict()
        self._trim_mark = Offset(0)

    def get(self, offset: Offset, trim_mark: Offset) -> Value | None:
        """Return the value at `offset`, or None if it is not cached or is below `trim_mark`."""
        self._evict_trimmed(trim_mark)
        value = self._values.get(offset) if offset >= trim_mark else None
        if value is None:
            self.misses += 1
        else:
            self.hits += 1
            self._values.move_to_end(offset)
        return value

    def get_range(self, offsets: Sequence[int], trim_mark: Offset) -> dict[Offset, Value]:
        """Return the cached values in `offsets`, without updating their recency."""
        if not self._values:
            self.misses += len(offsets)
            return {}
        self._evict_trimmed(trim_mark)
        values = self._values
        found = {Offset(o): values[Offset(o)] for o in offsets if o in values}
        self.hits += len(found)
        self.misses += len(offsets) - len(found)
        return found

    def put(self, value: Value, trim_mark: Offset) -> None:
        """Cache a value, evicting the least recently used ones if necessary."""
        self._evict_trimmed(trim_mark)
        if self._insert(value):
            while self.bytes > self._bytes_max:
                self.bytes -= memory_cost(self._values.popitem(last=False)[1])

    def clear(self) -> None:
        """Evict all values."""
        self._values.clear()
        self.bytes = 0

    def _insert(self, value: Value) -> bool:
        final = value.state is State.DATA or value.state is State.JUNK
        if not final or value.offset < self._trim_mark or value.offset in self._values:
            return False
        cost = memory_cost(value)
        if cost > self._bytes_max:
            return False
        self._values[value.offset] = value
        self.bytes += cost
        return True

    def _evict_trimmed(self, mark: Offset) -> None:
        """Evict all values below the trim mark, if the mark has advanced."""
        if mark <= self._trim_mark:
            return
        self._trim_mark = mark
        for offset in [known for known in self._values if known < mark]:
            self.bytes -= memory_cost(self._values.pop(offset))


def memory_cost(value: Value) -> int:
    """Return the approximate memory use of a value, in bytes."""
    return value.size + _VALUE_OVERHEAD_BYTES + _RECORD_OVERHEAD_BYTES * len(value.records)
