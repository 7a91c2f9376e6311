"""Parsing and classification of `HOST:PORT` addresses. No I/O."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache

from corfu.errors import UsageError
from corfu.types import Address

LOOPBACK_HOSTS = ("127.0.0.1", "::1", "localhost")
"""Host names that only the local machine can reach."""

GivenAddresses = str | Sequence[str | tuple[str, int]]
"""Addresses as callers pass them: "HOST:PORT,...", or a list of "HOST:PORT" or (host, port)."""

_LABEL = re.compile(r"[a-z0-9_]([a-z0-9_-]{0,61}[a-z0-9_])?")
_INTERFACE = re.compile(r"[A-Za-z0-9_.-]{1,15}")
_NAME_CHARACTERS_MAX = 253


def parse_address(text: str, *, port_min: int = 1) -> Address:
    """Parse "HOST:PORT". The host is a name or an IP address, with IPv6 in brackets.

    Pass `port_min=0` where port 0, meaning any free port, is allowed.

    Raises:
        UsageError: The text is not a valid address. The message quotes the invalid part.
    """
    host, colon, port = text.strip().rpartition(":")
    if not colon or not host:
        raise UsageError(f"{text!r} is not HOST:PORT")
    if not port.isascii() or not port.isdigit() or not port_min <= int(port) <= 65535:
        raise UsageError(f"{text!r}: invalid port {port!r}: expected {port_min} to 65535")
    if host == "localhost":
        host = "127.0.0.1"
    bracketed = host.startswith("[") and host.endswith("]")
    try:
        parsed = ipaddress.ip_address(host[1:-1] if bracketed else host)
    except ValueError:
        if not _is_host_name(host):
            raise UsageError(f"{text!r}: {host!r} is not a host name or IP address") from None
        return Address(host.lower(), int(port))
    # `ipaddress` accepts any text as a scope, and addresses are written into service files.
    if "%" in host and not _INTERFACE.fullmatch(str(parsed).partition("%")[2]):
        raise UsageError(f"{text!r}: the scope after % must be the name or number of an interface")
    if (parsed.version == 6) is not bracketed:
        raise UsageError(f"{text!r}: use brackets around an IPv6 address, and only there")
    return Address(str(parsed), int(port))


def parse_addresses(given: GivenAddresses) -> tuple[Address, ...]:
    """Parse a list of addresses, which must have at least one address and no duplicates.

    Raises:
        UsageError: The list is empty, or an address is invalid or repeated.
    """
    text = ",".join(map(_address_text, given)) if isinstance(given, list | tuple) else given
    if not isinstance(text, str):
        raise UsageError(
            f"cluster must be a string or a list of addresses, not {type(text).__name__}"
        )
    if not text.strip():
        raise UsageError("no address given: expected HOST:PORT,HOST:PORT,...")
    found = tuple(parse_address(part) for part in text.split(","))
    for number, address in enumerate(found):
        if address in found[:number]:
            raise UsageError(f"{text!r} names {address} twice")
    return found


def _address_text(address: object) -> str:
    match address:
        case str():
            return address
        case (str(host), int(port)):
            return str(Address(host, port))
        case _:
            raise UsageError(f'an address must be "HOST:PORT" or (host, port), not {address!r:.60}')


def parse_server_address(text: str, *, port_min: int = 1) -> Address:
    """Like `parse_address`, but also accept an IPv6 address without brackets.

    The servers have always accepted that form.
    """
    host, _, port = text.strip().rpartition(":")
    bare = ":" in host and not host.startswith("[")
    return parse_address(f"[{host}]:{port}" if bare else text, port_min=port_min)


def parse_reachable(text: str) -> Address:
    """Parse the address that a server advertises to other processes.

    Raises:
        UsageError: The address is invalid, or is a wildcard such as 0.0.0.0.
    """
    address = parse_server_address(text)
    if is_unspecified(address):
        raise UsageError(
            f"{address} is a wildcard address, which other processes cannot connect to: "
            "give the IP address or host name at which they reach this server"
        )
    return address


def format_tried(tried: Iterable[Address], resolve: Callable[[Address], Address | None]) -> str:
    """List unresponsive addresses for an error message, marking names that did not resolve."""
    return ", ".join(
        str(address) if resolve(address) else f"{address} (no address is known for this name)"
        for address in tried
    )


UDP_HINT = (
    "if the servers are running, check that firewalls and port mappings pass UDP, not only TCP"
)
"""The remedy for servers from which nothing has ever arrived."""


def is_name(address: Address) -> bool:
    """Return True if the host is a name that must be resolved."""
    return _numeric(address.host) is None


def is_loopback(address: Address) -> bool:
    """Return True if the host is a numeric loopback address."""
    numeric = _numeric(address.host)
    return numeric is not None and numeric.is_loopback


def is_unspecified(address: Address) -> bool:
    """Return True if the host is a wildcard address: 0.0.0.0 or ::."""
    numeric = _numeric(address.host)
    return numeric is not None and numeric.is_unspecified


@lru_cache(maxsize=256)
def _numeric(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        return ipaddress.ip_address(host)
    except ValueError:
        return None


def _is_host_name(host: str) -> bool:
    labels = host.lower().removesuffix(".").split(".")
    # A host whose last label is numeric is a mistyped IP address, such as 10.0.0.256.
    return (
        len(host) <= _NAME_CHARACTERS_MAX
        and all(_LABEL.fullmatch(label) for label in labels)
        and not labels[-1].isdigit()
    )
