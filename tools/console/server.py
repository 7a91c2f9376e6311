"""HTTP server that runs the console until a signal stops it."""

from __future__ import annotations

import asyncio
import logging
import signal
import socket
from types import FrameType

import click
import uvicorn

from corfu.gateway.core.tasks import LOG, run_until_first
from corfu.gateway.tls import TlsContext

from .actions import ActionRunner
from .app import application
from .monitor import ClusterMonitor

_SHUTDOWN_TIMEOUT_S = 2
"""Time that responses in progress get to finish at shutdown."""


class _Server(uvicorn.Server):
    """Uvicorn server that ends the event streams at shutdown and closes the cluster clients.

    Without that, it would wait for open pages to disconnect.
    """

    def __init__(
        self, config: uvicorn.Config, monitor: ClusterMonitor, actions: ActionRunner | None
    ) -> None:
        super().__init__(config)
        self._monitor = monitor
        self._actions = actions

    def handle_exit(self, sig: int, frame: FrameType | None) -> None:
        """Handle a termination signal."""
        self._monitor.closing.set()
        super().handle_exit(sig, frame)

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        """Close everything before the signal is raised again, which cancels remaining tasks."""
        await super().shutdown(sockets)
        await self._close_clients()

    async def serve(self, sockets: list[socket.socket] | None = None) -> None:
        """Serve until a signal. SIGTERM also cancels this task, which may skip `shutdown`."""
        try:
            await super().serve(sockets)
        finally:
            await self._close_clients()

    async def _close_clients(self) -> None:
        if self._actions is not None:
            await self._actions.close()
        await self._monitor.close()


async def serve(
    cluster: str,
    listening: socket.socket,
    token: str | None,
    *,
    allow_admin: bool,
    dictionaries: tuple[bytes, ...] = (),
    tls: TlsContext | None = None,
) -> None:
    """Serve the console of `cluster` on a listening socket."""
    monitor = ClusterMonitor(cluster, dictionaries)
    actions = (
        ActionRunner(monitor, lambda line: click.echo(line, err=True)) if allow_admin else None
    )
    config = uvicorn.Config(
        application(monitor, token, actions, tls),
        log_level="warning",
        access_log=False,
        lifespan="off",
        timeout_graceful_shutdown=_SHUTDOWN_TIMEOUT_S,
    )
    server = _Server(config, monitor, actions)
    if tls is None:
        await server.serve(sockets=[listening])
        return
    config.load()
    config.ssl = tls.context
    LOG.addHandler(logging.StreamHandler())
    LOG.setLevel(logging.INFO)
    asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, tls.reload)
    await run_until_first(server.serve(sockets=[listening]), tls.watch())
