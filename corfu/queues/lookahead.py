"""`Lookahead`: the jobs that are due behind many delayed records without rows. No I/O.

Parking a record takes much longer than reading it. While a dispatcher parks a long run of delayed
records, it therefore also reads on to the end of the streams, and keeps only the records that are
due (rule `queue-lookahead-claims-rows`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

from corfu.formats.due_times import due_time
from corfu.queues.selection import PARKED_MAX
from corfu.queues.view import QueueView
from corfu.queues.window import RecordWindow
from corfu.stream_records import StreamRecord, payload_bytes
from corfu.types import Position

_RUN_RECORDS, _DELAYED_SHARE_MIN = 500, 0.9
"""A lookahead is used while this share of the next so many records is delayed."""

_FINISHED_MAX = 10_000
"""The limit of the rows that mark jobs as finished ahead of the cursor, which writes scan."""

_RECORDS_MAX, _BYTES_MAX = 1000, 8 << 20
"""The limits of the records that are kept."""


def needs_lookahead(view: QueueView, window: RecordWindow, now: float) -> bool:
    """Return True if the next transaction would mainly park records. `now` is the Unix time."""
    if len(view.parked) >= PARKED_MAX or len(view.finished) >= _FINISHED_MAX:
        return False
    first = window.indexes(view.first_unclaimed, window.reached).start
    run = window.records[first : first + _RUN_RECORDS]
    if len(run) < _RUN_RECORDS or due_time(run[0].headers) <= now:
        return False
    return sum(due_time(each.headers) > now for each in run) >= _DELAYED_SHARE_MIN * len(run)


class Lookahead:
    """The records below `reached` that were due when they were read, in log order.

    It may be incomplete. The cursor still passes every record, so no job depends on it.
    """

    def __init__(self, window: RecordWindow, now: float) -> None:
        """Begin with the records of a window. Reading continues from `reached`."""
        self.records: deque[StreamRecord] = deque()
        self.reached = window.reached
        self._bytes = 0
        self.add(window.records, window.reached, now)

    @property
    def is_full(self) -> bool:
        """Whether reading must pause."""
        return len(self.records) >= _RECORDS_MAX or self._bytes >= _BYTES_MAX

    def add(self, records: Sequence[StreamRecord], reached: Position, now: float) -> bool:
        """Add the next records. Return True if one of them is due at the Unix time `now`."""
        due = [each for each in records if due_time(each.headers) <= now]
        self.records += due
        self._bytes += sum(map(payload_bytes, due))
        self.reached = max(self.reached, reached)
        return bool(due)

    def drop_claimed(self, view: QueueView) -> None:
        """Forget the first records, as far as they have rows or have left the last span."""
        start, records = view.spans[-1].start, self.records
        while records and (records[0].position < start or not view.is_unread(records[0].position)):
            self._bytes -= len(records.popleft().data or b"")
