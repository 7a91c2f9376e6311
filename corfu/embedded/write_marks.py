"""`LocalWriteMarks`: what an embedded log has written since it was opened. No I/O.

Like the leader's write marks, they prove a condition without a read of the log, which a trim may
have made impossible.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence

from corfu.client.appends.packing import Call
from corfu.formats.conditions import stream_hashes
from corfu.formats.labels import NewRecord
from corfu.types import Offset, StreamId

_MARKS_MAX = 1 << 16
"""At this many marks, which take about 6 MB, all are forgotten."""


class ConditionalCall(Call):
    """A call whose condition has been checked. `writes` has the hashes of all that it writes."""

    __slots__ = ("writes",)

    is_conditional = True
    writes: frozenset[int]


class LocalWriteMarks:
    """For each hash of a `Condition`, the offset after the last entry that has written it."""

    def __init__(self, ids: Mapping[str, StreamId], tail: Offset) -> None:
        self._ids = ids
        self._floor = tail
        """The writes below this offset are forgotten (rule `floor-covers-forgotten`)."""
        self._marks: dict[int, Offset] = {}
        self._pending: Counter[int] = Counter()
        """For each hash, the number of unfinished conditional calls that write it."""

    def add_pending(self, call: ConditionalCall, writes: frozenset[int]) -> None:
        """Record a queued call, and the written hashes of its condition."""
        # Rule `write-marks-stream`: the keys of a stream come with its first hash.
        own = (stream_hashes(self._ids[name]) for name in _streams_of(call))
        call.writes = writes.union(*(hashes for hashes in own if hashes[0] not in writes))
        self._pending.update(call.writes)

    def remove_pending(self, call: ConditionalCall) -> None:
        """Forget a call that has ended: it has either been marked, or will never be written."""
        for each in call.writes:
            self._pending[each] -= 1
            if not self._pending[each]:
                del self._pending[each]

    def is_pending(self, reads: frozenset[int]) -> bool:
        """Return True if an unfinished conditional call writes one of the hashes."""
        return not self._pending.keys().isdisjoint(reads)

    def mark(self, calls: Sequence[Call], offset: Offset) -> None:
        """Record an entry. A plain call writes every key of its streams."""
        end, plain, hashes = Offset(offset + 1), set[str](), set[int]()
        for call in calls:
            if isinstance(call, ConditionalCall):
                hashes |= call.writes
            elif call.columns:
                plain |= _streams_of(call)
        for name in plain:
            hashes.update(stream_hashes(self._ids[name]))
        self._marks.update(dict.fromkeys(hashes, end))
        if len(self._marks) >= _MARKS_MAX:
            self._marks, self._floor = {}, end

    def may_have_changed(self, reads: frozenset[int], snapshot: Offset) -> bool:
        """Return False if no entry from `snapshot` on has written one of the hashes."""
        return any(self._marks.get(each, self._floor) > snapshot for each in reads)


def _streams_of(call: Call) -> set[str]:
    records = call.records[:1] if call.only_stream else call.records
    return {each.stream for each in records if isinstance(each, NewRecord)}
