"""Starts, monitors and stops the server processes of peers."""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Awaitable, Callable, Sequence
from contextlib import ExitStack
from pathlib import Path

from corfu.tools.cli.processes import exit_text, last_line, terminate_with_parent

from .base import (
    PeerError,
)

HOST = "127.0.0.1"
START_S_MAX = 30.0
STOP_S_MAX = 10.0
POLL_S = 0.02


class PeerProcess:
    """One server process of a peer. Its output goes to a log file next to its data."""

    def __init__(self, name: str, argv: Sequence[str], log: Path) -> None:
        self.name = name
        self.log = log
        with log.open("wb") as output:
            self._popen = subprocess.Popen(  # noqa: S603 - our own command line
                argv,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                cwd=log.parent,
                # Use a new session, so that Ctrl-C reaches only the parent, which stops it.
                start_new_session=True,
                preexec_fn=terminate_with_parent(),
            )

    @property
    def pid(self) -> int:
        """The process id."""
        return self._popen.pid

    def require_running(self) -> None:
        """Raise PeerError if the process has exited."""
        status = self._popen.poll()
        if status is not None:
            message = last_line(self.log.read_text(errors="replace"))
            raise PeerError(f"{self.name} {exit_text(status)}: {message}")

    def terminate(self) -> None:
        """Send SIGTERM if the process is still running."""
        if self._popen.poll() is None:
            self._popen.terminate()

    def kill(self) -> None:
        """Send SIGKILL."""
        self._popen.kill()

    async def require_success(self) -> None:
        """Wait for a one-off command to exit, and raise PeerError if it failed."""
        await self.wait_for_exit(START_S_MAX)
        if self._popen.returncode:
            self.require_running()

    async def wait_for_exit(self, budget_s: float) -> None:
        """Wait for the process to exit, and kill it if it still runs after `budget_s`."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + budget_s
        while self._popen.poll() is None:
            if loop.time() > deadline:
                self._popen.send_signal(signal.SIGKILL)
            await asyncio.sleep(POLL_S)


async def stop(processes: Sequence[PeerProcess]) -> None:
    """Stop all processes. If this call is cancelled while waiting, it kills them."""
    for process in processes:
        process.terminate()
    try:
        for process in processes:
            await process.wait_for_exit(STOP_S_MAX)
    except asyncio.CancelledError:
        for process in processes:
            await process.wait_for_exit(0)
        raise


async def wait_until(
    ready: Callable[[], Awaitable[bool]],
    processes: Sequence[PeerProcess],
    what: str,
    budget_s: float = START_S_MAX,
) -> None:
    """Poll until `ready` returns True.

    Raises:
        PeerError: One of `processes` exited, or `budget_s` elapsed. The timeout's message starts
            with `what`.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + budget_s
    while not await ready():
        for process in processes:
            process.require_running()
        if loop.time() > deadline:
            raise PeerError(f"{what} after {budget_s:.0f} s")
        await asyncio.sleep(POLL_S)


def free_ports(count: int) -> list[int]:
    """Return TCP ports that are currently free on the loopback interface."""
    with ExitStack() as stack:
        ports = []
        for _ in range(count):
            probe = stack.enter_context(socket.socket(socket.AF_INET, socket.SOCK_STREAM))
            probe.bind((HOST, 0))
            ports.append(int(probe.getsockname()[1]))
        return ports


def find_program(name: str) -> str | None:
    """Return a program's path, searching next to this Python interpreter and then PATH."""
    beside = Path(sys.executable).parent
    return shutil.which(name, path=os.pathsep.join([str(beside), os.environ.get("PATH", "")]))


def keep_logs(folder: Path) -> bool:
    """Delete everything in a peer's folder except log files. Return True if any remain.

    If there are no log files, the folder itself is deleted.
    """
    logs = set(folder.glob("*.log"))
    if not logs:
        shutil.rmtree(folder)
        return False
    for path in set(folder.iterdir()) - logs:
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink()
    return True
