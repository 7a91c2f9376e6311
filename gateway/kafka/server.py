"""The Kafka gateway's process: its listeners and randomness."""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import socket
from dataclasses import dataclass

from corfu.gateway.core.connections import CONNECTIONS_MAX
from corfu.gateway.core.external_logins import ExternalLoginSettings
from corfu.gateway.core.tasks import LOG, run_until_first
from corfu.gateway.hosting import (
    ClusterOptions,
    GatewayProcess,
    ListenError,
    bind,
    listen,
    monitor_listeners,
)
from corfu.gateway.kafka.broker.broker import Broker
from corfu.gateway.kafka.broker.recovery import BrokerSettings
from corfu.gateway.kafka.handlers.config_defs import TopicDefaults
from corfu.gateway.kafka.handlers.sasl import SaslSettings
from corfu.gateway.kafka.preload import preload_codecs
from corfu.gateway.kafka.router import RequestRouter
from corfu.gateway.kafka.state.listeners import Listener
from corfu.gateway.tls import TlsContext, certified_address
from corfu.keys import Role
from corfu.runtime.tcp_probe import probe_tcp
from corfu.types import Address


@dataclass(frozen=True, slots=True, kw_only=True)
class ListenerOptions:
    """The addresses and the security of one listener."""

    name: str
    listen: Address
    advertise: Address | None
    anonymous: Role | None
    """The role of clients that have not logged in, or None if they must log in."""
    mechanisms: tuple[str, ...]
    tls: TlsContext | None
    has_certificate_logins: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class GatewayOptions(ClusterOptions):
    """The options of `corfu gateway kafka`. The first listener's address identifies the gateway."""

    listeners: tuple[ListenerOptions, ...]
    node: int | None
    defaults: TopicDefaults
    offsets_retention_s: float = 0.0
    external_logins: ExternalLoginSettings | None = None


class _BoundListener:
    """A listener whose port is bound, and therefore known."""

    def __init__(self, options: ListenerOptions, bound: socket.socket) -> None:
        self.options = options
        self.socket = bound
        address = options.advertise or Address(options.listen.host, bound.getsockname()[1])
        self.address = certified_address(address, options.tls)
        self.advertised = Listener(options.name, *self.address, tls=options.tls is not None)

    async def start(self, gateway: RequestRouter) -> asyncio.Server:
        options = self.options
        server = await listen(
            self.socket,
            lambda: gateway.connect(
                options.anonymous,
                self.advertised,
                options.mechanisms,
                has_certificate_logins=options.has_certificate_logins,
            ),
            options.tls,
        )
        LOG.info("listener %s is advertised as %s", self.advertised.title, self.address)
        if mechanisms := ", ".join(each for each in options.mechanisms if each != "OAUTHBEARER"):
            LOG.info("clients log in by SASL (%s) with a key's name and text", mechanisms)
        if "OAUTHBEARER" in options.mechanisms:
            LOG.info("clients log in by SASL (OAUTHBEARER) with an OAuth token")
        if options.has_certificate_logins:
            LOG.info("clients log in with a certificate")
        return server


def serve(options: GatewayOptions) -> None:
    """Run a gateway until SIGINT or SIGTERM.

    Raises:
        ListenError: A port cannot be used.
        CorfuError: The cluster does not answer at the start, or the gateway cannot go on.
    """
    with contextlib.ExitStack() as sockets:
        bound = [
            _BoundListener(each, sockets.enter_context(bind(each.listen)))
            for each in options.listeners
        ]
        _check_distinct(bound)
        preload_codecs()
        process = GatewayProcess([each.tls for each in options.listeners if each.tls])
        process.run(lambda: _run(process, options, bound))


def _check_distinct(listeners: list[_BoundListener]) -> None:
    """Raise ListenError for a repeated address, which SO_REUSEADDR hides until `listen`."""
    addresses = [Address(*each.socket.getsockname()[:2]) for each in listeners]
    for address in addresses:
        if addresses.count(address) > 1:
            raise ListenError(f"cannot listen at {address} twice: give each listener its own port")


async def _run(
    process: GatewayProcess, options: GatewayOptions, bound: list[_BoundListener]
) -> None:
    async with options.connect() as log:
        broker = Broker(
            log,
            *bound[0].address,
            rng=random.Random(os.urandom(16)),  # noqa: S311 - for ids, not for secrets
            node=options.node,
            settings=BrokerSettings(offsets_retention_s=options.offsets_retention_s),
            listeners=[each.advertised for each in bound],
        )
        broker.reachability.probe_listener = probe_tcp
        has_key = any(each.mechanisms or each.has_certificate_logins for each in options.listeners)
        sasl = SaslSettings(os.urandom, has_key, options.external_logins)
        gateway = RequestRouter(broker, options.defaults, sasl)
        await run_until_first(gateway.run(), _listen(process, gateway, bound))


async def _listen(
    process: GatewayProcess, gateway: RequestRouter, bound: list[_BoundListener]
) -> None:
    broker, log = gateway.broker, gateway.broker.log
    await broker.ready.wait()
    with contextlib.ExitStack() as servers:
        for listener in bound:
            servers.callback((await listener.start(gateway)).close)
        process.announce_ready(f"gateway {broker.node}", log, bound[0].address, broker.stop)
        listeners = {str(each.address): each.options.tls for each in bound}
        await monitor_listeners(log, listeners, CONNECTIONS_MAX)
