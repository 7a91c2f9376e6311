"""Clients under test, in processes of their own: what they measure is what a program would see.

    python -m corfu.tools.lab.workload.clients CLUSTER NAME,... SEED HISTORY [SETTINGS]

Works until SIGTERM, then ends every operation under way; exit status 0 only after that. HISTORY
gets a line for each operation once it has ended. SETTINGS is what `Settings.encode` returns.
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
"""What four clients of this kind ask for leaves two processors mostly idle, so that what is
measured are the faults: about 150 appends a second."""


GROUP = "first"
"""Of the members that are processes."""

_MEMBER = MemberOptions(handle_s=0.002, slow_share=0.001)

_FAR = ClientSettings(spread_path_s=0.0)


@dataclass(frozen=True, slots=True)
class Settings:
    """What the clients of one process do.

    `ordered` ones keep log order equal to call order. `far` ones append as between hosts that are
    far apart: the leader sends small entries on, or they go to all units at once.
    """

    options: WorkloadOptions
    ordered: tuple[str, ...] = ()
    far: tuple[str, ...] = ()
    compression: CodecName | None = None
    dictionaries: tuple[str, ...] = ()
    """Paths of files."""

    are_members: bool = False
    """They do nothing but handle the records of `GROUP`."""

    def encode(self) -> str:
        """Return the settings as an argument."""
        return json.dumps(asdict(self))

    @classmethod
    def decode(cls, text: str) -> Settings:
        """Return what was encoded."""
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
    """Do every kind of operation until SIGTERM."""

    def keep(operation: Operation) -> None:
        history.write(encode_operation(operation) + "\n")

    # One clock for all processes of the machine, read at every stamp.
    recorder = Recorder(time.monotonic, keep)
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
                settings=_FAR if name in settings.far else None,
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
    # Before this line SIGTERM would end the process at once: whoever started it waits for it.
    print(f"ready: {', '.join(names)}", flush=True)  # noqa: T201
    await asyncio.gather(*(workload.run() for workload in workloads))


def main() -> None:
    """Run the clients of one process."""
    cluster, listed, seed, path, *rest = sys.argv[1:]
    names = listed.split(",")
    settings = Settings.decode(rest[0]) if rest else Settings(OPTIONS)
    # A line at a time: whoever watches sees an append as soon as it has ended.
    with Path(path).open("x", buffering=1) as history:
        asyncio.run(work(cluster, names, int(seed), history, settings))


# The same from outside: the processes, and what can be seen of their appends meanwhile.

WATCH_S = 0.05
_LEAVE_S_MAX = 60.0
APPEND_PREFIX = b'{"op":"append"'
"""How the line of an append begins; the others are not looked at before the end."""


@dataclass(frozen=True, slots=True)
class Sample:
    """One append that ended; `acknowledged`: with a position for each of its records."""

    client: str
    invoked: float
    completed: float
    acknowledged: bool


@dataclass(frozen=True, slots=True)
class Clients:
    """Who works.

    Attributes:
        count: How many; every second one keeps log order equal to call order, and half of each kind
            append as between hosts that are far apart.
        processes: Over how many processes they are spread; None: one each.
        prefix: What their names, and so the keys of their records, begin with.
        options: What each of them does.
        compression: By which codec they compress what they append.
        dictionaries: Paths of the dictionaries that they have.
        members: How many members of a group there are besides, each a process. With any, the
            clients use streams.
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
        """Return what each process is told."""
        names = [f"{self.prefix}{number}" for number in range(1, self.count + 1)]
        ordered = tuple(names[1::2])
        far = tuple(name for at, name in enumerate(names) if at % 4 > 1)
        options = replace(self.options, streams=True) if self.members else self.options
        return Settings(options, ordered, far, self.compression, self.dictionaries)


@dataclass(slots=True)
class WorkloadProcess:
    """One process of clients, its history, and how much of that was seen."""

    name: str
    process: asyncio.subprocess.Process
    history: Path
    log: Path
    position: int = 0
    rest: bytes = b""
    acknowledged_at: float = field(default=0.0)
    """When the newest of its acknowledged appends had been begun."""

    def new_lines(self) -> list[bytes]:
        """Return the whole lines written since the last call."""
        if not self.history.exists():
            return []
        with self.history.open("rb") as file:
            file.seek(self.position)
            data = file.read()
        self.position += len(data)
        *lines, self.rest = (self.rest + data).split(b"\n")
        return lines


class Load:
    """Clients that append, read, follow, fill and trim until they are told to end."""

    def __init__(
        self, folder: Path, cluster: str, seed: int, clients: Clients, *, sampling: bool = True
    ) -> None:
        """Make the load.

        Args:
            folder: For histories and logs of the processes.
            cluster: Where they work.
            seed: Draws what they do.
            clients: Who works.
            sampling: Keep how long each append took, while they run.
        """
        self.samples: list[Sample] = []
        self.operations = 0
        """How many operations have ended, as far as was seen."""

        self._sampling = sampling
        self._folder = folder
        self._cluster = cluster
        self._seed = seed
        self._who = clients
        self._clients: list[WorkloadProcess] = []
        self.members: list[WorkloadProcess] = []
        """Those that are meant to run."""

        self._ended: list[WorkloadProcess] = []
        self._watching: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Start all clients, and wait until they work.

        Raises:
            CommandError: One has ended, or is not ready in time.
        """
        for names in self._who.groups():
            self._clients.append(await self._spawn(names, self._who.settings()))
        self._watching = asyncio.create_task(self._watch())
        await self.start_members()

    async def start_members(self) -> None:
        """Start as many members as are missing, each with a new name; raises as `start` does."""
        while len(self.members) < self._who.members:
            name = f"m{len(self.members) + len(self._ended) + 1}"
            self.members.append(await self._spawn([name], Settings(OPTIONS, are_members=True)))
        await self._ready()

    async def end_member(self, member: WorkloadProcess, number: signal.Signals) -> None:
        """End a member by a signal; raises CommandError if SIGTERM does not end it well."""
        member.process.send_signal(number)
        with suppress(TimeoutError):
            await asyncio.wait_for(member.process.wait(), _LEAVE_S_MAX)
        if number is signal.SIGTERM and (complaint := _complaint(member, _LEAVE_S_MAX)):
            raise CommandError(complaint, Status.NO)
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
                # Ctrl-C at the terminal reaches us alone.
                start_new_session=True,
                preexec_fn=terminate_with_parent(),
            )
        return WorkloadProcess(name, process, history, log_path)

    async def _ready(self) -> None:
        give_up = time.monotonic() + READY_S_MAX
        for client in (*self._clients, *self.members):
            while not client.log.read_text().startswith("ready"):
                self.require_all()
                if time.monotonic() > give_up:
                    raise CommandError(
                        f"client {client.name} is not ready after {READY_S_MAX:.0f} s", Status.LOCAL
                    )
                await asyncio.sleep(POLL_S)  # a process sets no event

    async def resumed(self, since: float) -> None:
        """Wait until every client had an append acknowledged that was begun after `since`.

        Raises:
            CommandError: A client has ended.
        """
        while any(client.acknowledged_at <= since for client in self._clients):
            self.require_all()
            await asyncio.sleep(WATCH_S)  # other processes set no event

    async def end(self, budget_s: float) -> list[str]:
        """Let every operation of the clients end; return which did not end well, and why."""
        found = await _end(self._clients, budget_s)
        if self._watching is not None:
            self._watching.cancel()
        self._look()
        return found

    async def end_members(self, budget_s: float) -> list[str]:
        """The same for the members."""
        return await _end(self.members, budget_s)

    async def kill(self) -> None:
        """End what is left of the clients."""
        if self._watching is not None:
            self._watching.cancel()
        await _kill([*self._clients, *self.members])

    def history(self) -> list[Operation]:
        """Return what all clients did, by the time of the call; after their end."""
        history: list[Operation] = []
        for client in (*self._clients, *self.members, *self._ended):
            if client.history.exists():
                with client.history.open() as lines:
                    # A client that was killed may have written half a line.
                    whole = (line for line in lines if line.endswith("\n"))
                    history += decode_history(whole)[0]
        history.sort(key=lambda operation: operation.invoked)
        return history

    async def _watch(self) -> None:
        while True:
            self._look()
            await asyncio.sleep(WATCH_S)

    def _look(self) -> None:
        for client in self._clients:
            lines = client.new_lines()
            self.operations += len(lines)
            for line in lines if self._sampling else ():
                if line.startswith(APPEND_PREFIX):
                    self._see(client, line)

    def _see(self, client: WorkloadProcess, line: bytes) -> None:
        fields = json.loads(line)
        acknowledged = fields["outcome"] == Outcome.APPENDED.value
        sample = Sample(client.name, fields["invoked"], fields["completed"], acknowledged)
        self.samples.append(sample)
        if acknowledged:
            client.acknowledged_at = max(client.acknowledged_at, sample.invoked)

    def require_all(self) -> None:
        """Raise CommandError if a client has ended."""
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
        pass  # who is left is killed below, and told of
    found = [_complaint(client, budget_s) for client in clients]
    await _kill(clients)
    return [complaint for complaint in found if complaint is not None]


async def _kill(clients: list[WorkloadProcess]) -> None:
    for client in clients:
        if client.process.returncode is None:
            client.process.kill()
        await client.process.wait()


def _complaint(client: WorkloadProcess, budget_s: float) -> str | None:
    status = client.process.returncode
    if status is None:
        return f"client {client.name}: an operation had not ended after {budget_s:.0f} s"
    if status != 0:
        return f"client {client.name} {exit_text(status)}: {last_line(client.log.read_text())}"
    return None


if __name__ == "__main__":
    main()
