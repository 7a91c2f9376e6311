"""Formatting of sizes, times and durations for display."""

from __future__ import annotations

from datetime import UTC, datetime


def counted(count: int, noun: str) -> str:
    """Return a count with its noun, in singular or plural."""
    return f"{count:,} {noun}" if count == 1 else f"{count:,} {noun}s"


def size_text(count: int) -> str:
    """Format a number of bytes, in powers of 1,000."""
    for unit, factor in (("TB", 1e12), ("GB", 1e9), ("MB", 1e6), ("kB", 1e3)):
        if count >= factor:
            return f"{round(count / factor, 1):g} {unit}"
    return f"{count} B"


def retention_text(time_s: int, size_bytes: int) -> str:
    """Describe what a log retains under these limits. 0 means no limit."""
    units = (("d", 86400), ("h", 3600), ("min", 60), ("s", 1))
    last = next(f"the last {time_s // each} {unit}" for unit, each in units if not time_s % each)
    if time_s:
        return f"{last}, up to {size_text(size_bytes)}" if size_bytes else last
    return f"the newest {size_text(size_bytes)}" if size_bytes else "everything"


def timestamp_text(seconds: float) -> str:
    """Format a Unix time in the local time zone."""
    return f"{datetime.fromtimestamp(seconds, UTC).astimezone():%Y-%m-%d %H:%M:%S}"


def exact_time_text(seconds: float) -> str:
    """Format a Unix time as one word of ISO 8601 that selects the same instant in any zone."""
    moment = datetime.fromtimestamp(seconds, UTC).astimezone()
    return moment.isoformat("T", "microseconds" if moment.microsecond % 1000 else "milliseconds")


def duration_text(seconds: float) -> str:
    """Format a duration, with less precision the longer it is."""
    if seconds < 60:
        return f"{seconds:.1f} s"
    minutes = int(seconds // 60)
    if minutes < 60:
        return f"{minutes} min"
    if minutes < 24 * 60:
        return f"{minutes // 60} h {minutes % 60} min"
    return f"{minutes // (24 * 60)} d {minutes // 60 % 24} h"


def clock_difference_text(ahead_s: float) -> str:
    """Format the middle of "one clock is 5.0 s ahead of another", or of "5.0 s behind"."""
    return f"{duration_text(round(abs(ahead_s), 1))} {'ahead of' if ahead_s > 0 else 'behind'}"
