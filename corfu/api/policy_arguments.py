"""Converts the arguments of `Stream.retain` to a policy, and validates delays. No I/O."""

from __future__ import annotations

import math
from datetime import timedelta

from corfu.errors import UsageError
from corfu.messages import StreamPolicy
from corfu.places import checked_integer, checked_timeout

TOMBSTONES_S = 24 * 3600
"""How long tombstones are kept by default, as in Kafka."""

_NUMBER_MAX = 2**62
_DELAY_S_MAX = 100 * 365 * 86_400

Duration = float | timedelta


def checked_policy(
    time: Duration | None,
    size: int | None,
    tombstones: Duration | None,
    *,
    forever: bool,
    compact: bool,
    max_compaction_lag: Duration | None = None,
    until_finished: bool = False,
) -> StreamPolicy:
    """Return the policy that the arguments describe. Raises UsageError if they are invalid."""
    time_s = 0 if time is None else _seconds(time, "time")
    size_bytes = 0 if size is None else checked_integer(size, "size")
    if size is not None and not 0 < size_bytes < _NUMBER_MAX:
        raise UsageError(f"size must be a number of bytes above 0, not {size!r}")
    if forever and (time_s or size_bytes):
        raise UsageError("forever=True cannot be combined with a time or a size")
    if tombstones is not None and not compact:
        raise UsageError("tombstones applies only together with compact=True")
    tombstones_s = TOMBSTONES_S if tombstones is None else _seconds(tombstones, "tombstones")
    if max_compaction_lag is not None and not compact:
        raise UsageError("max_compaction_lag applies only together with compact=True")
    lag_s = 0 if max_compaction_lag is None else _seconds(max_compaction_lag, "max_compaction_lag")
    if until_finished and (forever or compact):
        raise UsageError("until_finished=True cannot be combined with forever=True or compact=True")
    if until_finished:
        return StreamPolicy.until_finished(time_s, size_bytes)
    inherits = not (forever or compact or time_s or size_bytes)
    return StreamPolicy(
        inherits, time_s, size_bytes, bool(compact), tombstones_s if compact else 0, lag_s_max=lag_s
    )


def checked_delay(delay: Duration, name: str) -> float:
    """Return a delay in seconds. Raises UsageError, which names the argument `name`."""
    seconds = delay.total_seconds() if isinstance(delay, timedelta) else delay
    is_number = isinstance(seconds, int | float) and not isinstance(seconds, bool)
    if not (is_number and 0 <= seconds <= _DELAY_S_MAX):
        raise UsageError(
            f"{name} must be a number of seconds or a timedelta, from 0 up to 100 years, not "
            f"{delay!r:.60}"
        )
    return float(seconds)


def _seconds(duration: Duration, name: str) -> int:
    given = duration.total_seconds() if isinstance(duration, timedelta) else duration
    seconds = checked_timeout(given, name=name)
    if seconds is None or seconds >= _NUMBER_MAX:
        raise UsageError(f"{name} must be a finite number of seconds, not {duration!r}")
    return math.ceil(seconds)
