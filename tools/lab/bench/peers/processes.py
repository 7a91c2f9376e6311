"""Starts, monitors and stops the server processes of peers."""

from __future__ import annotations

import asyncio
import importlib.util
import re
import shutil
import socket
import subprocess
import sys
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, ExitStack
from pathlib import Path

from corfu.tools.cli.local.processes import exit_text, last_line, terminate_with_parent

from .base import INSTALL_HINT, TIMEOUT_S, PeerError

HOST = "127.0.0.1"
START_S_MAX = 120.0
POLL_S = 0.02


class PeerProcess:
    """One server process of a peer. It logs to a file in `folder`, and `stack` kills it."""

    def __init__(self, name: str, argv: Sequence[str], folder: Path, stack: AsyncExitStack) -> None:
        self.name = name
        self.log = log = folder / f"{name}.log"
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
        stack.callback(self.kill)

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

    def has_exited(self) -> bool:
        """Return True if the process has exited."""
        return self._popen.poll() is not None

    def kill(self) -> None:
        """Kill the process and wait for it. Its data is not needed, so it need not shut down."""
        self._popen.kill()
        self._popen.wait()

    async def require_success(self) -> None:
        """Wait for a one-off command to exit, and raise PeerError if it failed."""
        while not self.has_exited():  # noqa: ASYNC110 - Popen has no awaitable exit
            await asyncio.sleep(POLL_S)
        if self._popen.returncode:
            self.require_running()


async def wait_until(
    ready: Callable[[], Awaitable[bool]], processes: Sequence[PeerProcess], what: str
) -> None:
    """Poll until `ready` returns True.

    Raises:
        PeerError: One of `processes` exited, or `START_S_MAX` elapsed. The timeout's message
            starts with `what`.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + START_S_MAX
    while not await ready():
        for process in processes:
            process.require_running()
        if loop.time() > deadline:
            raise PeerError(f"{what} after {START_S_MAX:.0f} s")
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
    """Return a program's path, searching PATH and then next to this Python interpreter."""
    beside = Path(sys.executable).parent
    return shutil.which(name) or shutil.which(name, path=beside)


def server_version(binary: str) -> tuple[int, ...]:
    """Return the version of a server program, such as `(2, 10, 4)`.

    Raises:
        PeerError: The program does not run, or prints no version.
    """
    try:
        output = subprocess.check_output([binary, "--version"], text=True, timeout=TIMEOUT_S)  # noqa: S603
    except (OSError, subprocess.SubprocessError) as error:
        raise PeerError(f"cannot run {binary}: {error}") from error
    if (found := re.search(r"(\d+)\.(\d+)\.(\d+)", output)) is None:
        raise PeerError(f"{binary} --version printed {output.strip()!r}: expected a version")
    return tuple(map(int, found.groups()))


def missing_package(module: str, package: str) -> str | None:
    """Return an error message if a Python package is not installed, or else None."""
    found = importlib.util.find_spec(module)
    return None if found else f"the package {package} is missing: {INSTALL_HINT}"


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
