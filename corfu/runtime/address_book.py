"""Translation of listed addresses into the numeric ones to which one process sends."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from corfu.cluster.address_map import AddressMap
from corfu.cluster.addresses import is_name
from corfu.runtime.name_cache import NameCache
from corfu.runtime.resolver import Resolver
from corfu.types import Address


class AddressBook:
    """Applies the address map, and resolves host names in the background.

    Attributes:
        names: The cache of lookup results.
        address_map: A client's address map. Set it before the first `resolve`.
        fallback: Resolves the names that the resolver has never found.
    """

    def __init__(
        self, resolver: Resolver, now: Callable[[], float], on_change: Callable[[], None]
    ) -> None:
        """`on_change` is called whenever a name has a new address."""
        self.names = NameCache()
        self.address_map = AddressMap()
        self.fallback: Resolver | None = None
        self._resolver = resolver
        self._now = now
        self._on_change = on_change
        self._found_locally: set[Address] = set()
        self._published: set[Address] = set()
        """Results of the address map. Callers pass them back, and they must not be mapped again."""

    def resolve(self, to: Address) -> Address | None:
        """Return the numeric address for `to`, or None if a name is not resolved (yet)."""
        if not self.address_map:
            return self._look_up(to)
        target = self._mapped(to)
        if target is None:
            at = self._look_up(to)
            if at is None or (target := self._mapped(at)) is None:
                return at
        at = self._look_up(target)
        if at is not None:
            self._published.add(at)
        return at

    def destination(self, to: Address) -> Address | None:
        """Like `resolve`, for a message that is about to be sent."""
        at = self.resolve(to)
        if at is not None and at != to:
            self.names.record_send(at, self._now())
        return at

    def resolve_unmapped(self, to: Address) -> Address | None:
        """Like `resolve`, without the address map."""
        return self._look_up(to) if is_name(to) else to

    def _mapped(self, to: Address) -> Address | None:
        is_published = to in self._published or self.address_map.is_target(to)
        return to if is_published else self.address_map.apply(to)

    def _look_up(self, to: Address) -> Address | None:
        at = self.names.resolve(to)
        if at is not to and self.names.claim_lookup(to, self._now()):
            self._resolver(to, partial(self._on_local_result, to))
        return at

    def _on_local_result(self, name: Address, found: tuple[Address, ...]) -> None:
        if found:
            self._found_locally.add(name)
        if self.fallback is None or name in self._found_locally:
            self._record(name, found)
        else:
            self.fallback(name, partial(self._record, name))

    def _record(self, name: Address, found: tuple[Address, ...]) -> None:
        if self.names.record_lookup(name, found):
            self._on_change()
