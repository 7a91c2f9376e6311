"""The gateway process: its listening sockets, TLS, clock, randomness, signals and logging."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import logging
import os
import random
import signal
import socket
import ssl
import time
from dataclasses import dataclass

import corfu
from corfu.client.log_client import LogClient
from corfu.errors import CorfuError, UsageError
from corfu.gateway.core.broker import Broker
from corfu.gateway.core.tasks import LOG, retry_until_available, run_until_first
from corfu.gateway.core.version_report import report_version
from corfu.gateway.kafka.connection import CLIENT_TIMEOUT_S
from corfu.gateway.kafka.handlers.config_defs import TopicDefaults
from corfu.gateway.kafka.handlers.sasl import SaslSettings
from corfu.gateway.kafka.router import RequestRouter
from corfu.gateway.state.listeners import Listener
from corfu.keys import Role
from corfu.runtime.fast_path_notice import warn_if_fast_path_is_missing
from corfu.runtime.portability import enable_keepalive, raise_open_files_limit
from corfu.runtime.server_log import LogHandler, ServerLog
from corfu.runtime.serving import new_loop
from corfu.types import Address
from corfu.version import installed_version

STOP_S_MAX = 5.0
"""Longest wait for a graceful handover. By then the other gateways take over anyway."""

_BACKLOG = 1024
_KEEPALIVE_S = 300


class ListenError(CorfuError):
    """The gateway cannot bind its TCP address."""


class TlsContext:
    """The gateway's TLS context, loaded from PEM files that may be renewed while it runs."""

    def __init__(self, certificate: str, key: str | None, client_ca: str | None) -> None:
        """Load the files. Raise UsageError if they are unusable."""
        self._files = certificate, key, client_ca
        self.context = self._newest = self._read()
        self.context.sni_callback = self._choose

    def reload(self) -> None:
        """Reload the files for new connections. If they are unusable, keep the old context."""
        try:
            self._newest = self._read()
        except UsageError as error:
            LOG.warning("keeping the old certificate: %s", error)
        else:
            LOG.info("read the certificate again")

    def _choose(self, connection: ssl.SSLObject, _name: str | None, _first: object) -> None:
        connection.context = self._newest

    def _read(self) -> ssl.SSLContext:
        certificate, key, client_ca = self._files
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        wanted = f"a certificate in {certificate} and its key, unencrypted, in {key or certificate}"
        try:
            # Without a password argument, OpenSSL would prompt for one on the terminal.
            context.load_cert_chain(certificate, key, password="")
            if client_ca is not None:
                wanted = f"certificates in {client_ca}"
                context.load_verify_locations(client_ca)
                context.verify_mode = ssl.CERT_REQUIRED
        except OSError as error:
            reason = (
                (error.reason or "not PEM") if isinstance(error, ssl.SSLError) else error.strerror
            )
            raise UsageError(f"TLS needs {wanted}: {reason}") from error
        return context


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


@dataclass(frozen=True, slots=True, kw_only=True)
class GatewayOptions:
    """The options of `corfu gateway kafka`. The first listener's address identifies the gateway."""

    cluster: str
    connect_timeout_s: float
    listeners: tuple[ListenerOptions, ...]
    node: int | None
    defaults: TopicDefaults
    dictionaries: tuple[bytes, ...]


class _BoundListener:
    """A listener whose port is bound, and therefore known."""

    def __init__(self, options: ListenerOptions, bound: socket.socket) -> None:
        self.options = options
        self.socket = bound
        self.address = options.advertise or Address(options.listen.host, bound.getsockname()[1])
        self.advertised = Listener(options.name, *self.address, tls=options.tls is not None)

    async def start(self, gateway: RequestRouter) -> asyncio.Server:
        options, tls = self.options, self.options.tls
        try:
            server = await asyncio.get_running_loop().create_server(
                lambda: gateway.connect(options.anonymous, self.advertised, options.mechanisms),
                sock=self.socket,
                backlog=_BACKLOG,
                ssl=None if tls is None else tls.context,
                ssl_handshake_timeout=None if tls is None else CLIENT_TIMEOUT_S,
            )
        except OSError as error:
            raise ListenError(f"cannot listen at {options.listen}: {error.strerror}") from error
        LOG.info("listener %s is advertised as %s", self.advertised.title, self.address)
        if mechanisms := ", ".join(options.mechanisms):
            LOG.info("clients log in by SASL (%s) with a key's name and text", mechanisms)
        return server


def serve(options: GatewayOptions) -> None:
    """Run a gateway until SIGINT or SIGTERM.

    Raises:
        ListenError: A port cannot be used.
        CorfuError: The cluster does not answer at the start, or the gateway cannot go on.
    """
    # Each connection is an open file, and the usual soft limit is 1024.
    raise_open_files_limit()
    with (
        contextlib.ExitStack() as sockets,
        ServerLog() as lines,
        asyncio.Runner(loop_factory=new_loop) as runner,
    ):
        bound = [
            _BoundListener(each, sockets.enter_context(_bind(each.listen)))
            for each in options.listeners
        ]
        _check_distinct(bound)
        handler = LogHandler(lines)
        handler.setLevel(logging.INFO)
        LOG.setLevel(logging.INFO)
        logging.basicConfig(handlers=[handler], format="%(message)s")
        warn_if_fast_path_is_missing(lines.write_line)
        runner.run(_Server(options, bound, lines).run())


def _bind(address: Address) -> socket.socket:
    """Bind the port without listening, so that clients try another gateway until we are ready."""
    bound = socket.socket(socket.AF_INET6 if ":" in address.host else socket.AF_INET)
    try:
        bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        bound.bind(address)
    except OSError as error:
        bound.close()
        raise ListenError(f"cannot listen at {address}: {error.strerror}") from error
    # Accepted connections inherit these options. Keepalive detects clients whose host is gone.
    enable_keepalive(bound, _KEEPALIVE_S)
    bound.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return bound


def _check_distinct(listeners: list[_BoundListener]) -> None:
    """Raise ListenError for a repeated address, which SO_REUSEADDR hides until `listen`."""
    addresses = [Address(*each.socket.getsockname()[:2]) for each in listeners]
    for address in addresses:
        if addresses.count(address) > 1:
            raise ListenError(f"cannot listen at {address} twice: give each listener its own port")


class _Server:
    def __init__(
        self, options: GatewayOptions, bound: list[_BoundListener], lines: ServerLog
    ) -> None:
        self._options = options
        self._bound = bound
        self._lines = lines
        self._address = bound[0].address
        self._version = installed_version()
        self._serving: Broker | None = None

    async def run(self) -> None:
        work = asyncio.create_task(self._work())
        for number in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(number, self._stop, work)
        if any(each.tls for each in self._options.listeners):
            asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, self._reload_tls)
        await asyncio.wait([work])
        if not work.cancelled():
            work.result()

    def _reload_tls(self) -> None:
        for listener in self._options.listeners:
            if listener.tls is not None:
                listener.tls.reload()

    def _stop(self, work: asyncio.Task[None]) -> None:
        """Hand over gracefully. Exit immediately on a second signal, or if not yet serving."""
        broker, self._serving = self._serving, None
        if broker is None:
            work.cancel()
        else:
            broker.stop()
            asyncio.get_running_loop().call_later(STOP_S_MAX, work.cancel)

    async def _work(self) -> None:
        options = self._options
        log = await corfu.connect(
            options.cluster,
            timeout=options.connect_timeout_s,
            dictionary=options.dictionaries or None,
        )
        assert isinstance(log, LogClient)
        try:
            broker = Broker(
                log,
                *self._address,
                rng=random.Random(os.urandom(16)),  # noqa: S311 - for ids, not for secrets
                wall_ms=lambda: time.time_ns() // 1_000_000,
                node=options.node,
                listeners=[each.advertised for each in self._bound],
            )
            sasl = SaslSettings(os.urandom, any(each.mechanisms for each in options.listeners))
            gateway = RequestRouter(broker, options.defaults, sasl)
            await run_until_first(gateway.run(), self._listen(gateway))
        finally:
            # No client waits for the appends that are still in flight.
            await log.close(timeout=0.1)

    async def _listen(self, gateway: RequestRouter) -> None:
        broker = gateway.broker
        await broker.ready.wait()
        with contextlib.ExitStack() as servers:
            for listener in self._bound:
                servers.callback((await listener.start(gateway)).close)
            self._serving = broker
            gc.freeze()
            self._lines.announce(
                f"ready: gateway {broker.node} of cluster {broker.log.cluster} "
                f"since {self._lines.now()} at {self._address}"
            )
            await self._report_version(broker)
            await asyncio.Future()

    async def _report_version(self, broker: Broker) -> None:
        log = broker.log
        try:
            await retry_until_available(
                log, lambda: report_version(log, broker.label, self._version)
            )
        except CorfuError as error:
            LOG.warning("corfu status cannot show this gateway's version: %s", error)
