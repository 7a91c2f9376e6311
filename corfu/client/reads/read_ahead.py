"""Read-ahead control for scans: converts a byte budget into windows of offsets. Does no I/O."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

from corfu.client.settings import ClientSettings
from corfu.config import HELD_MAX, PART_BYTES_MAX
from corfu.formats.value import Value, total_size

_OFFSET_OVERHEAD_BYTES = 64
"""Overhead that a unit counts for each offset in a reply, in addition to the entry's bytes."""

_INITIAL_ENTRY_BYTES = 60_000
"""Entry size assumed until an entry has been seen. It is large, to keep the first window small."""

_INITIAL_REPLY_BYTES = 60_000
"""Bytes per chain in the first window, which is small so that the first records arrive quickly.

Each later window doubles this, up to the limit of one Read.
"""

_SMOOTHING_WEIGHT = 0.25
"""Weight of the newest window in the moving average of the entry size."""

_REFILL_FRACTION = 0.75
"""Fraction of the budget below which an exhausted read-ahead resumes.

Resuming late sends several requests in one datagram, which wakes the unit only once.
"""

_WINDOWS_MIN = 2
_WINDOWS_MAX = 256

_UNDELAYED_S = 0.025
"""The read-ahead grows only while a window takes at most this much longer than the fastest one."""

_QUEUED_S = 0.1
"""A window that takes this much longer than the fastest one has waited in a queue."""

_TRANSFER_S = 0.06
"""A reply should take at most this long from its first part to its last."""

_REPLY_GROWTH = 4
"""A reply may be this many times as large as one that has arrived in time."""

_PROMPT_S = 0.015
"""A scan becomes a stream only after windows that took at most this long."""

_STREAM_BACKOFF, _PROMPT_WINDOWS_MAX = 16, 1024
"""After each stream, the next one needs this many times as many such windows, up to a limit."""


class StreamLimits(NamedTuple):
    """The bytes of a stream's replies, of all in flight, of a window, and expected per offset."""

    reply_bytes: int
    ahead_bytes: int
    window_bytes: int
    offset_bytes: int


class ReplyLimit:
    """The largest reply that a client's scans request, derived from the speed of its link.

    A unit sends a whole reply at once, so a large reply overflows the queue of a slow link. Only
    the time between a reply's parts counts. Time in a unit's queue must not shrink the replies,
    because an overloaded unit serves large Reads more efficiently.
    """

    def __init__(self) -> None:
        self.bytes = _INITIAL_REPLY_BYTES

    def record(self, size: int, seconds: float) -> None:
        """Record a reply of `size` bytes whose last part arrived `seconds` after its first."""
        fitting = int(size * _TRANSFER_S / max(seconds, _TRANSFER_S / _REPLY_GROWTH))
        floor = self.bytes if seconds <= _TRANSFER_S else _INITIAL_REPLY_BYTES
        self.bytes = max(floor, fitting)


class ReadAhead:
    """Read-ahead controller of one scan: sizes its windows and limits how many are in flight.

    A window is sized to fit one Read per chain, based on the average entry size seen so far. It
    therefore needs one round trip, and few values arrive before they can be yielded.
    """

    def __init__(self, settings: ClientSettings, limit: ReplyLimit) -> None:
        self._settings = settings
        self._limit = limit
        self._mean_entry_bytes = float(_INITIAL_ENTRY_BYTES)
        self._has_sample = False
        self._reply_bytes = _INITIAL_REPLY_BYTES
        self._offsets = 0
        self._windows = 0
        self._completed_bytes = 0
        self._full = False
        self._windows_max = _WINDOWS_MIN
        self._fastest_s = math.inf
        self._prompt_windows, self._prompt_windows_min = 0, 1

    @property
    def has_room(self) -> bool:
        """True if another window may be requested ahead of the values yielded so far."""
        if self._windows < _WINDOWS_MIN:
            return True
        ahead = self._offsets * (self._mean_entry_bytes + _OFFSET_OVERHEAD_BYTES)
        bytes_max = self._settings.ahead_bytes
        if self._windows >= self._windows_max:
            return False
        if ahead >= bytes_max:
            self._full = True
        elif ahead < bytes_max * _REFILL_FRACTION:
            self._full = False
        return not self._full

    def may_fit(self, offsets: int, size: int) -> bool:
        """Return False if the entries so far suggest that this many exceed `size` bytes."""
        return not self._has_sample or offsets * self._mean_entry_bytes <= size

    def window_offsets(self, chains: int) -> int:
        """Return the number of offsets in the next window, for a segment with `chains` chains."""
        reply = min(self._reply_bytes_max(chains), self._reply_bytes, self._limit.bytes)
        per_chain = int(reply / (self._mean_entry_bytes + _OFFSET_OVERHEAD_BYTES))
        return chains * max(1, min(per_chain, HELD_MAX))

    def _reply_bytes_max(self, chains: int) -> int:
        settings = self._settings
        # Two windows are always in flight, so each may use at most half of the budget.
        bytes_max = min(settings.window_bytes, settings.ahead_bytes // _WINDOWS_MIN) // chains
        return max(1, min(settings.read_bytes, bytes_max))

    def should_stream(self, offsets: int, chains: int) -> bool:
        """Return True if the link is fast and this many offsets would not fit in two windows."""
        return (
            self._prompt_windows >= self._prompt_windows_min
            and _REPLY_GROWTH * self._limit.bytes >= self._reply_bytes_max(chains)
            and not self.may_fit(offsets, 2 * self._settings.window_bytes)
        )

    def stream_limits(self, chains: int) -> StreamLimits:
        """Return the limits of a stream from `chains` chains."""
        reply_bytes = self._reply_bytes_max(chains)
        # A small budget holds only two full entries. A third keeps the unit busy, and still fits.
        return StreamLimits(
            reply_bytes,
            self._settings.ahead_bytes + min(reply_bytes, PART_BYTES_MAX) // 2,
            self._settings.window_bytes,
            math.ceil(self._mean_entry_bytes) + _OFFSET_OVERHEAD_BYTES,
        )

    def on_stream_ended(self) -> None:
        """Delay the next stream, since whatever ended this one may happen again."""
        self._prompt_windows = 0
        self._prompt_windows_min = min(
            _STREAM_BACKOFF * self._prompt_windows_min, _PROMPT_WINDOWS_MAX
        )

    def on_requested(self, offsets: int) -> None:
        """Record that a window of `offsets` offsets was requested."""
        self._offsets += offsets
        self._windows += 1
        self._reply_bytes = min(2 * self._reply_bytes, self._settings.read_bytes)

    def on_completed(self, offsets: int, values: Sequence[Value]) -> None:
        """Record that the oldest window completed `offsets` offsets, with these values."""
        self._offsets -= offsets
        self._windows -= 1
        self._completed_bytes = total_size(values)
        if values:
            size = self._completed_bytes / len(values)
            weight = _SMOOTHING_WEIGHT if self._has_sample else 1.0
            self._mean_entry_bytes += (size - self._mean_entry_bytes) * weight
            self._has_sample = True

    def record_latency(self, seconds: float) -> None:
        """Adapt the number of windows in flight to one window's latency, as TCP Vegas does.

        Reading further ahead does not help if the unit or this process is the bottleneck. It only
        lengthens the queues that all readers share.
        """
        self._fastest_s = min(self._fastest_s, seconds)
        # A stream ends unless it fills a window within `part_gap_s`, so require twice that rate.
        share = self._completed_bytes / max(1, self._settings.window_bytes)
        is_prompt = seconds <= min(_PROMPT_S, share * self._settings.part_gap_s / 2)
        self._prompt_windows = self._prompt_windows + 1 if is_prompt else 0
        if seconds <= self._fastest_s + _UNDELAYED_S:
            self._windows_max = min(_WINDOWS_MAX, self._windows_max + 1)
        elif seconds > self._fastest_s + _QUEUED_S:
            self._windows_max = max(_WINDOWS_MIN, self._windows_max // 2)

    def on_remainder_requested(self) -> None:
        """Record a request for the remainder of a window, whose offsets are already counted."""
        self._windows += 1
