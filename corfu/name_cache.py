"""Cache of DNS results, which also decides when a host name must be resolved again.

This module does no I/O: the caller performs the lookups and reports their results.
"""

from __future__ import annotations

from msgspec import Struct

from corfu.addresses import is_name
from corfu.types import Address

AGAIN_S = 5.0
"""So long a look-up is believed though nobody answers at what it found."""

UNKNOWN_AGAIN_S = 0.5
"""The same where it found nothing: a machine may just be starting, and its name with it."""

SILENT_S = 1.0
"""Who was heard within this time needs no other address."""

_NUMERIC_MAX = 65536
_NAMES_MAX = 4096
_LONG_AGO = -1e9


class _Known(Struct):
    """What is known of a name; `at` is where it is, if it was ever found."""

    at: Address | None = None
    asked_at: float = _LONG_AGO
    heard_at: float = _LONG_AGO
    asking: bool = False


class Names:
    """The names that one process sends to.

    Attributes:
        found_any: Whether any name was ever found; else there is nobody to be `heard`.
        numeric: Addresses that are no names, each by itself, among those that were asked for.
    """

    def __init__(self) -> None:
        self.found_any = False
        self.numeric: dict[Address, Address] = {}
        self._known: dict[Address, _Known] = {}
        self._behind: dict[Address, _Known] = {}
        """By the address that was found."""

    def resolve(self, to: Address) -> Address | None:
        """Return where to send what is for `to`: itself if it is numeric. None: not known yet."""
        if to in self.numeric:
            return to
        known = self._known.get(to)
        if known is not None:
            return known.at
        # Both are bounded, for addresses come from others' messages, too.
        if is_name(to):
            if len(self._known) < _NAMES_MAX:
                self._known[to] = _Known()
            return None
        if len(self.numeric) >= _NUMERIC_MAX:
            self.numeric.clear()
        self.numeric[to] = to
        return to

    def claim_lookup(self, to: Address, now: float) -> bool:
        """Tell whether the caller is to look up a name now: at first, and when it is silent."""
        known = self._known.get(to)
        if known is None or known.asking or now - known.heard_at < SILENT_S:
            return False
        if now - known.asked_at < (UNKNOWN_AGAIN_S if known.at is None else AGAIN_S):
            return False
        known.asking, known.asked_at = True, now
        return True

    def record_lookup(self, to: Address, addresses: tuple[Address, ...]) -> None:
        """Note what a look-up found; what was known stays if it found nothing."""
        known = self._known[to]
        known.asking = False
        if not addresses:
            return
        # One name may stand for several machines. Nobody answers at the last one: the next.
        last = addresses.index(known.at) if known.at in addresses else -1
        if known.at is not None:
            self._behind.pop(known.at, None)
        known.at = addresses[(last + 1) % len(addresses)]
        self._behind[known.at] = known
        self.found_any = True

    def record_response(self, sender: Address, now: float) -> None:
        """Note that somebody answers at an address."""
        known = self._behind.get(sender)
        if known is not None:
            known.heard_at = now
