"""HTTP server that runs the console until a signal stops it."""

from __future__ import annotations

import socket
from types import FrameType

import click
import uvicorn

from .actions import ActionRunner
from .app import application
from .monitor import ClusterMonitor

_SHUTDOWN_TIMEOUT_S = 2
"""So long an answer that is under way may take, once the process is to end."""


class _Server(uvicorn.Server):
    """Tells open pages of the end, else it would wait for them, and closes what was opened."""

    def __init__(
        self, config: uvicorn.Config, monitor: ClusterMonitor, actions: ActionRunner | None
    ) -> None:
        super().__init__(config)
        self._monitor = monitor
        self._actions = actions

    def handle_exit(self, sig: int, frame: FrameType | None) -> None:
        """Take a signal."""
        self._monitor.closing.set()
        super().handle_exit(sig, frame)

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        """End all, before the signal is raised once more: that cancels whatever still runs."""
        await super().shutdown(sockets)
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
) -> None:
    """Serve what there is to know of a cluster at a socket that listens."""
    monitor = ClusterMonitor(cluster, dictionaries)
    actions = (
        ActionRunner(monitor, lambda line: click.echo(line, err=True)) if allow_admin else None
    )
    config = uvicorn.Config(
        application(monitor, token, actions),
        log_level="warning",
        access_log=False,
        lifespan="off",
        timeout_graceful_shutdown=_SHUTDOWN_TIMEOUT_S,
    )
    await _Server(config, monitor, actions).serve(sockets=[listening])
