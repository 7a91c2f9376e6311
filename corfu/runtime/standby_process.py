"""`StandbyProcess`: starts `corfu.runtime.standby_watcher`, and keeps its requests current."""

from __future__ import annotations

import marshal
import math
import os
import signal
import sys
import time
from contextlib import ExitStack, suppress
from typing import NamedTuple

from corfu.runtime import standby_watcher
from corfu.runtime.loggers import warn_always
from corfu.runtime.standby_watcher import Update, framed
from corfu.runtime.threads import unpatched

_RESTART_S = 10.0
"""The least time between two starts of the process."""

_UNSENT_BYTES_MAX = 16 << 20
"""A process that is this far behind is stopped or hung, and is replaced."""

_OUTPUT_BYTES_MAX = 100

_BLOCKED = signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2
"""A service manager sends these to all processes, and the parent may then continue for long."""


class _Child(NamedTuple):
    """The process and its pipes.

    Attributes:
        reading: The reading end of its input. Holding this too means that no write raises SIGPIPE.
        writing: The writing end of its input.
        output: The reading end of its output, which reaches its end when the process does.
    """

    pid: int
    reading: int
    writing: int
    output: int


class StandbyProcess:
    """A detached process that runs while there are requests. One thread at a time may use it."""

    def __init__(self, sender_module: str) -> None:
        self._sender_module = sender_module
        self._child: _Child | None = None
        self._has_warned = False
        self._reset()
        os.register_at_fork(after_in_child=self._reset)

    def put(self, id_: int, body: bytes, delay_s: float, interval_s: float) -> None:
        """Have a request sent every `interval_s`, unless it is replaced within `delay_s`."""
        assert body
        update = self._updates[id_] = id_, delay_s, interval_s, body
        if self._child is not None and (
            _has_ended(self._child) or len(self._unsent) > _UNSENT_BYTES_MAX
        ):
            self._stop()
        if self._child is not None:
            self._write(update)
        elif time.monotonic() >= self._started_at + _RESTART_S:
            self._start()

    def remove(self, id_: int) -> None:
        """Withdraw a request, if it exists."""
        self._updates.pop(id_, None)
        if not self._updates:
            self._stop()
            self._reset()
        elif self._child is not None:
            self._write((id_, 0.0, 0.0, b""))

    def _reset(self) -> None:
        self._close_pipes()
        self._updates: dict[int, Update] = {}
        self._started_at = -math.inf

    def _start(self) -> None:
        self._started_at = time.monotonic()
        try:
            self._child = _spawn(self._sender_module)
        except OSError as error:
            if not self._has_warned:
                self._has_warned = True
                effect = "a handler that holds the GIL for long will lose its jobs or slots"
                warn_always("cannot start the heartbeat process: %s; %s", error, effect)
        else:
            self._write(*self._updates.values())

    def _write(self, *updates: Update) -> None:
        assert self._child is not None
        for update in updates:
            self._unsent += framed(marshal.dumps(update))
        with suppress(BlockingIOError):
            del self._unsent[: os.write(self._child.writing, self._unsent)]

    def _stop(self) -> None:
        if (child := self._child) is not None:
            has_ended = _has_ended(child)
            if not has_ended:
                with suppress(ProcessLookupError):
                    os.kill(child.pid, signal.SIGKILL)
            # The first process of a container becomes the parent of detached ones.
            _reap(child.pid, os.WNOHANG if has_ended else 0)
        self._close_pipes()

    def _close_pipes(self) -> None:
        child, self._child, self._unsent = self._child, None, bytearray()
        if child is not None:
            _close(child.reading, child.writing, child.output)


def _has_ended(child: _Child) -> bool:
    try:
        return not os.read(child.output, 1)
    except BlockingIOError:
        return False


def _reap(pid: int, options: int) -> None:
    # It may not be a child. The program may also have reaped it, or may ignore SIGCHLD.
    with suppress(ChildProcessError):
        unpatched(os, "waitpid")(pid, options)


def _close(*files: int) -> None:
    for file in files:
        unpatched(os, "close")(file)


def _spawn(sender_module: str) -> _Child:
    """Start the process in a group of its own, so that Ctrl-C and Ctrl-Z do not reach it.

    It is the child of a process that exits at once, so a program that waits for all its children
    does not wait for it.
    """
    python = sys.executable or ""
    if not os.path.basename(python).lower().startswith("python"):
        # A frozen or embedding program would start a copy of itself.
        raise OSError(f"sys.executable is {python!r}, which is not a Python interpreter")
    argv = python, "-S", "-P", standby_watcher.__file__, str(os.getpid()), sender_module
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(map(str, sys.path))}
    with ExitStack() as on_failure:
        reading, writing = os.pipe()
        on_failure.callback(_close, reading, writing)
        output, output_end = os.pipe()
        on_failure.callback(_close, output)
        actions = (os.POSIX_SPAWN_DUP2, reading, 0), (os.POSIX_SPAWN_DUP2, output_end, 1)
        try:
            starter = unpatched(os, "posix_spawn")(
                python, argv, environment, file_actions=actions, setpgroup=0, setsigmask=_BLOCKED
            )
        finally:
            _close(output_end)
        _reap(starter, 0)
        os.set_blocking(output, False)
        os.set_blocking(writing, False)
        if not (pid := os.read(output, _OUTPUT_BYTES_MAX)).isdigit():
            raise OSError(f"it printed {pid!r} instead of its process id")
        on_failure.pop_all()
    return _Child(int(pid), reading, writing, output)
