"""Starts and stops workload client processes, and samples their appends while they run."""

from __future__ import annotations

import asyncio
import itertools
import json
import signal
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from corfu.formats.compression import CodecName
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.lab.history.files import decode_history
from corfu.tools.lab.history.operations import Operation, Outcome

from .bank import BankOptions
from .clients import OPTIONS, Settings
from .options import WorkloadOptions
from .process import WorkloadProcess, end_all, kill_all

WATCH_S = 0.05
_LEAVE_S_MAX = 60.0
APPEND_PREFIX = b'{"op":"append"'
"""Start of an append's line in a history."""

_TRANSACTION_PREFIX = b'{"op":"transaction"'
_BANK_PROCESSES_MAX = 4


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
        count: Number of clients. Every second one keeps its call order across streams. Half of each
            kind append as if the hosts were distant.
        processes: Number of processes that share the clients, or None for one process each.
        prefix: Prefix of the clients' names, and therefore of their records' keys.
        options: Workload of each client.
        compression: Codec with which the clients compress their entries.
        dictionaries: Paths of the compression dictionaries.
        members: Number of additional consumer group members, each in its own process. If nonzero,
            the clients use streams.
        bank_clients: Number of additional clients that run the bank's transactions. If nonzero, no
            client trims, because that would remove the checked records.
        bank: Workload of each of those.
        trims: Whether clients may trim, unless there is a bank.
        other_python: The interpreter of another installation, which runs every second process.
    """

    count: int
    processes: int | None = None
    prefix: str = "c"
    options: WorkloadOptions = OPTIONS
    compression: CodecName | None = None
    dictionaries: tuple[str, ...] = ()
    members: int = 0
    bank_clients: int = 0
    bank: BankOptions = field(default_factory=BankOptions)
    trims: bool = True
    other_python: str | None = None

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
        options = self.options
        if self.members:
            options = replace(options, streams=True, keyed_reads=True)
        if self.bank_clients or not self.trims:
            options = replace(options, trim_clients=0.0)
        return Settings(options, ordered, far, self.compression, self.dictionaries)

    def bank_groups(self) -> list[int]:
        """Return the number of the bank's clients in each of their processes."""
        processes = min(_BANK_PROCESSES_MAX, self.bank_clients)
        return [len(range(first, self.bank_clients, processes)) for first in range(processes)]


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

        self.bank_processes: list[WorkloadProcess] = []
        """Processes of the bank's clients that should be running."""

        self._bank_names = (f"{clients.bank.prefix}t{number}" for number in itertools.count(1))
        self._pythons = itertools.cycle((None, clients.other_python))
        self._ended: list[WorkloadProcess] = []
        self._watcher: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Start all clients and wait until they are ready.

        Raises:
            CommandError: A client exited, or was not ready in time.
        """
        for names in self._config.groups():
            self._clients.append(await self._spawn(names, self._config.settings()))
        for count in self._config.bank_groups():
            self.bank_processes.append(await self._spawn_bank(count))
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
        problems = await end_all([member], _LEAVE_S_MAX, number)
        if number is signal.SIGTERM and problems:
            raise CommandError(problems[0], Status.NO)
        self.members.remove(member)
        self._ended.append(member)

    async def replace_bank_process(self, number: int, down_s: float) -> None:
        """Kill a process of the bank, and start one with new clients. Raise as `start` does."""
        await kill_all([self.bank_processes[number]])
        await asyncio.sleep(down_s)
        started = await self._spawn_bank(self._config.bank_groups()[number])
        self._ended.append(self.bank_processes[number])
        self.bank_processes[number] = started
        await self._wait_ready()

    @property
    def _writers(self) -> list[WorkloadProcess]:
        return [*self._clients, *self.bank_processes]

    async def _spawn_bank(self, count: int) -> WorkloadProcess:
        names = list(itertools.islice(self._bank_names, count))
        settings = replace(self._config.settings(), far=tuple(names[1::2]), bank=self._config.bank)
        return await self._spawn(names, settings)

    async def _spawn(self, names: list[str], settings: Settings) -> WorkloadProcess:
        arguments = self._cluster, ",".join(names), str(self._seed), settings.encode()
        return await WorkloadProcess.start(
            self._folder, names[0], Settings.__module__, *arguments, python=next(self._pythons)
        )

    async def _wait_ready(self) -> None:
        for client in (*self._writers, *self.members):
            await client.ready()

    async def resumed(self, since: float) -> None:
        """Wait until every process has an acknowledged append or commit invoked after `since`.

        Raises:
            CommandError: A client exited.
        """
        while any(client.acknowledged_at <= since for client in self._writers):
            self.require_all()
            await asyncio.sleep(WATCH_S)  # must poll

    async def end(self, budget_s: float) -> list[str]:
        """Stop the clients gracefully, and return a message for each unclean exit."""
        found = await end_all(self._writers, budget_s)
        if self._watcher is not None:
            self._watcher.cancel()
        self._poll()
        return found

    async def end_members(self, budget_s: float) -> list[str]:
        """Stop the members gracefully, and return a message for each unclean exit."""
        return await end_all(self.members, budget_s)

    async def kill(self) -> None:
        """Kill all remaining client and member processes."""
        if self._watcher is not None:
            self._watcher.cancel()
        await kill_all([*self._writers, *self.members])

    def history(self) -> list[Operation]:
        """Return the operations of all stopped clients, sorted by invocation time."""
        history: list[Operation] = []
        for client in (*self._writers, *self.members, *self._ended):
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
        for client in self._writers:
            lines = client.new_lines()
            self.operations += len(lines)
            for line in lines if self._sampling else ():
                if line.startswith(APPEND_PREFIX):
                    self._add_sample(client, line)
                elif line.startswith(_TRANSACTION_PREFIX):
                    _note_commit(client, json.loads(line))

    def _add_sample(self, client: WorkloadProcess, line: bytes) -> None:
        fields = json.loads(line)
        acknowledged = fields["outcome"] == Outcome.APPENDED.value
        sample = Sample(client.name, fields["invoked"], fields["completed"], acknowledged)
        self.samples.append(sample)
        if acknowledged:
            client.acknowledged_at = max(client.acknowledged_at, sample.invoked)

    def require_all(self) -> None:
        """Raise CommandError if a client or member has exited."""
        for client in (*self._writers, *self.members):
            client.require_running()


def _note_commit(client: WorkloadProcess, fields: dict[str, Any]) -> None:
    writes = any(step[0] == "put" for step in fields["steps"])
    if writes and fields["outcome"] == Outcome.APPENDED.value:
        client.acknowledged_at = max(client.acknowledged_at, fields["invoked"])
