"""A local cluster in one folder: its shape, files and processes.

    DIR/lock              locked while a cluster runs in the folder
    DIR/dev.json          the shape, the number of archivers, and --no-archive
    DIR/cluster.json      addresses and command lines, and the process ids while running
    DIR/cluster.key       the servers' key, if the cluster has keys
    DIR/admin.key         the user's key, if the cluster has keys
    DIR/sequencer-1/ ...  data folders
    DIR/storage-1/ ...
    DIR/archiver-1/ ...
    DIR/*.log             output of each process

`corfu dev`, the demo and the tests all run clusters through `LocalCluster`.
"""

from __future__ import annotations

import asyncio
import fcntl
import json
import os
import re
import shutil
import socket
import sys
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import IO, Protocol

import click

import corfu
from corfu.admin.erasures import ErasureClient
from corfu.config import parse_settings
from corfu.errors import UnavailableError
from corfu.keys import ClusterKey
from corfu.messages import ARCHIVERS_MAX
from corfu.runtime.private_files import open_private, write_private
from corfu.sequencer.settings import SequencerSettings
from corfu.storage_units.settings import JOURNAL_MB
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.options import Command
from corfu.tools.cli.lifecycle.deletion_progress import command_waiter
from corfu.types import Address, SyncMode

from .formatting import (
    ADMIN_KEY_FILE,
    CLUSTER_KEY_FILE,
    format_folders,
    reformat_unit,
    write_first_keys,
)
from .free_ports import HOST, check_port, free_base_port
from .processes import GATEWAY_ROLES, READY_S_MAX, Process, Program, Role, stop_all

_CLIENT_ROLES: tuple[Role, ...] = ("archiver", *GATEWAY_ROLES)
"""The processes that are started once the cluster serves."""

FORMAT = 1
WAITING_LOG_TEXT = "serving nothing until the cluster has dropped it"
"""Text in a unit's ready line when its folder may have lost entries."""

GATEWAY_READY_S_MAX = 600.0
"""Longest wait for a gateway: the first one replays the whole log before it serves."""

SERVING_S_MAX = 30.0
"""Longest wait for the first leader, which normally takes well under a second."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Shape:
    """Size and settings of a local cluster, fixed when its folder is created.

    Replicas listen on ports from `base_port` upwards, and units on the following ports. Journal
    files are smaller than a standalone unit's, so that a development folder is small and fast to
    create.
    """

    base_port: int = 9700
    sequencers: int = 3
    chains: int = 2
    replicas: int = 3
    spares: int = 0
    sync: SyncMode = SyncMode.ALWAYS
    journal_mb: int = 8
    keys: bool = False

    def __post_init__(self) -> None:
        if self.sequencers not in (1, 3, 5):
            raise CommandError("--sequencers must be 1, 3 or 5", Status.USAGE)
        if not 1 <= self.chains <= 32 or not 1 <= self.replicas <= 8:
            raise CommandError("--chains must be 1 to 32, --copies 1 to 8", Status.USAGE)
        if not 0 <= self.spares <= 32:
            raise CommandError("--spares must be 0 to 32", Status.USAGE)
        if self.journal_mb not in JOURNAL_MB:
            raise CommandError(f"--journal-mb must be one of {JOURNAL_MB}", Status.USAGE)
        last = self.base_port + self.sequencers + self.units - 1
        if self.base_port < 1 or last > 65535:
            raise CommandError("--base-port must leave all ports in 1 to 65535", Status.USAGE)

    @property
    def units(self) -> int:
        """The number of storage units, including spares."""
        return self.chains * self.replicas + self.spares

    def sequencer_addresses(self) -> dict[int, Address]:
        """Return each replica's address by its id."""
        return {i + 1: Address(HOST, self.base_port + i) for i in range(self.sequencers)}

    def unit_addresses(self) -> dict[int, Address]:
        """Return each storage unit's address by its id; the spares come last."""
        first = self.base_port + self.sequencers
        return {i + 1: Address(HOST, first + i) for i in range(self.units)}

    def chain_units(self) -> list[list[int]]:
        """Return the unit ids of each chain, head first."""
        return [
            [chain * self.replicas + i + 1 for i in range(self.replicas)]
            for chain in range(self.chains)
        ]

    def cluster_string(self) -> str:
        """Return the cluster string that clients connect to."""
        return ",".join(str(address) for address in self.sequencer_addresses().values())


def server_program(
    folder: Path,
    role: Role,
    id_: int,
    address: Address,
    more: tuple[str, ...],
    enter: tuple[str, ...] = (),
) -> Program:
    """Return the `Program` of one server of the cluster in `folder`.

    `more` holds additional options. `enter` is a command prefix that runs the server elsewhere,
    such as in a network namespace.
    """
    module = "corfu.sequencer" if role == "sequencer" else "corfu.storage_units"
    data = folder / f"{role}-{id_}"
    start = ("start", str(data), "--listen", str(address), *more)
    return Program(role, id_, address, data, (*enter, sys.executable, "-Pm", module, *start))


async def wait_until_serving(
    cluster: str, folder: Path, budget_s: float = SERVING_S_MAX, key: Path | None = None
) -> None:
    """Wait until a cluster has a leader that responds. `folder` holds the cluster's logs.

    Raises:
        CommandError: No leader responds within `budget_s` seconds.
    """
    try:
        settings = corfu.ClientSettings(waits_for_erasures=False)
        async with corfu.connect(cluster, timeout=budget_s, key=key, settings=settings) as log:
            await log.tail()
    except UnavailableError as error:
        raise CommandError(
            f"the processes run but the cluster does not serve: {error} "
            f"(their logs are in {folder})",
            Status.UNAVAILABLE,
        ) from error


class LocalCluster:
    """The processes of one cluster folder. Created by `open_cluster`, which locks the folder."""

    def __init__(
        self, folder: Path, shape: Shape, lock: IO[str], settings: tuple[str, ...] = ()
    ) -> None:
        self.folder = folder
        self.shape = shape
        self._settings = settings
        self.processes: list[Process] = []
        self._lock = lock
        self._clients: dict[Role, list[Program]] = {role: [] for role in _CLIENT_ROLES}
        self._pulsar_http: list[Address] = []

    def add_archivers(self, count: int, more: Sequence[str] = ()) -> None:
        """Make `start` also run archivers on free ports, with `more` options."""
        first_port = free_base_port(count)
        for port in range(first_port, first_port + count):
            data = self.folder / f"archiver-{len(self._clients['archiver']) + 1}"
            command = "archive", "start", "--data", str(data)
            self._add_client("archiver", Address(HOST, port), command, more, data)

    def stored_archivers(self) -> int:
        """Return the number that `store_archivers` has last stored in the folder, or 0."""
        count = json.loads((self.folder / "dev.json").read_text()).get("archivers", 0)
        if not isinstance(count, int) or not 0 <= count <= ARCHIVERS_MAX:
            raise CommandError(
                f"{self.folder / 'dev.json'}: archivers must be 0 to {ARCHIVERS_MAX}", Status.LOCAL
            )
        return count

    def has_default_archive(self) -> bool:
        """Return True if the folder was created with an idle archive and an archiver."""
        return json.loads((self.folder / "dev.json").read_text()).get("archive") is True

    def store_archivers(self, count: int) -> None:
        """Store the number of archivers that later runs on this folder should start."""
        path = self.folder / "dev.json"
        _write_json(path, {**json.loads(path.read_text()), "archivers": count})

    def add_gateways(self, count: int, first_port: int = 0, more: Sequence[str] = ()) -> None:
        """Make `start` also run Kafka gateways, with `more` options. Port 0 picks free ports."""
        first_port = first_port or free_base_port(count, socket.SOCK_STREAM)
        for port in range(first_port, first_port + count):
            node = str(len(self._clients["gateway"]) + 1)
            address = _gateway_address(port, "--kafka-port")
            self._add_client("gateway", address, ("gateway", "kafka", "--node", node), more)

    def add_kinesis_gateway(self, port: int = 0, more: Sequence[str] = ()) -> None:
        """Make `start` also run a Kinesis gateway, with `more` options. Port 0 picks a free one."""
        address = _gateway_address(port or free_base_port(1, socket.SOCK_STREAM), "--kinesis-port")
        self._add_client("kinesis", address, ("gateway", "kinesis"), more)

    def add_pulsar_gateway(
        self, port: int = 0, http_port: int = 0, more: Sequence[str] = ()
    ) -> None:
        """Make `start` also run a Pulsar gateway, with `more` options. Port 0 picks a free one."""
        free = free_base_port(2, socket.SOCK_STREAM)
        address = _gateway_address(port or free, "--pulsar-port")
        http = _gateway_address(http_port or free + 1, "--pulsar-http-port")
        self._add_client("pulsar", address, ("gateway", "pulsar", "--http-listen", str(http)), more)
        self._pulsar_http.append(http)

    def _add_client(
        self,
        role: Role,
        address: Address,
        command: tuple[str, ...],
        more: Sequence[str],
        data: Path | None = None,
    ) -> None:
        """Add a gateway or an archiver, which the subcommand `command` of `corfu` runs."""
        key = self._key_option(CLUSTER_KEY_FILE if role == "archiver" else ADMIN_KEY_FILE)
        options = "--listen", str(address), "--cluster", self.cluster, *key, *more
        argv = sys.executable, "-Pm", "corfu.tools", *command, *options
        programs = self._clients[role]
        programs.append(Program(role, len(programs) + 1, address, data or self.folder, argv))

    def _key_option(self, file: str) -> tuple[str, ...]:
        return ("--key", str(self.folder / file)) if self.shape.keys else ()

    @property
    def pulsar(self) -> str:
        """The service URL that names all Pulsar gateways; empty if there are none."""
        addresses = ",".join(str(program.address) for program in self._clients["pulsar"])
        return addresses and f"pulsar://{addresses}"

    @property
    def pulsar_admin(self) -> str:
        """The URL of the first Pulsar gateway's admin API; empty if there is none."""
        return f"http://{self._pulsar_http[0]}" if self._pulsar_http else ""

    @property
    def kinesis(self) -> str:
        """The endpoint of the first Kinesis gateway; empty if there is none."""
        return next((f"http://{program.address}" for program in self._clients["kinesis"]), "")

    @property
    def kafka(self) -> str:
        """The bootstrap servers for Kafka clients; empty if there are no gateways."""
        return ",".join(str(program.address) for program in self._clients["gateway"])

    @property
    def cluster(self) -> str:
        """The cluster string."""
        return self.shape.cluster_string()

    @property
    def key(self) -> Path | None:
        """Path of the admin key; None if the cluster has no keys."""
        return self.folder / ADMIN_KEY_FILE if self.shape.keys else None

    def programs(self) -> list[Program]:
        """Return the `Program` of each process. Units come first, because replicas probe them."""
        key = self._key_option(CLUSTER_KEY_FILE)
        more = ("--cluster", self.cluster, "--journal-mb", str(self.shape.journal_mb), *key)
        storage = [
            server_program(self.folder, "storage", id_, address, more)
            for id_, address in self.shape.unit_addresses().items()
        ]
        chosen = tuple(word for text in self._settings for word in ("--set", text))
        sequencers = [
            server_program(self.folder, "sequencer", id_, address, chosen + key)
            for id_, address in self.shape.sequencer_addresses().items()
        ]
        return (
            storage + sequencers + [each for role in _CLIENT_ROLES for each in self._clients[role]]
        )

    async def start(self) -> None:
        """Start every process and wait until each is ready. On failure, all are stopped.

        Raises:
            CommandError: A port is in use, a process failed to start, or a data folder belongs to
                another cluster.
        """
        programs = [each for each in self.programs() if each.role not in _CLIENT_ROLES]
        hint = f"{self.folder} was made with --base-port {self.shape.base_port}"
        for program in programs:
            check_port(program.address, hint)
        try:
            self.processes = [Process(program, self._log(program)) for program in programs]
            for process in self.processes:
                await process.ready()
            self._require_own_folders()
            self._require_a_serving_unit()
            await self._start_clients()
        except BaseException:
            await self.stop()
            raise
        self._write_description()

    async def _start_clients(self) -> None:
        if any(self._clients.values()):
            await self.serving()
        await self._start_programs(("archiver",))
        if self._clients["archiver"]:
            await self._wait_for_erasures()
        await self._start_programs(GATEWAY_ROLES)

    async def _start_programs(self, roles: tuple[Role, ...]) -> None:
        started = [Process(p, self._log(p)) for p in self.programs() if p.role in roles]
        self.processes += started
        for process in started:
            await _ready(process)

    async def _wait_for_erasures(self) -> None:
        """Wait for as long as a restored cluster's archivers work on the erasures."""
        settings = corfu.ClientSettings(waits_for_erasures=False)
        async with corfu.connect(self.cluster, key=self.key, settings=settings) as log:
            if log.connection.is_withheld:
                with command_waiter(log) as waiter:
                    await ErasureClient(log.archive, waiter).wait_until_repeated()

    def _require_own_folders(self) -> None:
        """Fail if a data folder belongs to another cluster or another server.

        Otherwise the server would be silently ignored: servers drop datagrams of other clusters.
        """
        found = {process.program: _identity(process.output()) for process in self.processes}
        # Replicas come last in `processes`, so reversing lets their cluster id win a tie.
        clusters = [cluster for _, cluster in reversed(found.values())]
        majority = max(clusters, key=clusters.count)
        for program, (id_, cluster) in found.items():
            if cluster != majority:
                raise CommandError(
                    f"{program.data} belongs to cluster {cluster}, the others to {majority}",
                    Status.LOCAL,
                )
            if id_ != program.id:
                raise CommandError(
                    f"{program.data} belongs to {program.role}-{id_}, not to {program.name}",
                    Status.LOCAL,
                )

    def _require_a_serving_unit(self) -> None:
        """Fail if no unit is allowed to serve, because the cluster would wait forever."""
        units = [process for process in self.processes if process.program.role == "storage"]
        if all(WAITING_LOG_TEXT in process.output() for process in units):
            raise CommandError(
                f"{self.folder} was not stopped cleanly before the last reboot, so with --sync os "
                "it may have lost acknowledged entries: keep it for corfu recover salvage, and "
                "start over with another --data",
                Status.LOCAL,
            )

    async def serving(self, budget_s: float = SERVING_S_MAX) -> None:
        """Wait until the cluster has a leader that responds.

        Raises:
            CommandError: No leader responds within `budget_s` seconds.
        """
        await wait_until_serving(self.cluster, self.folder, budget_s, self.key)

    def process(self, role: Role, id_: int) -> Process:
        """Return the newest process with this role and id. Raises KeyError if there is none."""
        for process in self.processes:
            if (process.program.role, process.program.id) == (role, id_):
                return process
        raise KeyError((role, id_))

    async def restart(self, process: Process) -> Process:
        """Restart an exited process on its data folder, and return the new process."""
        assert process.status is not None
        again = Process(process.program, process.log_path)
        self.processes[self.processes.index(process)] = again
        self._write_description()
        await _ready(again)
        return again

    async def reformat(self, process: Process) -> None:
        """Give an exited unit an empty data folder, as after a disk replacement."""
        assert process.status is not None
        folder, journal_mb = process.program.data, self.shape.journal_mb
        await asyncio.to_thread(reformat_unit, folder, journal_mb, keys=self.shape.keys)

    def deaths(self) -> list[Process]:
        """Return the processes that exited unexpectedly. Each is returned only once."""
        dead = [p for p in self.processes if p.status is not None and not p.death_reported]
        for process in dead:
            process.death_reported = True
        return dead

    async def stop(self) -> list[Process]:
        """Stop every process, and return those that had to be killed."""
        for process in self.processes:
            # This exit is intended, so `deaths` must not report it.
            process.death_reported = process.death_reported or process.status is None
        killed = []
        try:
            # Stop the gateways first: they need a running cluster to deregister.
            killed += await stop_all([p for p in self.processes if p.program.role in GATEWAY_ROLES])
            # Without a leader, the units do not hand over to each other.
            killed += await stop_all([p for p in self.processes if p.program.role == "sequencer"])
        finally:
            killed += await stop_all(self.processes)
        self.processes = []
        self._write_description()
        return killed

    def close(self) -> None:
        """Release the folder's lock."""
        self._lock.close()

    def _log(self, program: Program) -> Path:
        return self.folder / f"{program.name}.log"

    def description(self) -> dict[str, object]:
        """Return the contents of `cluster.json`."""
        pids = {
            process.program.name: process.pid
            for process in self.processes
            if process.status is None
        }
        return {
            "cluster": self.cluster,
            **({} if self.key is None else {"key": str(self.key)}),
            **({"kafka": self.kafka} if self.kafka else {}),
            **({"kinesis": self.kinesis} if self.kinesis else {}),
            **({"pulsar": self.pulsar, "pulsar_admin": self.pulsar_admin} if self.pulsar else {}),
            "processes": [
                {
                    "role": program.role,
                    "id": program.id,
                    "pid": pids.get(program.name),
                    "argv": list(program.argv),
                    "address": str(program.address),
                    **({} if program.role in GATEWAY_ROLES else {"data": str(program.data)}),
                }
                for program in self.programs()
            ],
        }

    def _write_description(self) -> None:
        _write_json(self.folder / "cluster.json", self.description())


async def _ready(process: Process) -> None:
    is_gateway = process.program.role in GATEWAY_ROLES
    await process.ready(GATEWAY_READY_S_MAX if is_gateway else READY_S_MAX)


class Restore(Protocol):
    """The restore of a backup into a new folder."""

    def prepare(self, shape: Shape) -> Shape:
        """Decide what to restore, and return the shape that the cluster needs for it."""
        ...

    def format(self, folder: Path, shape: Shape, key: ClusterKey | None) -> int:
        """Format the data folders, and return the number of archivers that they need."""
        ...


def open_cluster(
    folder: Path,
    choose_shape: Callable[[Shape | None], Shape],
    settings: tuple[str, ...] = (),
    restore: Restore | None = None,
    *,
    archive: bool | None = None,
) -> LocalCluster:
    """Lock `folder`, format it if it is new, and return its cluster, not yet started.

    `choose_shape` receives the folder's shape, or None for a new folder, and returns the shape to
    use. It raises if the user's options conflict with the folder. `settings` are `NAME=VALUE`
    settings for the replicas, and are not stored in the folder. With `restore`, the folder must be
    new. `archive` applies to a new folder: True stores one archiver for it, and False keeps its
    archive off even if an archiver runs.

    Raises:
        CommandError: The folder is in use, has other contents, or cannot be written.
    """
    if folder.exists() and not folder.is_dir():
        raise CommandError(f"cannot use {folder}: it is not a folder", Status.LOCAL)
    try:
        folder.mkdir(parents=True, exist_ok=True)
        others = {path.name for path in folder.iterdir()} - {"lock"}
        if others and "dev.json" not in others:
            raise CommandError(
                f"{folder} is not empty and holds no development cluster", Status.LOCAL
            )
        lock = open(folder / "lock", "w", opener=open_private)  # noqa: SIM115 - closed below
    except OSError as error:
        raise CommandError(f"cannot use {folder}: {error.strerror}", Status.LOCAL) from error
    try:
        _acquire_lock(lock, folder)
        known = _read_shape(folder)
        if restore is not None:
            _require_new(folder, known)
        shape = choose_shape(known)
        if known is None:
            # Check the ports first: formatting ties the folder to them permanently.
            for address in (
                *shape.sequencer_addresses().values(),
                *shape.unit_addresses().values(),
            ):
                check_port(address, "another --base-port may be free")
            shape = shape if restore is None else restore.prepare(shape)
            _format(folder, shape, restore, archive=archive)
        if json.loads((folder / "dev.json").read_text()).get("archive") is False:
            settings = ("idle_archive=false", *settings)
    except BaseException:
        lock.close()
        raise
    # All its servers share one disk, so further archivers would protect nothing.
    return LocalCluster(folder, shape, lock, ("accept_few_archivers=true", *settings))


def _require_new(folder: Path, known: Shape | None) -> None:
    if known is not None:
        raise CommandError(
            f"{folder} already holds a cluster: --restore needs another --data, and later runs on "
            "a restored folder need no --restore",
            Status.USAGE,
        )


def _acquire_lock(lock: IO[str], folder: Path) -> None:
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        raise CommandError(
            f"{folder} is in use: a development cluster runs on it", Status.LOCAL
        ) from error


def _read_shape(folder: Path) -> Shape | None:
    """Return the shape of a formatted folder; None if it is new or only partly formatted."""
    path = folder / "dev.json"
    if not path.exists():
        return None
    try:
        stored = json.loads(path.read_text())
        if stored["format"] != FORMAT:
            raise CommandError(
                f"{path} has format {stored['format']}, and this program knows {FORMAT}: "
                "upgrade corfu-log",
                Status.LOCAL,
            )
        if not stored["formatted"]:
            return None
        shape = stored["shape"]
        return Shape(**{**shape, "sync": SyncMode(shape["sync"])})
    except (ValueError, KeyError, TypeError) as error:
        raise CommandError(
            f"{path} is not a valid development cluster file: {error}", Status.LOCAL
        ) from error


def _format(folder: Path, shape: Shape, restore: Restore | None, *, archive: bool | None) -> None:
    # Folders of an interrupted format never served anything, so start over.
    for path in folder.iterdir():
        if path.is_dir() and path.name.startswith(("sequencer-", "storage-", "archiver-")):
            shutil.rmtree(path)
        elif path.name in (CLUSTER_KEY_FILE, ADMIN_KEY_FILE):
            path.unlink()
    stored = {"format": FORMAT, "formatted": False, "shape": asdict(shape)}
    _write_json(folder / "dev.json", stored)
    key = write_first_keys(folder) if shape.keys else None
    if restore is not None:
        stored["archivers"] = restore.format(folder, shape, key)
    else:
        format_folders(
            folder,
            sequencers=shape.sequencer_addresses(),
            units=shape.unit_addresses(),
            chains=shape.chain_units(),
            sync=shape.sync,
            journal_mb=shape.journal_mb,
            key=key,
        )
    if archive is not None and not stored.get("archivers"):
        stored |= {"archivers": int(archive), "archive": archive}
    _write_json(folder / "dev.json", {**stored, "formatted": True})


def _identity(output: str) -> tuple[int, str]:
    """Return the server id and cluster id from a server's ready line."""
    found = re.search(r"^ready: (?:unit|replica) ([0-9]+) of cluster ([0-9a-f]+)", output, re.M)
    assert found is not None
    return int(found[1]), found[2]


def _gateway_address(port: int, option: str) -> Address:
    address = Address(HOST, port)
    check_port(address, f"another {option} may be free", socket.SOCK_STREAM)
    return address


def _write_json(path: Path, value: object) -> None:
    """Replace `path` atomically, so that readers never see a partial file."""
    new = path.with_name(path.name + ".new")
    write_private(new, json.dumps(value, indent=2) + "\n")
    os.replace(new, path)


def set_option(command: Command) -> Command:
    """Add `--set`, passed as `settings`, for commands that start their own replicas."""
    return click.option(
        "--set",
        "settings",
        multiple=True,
        metavar="NAME=VALUE",
        callback=_checked,
        help="Override a replica setting for this run, such as unit_dead_s=3. Can be repeated.",
    )(command)


def _checked(_context: object, _parameter: object, texts: tuple[str, ...]) -> tuple[str, ...]:
    try:
        parse_settings(SequencerSettings(), texts)
    except ValueError as error:
        raise CommandError(f"--set {error}", Status.USAGE) from error
    return texts
