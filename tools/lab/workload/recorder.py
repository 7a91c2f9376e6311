"""Records a client's operations and their results in the form that the history checker reads."""

from __future__ import annotations

from collections.abc import Callable

from corfu.errors import TrimmedError
from corfu.streams import StreamRecord
from corfu.tools.lab.history.operations import Mark, Operation, Place, Read, Scan, Stamps
from corfu.types import Offset, Record

from .records import name_of

FOLLOWED_MAX = 500
"""Maximum number of records in each of the scans that represent a follow."""


class Recorder:
    """Records operations, and provides strictly increasing timestamps for them."""

    def __init__(self, clock: Callable[[], float], save: Callable[[Operation], None]) -> None:
        """Create a recorder.

        Args:
            clock: A clock shared by all clients of the history. It must not be cached per loop
                iteration, or an operation could appear to complete before its reply arrived.
            save: Called with each completed operation.
        """
        self._clock = clock
        self._stamps = Stamps()
        self.save = save

    def now(self) -> float:
        """Return a timestamp for the current moment."""
        return self._stamps.stamp(self._clock())


class ScanRecorder:
    """Collects the records that one scan returns, and records the scan.

    Attributes:
        begin: The first position that the scan covers.
        reached: The position before which the scan has returned every record.
        items: The position and name of each record so far.
    """

    _is_follow = False

    def __init__(
        self,
        recorder: Recorder,
        client: str,
        begin: Place,
        invoked: float,
        streams: tuple[str, ...] = (),
        slot: int | None = None,
    ) -> None:
        """See `Scan` for the arguments."""
        self._recorder = recorder
        self._client = client
        self._streams = streams
        self._slot = slot
        self._invoked = invoked
        self.begin = self.reached = begin
        self.items: list[tuple[Place, str]] = []

    def add(self, record: Record | StreamRecord) -> None:
        """Add one record to the current scan."""
        place = record.position
        self.items.append(((place.offset, place.index), name_of(record)))
        self.reached = (place.offset, place.index + 1)

    def trimmed(self, error: TrimmedError) -> None:
        """Record that the scan ended because offsets below the trim mark were trimmed."""
        now, offset = self._recorder.now(), error.trim_mark - 1
        self._recorder.save(
            Read(self._invoked, now, self._client, offset, Mark.TRIMMED, cached=True)
        )

    def end(self, *, to_tail: bool = False) -> None:
        """Record the current scan, and start a new one."""
        self._recorder.save(
            Scan(
                self._invoked,
                self._recorder.now(),
                self._client,
                self.begin,
                self.reached,
                tuple(self.items),
                cached=True,
                followed=self._is_follow,
                to_tail=to_tail,
                streams=self._streams,
                slot=self._slot,
            )
        )
        self.begin, self.items = self.reached, []


class FollowRecorder(ScanRecorder):
    """Records the output of one follow as a sequence of adjacent scans."""

    _is_follow = True

    def __init__(
        self,
        recorder: Recorder,
        client: str,
        start: Offset,
        invoked: float | None = None,
        streams: tuple[str, ...] = (),
        slot: int | None = None,
    ) -> None:
        """Start at offset `start`. `invoked` is when the follow began, by default now."""
        # All parts share this time: a later part may contain records fetched much earlier.
        invoked = recorder.now() if invoked is None else invoked
        super().__init__(recorder, client, (start, 0), invoked, streams, slot)

    def add(self, record: Record | StreamRecord) -> None:
        """Add one record, and record the current scan if it is full."""
        super().add(record)
        if len(self.items) >= FOLLOWED_MAX:
            self.end()
