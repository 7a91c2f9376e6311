"""Cache of DNS results, which also decides when a host name must be resolved again.

This module does no I/O: the caller performs the lookups and reports their results.
"""

from __future__ import annotations

from msgspec import Struct

from corfu.addresses import is_name
from corfu.types import Address

TTL_S = 5.0
"""How long a lookup result is used even though the address does not respond."""

NEGATIVE_TTL_S = 0.5
"""The retry interval after a failed lookup. It is short, because the host may be starting."""

SILENT_S = 1.0
"""A name is not looked up again if its address has responded within this time."""

_NUMERIC_MAX = 65536
_NAMES_MAX = 4096
_NEVER = -1e9


class _CachedName(Struct):
    """The lookup state of one name. `at` is its address, or None if it never resolved."""

    at: Address | None = None
    looked_up_at: float = _NEVER
    responded_at: float = _NEVER
    in_flight: bool = False


class NameCache:
    """The resolved addresses of the host names that one process sends to.

    Attributes:
        found_any: True once any name has resolved. Until then, callers can skip `record_response`.
        numeric: The numeric addresses seen so far, each mapped to itself.
    """

    def __init__(self) -> None:
        self.found_any = False
        self.numeric: dict[Address, Address] = {}
        self._by_name: dict[Address, _CachedName] = {}
        self._by_address: dict[Address, _CachedName] = {}
        """The same entries, keyed by resolved address."""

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
        """Return True if the caller must look the name up now: it is new, or has gone silent."""
        cached = self._by_name.get(to)
        if cached is None or cached.in_flight or now - cached.responded_at < SILENT_S:
            return False
        if now - cached.looked_up_at < (NEGATIVE_TTL_S if cached.at is None else TTL_S):
            return False
        cached.in_flight, cached.looked_up_at = True, now
        return True

    def record_lookup(self, to: Address, addresses: tuple[Address, ...]) -> None:
        """Record the result of a lookup. An empty result keeps the previous address."""
        cached = self._by_name[to]
        cached.in_flight = False
        if not addresses:
            return
        # A name may resolve to several hosts. The previous one did not respond, so try the next.
        last = addresses.index(cached.at) if cached.at in addresses else -1
        if cached.at is not None:
            self._by_address.pop(cached.at, None)
        cached.at = addresses[(last + 1) % len(addresses)]
        self._by_address[cached.at] = cached
        self.found_any = True

    def record_response(self, sender: Address, now: float) -> None:
        """Record that a datagram arrived from an address."""
        cached = self._by_address.get(sender)
        if cached is not None:
            cached.responded_at = now
