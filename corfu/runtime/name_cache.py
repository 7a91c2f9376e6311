"""Cache of DNS results, which also decides when a host name must be resolved again.

This module does no I/O: the caller performs the lookups and reports their results.
"""

from __future__ import annotations

import math

from msgspec import Struct

from corfu.cluster.addresses import is_name
from corfu.types import Address

TTL_S = 5.0
"""How long a lookup result is used before the name is looked up again.

Replies do not extend this time: another server may have received the address (rule `names-expire`).
"""

NEGATIVE_TTL_S = 0.5
"""The retry interval after a failed lookup. It is short, because the host may be starting."""

SILENT_S = 1.0
"""A name whose address has not responded for this long is looked up at this interval."""

_NUMERIC_MAX = 65536
_NAMES_MAX = 4096


class _CachedName(Struct):
    """The lookup state of one name. `at` is its address, or None if it never resolved."""

    at: Address | None = None
    looked_up_at: float = -math.inf
    in_flight: bool = False


class NameCache:
    """The resolved addresses of the host names that one process sends to.

    Attributes:
        numeric: The numeric addresses seen so far, each mapped to itself.
        unanswered: For each resolved address, the time of the first send since its last response.
    """

    def __init__(self) -> None:
        self.numeric: dict[Address, Address] = {}
        self.unanswered: dict[Address, float] = {}
        self._by_name: dict[Address, _CachedName] = {}

    def resolve(self, to: Address) -> Address | None:
        """Return the numeric address for `to`, or None if its name has not resolved yet."""
        if to in self.numeric:
            return to
        cached = self._by_name.get(to)
        if cached is not None:
            return cached.at
        # Both tables are bounded, because addresses also arrive in other processes' messages.
        if is_name(to):
            if len(self._by_name) < _NAMES_MAX:
                self._by_name[to] = _CachedName()
            return None
        if len(self.numeric) >= _NUMERIC_MAX:
            self.numeric.clear()
        self.numeric[to] = to
        return to

    def claim_lookup(self, to: Address, now: float) -> bool:
        """Return True if the caller must look the name up now: it is new, expired or silent."""
        cached = self._by_name.get(to)
        if cached is None or cached.in_flight:
            return False
        if cached.at is None:
            interval_s = NEGATIVE_TTL_S
        else:
            interval_s = SILENT_S if self._is_silent(cached.at, now) else TTL_S
        if now - cached.looked_up_at < interval_s:
            return False
        cached.in_flight, cached.looked_up_at = True, now
        return True

    def record_lookup(self, to: Address, addresses: tuple[Address, ...]) -> bool:
        """Record the result of a lookup, and return True if the name's address has changed.

        An empty result keeps the previous address.
        """
        cached = self._by_name[to]
        before, cached.in_flight = cached.at, False
        if before is not None and before in addresses:
            # A name may resolve to several hosts. Try the next only if this one does not respond.
            step = self._is_silent(before, cached.looked_up_at)
            cached.at = addresses[(addresses.index(before) + step) % len(addresses)]
        elif addresses:
            cached.at = addresses[0]
        if before is not None and cached.at != before:
            self.unanswered.pop(before, None)
        return cached.at != before

    def record_send(self, at: Address, now: float) -> None:
        """Record that a message was sent to the address of a name."""
        self.unanswered.setdefault(at, now)

    def record_response(self, at: Address) -> None:
        """Record that an address has responded."""
        self.unanswered.pop(at, None)

    def _is_silent(self, at: Address, now: float) -> bool:
        return now - self.unanswered.get(at, now) >= SILENT_S
