"""A workload's client process, which writes a history file and a log file."""

from __future__ import annotations

import asyncio
import signal
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.local.processes import (
    POLL_S,
    READY_S_MAX,
    exit_text,
    last_line,
    terminate_with_parent,
)


@dataclass(slots=True)
class WorkloadProcess:
    """A running client process, its history file, and the position read so far in that file."""

    name: str
    process: asyncio.subprocess.Process
    history: Path
    log: Path
    position: int = 0
    rest: bytes = b""
    acknowledged_at: float = 0.0
    """Invocation time of its most recent acknowledged append or transaction."""

    @classmethod
    async def start(
        cls, folder: Path, name: str, module: str, *arguments: str, python: str | None = None
    ) -> WorkloadProcess:
        """Run `python -m MODULE HISTORY ARGUMENTS`, with its files in `folder`."""
        history, log_path = folder / f"history-{name}.jsonl", folder / f"client-{name}.log"
        with log_path.open("wb") as log:
            process = await asyncio.create_subprocess_exec(
                *(python or sys.executable, "-P", "-m", module, str(history), *arguments),
                stdin=asyncio.subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                # Keep Ctrl-C at the terminal from reaching the child.
                start_new_session=True,
                preexec_fn=terminate_with_parent(),
            )
        return cls(name, process, history, log_path)

    async def ready(self) -> None:
        """Wait for the ready line. Raise CommandError if the process exits or takes too long."""
        deadline = time.monotonic() + READY_S_MAX
        while not any(line.startswith("ready") for line in self.log.read_text().splitlines()):
            self.require_running()
            if time.monotonic() > deadline:
                raise CommandError(
                    f"client {self.name} is not ready after {READY_S_MAX:.0f} s", Status.LOCAL
                )
            await asyncio.sleep(POLL_S)

    def require_running(self) -> None:
        """Raise CommandError if the process has exited."""
        if self.process.returncode is not None:
            raise CommandError(self.exit_message(self.process.returncode), Status.NO)

    def exit_message(self, status: int) -> str:
        """Describe an exit, with the last line of the log."""
        return f"client {self.name} {exit_text(status)}: {last_line(self.log.read_text())}"

    def new_lines(self) -> list[bytes]:
        """Return the complete lines written to the history since the last call."""
        if not self.history.exists():
            return []
        with self.history.open("rb") as file:
            file.seek(self.position)
            data = file.read()
        self.position += len(data)
        *lines, self.rest = (self.rest + data).split(b"\n")
        return lines


async def end_all(
    clients: Sequence[WorkloadProcess], budget_s: float, number: signal.Signals = signal.SIGTERM
) -> list[str]:
    """Signal clients to exit, and kill those that do not. Describe each unclean exit."""
    for client in clients:
        if client.process.returncode is None:
            client.process.send_signal(number)
    with suppress(TimeoutError):
        async with asyncio.timeout(budget_s):
            for client in clients:
                await client.process.wait()
    problems = [
        f"client {client.name}: an operation had not finished after {budget_s:.0f} s"
        if status is None
        else client.exit_message(status)
        for client in clients
        if (status := client.process.returncode) != 0
    ]
    await kill_all(clients)
    return problems


async def kill_all(clients: Sequence[WorkloadProcess]) -> None:
    """Kill clients, and wait until they have exited."""
    for client in clients:
        if client.process.returncode is None:
            client.process.kill()
        await client.process.wait()
