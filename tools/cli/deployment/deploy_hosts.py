"""Checks that the machines of a cluster file can reach each other at their hosts. No I/O."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterable

from corfu.cluster.addresses import is_loopback, is_name, parse_address
from corfu.errors import UsageError
from corfu.types import Address

from .deploy_toml import PlanError

_FIX = "write the IP address or name at which the other machines reach it"


def address_of(host: str, port: int) -> Address:
    """Return the address of a port on a machine, in the spelling that the servers use.

    Raises:
        PlanError: `host` is neither an IP address nor a host name.
    """
    try:
        return parse_address(f"[{host}]:{port}" if ":" in host else f"{host}:{port}")
    except UsageError:
        if re.fullmatch(r"([^:]+|\[.*\]):\d+", host):
            fix = "remove the port, and set replica_port, unit_port or gateway_port instead"
        elif host.startswith("["):
            fix = "remove the brackets"
        else:
            fix = 'write only the host, such as "10.0.0.1", "fd00::1" or "db1.example"'
        text = f"{host!r} is not a host name or IP address: {fix}"
        raise PlanError(text, ("machines", host)) from None


def check_hosts(hosts: Iterable[str], *, ipv6: bool | None = None) -> None:
    """Check that every machine can send datagrams to every other one. Names are not resolved.

    Raises:
        PlanError: A host is not the address of one machine, is listed twice, is loopback while
            another is not, or has another IP version than the others, or than `ipv6` requires.
    """
    addresses = {host: address_of(host, 1) for host in hosts}
    remote = [host for host, address in addresses.items() if not _is_local(address)]
    numeric = [host for host, address in addresses.items() if not is_name(address)]
    seen: dict[str, str] = {}
    for host, address in addresses.items():
        path = ("machines", host)
        if kind := _unusable_kind(address):
            raise PlanError(f"{host} is {kind}: {_FIX}", path)
        if (same := seen.setdefault(address.host.removesuffix("."), host)) != host:
            raise PlanError(f"{host} and {same} are the same machine: merge their lines", path)
        if remote and host not in remote:
            text = f"{host} is a loopback address, which {remote[0]} cannot reach: {_FIX}"
            raise PlanError(text, path)
        if host in numeric and ipv6 not in (None, ":" in host):
            text = f"{host} is {_version(host)}: remove the setting ipv6, or change the address"
            raise PlanError(text, ("ipv6",))
        if host in numeric and _version(host) != _version(numeric[0]):
            raise PlanError(
                f"{host} is {_version(host)}, but {numeric[0]} is {_version(numeric[0])}, and a "
                "server uses only one IP version: give all machines addresses of the same version",
                path,
            )


def _version(host: str) -> str:
    return "IPv6" if ":" in host else "IPv4"


def _is_local(address: Address) -> bool:
    labels = address.host.removesuffix(".").split(".")
    return (
        is_loopback(address)
        or labels[-1] == "localhost"
        or labels in (["localhost", "localdomain"], ["ip6-localhost"])
    )


def _unusable_kind(address: Address) -> str | None:
    """Return the kind of an address that cannot identify a machine, or None."""
    if is_name(address):
        return None
    ip = ipaddress.ip_address(address.host)
    if ip.is_unspecified:
        return "a wildcard address, which nothing can connect to"
    if ip.is_multicast or address.host == "255.255.255.255":
        return "a multicast or broadcast address"
    if isinstance(ip, ipaddress.IPv6Address):
        if ip.ipv4_mapped:
            return "an IPv4-mapped address, which the servers cannot listen on"
        if ip.is_link_local or ip.scope_id:
            return "a link-local address, whose interface differs between machines"
    return None
