"""A child process that runs the calls of one function, and can be stopped at any time."""

from __future__ import annotations

import fcntl
import math
import multiprocessing
import os
import pickle
import select
import signal
import time
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Generic, TypeVar

from corfu.errors import UsageError
from corfu.runtime.threads import BackgroundThread, unpatched

if TYPE_CHECKING:
    from multiprocessing.connection import Connection

A = TypeVar("A")
R = TypeVar("R")

CLEANUP_S = 1.0
"""The time that a process gets for its `finally` blocks or its exit, before it is killed."""

_POLL_S = 0.05
_DEADLINE_CHECK_MS = 1000

_REMEDY = (
    "define the handler at the top level of a file, and start the worker under "
    '`if __name__ == "__main__":`'
)


class ProcessDiedError(Exception):
    """A handler's process has ended before its call returned."""


def pickled_function(function: object) -> bytes:
    """Return a function in the form that `CallProcess.load` takes. Raises UsageError."""
    try:
        return pickle.dumps(function)
    except Exception as error:
        raise UsageError(
            f"processes=True needs a handler that can be pickled ({error}): {_REMEDY}"
        ) from error


class CallProcess(Generic[A, R]):
    """A new interpreter in its own process group, which includes the programs that it starts.

    One thread at a time may call the methods. Any thread may set the attributes.

    Attributes:
        must_interrupt: Set this to send SIGINT to the call in progress.
        must_kill: Set this to kill the call in progress.
    """

    def __init__(self) -> None:
        """Start the process. It is not forked, since other threads may hold locks."""
        self.must_interrupt = self.must_kill = False
        spawn = multiprocessing.get_context("spawn")
        requests, self._requests = spawn.Pipe(duplex=False)
        self._replies, replies = spawn.Pipe(duplex=False)
        self._process = spawn.Process(target=_serve, args=(requests, replies))
        with requests, replies:
            self._process.start()
        # Otherwise the program's exit would wait for the process, and other threads could reap it
        # long before `close` signals its id.
        vars(multiprocessing.process)["_children"].discard(self._process)

    @property
    def is_usable(self) -> bool:
        """Whether the process can take a call."""
        return not self._requests.closed and self._process.is_alive()

    def load(self, function: bytes) -> None:
        """Have the process load a `pickled_function`. Raises UsageError if it cannot."""
        # `_receive` reports why the pipe is broken.
        with suppress(BrokenPipeError):
            self._requests.send_bytes(function)
        try:
            self._receive(math.inf)
        except ProcessDiedError as error:
            raise UsageError(f"{error} while it was starting: {_REMEDY}") from None

    def call(self, argument: A, timeout_s: float) -> R:
        """Return the function's result. Raises ProcessDiedError once the process has ended.

        After `timeout_s`, the process group gets SIGINT, and `CLEANUP_S` later SIGKILL.
        """
        with suppress(BrokenPipeError):
            self._requests.send((argument, timeout_s))
        result: R = pickle.loads(self._receive(time.monotonic() + timeout_s))  # noqa: S301
        return result

    def close(self, wait_s: float = CLEANUP_S) -> None:
        """Let the process exit within `wait_s`, and then kill what remains of its group."""
        if not self._requests.closed:
            self._requests.close()
            self._process.join(wait_s)
            self._signal_group(signal.SIGKILL)
            # A process that is still starting has no group yet.
            self._process.kill()
            self._process.join()
            self._replies.close()

    def _receive(self, deadline: float) -> bytes:
        is_interrupted, reply = False, None
        while not self.must_kill and (now := time.monotonic()) < deadline + CLEANUP_S:
            if not is_interrupted and (self.must_interrupt or now >= deadline):
                is_interrupted = self._signal_group(signal.SIGINT)
            # Its own children may keep the pipe open after its death.
            was_alive = self._process.is_alive()
            if self._replies.poll(_POLL_S):
                with suppress(EOFError, OSError):
                    reply = self._replies.recv_bytes()
                if reply is None or is_interrupted:
                    self.close()
                break
            if not was_alive:
                break
        if reply is not None:
            return reply
        self.close(0)
        code = self._process.exitcode or 0
        how = f"was killed by signal {-code}" if code < 0 else f"exited with status {code}"
        raise ProcessDiedError(f"the handler's process {how}")

    def _signal_group(self, number: int) -> bool:
        """Return False if the process group does not exist, or has only zombies on macOS."""
        assert self._process.pid is not None
        try:
            os.killpg(self._process.pid, number)
        except (ProcessLookupError, PermissionError):
            return False
        return True


def _serve(requests: Connection, replies: Connection) -> None:
    """The main function of the child process."""
    kill_at = math.inf
    with suppress(KeyboardInterrupt, BrokenPipeError):
        signal.signal(signal.SIGINT, signal.default_int_handler)
        os.setsid()
        _end_with_parent(lambda: time.monotonic() >= kill_at)
        # systemd sends SIGTERM to all processes of a service. The parent decides what it means.
        signal.signal(signal.SIGTERM, lambda *_: None)
        os.register_at_fork(after_in_child=lambda: signal.signal(signal.SIGTERM, signal.SIG_DFL))
        function = requests.recv()
        replies.send_bytes(b"")
        with suppress(EOFError):
            while True:
                argument, timeout_s = requests.recv()
                kill_at = time.monotonic() + timeout_s + 2 * CLEANUP_S
                result, kill_at = function(argument), math.inf
                replies.send(result)


def _end_with_parent(is_overdue: Callable[[], bool]) -> None:
    """End this process group when the parent dies, or is frozen and leaves a call overdue.

    In both cases, its jobs go to other workers.
    """
    parent = multiprocessing.parent_process()
    assert parent is not None
    # Linux sends a fatal SIGIO when the pipe closes, even while a call holds the GIL.
    with suppress(OSError):
        fcntl.fcntl(parent.sentinel, fcntl.F_SETOWN, -os.getpid())
        fcntl.fcntl(parent.sentinel, fcntl.F_SETFL, os.O_ASYNC)

    def wait_and_kill() -> None:
        sentinel = unpatched(select, "poll")()
        sentinel.register(parent.sentinel, select.POLLIN)
        while not (sentinel.poll(_DEADLINE_CHECK_MS) or is_overdue()):
            pass
        os.killpg(os.getpid(), signal.SIGKILL)

    BackgroundThread("corfu-parent", wait_and_kill)
