"""Entry point of a process that runs workload clients, as an application would.

    python -m corfu.tools.lab.workload.clients CLUSTER NAME,... SEED HISTORY [SETTINGS]

The process runs until SIGTERM, finishes the operations in progress, and only then exits with status
0. It writes one line to HISTORY for each completed operation. SETTINGS is the output of
`Settings.encode`.
"""

from __future__ import annotations

import asyncio
import json
import signal
import sys
import time
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import TextIO

import corfu
from corfu.client.settings import ClientSettings
from corfu.compression import CodecName
from corfu.tools.cli.failure import CommandError, Status
from corfu.tools.cli.processes import (
    POLL_S,
    READY_S_MAX,
    exit_text,
    last_line,
    terminate_with_parent,
)
from corfu.tools.lab.history.files import decode_history, encode_operation
from corfu.tools.lab.history.operations import Operation, Outcome

from .members import MemberOptions, MemberWorkload
from .workload import Recorder, Workload, WorkloadOptions

OPTIONS = WorkloadOptions(
    append_gap_s=0.05,
    read_gap_s=0.1,
    append_timeout_s=10.0,
    trimmed_share=0.25,
    catch_up_s=20.0,
)
"""Default workload. Four such clients append about 150 times per second.

That leaves two CPUs mostly idle, so that the measured delays come from the faults.
"""


GROUP = "first"
"""Consumer group that member processes join."""

_MEMBER = MemberOptions(handle_s=0.002, slow_share=0.001)

_DISTANT_SETTINGS = ClientSettings(spread_path_s=0.0)


@dataclass(frozen=True, slots=True)
class Settings:
    """Settings of the clients in one process.

    The clients named in `ordered` keep log order equal to call order. Those in `far` append as if
    the hosts were distant, using relayed appends or fan-out writes for small entries.
    """

    options: WorkloadOptions
    ordered: tuple[str, ...] = ()
    far: tuple[str, ...] = ()
    compression: CodecName | None = None
    dictionaries: tuple[str, ...] = ()
    """Paths of the compression dictionaries."""

    are_members: bool = False
    """Whether the clients are members of `GROUP`, which only consume records."""

    def encode(self) -> str:
        """Return the settings as a command-line argument."""
        return json.dumps(asdict(self))

    @classmethod
    def decode(cls, text: str) -> Settings:
        """Parse the output of `encode`."""
        fields = json.loads(text)
        return cls(
            WorkloadOptions(**fields["options"]),
            tuple(fields["ordered"]),
            tuple(fields["far"]),
            fields["compression"],
            tuple(fields["dictionaries"]),
            fields.get("are_members", False),
        )


async def work(
    cluster: str, names: list[str], seed: int, history: TextIO, settings: Settings
) -> None:
    """Run the named clients until SIGTERM."""

    def save(operation: Operation) -> None:
        history.write(encode_operation(operation) + "\n")

    # All processes of a machine share this clock. It is read afresh for every timestamp.
    recorder = Recorder(time.monotonic, save)
    workloads: list[Workload | MemberWorkload] = [
        MemberWorkload(name, GROUP, partial(corfu.connect, cluster), recorder, _MEMBER, seed)
        if settings.are_members
        else Workload(
            name,
            partial(
                corfu.connect,
                cluster,
                ordered=name in settings.ordered,
                compression=settings.compression,
                dictionary=settings.dictionaries,
                settings=_DISTANT_SETTINGS if name in settings.far else None,
            ),
            recorder,
            settings.options,
            seed,
            ordered=name in settings.ordered,
        )
        for name in names
    ]

    def end() -> None:
        for workload in workloads:
            workload.end()

    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, end)
    # The parent waits for this line, because an earlier SIGTERM would kill the process.
    print(f"ready: {', '.join(names)}", flush=True)  # noqa: T201
    await asyncio.gather(*(workload.run() for workload in workloads))


def main() -> None:
    """Run the clients of one process."""
    cluster, listed, seed, path, *rest = sys.argv[1:]
    names = listed.split(",")
    settings = Settings.decode(rest[0]) if rest else Settings(OPTIONS)
    # Line buffering lets the parent see each append as soon as it has completed.
    with Path(path).open("x", buffering=1) as history:
        asyncio.run(work(cluster, names, int(seed), history, settings))


# Starts and stops workload client processes, and samples their appends while they run.

WATCH_S = 0.05
_LEAVE_S_MAX = 60.0
APPEND_PREFIX = b'{"op":"append"'
"""Start of an append's line in a history. Other lines are parsed only after the run."""


@dataclass(frozen=True, slots=True)
class Sample:
    """Timing of one completed append. `acknowledged` means that all its records got positions."""

    client: str
    invoked: float
    completed: float
    acknowledged: bool


@dataclass(frozen=True, slots=True)
class Clients:
    """Number and configuration of the clients of a `Load`.

    Attributes:
        count: Number of clients. Every second one keeps log order equal to call order. Half of each
            kind append as if the hosts were distant.
        processes: Number of processes that share the clients, or None for one process each.
        prefix: Prefix of the clients' names, and therefore of their records' keys.
        options: Workload of each client.
        compression: Codec with which the clients compress their entries.
        dictionaries: Paths of the compression dictionaries.
        members: Number of additional consumer group members, each in its own process. If nonzero,
            the clients use streams.
    """

    count: int
    processes: int | None = None
    prefix: str = "c"
    options: WorkloadOptions = OPTIONS
    compression: CodecName | None = None
    dictionaries: tuple[str, ...] = ()
    members: int = 0

    def groups(self) -> list[list[str]]:
        """Return the names of the clients of each process."""
        names = [f"{self.prefix}{number}" for number in range(1, self.count + 1)]
        processes = min(self.processes or self.count, self.count)
        return [names[first::processes] for first in range(processes)]

    def settings(self) -> Settings:
        """Return the settings to pass to each process."""
        names = [f"{self.prefix}{number}" for number in range(1, self.count + 1)]
        ordered = tuple(names[1::2])
        far = tuple(name for at, name in enumerate(names) if at % 4 > 1)
        options = replace(self.options, streams=True) if self.members else self.options
        return Settings(options, ordered, far, self.compression, self.dictionaries)


@dataclass(slots=True)
class WorkloadProcess:
    """A running client process, its history file, and the position read so far in that file."""

    name: str
    process: asyncio.subprocess.Process
    history: Path
    log: Path
    position: int = 0
    rest: bytes = b""
    acknowledged_at: float = field(default=0.0)
    """Invocation time of its most recent acknowledged append."""

    def new_lines(self) -> list[bytes]:
        """Return the complete lines written since the last call."""
        if not self.history.exists():
            return []
        with self.history.open("rb") as file:
            file.seek(self.position)
            data = file.read()
        self.position += len(data)
        *lines, self.rest = (self.rest + data).split(b"\n")
        return lines


class Load:
    """A set of client processes that append, read, follow, fill and trim until stopped."""

    def __init__(
        self, folder: Path, cluster: str, seed: int, clients: Clients, *, sampling: bool = True
    ) -> None:
        """Prepare the load without starting any process.

        Args:
            folder: Folder for the histories and logs of the processes.
            cluster: Address of the cluster.
            seed: Seed for the clients' random choices.
            clients: Number and configuration of the clients.
            sampling: Whether to collect the timing of each append in `samples`.
        """
        self.samples: list[Sample] = []
        self.operations = 0
        """Number of completed operations seen so far."""

        self._sampling = sampling
        self._folder = folder
        self._cluster = cluster
        self._seed = seed
        self._config = clients
        self._clients: list[WorkloadProcess] = []
        self.members: list[WorkloadProcess] = []
        """Member processes that should be running."""

        self._ended: list[WorkloadProcess] = []
        self._watcher: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Start all clients and wait until they are ready.

        Raises:
            CommandError: A client exited, or was not ready in time.
        """
        for names in self._config.groups():
            self._clients.append(await self._spawn(names, self._config.settings()))
        self._watcher = asyncio.create_task(self._watch())
        await self.start_members()

    async def start_members(self) -> None:
        """Start the missing members, each with a new name. Raise as `start` does."""
        while len(self.members) < self._config.members:
            name = f"m{len(self.members) + len(self._ended) + 1}"
            self.members.append(await self._spawn([name], Settings(OPTIONS, are_members=True)))
        await self._wait_ready()

    async def end_member(self, member: WorkloadProcess, number: signal.Signals) -> None:
        """Stop a member with a signal. Raise CommandError if it exits uncleanly on SIGTERM."""
        member.process.send_signal(number)
        with suppress(TimeoutError):
            await asyncio.wait_for(member.process.wait(), _LEAVE_S_MAX)
        if number is signal.SIGTERM and (problem := _exit_problem(member, _LEAVE_S_MAX)):
            raise CommandError(problem, Status.NO)
        self.members.remove(member)
        self._ended.append(member)

    async def _spawn(self, names: list[str], settings: Settings) -> WorkloadProcess:
        name = names[0]
        history = self._folder / f"history-{name}.jsonl"
        log_path = self._folder / f"client-{name}.log"
        module = ("-m", "corfu.tools.lab.workload.clients")
        with log_path.open("wb") as log:
            process = await asyncio.create_subprocess_exec(
                *(sys.executable, *module, self._cluster, ",".join(names), str(self._seed)),
                *(str(history), settings.encode()),
                stdin=asyncio.subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                # Keep Ctrl-C at the terminal from reaching the child.
                start_new_session=True,
                preexec_fn=terminate_with_parent(),
            )
        return WorkloadProcess(name, process, history, log_path)

    async def _wait_ready(self) -> None:
        deadline = time.monotonic() + READY_S_MAX
        for client in (*self._clients, *self.members):
            while not client.log.read_text().startswith("ready"):
                self.require_all()
                if time.monotonic() > deadline:
                    raise CommandError(
                        f"client {client.name} is not ready after {READY_S_MAX:.0f} s", Status.LOCAL
                    )
                await asyncio.sleep(POLL_S)  # must poll

    async def resumed(self, since: float) -> None:
        """Wait until every client has an acknowledged append that was invoked after `since`.

        Raises:
            CommandError: A client exited.
        """
        while any(client.acknowledged_at <= since for client in self._clients):
            self.require_all()
            await asyncio.sleep(WATCH_S)  # must poll

    async def end(self, budget_s: float) -> list[str]:
        """Stop the clients gracefully, and return a message for each unclean exit."""
        found = await _end(self._clients, budget_s)
        if self._watcher is not None:
            self._watcher.cancel()
        self._poll()
        return found

    async def end_members(self, budget_s: float) -> list[str]:
        """Stop the members gracefully, and return a message for each unclean exit."""
        return await _end(self.members, budget_s)

    async def kill(self) -> None:
        """Kill all remaining client and member processes."""
        if self._watcher is not None:
            self._watcher.cancel()
        await _kill([*self._clients, *self.members])

    def history(self) -> list[Operation]:
        """Return the operations of all stopped clients, sorted by invocation time."""
        history: list[Operation] = []
        for client in (*self._clients, *self.members, *self._ended):
            if client.history.exists():
                with client.history.open() as lines:
                    # A client that was killed may have written half a line.
                    complete = (line for line in lines if line.endswith("\n"))
                    history += decode_history(complete)[0]
        history.sort(key=lambda operation: operation.invoked)
        return history

    async def _watch(self) -> None:
        while True:
            self._poll()
            await asyncio.sleep(WATCH_S)

    def _poll(self) -> None:
        for client in self._clients:
            lines = client.new_lines()
            self.operations += len(lines)
            for line in lines if self._sampling else ():
                if line.startswith(APPEND_PREFIX):
                    self._add_sample(client, line)

    def _add_sample(self, client: WorkloadProcess, line: bytes) -> None:
        fields = json.loads(line)
        acknowledged = fields["outcome"] == Outcome.APPENDED.value
        sample = Sample(client.name, fields["invoked"], fields["completed"], acknowledged)
        self.samples.append(sample)
        if acknowledged:
            client.acknowledged_at = max(client.acknowledged_at, sample.invoked)

    def require_all(self) -> None:
        """Raise CommandError if a client or member has exited."""
        for client in (*self._clients, *self.members):
            status = client.process.returncode
            if status is not None:
                raise CommandError(
                    f"client {client.name} {exit_text(status)}: "
                    f"{last_line(client.log.read_text())}",
                    Status.NO,
                )


async def _end(clients: list[WorkloadProcess], budget_s: float) -> list[str]:
    for client in clients:
        if client.process.returncode is None:
            client.process.send_signal(signal.SIGTERM)
    try:
        async with asyncio.timeout(budget_s):
            for client in clients:
                await client.process.wait()
    except TimeoutError:
        pass  # the remaining clients are reported and killed below
    found = [_exit_problem(client, budget_s) for client in clients]
    await _kill(clients)
    return [problem for problem in found if problem is not None]


async def _kill(clients: list[WorkloadProcess]) -> None:
    for client in clients:
        if client.process.returncode is None:
            client.process.kill()
        await client.process.wait()


def _exit_problem(client: WorkloadProcess, budget_s: float) -> str | None:
    status = client.process.returncode
    if status is None:
        return f"client {client.name}: an operation had not finished after {budget_s:.0f} s"
    if status != 0:
        return f"client {client.name} {exit_text(status)}: {last_line(client.log.read_text())}"
    return None


if __name__ == "__main__":
    main()
