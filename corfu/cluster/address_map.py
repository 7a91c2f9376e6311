"""A client's mapping from the servers' own addresses to published ones. No I/O."""

from __future__ import annotations

from collections.abc import Mapping

from corfu.cluster.addresses import is_unspecified, parse_address
from corfu.errors import UsageError
from corfu.types import Address

ADDRESS_MAP_VARIABLE = "CORFU_ADDRESS_MAP"
"""Environment variable with the default address map of clients and commands."""

GivenAddressMap = str | Mapping[str, str]
"""An address map as callers pass it: "FROM=TO,FROM=TO,...", or a mapping from FROM to TO."""

_ANY_HOST, _ANY_PORT = "*", 0


class AddressMap:
    """Rules that replace a server's address with the one at which this client reaches it.

    FROM is `HOST:PORT`, `HOST`, `*:PORT` or `*`, in this order of precedence. TO is `HOST:PORT`, or
    `HOST` to keep the port.
    """

    def __init__(self, given: GivenAddressMap = "") -> None:
        """Parse the rules.

        Raises:
            UsageError: A rule is malformed, or conflicts with another.
        """
        self._rules: dict[Address, Address] = {}
        for source, target in _pairs(given):
            try:
                self._add(_pattern(source), _pattern(target))
            except UsageError as error:
                raise UsageError(f"address map: {source}={target}: {error}") from None

    def __bool__(self) -> bool:
        return bool(self._rules)

    def _add(self, source: Address, target: Address) -> None:
        rules = self._rules
        if target.host == _ANY_HOST or is_unspecified(target):
            raise UsageError("the right side must name one host")
        if target.port and not source.port:
            raise UsageError("the right side has a port, so the left side needs one too")
        if source in rules:
            raise UsageError("another rule has the same left side")
        if target in rules or source in rules.values():
            raise UsageError("the right side of one rule must not be the left side of another")
        if target.port and target in rules.values():
            raise UsageError("another rule has the same right side: each server needs its own port")
        rules[source] = target

    def apply(self, address: Address) -> Address | None:
        """Return the replacement for an address, or None if no rule matches."""
        for host in (address.host, _ANY_HOST):
            for port in (address.port, _ANY_PORT):
                if (target := self._rules.get(Address(host, port))) is not None:
                    return Address(target.host, target.port or address.port)
        return None

    def is_target(self, address: Address) -> bool:
        """Return True if an address is the right side of a rule."""
        return address in self._rules.values()


def _pairs(given: object) -> list[tuple[str, str]]:
    if isinstance(given, Mapping):
        return [(str(source), str(target)) for source, target in given.items()]
    if not isinstance(given, str):
        raise UsageError(f"address map: expected a string or a mapping, not {type(given).__name__}")
    pairs = []
    for rule in given.split(",") if given.strip() else ():
        source, sign, target = rule.partition("=")
        if not sign:
            raise UsageError(f"address map: {rule!r} is not HOST:PORT=HOST:PORT")
        pairs.append((source.strip(), target.strip()))
    return pairs


def _pattern(text: str) -> Address:
    """Parse one side of a rule."""
    has_port = ":" in text and not text.endswith("]")
    host, _, port = text.rpartition(":") if has_port else (text, "", "1")
    try:
        parsed = parse_address(f"{'any' if host == _ANY_HOST else host}:{port}")
    except UsageError:
        raise UsageError(f"{text!r} is not HOST or HOST:PORT, with IPv6 in brackets") from None
    return Address(
        host if host == _ANY_HOST else parsed.host, parsed.port if has_port else _ANY_PORT
    )
