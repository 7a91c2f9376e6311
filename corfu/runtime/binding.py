"""Choice of the address that a client or a server binds. A socket reaches one address family."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import NamedTuple

from corfu.cluster.addresses import is_loopback, is_name
from corfu.runtime.own_address import external_host, first_to_reply, has_listener
from corfu.runtime.resolver import is_own_machine, is_own_name_entry, resolve_host
from corfu.runtime.sockets import family_of, source_towards
from corfu.types import Address

_ALL_IPV4, _ALL_IPV6 = "0.0.0.0", "::"  # noqa: S104 - chosen deliberately below

_RESOLVE_TIMEOUT_S = 2.0
_PROBE_TIMEOUT_S = 1.0


async def choose_client_host(peers: tuple[Address, ...]) -> str:
    """Return the wildcard address of the family in which the servers `peers` listen.

    Even if all peers are on loopback, the other servers of their cluster may not be.
    """
    return _wildcard_for(await _reachable_addresses(peers))


async def host_towards(peers: tuple[Address, ...]) -> str | None:
    """Return the IP address to advertise in the cluster of `peers`, or None without a route."""
    for at in sorted(await _reachable_addresses(peers), key=is_loopback):
        if is_own_name_entry((at,)) and at not in peers:
            # Rule `loopback-stays-local`, unless the peer listens only on loopback.
            host = external_host(family_of(at))
            if host is not None and (has_listener(Address(host, at.port)) or not has_listener(at)):
                return host
        if (source := source_towards(at)) is not None:
            return source
    return None


async def _reachable_addresses(peers: tuple[Address, ...]) -> list[Address]:
    """Return numeric addresses of some of `peers`. If the names have both families, probe them."""
    if numeric := [peer for peer in peers if not is_name(peer)]:
        return numeric
    found: list[Address] = []
    lookups = [asyncio.ensure_future(resolve_host(peer, _RESOLVE_TIMEOUT_S)) for peer in peers]
    try:
        for lookup in lookups:
            found += await lookup
            if len({":" in each.host for each in found if not is_loopback(each)}) == 1:
                return [each for each in found if not is_loopback(each)]
    finally:
        for lookup in lookups:
            lookup.cancel()
    found += [Address("::1", each.port) for each in found if is_own_name_entry((each,))]
    if len({":" in each.host for each in found}) < 2:
        return found
    first = await first_to_reply(found, _PROBE_TIMEOUT_S)
    ipv6 = first is not None and ":" in first.host
    return [each for each in found if (":" in each.host) == ipv6]


def _wildcard_for(addresses: Iterable[Address]) -> str:
    """Return the IPv6 wildcard if all addresses are IPv6, and there is one; else that of IPv4."""
    return _ALL_IPV6 if {":" in each.host for each in addresses} == {True} else _ALL_IPV4


class ServerAddresses(NamedTuple):
    """The address that a server binds, and the one that it advertises, if that differs."""

    listen: Address
    advertise: Address | None


async def choose_server_addresses(
    given: ServerAddresses, peers: Callable[[], Iterable[Address]], log: Callable[[str], None]
) -> ServerAddresses:
    """Return the given addresses, corrected if other machines could not reach the server there.

    Args:
        given: The values of `--listen` and `--advertise`.
        peers: Returns the addresses of other servers. It is called only if they are needed.
        log: Writes a line to the server log.
    """
    listen, advertise = given
    name = advertise if listen.host == _ALL_IPV4 else listen
    if name is None or not is_name(name):
        return given
    own = await resolve_host(name, _RESOLVE_TIMEOUT_S)
    if name is listen and not is_own_machine(own):
        return given
    external = [each for each in own if not is_loopback(each)]
    is_alone = False
    if not external:
        others = await asyncio.gather(*(resolve_host(each, _RESOLVE_TIMEOUT_S) for each in peers()))
        external = [each for found in others for each in found if not is_loopback(each)]
        is_alone = all(map(is_own_machine, others))
    if name is listen and is_alone:
        log(
            f"{listen.host} is {own[0].host} here, so only this machine can reach this server: "
            f"for other machines, use --listen 0.0.0.0:{listen.port} --advertise {listen}"
        )
        return given
    chosen = Address(_wildcard_for(external), listen.port)
    if chosen != listen:
        log(f"listening on {chosen}, because other machines would not reach {listen}")
    return ServerAddresses(chosen, advertise or (listen if listen.port else None))
