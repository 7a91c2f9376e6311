"""Addresses as people write them. Pure."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Callable, Iterable

from corfu.errors import UsageError
from corfu.types import Address

LOOPBACK_HOSTS = ("127.0.0.1", "::1", "localhost")
"""Host names that only the local machine can reach."""

_LABEL = re.compile(r"[a-z0-9_]([a-z0-9_-]{0,61}[a-z0-9_])?")
_NAME_CHARACTERS_MAX = 253


def parse_address(text: str, *, port_min: int = 1) -> Address:
    """Return the address in "HOST:PORT"; the host is a name, or numeric (IPv6 in brackets).

    `port_min` is 0 where "any free one" makes sense.

    Raises:
        UsageError: The text names no such address; its bad part is quoted.
    """
    host, colon, port = text.strip().rpartition(":")
    if not colon or not host:
        raise UsageError(f"{text!r} is not HOST:PORT")
    if not port.isascii() or not port.isdigit() or not port_min <= int(port) <= 65535:
        raise UsageError(f"{text!r}: {port!r} is no port ({port_min} to 65535)")
    if host == "localhost":
        host = "127.0.0.1"
    bracketed = host.startswith("[") and host.endswith("]")
    try:
        parsed = ipaddress.ip_address(host[1:-1] if bracketed else host)
    except ValueError:
        if not _is_host_name(host):
            raise UsageError(f"{text!r}: {host!r} is no host name or address") from None
        return Address(host.lower(), int(port))
    if (parsed.version == 6) is not bracketed:
        raise UsageError(f"{text!r}: an IPv6 address stands in brackets, and nothing else does")
    return Address(str(parsed), int(port))


def parse_addresses(text: str) -> tuple[Address, ...]:
    """Return the addresses in "HOST:PORT,HOST:PORT,...", at least one, none twice.

    Raises:
        UsageError: See `parse_address`.
    """
    if not isinstance(text, str):
        raise UsageError(f"a cluster is given as text, not as {type(text).__name__}")
    if not text.strip():
        raise UsageError("no address given; wanted is HOST:PORT,HOST:PORT,...")
    found = tuple(parse_address(part) for part in text.split(","))
    for number, address in enumerate(found):
        if address in found[:number]:
            raise UsageError(f"{text!r} names {address} twice")
    return found


def parse_server_address(text: str, *, port_min: int = 1) -> Address:
    """Return what `parse_address` does; an IPv6 address may also stand without brackets.

    The servers have always taken it so.
    """
    host, _, port = text.strip().rpartition(":")
    bare = ":" in host and not host.startswith("[")
    return parse_address(f"[{host}]:{port}" if bare else text, port_min=port_min)


def parse_reachable(text: str) -> Address:
    """Return the address at which others are to find a server.

    Raises:
        UsageError: See `parse_address`; or it says only where a server may listen.
    """
    address = parse_server_address(text)
    if is_unspecified(address):
        raise UsageError(
            f"{address} is where a server listens, and nobody finds it there: "
            "give the address or name that others reach it at"
        )
    return address


def format_tried(tried: Iterable[Address], resolve: Callable[[Address], Address | None]) -> str:
    """Return where nobody has answered, for an error; `resolve` looks up where names lead."""
    return ", ".join(
        str(address) if resolve(address) else f"{address} (no address is known for this name)"
        for address in tried
    )


def is_name(address: Address) -> bool:
    """Tell whether the host is a name, which has to be looked up."""
    return _numeric(address) is None


def is_loopback(address: Address) -> bool:
    """Tell whether the address is this very machine's, by its number."""
    numeric = _numeric(address)
    return numeric is not None and numeric.is_loopback


def is_unspecified(address: Address) -> bool:
    """Tell whether it stands for all addresses of a machine: 0.0.0.0 or ::."""
    numeric = _numeric(address)
    return numeric is not None and numeric.is_unspecified


def _numeric(address: Address) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        return ipaddress.ip_address(address.host)
    except ValueError:
        return None


def _is_host_name(host: str) -> bool:
    labels = host.lower().removesuffix(".").split(".")
    # One that ends in a number is a mistyped address, such as 10.0.0.256: no name does.
    return (
        len(host) <= _NAME_CHARACTERS_MAX
        and all(_LABEL.fullmatch(label) for label in labels)
        and not labels[-1].isdigit()
    )
