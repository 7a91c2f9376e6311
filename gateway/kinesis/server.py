"""The Kinesis gateway's process: its HTTP server, TLS, clock, signals and logging."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import logging
import signal
import socket
import ssl
import time
from dataclasses import dataclass
from pathlib import Path

from granian.constants import Interfaces, SSLProtocols
from granian.http import HTTP1Settings, HTTP2Settings
from granian.log import LogLevels
from granian.net import SocketSpec  # type: ignore[attr-defined]
from granian.server.embed import Server

import corfu
from corfu.client.log_client import LogClient
from corfu.errors import CorfuError, LostError, TrimmedError, UnavailableError, UsageError
from corfu.gateway.core.tasks import LOG, retry_until_available, run_until_first
from corfu.keys import Role
from corfu.places import OnLost
from corfu.runtime.fast_path_notice import warn_if_fast_path_is_missing
from corfu.runtime.portability import raise_open_files_limit
from corfu.runtime.server_log import LogHandler, ServerLog
from corfu.runtime.serving import new_loop
from corfu.types import Address
from corfu.version import installed_version

from .app import KinesisApp
from .authentication import Authenticator
from .background import report_status, run_heartbeats, run_maintenance
from .rows import TABLE
from .service import KinesisService

_STOP_S = 5.0
"""The longest wait for the requests in progress when the gateway stops."""

_BACKLOG = 1024
_CONNECTIONS_MAX = 8192
_HEAD_BYTES_MAX = 64 << 10
_IDLE_MS = 75_000
"""Longer than SDKs keep an idle connection, so that they do not send on one that is closing."""
_PING_MS = 60_000


class HttpServerError(CorfuError):
    """The gateway cannot listen at its address, or its HTTP server has failed."""


@dataclass(frozen=True, slots=True, kw_only=True)
class KinesisOptions:
    """The options of `corfu gateway kinesis`. `role` is that of its key; None without a key."""

    cluster: str
    timeout_s: float
    role: Role | None
    listen: Address
    advertise: Address | None
    tls_cert: Path | None
    tls_key: Path | None
    on_lost: OnLost
    dictionaries: tuple[bytes, ...]


class _HttpServer(Server):
    """Granian on this process's event loop. It has HTTP/1.1 and HTTP/2 on one port."""

    def __init__(self, options: KinesisOptions, address: Address) -> None:
        self.listening = asyncio.Event()
        try:
            if options.tls_cert is not None:
                # In Granian's own check, OpenSSL would prompt for the password of an encrypted key.
                context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
                context.load_cert_chain(options.tls_cert, options.tls_key, password="")
            super().__init__(
                None,
                *address,
                interface=Interfaces.ASGINL,
                websockets=False,
                backlog=_BACKLOG,
                backpressure=_CONNECTIONS_MAX,
                http1_settings=HTTP1Settings(header_read_timeout=_IDLE_MS),
                http2_settings=HTTP2Settings(
                    keep_alive_interval=_PING_MS, max_headers_size=_HEAD_BYTES_MAX
                ),
                log_level=LogLevels.error,
                log_dictconfig={"loggers": {"_granian": {"propagate": True}}},
                ssl_cert=options.tls_cert,
                ssl_key=options.tls_key or options.tls_cert,
                ssl_protocol_min=SSLProtocols.tls12,
            )
        except OSError as error:
            raise UsageError(
                f"TLS needs a PEM certificate in {options.tls_cert} and its key, unencrypted, in "
                f"{options.tls_key or options.tls_cert}: {error.strerror}"
            ) from error

    def _init_shared_socket(self) -> None:
        # On Linux, Granian would bind later in another thread, and nobody would learn when.
        try:
            bound = SocketSpec(self.bind_addr, self.bind_port, self.backlog).build()
        except RuntimeError as error:
            raise HttpServerError(f"cannot listen at port {self.bind_port}: {error}") from error
        self._shd, self._ssp = bound, None  # type: ignore[assignment]
        self.listening.set()


def serve(options: KinesisOptions) -> None:
    """Run a gateway until SIGINT or SIGTERM.

    Raises:
        HttpServerError: The port cannot be used.
        CorfuError: The cluster does not answer at the start, or refuses the gateway.
    """
    raise_open_files_limit()
    address = _free_address(options.listen)
    http = _HttpServer(options, address)
    with ServerLog() as lines, asyncio.Runner(loop_factory=new_loop) as runner:
        handler = LogHandler(lines)
        handler.setLevel(logging.INFO)
        LOG.setLevel(logging.INFO)
        logging.basicConfig(handlers=[handler], format="%(message)s")
        warn_if_fast_path_is_missing(lines.write_line)
        runner.run(_Process(options, http, lines).run())


def _free_address(address: Address) -> Address:
    """Resolve the host and port 0. Granian sets SO_REUSEPORT, and would share a port in use."""
    family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
    with socket.socket(family) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(address)
        except OSError as error:
            raise HttpServerError(f"cannot listen at {address}: {error.strerror}") from error
        return Address(*probe.getsockname()[:2])


class _Process:
    def __init__(self, options: KinesisOptions, http: _HttpServer, lines: ServerLog) -> None:
        self._options = options
        self._http = http
        self._lines = lines
        self._version = installed_version()
        self._stopping = asyncio.Event()
        address = options.advertise or Address(options.listen.host, http.bind_port)
        self._url = f"{'https' if options.tls_cert else 'http'}://{address}"

    async def run(self) -> None:
        work = asyncio.create_task(self._work())
        for number in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(number, self._stop, work)
        await asyncio.wait([work])
        if not work.cancelled():
            work.result()

    def _stop(self, work: asyncio.Task[None]) -> None:
        """Finish the requests in progress. Exit at once on a second signal, or if not serving."""
        if self._stopping.is_set() or not self._http.listening.is_set():
            work.cancel()
        self._stopping.set()

    async def _work(self) -> None:
        options = self._options
        dictionaries = options.dictionaries or None
        log = await corfu.connect(
            options.cluster, timeout=options.timeout_s, large=True, dictionary=dictionaries
        )
        assert isinstance(log, LogClient)
        try:
            await log.tenants.require_support()
            authenticator = None if options.role is None else Authenticator(log)
            if authenticator is not None:
                await authenticator.check_mark()
            app = KinesisApp(await self._load(log), authenticator)
            polls = () if authenticator is None else (authenticator.access.run(),)
            await run_until_first(self._serve(app), run_maintenance(app), *polls)
        finally:
            await log.close(timeout=0.1)

    async def _load(self, log: LogClient) -> KinesisService:
        service = await KinesisService.open(
            log,
            lambda: time.time_ns() // 1_000_000,
            sets_policies=self._options.role in (None, Role.ADMIN),
            on_lost=self._options.on_lost,
        )
        try:
            await retry_until_available(log, lambda: service.catalog.catch_up(log._deadline(None)))
        except (TrimmedError, LostError) as error:
            error.args = (
                f"{error}. The table {TABLE} may have had rows there: restore a backup, or accept "
                "with --on-lost skip that streams may lose their shards, tags and consumers",
            )
            raise
        return service

    async def _serve(self, app: KinesisApp) -> None:
        http = self._http
        http.target = app  # type: ignore[assignment]
        serving = asyncio.create_task(http.serve())
        try:
            await run_until_first(
                self._announce(app), self._stopping.wait(), asyncio.wait([serving])
            )
            if serving.done():
                serving.result()
                raise HttpServerError("the HTTP server has stopped: see the lines above")
        finally:
            app.end_subscriptions()
            http.stop()  # type: ignore[no-untyped-call]
            await asyncio.wait([serving], timeout=_STOP_S)
        # Without this report, the leader forgets the gateway a few seconds later.
        with contextlib.suppress(UnavailableError):
            await report_status(app, self._url, self._version, is_stopping=True)

    async def _announce(self, app: KinesisApp) -> None:
        await self._http.listening.wait()
        gc.freeze()
        if self._options.role is None:
            LOG.info("the gateway has no key, so it accepts any credentials")
        else:
            LOG.info("clients sign with a key's name as access key id, and its text as the secret")
        self._lines.announce(
            f"ready: Kinesis gateway of cluster {app.service.log.cluster} "
            f"since {self._lines.now()} at {self._url}"
        )
        await run_heartbeats(app, self._url, self._version)
