"""Positions and times in JSON output."""

from __future__ import annotations

from datetime import UTC, datetime

from corfu.types import Position


def position_fields(position: Position | None, name: str = "position") -> dict[str, object]:
    """Return the JSON fields of a position: its text, and its offset and index as integers.

    Programs such as pandas convert the text to a float, in which 46.1 and 46.10 are equal. The
    integer fields are `offset` and `index`, prefixed with any `name` other than "position".
    """
    prefix = "" if name == "position" else f"{name}_"
    values = (None, None, None) if position is None else (str(position), *position)
    return dict(zip((name, f"{prefix}offset", f"{prefix}index"), values, strict=True))


def time_text(seconds: float) -> str:
    """Format a Unix time as ISO 8601 in UTC."""
    moment = datetime.fromtimestamp(seconds, UTC)
    if seconds < 0:
        # The two methods differ in how they pad years before 1000.
        return f"{moment:%Y-%m-%dT%H:%M:%S.%f}Z"
    return moment.isoformat("T", "microseconds")[:-6] + "Z"
