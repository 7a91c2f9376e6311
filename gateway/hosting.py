"""What the processes of all gateways share: start, stop, clock and listening sockets."""

from __future__ import annotations

import asyncio
import gc
import logging
import resource
import signal
import socket
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager
from dataclasses import dataclass

import corfu
from corfu.client.log_client import LogClient
from corfu.cluster.addresses import parse_addresses
from corfu.cluster.exposure import ListenAddress
from corfu.config import LinkSettings
from corfu.errors import CorfuError
from corfu.gateway.core.tasks import LOG, run_until_first
from corfu.gateway.tls import TlsContext
from corfu.keys import AccessKey
from corfu.messages import REPORT_INTERVAL_S, ReportCertificate
from corfu.runtime.fast_path_notice import warn_if_fast_path_is_missing
from corfu.runtime.listen_check import listening
from corfu.runtime.portability import enable_keepalive, raise_open_files_limit
from corfu.runtime.server_log import LogHandler, ServerLog
from corfu.runtime.serving import new_server_loop
from corfu.types import Address
from corfu.version import installed_version

BACKLOG = 1024
STOP_S_MAX = 5.0
"""The longest wait for a graceful stop. By then the other gateways take over anyway."""


_KEEPALIVE_S = 300
_HANDSHAKE_S = 30.0
_ACCEPT_TASK = "accept connections"
_SPARE_FILES = 4
"""A gateway with fewer free descriptors is at its limit, although a connection has just ended."""


class ListenError(CorfuError):
    """The gateway cannot listen at an address, or its HTTP server has failed."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterOptions:
    """The options with which every gateway connects to its cluster.

    Attributes:
        key: The gateway's access key.
        endpoints: All addresses at which it listens.
    """

    cluster: str
    timeout_s: float
    dictionaries: tuple[bytes, ...]
    key: AccessKey | None
    endpoints: tuple[ListenAddress, ...]

    @asynccontextmanager
    async def connect(self, *, link: LinkSettings | None = None) -> AsyncIterator[LogClient]:
        """Provide the gateway's client, if it may listen. See `corfu.connect` and `listening`."""
        replicas = parse_addresses(self.cluster)
        async with listening(self.endpoints, replicas, self.key, LOG.warning, self.timeout_s):
            log = await corfu.connect(
                self.cluster,
                timeout=self.timeout_s,
                dictionary=self.dictionaries or None,
                link=link,
            )
            assert isinstance(log, LogClient)
            try:
                yield log
            finally:
                # No client waits for the appends that are still in flight.
                await log.close(timeout=0.1)


class GatewayProcess:
    """A gateway's process: its event loop, its log on stderr, and its signals.

    Until `announce_ready`, and on a second signal, SIGINT and SIGTERM end it immediately.

    Attributes:
        version: The package's version when the process started.
    """

    def __init__(self, tls: Sequence[TlsContext] = ()) -> None:
        """The contexts in `tls` are reloaded when their files change, and on SIGHUP."""
        self.version = installed_version()
        self._tls = tls
        self._lines = ServerLog()
        self._graceful_stop: tuple[Callable[[], None], float] | None = None

    def run(self, main: Callable[[], Coroutine[object, object, None]]) -> None:
        """Run `main` on a new event loop, until it ends or a signal has stopped it."""
        # Each connection is an open file, and the usual soft limit is 1024.
        raise_open_files_limit()
        with self._lines, asyncio.Runner(loop_factory=new_server_loop) as runner:
            handler = LogHandler(self._lines)
            handler.setLevel(logging.INFO)
            LOG.setLevel(logging.INFO)
            logging.basicConfig(handlers=[handler], format="%(message)s")
            warn_if_fast_path_is_missing(self._lines.write_line)
            runner.run(self._run_with_signals(main()))

    def announce_ready(
        self,
        name: str,
        log: LogClient,
        address: object,
        stop: Callable[[], None],
        stop_s_max: float = STOP_S_MAX,
    ) -> None:
        """Print the ready line. A signal now calls `stop`, and cancels `main` after a time."""
        self._graceful_stop = stop, stop_s_max
        gc.freeze()
        since = self._lines.now()
        self._lines.announce(f"ready: {name} of cluster {log.cluster} since {since} at {address}")

    async def _run_with_signals(self, work: Coroutine[object, object, None]) -> None:
        loop = asyncio.get_running_loop()
        task = asyncio.create_task(run_until_first(work, *(each.watch() for each in self._tls)))
        for number in (signal.SIGINT, signal.SIGTERM):
            loop.add_signal_handler(number, self._stop, task)
        if self._tls:
            loop.add_signal_handler(signal.SIGHUP, self._reload_tls)
        await asyncio.wait([task])
        if not task.cancelled():
            task.result()

    def _stop(self, task: asyncio.Task[None]) -> None:
        if self._graceful_stop is None:
            task.cancel()
        else:
            (stop, stop_s_max), self._graceful_stop = self._graceful_stop, None
            stop()
            task.get_loop().call_later(stop_s_max, task.cancel)

    def _reload_tls(self) -> None:
        for context in self._tls:
            context.reload()


async def monitor_listeners(
    log: LogClient, listeners: Mapping[str, TlsContext | None], connections_max: int
) -> None:
    """Report the certificates' expiry, and a lack of room for connections, until cancelled."""
    endpoint, cluster = log.endpoint, log.internals.backend.cluster
    while True:
        if (obstacle := accept_obstacle(connections_max)) is None:
            log.tasks.succeeded(_ACCEPT_TASK)
        elif log.tasks.failed(_ACCEPT_TASK, obstacle) == 1:
            LOG.warning("cannot %s: %s", _ACCEPT_TASK, obstacle)
        for name, tls in listeners.items():
            if tls is not None and tls.expires_s is not None and cluster.leader is not None:
                report = ReportCertificate(endpoint.new_request(), name, tls.expires_s)
                endpoint.send(cluster.leader, report)
        await endpoint.sleep(REPORT_INTERVAL_S)


def accept_obstacle(connections_max: int) -> str | None:
    """Return why this process has no room for new connections, or None.

    Neither uvloop nor Granian reports a failed `accept`, or the number of its connections. A new
    file gets the lowest free descriptor, so all lower ones are in use.
    """
    with ExitStack() as files:
        try:
            spare = [files.enter_context(socket.socket()) for _ in range(_SPARE_FILES)]
        except OSError as error:
            limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
            return (
                f"{error.strerror} (the limit is {limit:,}): raise it, or find the clients that "
                "keep connections open"
            )
        if spare[-1].fileno() < connections_max:
            return None
    return f"it has about {connections_max:,}, which is the limit: add a gateway, or close some"


def wall_ms() -> int:
    """Return this machine's Unix time in milliseconds, by which logins expire."""
    return time.time_ns() // 1_000_000


def bind(address: Address) -> socket.socket:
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


async def listen(
    bound: socket.socket, connect: Callable[[], asyncio.BaseProtocol], tls: TlsContext | None
) -> asyncio.Server:
    """Accept connections on a socket from `bind`. Raises ListenError if its port is in use."""
    address = Address(*bound.getsockname()[:2])
    try:
        return await asyncio.get_running_loop().create_server(
            connect,
            sock=bound,
            backlog=BACKLOG,
            ssl=None if tls is None else tls.context,
            ssl_handshake_timeout=None if tls is None else _HANDSHAKE_S,
        )
    except OSError as error:
        raise ListenError(f"cannot listen at {address}: {error.strerror}") from error
