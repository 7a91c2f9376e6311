"""Counters of traffic, throttling and denials by access key, summed over all gateways (level 3)."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import Struct
from msgspec.structs import astuple

USAGE_KEYS_MAX = 4096
"""Limit on the keys with counters. The key that was reported least recently is dropped first."""

_COUNT_MAX = 2**63 - 1
_LABEL_MAX = 255


class KeyUsage(Struct, array_like=True):
    """The counters of one access key.

    Attributes:
        produced_bytes: The bytes of the key's write requests.
        fetched_bytes: The bytes of records that were sent to the key's clients.
        produce_throttled_ms: The time for which the produce quota was exceeded.
        fetch_throttled_ms: The time for which the fetch quota was exceeded.
        denials: The operations that were denied.
    """

    produced_bytes: int = 0
    fetched_bytes: int = 0
    produce_throttled_ms: int = 0
    fetch_throttled_ms: int = 0
    denials: int = 0


def add_usage(totals: dict[str, KeyUsage], increments: Mapping[str, KeyUsage]) -> None:
    """Add increments to the totals, by key label. No counter ever decreases."""
    for label, increment in increments.items():
        if len(label) <= _LABEL_MAX:
            pairs = zip(astuple(totals.pop(label, KeyUsage())), astuple(increment), strict=True)
            totals[label] = KeyUsage(*(min(old + max(more, 0), _COUNT_MAX) for old, more in pairs))
            if len(totals) > USAGE_KEYS_MAX:
                del totals[next(iter(totals))]
