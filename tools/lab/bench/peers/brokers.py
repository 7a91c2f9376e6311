"""The two sides of `corfu bench kafka`: gateways on a temporary cluster, and Apache Kafka."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import corfu
from corfu.tools.cli.tables import counted
from corfu.types import SyncMode

from .base import PeerUnavailableError, Setup
from .corfu import CorfuServers
from .processes import HOST, PeerProcess, find_program, free_ports, stop, wait_until

_KAFKA_SERVERS = 3
_KAFKA_CLUSTER = "Y29yZnUtYmVuY2gtMDAwMQ"
_START_S_MAX = 120.0


class Brokers:
    """A set of broker processes that Kafka clients connect to, indexed by port."""

    def __init__(self, name: str, durability: str, folder: Path) -> None:
        self.name = name
        self.durability = durability
        self.processes: dict[int, PeerProcess] = {}
        self.cluster: CorfuServers | None = None
        """The corfu cluster behind the brokers, if they are gateways."""
        self._folder = folder
        self._commands: dict[int, Sequence[str]] = {}

    @property
    def bootstrap(self) -> str:
        """The `bootstrap.servers` value for clients."""
        return ",".join(f"{HOST}:{port}" for port in self.processes)

    def pids(self) -> list[int]:
        """Return the brokers' process ids."""
        return [process.pid for process in self.processes.values()]

    @asynccontextmanager
    async def running(
        self, ports: Sequence[int], command: Callable[[int], Sequence[str]]
    ) -> AsyncIterator[None]:
        """Run one broker on each port for the duration of the context."""
        self._commands = {port: command(port) for port in ports}
        try:
            await self.start(*ports)
            yield
        finally:
            # Kill them: the data is not needed, and Kafka's last broker is slow to shut down.
            for process in self.processes.values():
                process.kill()
            await stop(list(self.processes.values()))

    async def start(self, *ports: int) -> None:
        """Start the brokers for these ports, and wait until they accept connections."""
        for port in ports:
            name = f"{self.name}-{port}"
            log = self._folder / f"{name}.log"
            self.processes[port] = PeerProcess(name, self._commands[port], log)

        async def listen() -> bool:
            try:
                for port in ports:
                    (await asyncio.open_connection(HOST, port))[1].close()
            except OSError:
                return False
            return True

        what = f"{self.name} is not listening"
        await wait_until(listen, list(self.processes.values()), what, _START_S_MAX)

    async def free_space(self) -> None:
        """Reclaim the disk space of deleted topics. Kafka does this by itself."""
        if self.cluster is not None:
            async with corfu.connect(str(self.cluster.target()["cluster"])) as log:
                await log.trim(corfu.LATEST)


@asynccontextmanager
async def gateways(folder: Path, sync: SyncMode, count: int) -> AsyncIterator[Brokers]:
    """Run a cluster with one chain and `count` gateways."""
    async with CorfuServers(Setup(folder=folder, sync=sync)) as cluster:
        durability = f"{counted(count, 'gateway')}, {cluster.durability}"
        brokers = Brokers("gateway", durability, folder)
        brokers.cluster = cluster
        command = [sys.executable, "-m", "corfu.tools", "gateway", "kafka"]
        command += ["--cluster", str(cluster.target()["cluster"]), "--listen"]
        async with brokers.running(free_ports(count), lambda port: [*command, f"{HOST}:{port}"]):
            yield brokers


def java_for(libs: Path) -> list[str]:
    """Return the java command with Kafka's class path. Raises PeerUnavailableError."""
    if not any(libs.glob("kafka_*.jar")):
        raise PeerUnavailableError(
            f"{libs} has no kafka_*.jar: expected the libs folder of a Kafka 4 release"
        )
    java = find_program("java")
    if java is None:
        raise PeerUnavailableError("Kafka needs Java 17 or later, and there is no java in PATH")
    return [java, "-Xmx384m", "-Xms256m", "-XX:+UseG1GC", "-cp", f"{libs.resolve()}/*"]


@asynccontextmanager
async def kafka(folder: Path, sync: SyncMode, java: list[str]) -> AsyncIterator[Brokers]:
    """Run three Kafka servers, each both a broker and a controller."""
    free = free_ports(2 * _KAFKA_SERVERS)
    controllers = dict(zip(free[::2], free[1::2], strict=True))
    files = {port: _configure(folder, sync, port, controllers) for port in controllers}
    for file in files.values():
        arguments = ["kafka.tools.StorageTool", "format", "-t", _KAFKA_CLUSTER, "-c", file]
        await PeerProcess(
            "Kafka's format", [*java, *arguments], folder / "format.log"
        ).require_success()
    flushed = "flush.messages=1" if sync is SyncMode.ALWAYS else "no fsync"
    brokers = Brokers("kafka", f"3 servers, 3 replicas, min.insync.replicas=2, {flushed}", folder)
    async with brokers.running(list(files), lambda port: [*java, "kafka.Kafka", files[port]]):
        yield brokers


def _configure(folder: Path, sync: SyncMode, port: int, controllers: dict[int, int]) -> str:
    """Write a server's properties file and return its path. The node id is the port."""
    voters = [f"{node}@{HOST}:{controller_port}" for node, controller_port in controllers.items()]
    settings = {
        "process.roles": "broker,controller",
        "node.id": port,
        "controller.quorum.voters": ",".join(voters),
        "controller.listener.names": "CONTROLLER",
        "listeners": f"PLAINTEXT://{HOST}:{port},CONTROLLER://{HOST}:{controllers[port]}",
        "log.dirs": folder / f"kafka-{port}",
        "log.segment.delete.delay.ms": 0,
        "default.replication.factor": _KAFKA_SERVERS,
        "min.insync.replicas": 2,
        "offsets.topic.num.partitions": 4,
    }
    if sync is SyncMode.ALWAYS:
        settings["log.flush.interval.messages"] = 1
    path = folder / f"kafka-{port}.properties"
    path.write_text("".join(f"{name}={value}\n" for name, value in settings.items()))
    return str(path)
