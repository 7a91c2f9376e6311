"""Starting, monitoring and stopping the server processes of a local cluster.

This module knows nothing about the servers. A process is a command line that prints a line starting
with "ready" once it serves.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import functools
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from corfu.runtime.key_files import KEY_VARIABLE
from corfu.runtime.private_files import open_private
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.types import Address

Role = Literal["sequencer", "storage", "gateway", "kinesis", "pulsar", "archiver"]
GATEWAY_ROLES: tuple[Role, ...] = ("gateway", "kinesis", "pulsar")

READY_S_MAX = 30.0
"""Longest wait for a process to become ready. A storage unit reads its journal first."""

STOP_S_MAX = 10.0
"""Time after SIGTERM for a process to commit pending writes before it is killed."""

PAUSE_S_MAX = 30.0
"""Longest wait for a process to stop after SIGSTOP. A thread finishes its fsync first."""

POLL_S = 0.02

_PR_SET_PDEATHSIG = 1


@dataclass(frozen=True, slots=True)
class Program:
    """Description of a server process. `argv` is sufficient to start it at any time."""

    role: Role
    id: int
    address: Address
    data: Path
    argv: tuple[str, ...]

    @property
    def name(self) -> str:
        """The display name, which is also the name of the log file."""
        return f"{self.role}-{self.id}"


class Process:
    """A started `Program`. Its output is appended to `log_path`."""

    def __init__(self, program: Program, log_path: Path) -> None:
        self.program = program
        self.log_path = log_path
        self._log_start = log_path.stat().st_size if log_path.exists() else 0
        self.death_reported = False
        with open(log_path, "ab", opener=open_private) as log:
            self._popen = subprocess.Popen(  # noqa: S603 - our own command line
                program.argv,
                stdin=subprocess.DEVNULL,
                # The server must not inherit the user's access key.
                env={**os.environ, KEY_VARIABLE: ""},
                stdout=log,
                stderr=subprocess.STDOUT,
                # A separate session keeps Ctrl-C from reaching it, so we can stop it cleanly.
                start_new_session=True,
                preexec_fn=terminate_with_parent(),
            )

    @property
    def pid(self) -> int:
        """The process id, also available after the process has exited."""
        return self._popen.pid

    @property
    def status(self) -> int | None:
        """The exit status, the negated signal number if killed, or None while running."""
        return self._popen.poll()

    def output(self) -> str:
        """Return what this run has printed so far."""
        with self.log_path.open("rb") as log:
            log.seek(self._log_start)
            return log.read().decode(errors="replace")

    def describe_exit(self) -> str:
        """Return the name, the exit status and the last output line of an exited process."""
        assert self.status is not None
        return f"{self.program.name} {exit_text(self.status)}: {last_line(self.output())}"

    def signal(self, number: signal.Signals) -> None:
        """Send a signal. Does nothing if the process has exited."""
        self._popen.send_signal(number)

    async def ready(self, budget_s: float = READY_S_MAX) -> None:
        """Wait until the process prints its ready line.

        Raises:
            CommandError: The process exited, or is not ready within `budget_s`.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + budget_s
        while not any(line.startswith("ready") for line in self.output().splitlines()):
            if self.status is not None:
                self.death_reported = True
                raise CommandError(self.describe_exit(), Status.LOCAL)
            if loop.time() > deadline:
                raise CommandError(
                    f"{self.program.name} is not ready after {budget_s:.0f} s, see {self.log_path}",
                    Status.LOCAL,
                )
            await asyncio.sleep(POLL_S)

    async def ended(self) -> int:
        """Wait for the process to exit, and return its `status`."""
        while (status := self.status) is None:  # noqa: ASYNC110 - a process sets no event
            await asyncio.sleep(POLL_S)
        return status

    async def kill(self) -> None:
        """Send SIGKILL and wait until the process has exited."""
        # This exit is intended and is not reported, unless the process had already exited.
        self.death_reported = self.death_reported or self.status is None
        self.signal(signal.SIGKILL)
        await self.ended()

    async def terminate(self) -> int:
        """Send SIGTERM, as an operator would, and return the exit status."""
        self.death_reported = self.death_reported or self.status is None
        self.signal(signal.SIGTERM)
        return await self.ended()

    def pause(self) -> None:
        """Suspend the process with `pause_process`. Does nothing if it has exited."""
        if self.status is None:
            pause_process(self.pid)

    def resume(self) -> None:
        """Resume a paused process with SIGCONT."""
        self.signal(signal.SIGCONT)


def thread_states(pid: int) -> set[str]:
    """Return the states of a process's live threads, as in proc(5). Only Linux reports any."""
    states, threads = set[str](), list[Path]()
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        threads = list(Path(f"/proc/{pid}/task").iterdir())
    for thread in threads:
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            states.add((thread / "stat").read_text().rpartition(")")[2].split()[0])
    return states - {"Z", "X"}


def pause_process(pid: int) -> None:
    """Send SIGSTOP, and block until all threads of the process have stopped.

    The kernel gives the signal to one thread. The others keep serving requests until that one has
    been scheduled, which can take milliseconds on a busy machine.

    Raises:
        CommandError: A thread has not stopped within `PAUSE_S_MAX`.
    """
    os.kill(pid, signal.SIGSTOP)
    deadline = time.monotonic() + PAUSE_S_MAX
    while thread_states(pid) - {"T", "t"}:
        if time.monotonic() > deadline:
            text = f"process {pid} has not stopped {PAUSE_S_MAX:.0f} s after SIGSTOP"
            raise CommandError(f"{text}: check its disk", Status.LOCAL)
        time.sleep(POLL_S / 20)


async def stop_all(processes: Sequence[Process], budget_s: float = STOP_S_MAX) -> list[Process]:
    """Stop processes with SIGTERM, and with SIGKILL if they still run after `budget_s`.

    Returns:
        The processes that had to be killed. All of `processes` have exited.
    """
    for process in processes:
        process.signal(signal.SIGTERM)
        # A paused process handles the signal only after it is resumed.
        process.resume()
    try:
        async with asyncio.timeout(budget_s):
            for process in processes:
                await process.ended()
    except TimeoutError:
        pass  # the remaining processes are killed below
    finally:
        # This also runs on cancellation, so that no process is left behind.
        survivors = [process for process in processes if process.status is None]
        for process in survivors:
            process.signal(signal.SIGKILL)
    for process in survivors:
        await process.ended()
    return survivors


def exit_text(status: int) -> str:
    """Describe how a process exited, given its `status`."""
    if status >= 0:
        return f"exited with status {status}"
    with contextlib.suppress(ValueError):
        return f"was killed by {signal.Signals(-status).name}"
    return f"was killed by signal {-status}"


def last_line(text: str) -> str:
    """Return the last non-blank line of `text`."""
    lines = [line.strip() for line in text.splitlines() if line.strip()]
    return lines[-1] if lines else "it printed nothing"


def terminate_with_parent() -> Callable[[], None]:
    """Return a `preexec_fn` that makes a child receive SIGTERM when this process dies."""
    return functools.partial(_die_with_parent, os.getpid())


def pool_initializer() -> Callable[[], None]:
    """Return a pool `initializer` that makes workers exit silently with this process.

    Start the workers inside `interrupts_deferred`, or Ctrl-C may reach them before they are
    initialised.
    """
    return functools.partial(_init_worker, os.getpid())


@contextlib.contextmanager
def interrupts_deferred() -> Iterator[None]:
    """Defer Ctrl-C until the block ends. Threads and processes started in it keep it blocked.

    Call this only from the main thread. New threads and processes inherit the signal mask. The
    handler covers the case where the signal is delivered to an existing thread.
    """
    received: list[int] = []
    handler = signal.signal(signal.SIGINT, lambda number, _frame: received.append(number))
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
        signal.signal(signal.SIGINT, handler)
        if received:
            signal.raise_signal(signal.SIGINT)


def _init_worker(parent: int) -> None:
    _die_with_parent(parent)
    signal.signal(signal.SIGINT, lambda _number, _frame: os._exit(int(Status.INTERRUPTED)))
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})


_libc = ctypes.CDLL(None) if sys.platform == "linux" else None


def _die_with_parent(parent: int) -> None:
    """Request SIGTERM on the parent's death. Runs in the child before its program starts."""
    if _libc is not None:
        _libc.prctl(_PR_SET_PDEATHSIG, signal.SIGTERM, 0, 0, 0)
    if os.getppid() != parent:  # the parent died before prctl took effect
        os._exit(1)
