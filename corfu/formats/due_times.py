"""The header with which a record is delayed for queues and Pulsar subscriptions."""

from __future__ import annotations

import math

from corfu.formats.labels import Headers

DUE_HEADER = "corfu.due"
"""The header of a delayed record: its due time in Unix milliseconds, as decimal digits."""

_DUE_DIGITS_MAX = 18


def due_header(due: float) -> tuple[str, bytes]:
    """Return the header of a record that queues must not deliver before `due`, in Unix seconds."""
    return DUE_HEADER, b"%d" % math.ceil(due * 1000)


def due_time(headers: Headers) -> float:
    """Return a record's due time in Unix seconds. 0 if its last such header is missing or bad."""
    for name, value in reversed(headers):
        if name == DUE_HEADER:
            is_valid = value is not None and value.isdigit() and len(value) <= _DUE_DIGITS_MAX
            return int(value or 0) / 1000 if is_valid else 0.0
    return 0.0
