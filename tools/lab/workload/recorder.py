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

    def save_trimmed(self, client: str, invoked: float, error: TrimmedError) -> None:
        """Record that a scan or follow ended because the offsets below a mark were trimmed."""
        self.save(Read(invoked, self.now(), client, error.trim_mark - 1, Mark.TRIMMED, cached=True))


class FollowRecorder:
    """Records the output of one follow as a sequence of adjacent scans."""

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
        self._recorder = recorder
        self._client = client
        self._streams = streams
        self._slot = slot
        # All parts share this time: a later part may contain records fetched much earlier.
        self._invoked = recorder.now() if invoked is None else invoked
        self._begin: Place = (start, 0)
        self._items: list[tuple[Place, str]] = []
        self.reached = self._begin

    def add(self, record: Record | StreamRecord) -> None:
        """Add one record to the current scan."""
        place = record.position
        self._items.append(((place.offset, place.index), name_of(record)))
        self.reached = (place.offset, place.index + 1)
        if len(self._items) >= FOLLOWED_MAX:
            self.end()

    def trimmed(self, error: TrimmedError) -> None:
        """Record that the follow ended because offsets below the trim mark were trimmed."""
        self._recorder.save_trimmed(self._client, self._invoked, error)

    def end(self) -> None:
        """Record the current scan, and start a new one."""
        self._recorder.save(
            Scan(
                self._invoked,
                self._recorder.now(),
                self._client,
                self._begin,
                self.reached,
                tuple(self._items),
                cached=True,
                followed=True,
                streams=self._streams,
                slot=self._slot,
            )
        )
        self._begin, self._items = self.reached, []
