"""Cache of DNS results, which also decides when a host name must be resolved again.

This module does no I/O: the caller performs the lookups and reports their results.
"""

from __future__ import annotations

from msgspec import Struct

from corfu.addresses import is_name
from corfu.types import Address

TTL_S = 5.0
"""So long a look-up is believed though nobody answers at what it found."""

NEGATIVE_TTL_S = 0.5
"""The same where it found nothing: a machine may just be starting, and its name with it."""

SILENT_S = 1.0
"""Who was heard within this time needs no other address."""

_NUMERIC_MAX = 65536
_NAMES_MAX = 4096
_NEVER = -1e9


class _CachedName(Struct):
    """What is known of a name; `at` is where it is, if it was ever found."""

    at: Address | None = None
    looked_up_at: float = _NEVER
    responded_at: float = _NEVER
    in_flight: bool = False


class NameCache:
    """The names that one process sends to.

    Attributes:
        found_any: Whether any name was ever found; else there is nobody to be `heard`.
        numeric: Addresses that are no names, each by itself, among those that were asked for.
    """

    def __init__(self) -> None:
        self.found_any = False
        self.numeric: dict[Address, Address] = {}
        self._by_name: dict[Address, _CachedName] = {}
        self._by_address: dict[Address, _CachedName] = {}
        """By the address that was found."""

    def resolve(self, to: Address) -> Address | None:
        """Return where to send what is for `to`: itself if it is numeric. None: not known yet."""
        if to in self.numeric:
            return to
        cached = self._by_name.get(to)
        if cached is not None:
            return cached.at
        # Both are bounded, for addresses come from others' messages, too.
        if is_name(to):
            if len(self._by_name) < _NAMES_MAX:
                self._by_name[to] = _CachedName()
            return None
        if len(self.numeric) >= _NUMERIC_MAX:
            self.numeric.clear()
        self.numeric[to] = to
        return to

    def claim_lookup(self, to: Address, now: float) -> bool:
        """Tell whether the caller is to look up a name now: at first, and when it is silent."""
        cached = self._by_name.get(to)
        if cached is None or cached.in_flight or now - cached.responded_at < SILENT_S:
            return False
        if now - cached.looked_up_at < (NEGATIVE_TTL_S if cached.at is None else TTL_S):
            return False
        cached.in_flight, cached.looked_up_at = True, now
        return True

    def record_lookup(self, to: Address, addresses: tuple[Address, ...]) -> None:
        """Note what a look-up found; what was known stays if it found nothing."""
        cached = self._by_name[to]
        cached.in_flight = False
        if not addresses:
            return
        # One name may stand for several machines. Nobody answers at the last one: the next.
        last = addresses.index(cached.at) if cached.at in addresses else -1
        if cached.at is not None:
            self._by_address.pop(cached.at, None)
        cached.at = addresses[(last + 1) % len(addresses)]
        self._by_address[cached.at] = cached
        self.found_any = True

    def record_response(self, sender: Address, now: float) -> None:
        """Note that somebody answers at an address."""
        cached = self._by_address.get(sender)
        if cached is not None:
            cached.responded_at = now
