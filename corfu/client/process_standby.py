"""`ProcessStandby`: has another process repeat a member's heartbeats, without the fast path."""

from __future__ import annotations

import math
import os
import pickle
import signal
import socket
import sys
import time
from collections.abc import Callable
from contextlib import suppress

from corfu.client.heartbeat_runner import STANDBY_FAILURE_TEXT
from corfu.messages import GroupHeartbeat
from corfu.runtime.loggers import warn_always
from corfu.runtime.threads import unpatched

LENGTH_BYTES = 4
"""Each update to the process begins with its length."""

_PROGRAM = """
import os, sys
if os.fork():
    os._exit(0)
os.closerange(3, max(map(int, os.listdir("/dev/fd"))) + 1)
from corfu.groups.heartbeat_sender import main
main(int(sys.argv[1]))
"""
"""It detaches itself, because a program may wait for all its children. It also closes that
program's inheritable files, such as a listening socket."""

_RESTART_S = 10.0
"""The least time between two starts of the process."""

_SEND_BUFFER_BYTES = 256 << 10
"""An update that does not fit waits for the next one. The default on macOS is only 8 KiB."""

_UNSENT_BYTES_MAX = 16 << 20
"""A process that is this far behind is stopped or hung, and is replaced."""

_BLOCKED = signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2
"""A service manager sends these to all processes, and the program may then continue for long."""


class SenderProcess:
    """The process of `corfu.groups.heartbeat_sender`, which runs until its input is closed.

    One thread at a time may use this object.
    """

    def __init__(self) -> None:
        self._input: int | None = None
        self._unsent = bytearray()
        self._started_at = -math.inf
        self._last_error = ""

    def send(self, update: object) -> None:
        """Send an update without blocking, and start the process if necessary.

        A failure loses the update, but each member sends another with its next heartbeat.
        """
        try:
            if self._input is None and time.monotonic() >= self._started_at + _RESTART_S:
                self._started_at = time.monotonic()
                self._input = _spawn()
            if self._input is not None:
                self._write(self._input, pickle.dumps(update))
        except OSError as error:
            if str(error) != self._last_error:
                self._last_error = str(error)
                warn_always(STANDBY_FAILURE_TEXT, error)
            self._close_input()

    def close(self) -> None:
        """Close the input. A forked child must do so, or the process would outlive the program."""
        self._close_input()
        self._started_at = -math.inf

    def _write(self, input_: int, body: bytes) -> None:
        if _has_ended(input_) or len(self._unsent) > _UNSENT_BYTES_MAX:
            raise OSError("the heartbeat process has ended or is stopped")
        self._unsent += len(body).to_bytes(LENGTH_BYTES) + body
        with suppress(BlockingIOError):
            del self._unsent[: os.write(input_, self._unsent)]

    def _close_input(self) -> None:
        if self._input is not None:
            unpatched(os, "close")(self._input)
        self._input, self._unsent = None, bytearray()


def _has_ended(input_: int) -> bool:
    """A write would find that out too, but with SIGPIPE, which the program may not ignore."""
    try:
        return not os.read(input_, 1)
    except BlockingIOError:
        return False


def _spawn() -> int:
    """Start the process in a group of its own, which Ctrl-Z does not stop. Return its input."""
    python = sys.executable or ""
    if not os.path.basename(python).lower().startswith("python"):
        # A frozen or embedding program would start a copy of itself.
        raise OSError(f"sys.executable is {python!r}, which is not a Python interpreter")
    argv = python, "-P", "-c", _PROGRAM, str(os.getpid())
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(map(str, sys.path))}
    own, other = socket.socketpair()
    actions = (
        (os.POSIX_SPAWN_DUP2, other.fileno(), 0),
        (os.POSIX_SPAWN_OPEN, 1, os.devnull, os.O_WRONLY, 0),
    )
    with own, other:
        own.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SEND_BUFFER_BYTES)
        starter = unpatched(os, "posix_spawn")(
            python, argv, environment, file_actions=actions, setpgroup=0, setsigmask=_BLOCKED
        )
        # The program may have reaped it, or may ignore SIGCHLD.
        with suppress(ChildProcessError):
            unpatched(os, "waitpid")(starter, 0)
        own.setblocking(False)
        return own.detach()


_PROCESS = SenderProcess()
"""All members share it. Only the heartbeat thread uses it."""

os.register_at_fork(after_in_child=_PROCESS.close)


class ProcessStandby:
    """See `HeartbeatStandby`."""

    def __init__(self, route: Callable[[], object]) -> None:
        """`route` returns a `HeartbeatRoute`. Its access key travels only through a socket pair."""
        self._route = route
        self._has_put = False

    def put(self, heartbeat: GroupHeartbeat, delay_s: float, interval_s: float) -> None:
        """See `HeartbeatStandby`."""
        self._has_put = True
        due = time.monotonic() + delay_s
        _PROCESS.send((id(self), (self._route(), heartbeat, due, interval_s)))

    def close(self) -> None:
        """See `HeartbeatStandby`."""
        if self._has_put:
            _PROCESS.send((id(self), None))
