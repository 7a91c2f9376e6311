"""`LocalWriteMarks`: what an embedded log has written since it was opened. No I/O.

Like the leader's write marks, they prove a condition without a read of the log, which a trim may
have made impossible.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from corfu.client.appends.packing import Call
from corfu.formats.conditions import stream_hashes
from corfu.formats.labels import NewRecord
from corfu.types import Offset, StreamId

_MARKS_MAX = 1 << 16
"""At this many marks, which take about 6 MB, all are forgotten."""


class LocalWriteMarks:
    """For each hash of a `Condition`, the offset after the last entry that has written it."""

    def __init__(self, ids: Mapping[str, StreamId], tail: Offset) -> None:
        self._ids = ids
        self._floor = tail
        """The writes below this offset are forgotten (rule `floor-covers-forgotten`)."""
        self._marks: dict[int, Offset] = {}
        self._conditional: Call | None = None
        self._writes: frozenset[int] = frozenset()

    def expect(self, call: Call, writes: frozenset[int]) -> None:
        """Record the written hashes of the next conditional call."""
        self._conditional, self._writes = call, writes

    def mark(self, calls: Sequence[Call], offset: Offset) -> None:
        """Record an entry. A call with unknown hashes writes every key of its streams."""
        end, plain, hashes = Offset(offset + 1), set[str](), set[int]()
        for call in calls:
            if call is self._conditional:
                hashes |= self._writes
                # Rule `write-marks-stream`: the keys of a stream come with its first hash.
                own = _streams_of(call)
                plain.update(e for e in own if stream_hashes(self._ids[e])[0] not in self._writes)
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
