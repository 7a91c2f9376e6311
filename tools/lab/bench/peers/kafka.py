"""Servers that speak the Kafka protocol: Apache Kafka, and gateways on a temporary cluster."""

from __future__ import annotations

import asyncio
import secrets
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from itertools import cycle
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.tables import counted
from corfu.types import SyncMode

from .base import Host, PeerError, PeerJob, PeerServers, Setup
from .corfu import CorfuServers
from .processes import PeerProcess, find_program, free_ports, wait_until

if TYPE_CHECKING:
    from confluent_kafka.admin import AdminClient

Result = TypeVar("Result")

_SERVERS = 3
_CLUSTER_ID = "Y29yZnUtYmVuY2gtMDAwMQ"
_JVM_OPTIONS = (
    "-Xms1g -Xmx1g -XX:+UseG1GC -XX:MaxGCPauseMillis=20 -XX:InitiatingHeapOccupancyPercent=35 "
    "-XX:+ExplicitGCInvokesConcurrent -XX:MaxInlineLevel=15 -XX:+AlwaysPreTouch"
)
"""The options of Kafka's own start script, and a heap that causes no page faults in a trial."""

_ADMIN_S = 30.0
_DELETION_S = 0.3
"""Pause after deleting a topic, so that the removal of its files does not slow the next trial."""

_DELETION_PAUSES_MAX = 30
"""The pause is repeated up to this often while the brokers have such files."""


def java_for(libs: Path) -> tuple[str, ...]:
    """Return the java command with Kafka's class path. Raises CommandError."""
    if not any(libs.glob("kafka_*.jar")):
        raise CommandError(
            f"{libs} has no kafka_*.jar: expected the libs folder of a Kafka 4 release",
            Status.LOCAL,
        )
    if (java := find_program("java")) is None:
        raise CommandError(
            "Kafka needs Java 17 or later, and there is no java in PATH", Status.LOCAL
        )
    return (java, *_JVM_OPTIONS.split(), "-cp", f"{libs.resolve()}/*")


def release_of(java: Sequence[str]) -> str:
    """Return the Kafka release in the class path of a command from `java_for`."""
    jars = sorted(Path(java[-1]).parent.glob("kafka_*.jar"))
    return jars[0].stem.partition("-")[2] if jars else "unknown"


class KafkaServers(PeerServers):
    """Three Kafka servers, each both broker and controller. Each trial has its own topic."""

    def __init__(self, setup: Setup, folder: Path) -> None:
        super().__init__(setup, folder)
        self._commands: dict[int, Sequence[str]] = {}
        self._brokers: dict[int, PeerProcess] = {}
        self._hosts: dict[int, Host] = {}

    async def start(self, stack: AsyncExitStack) -> None:
        """Format and start the servers."""
        setup = self.setup
        self._stack = stack
        flushed = "flush.messages=1" if setup.sync is SyncMode.ALWAYS else "no fsync"
        await self._start_brokers(await self._format())
        self.version = release_of(setup.java)
        self.durability = (
            f"3 servers, 3 replicas, min.insync.replicas=2, {flushed}, version {self.version}"
        )

    def _assign_hosts(self, ports: Sequence[int]) -> None:
        """Distribute the brokers, which are identified by their ports, over the hosts."""
        self._hosts = dict(zip(ports, cycle(self.setup.hosts)))

    def _address(self, broker: int, port: int | None = None) -> str:
        """Return a broker's address, or that of another port on its host."""
        return f"{self._hosts[broker].address}:{port or broker}"

    async def _format(self) -> dict[int, Sequence[str]]:
        """Format the servers' folders, and return each one's command by its port and node id."""
        ports, java = free_ports(2 * _SERVERS), self.setup.java
        controllers = dict(zip(ports[::2], ports[1::2], strict=True))
        self._assign_hosts([*controllers])
        commands: dict[int, Sequence[str]] = {}
        for port in controllers:
            file = self.folder / f"kafka-{port}.properties"
            settings = self._settings(port, controllers)
            file.write_text("".join(f"{name}={value}\n" for name, value in settings.items()))
            argv = [*java, "kafka.tools.StorageTool", "format", "-t", _CLUSTER_ID, "-c", str(file)]
            await PeerProcess("format", argv, self.folder, self._stack).require_success()
            commands[port] = [*java, "kafka.Kafka", str(file)]
        return commands

    def _settings(self, port: int, controllers: Mapping[int, int]) -> dict[str, object]:
        voters = {broker: self._address(broker, each) for broker, each in controllers.items()}
        return {
            "process.roles": "broker,controller",
            "node.id": port,
            "controller.quorum.voters": ",".join(f"{n}@{voter}" for n, voter in voters.items()),
            "controller.listener.names": "CONTROLLER",
            "listeners": f"PLAINTEXT://{self._address(port)},CONTROLLER://{voters[port]}",
            "log.dirs": self.folder / f"kafka-{port}",
            "log.segment.delete.delay.ms": 0,
            "log.initial.task.delay.ms": 0,
            "default.replication.factor": _SERVERS,
            "min.insync.replicas": 2,
            "offsets.topic.num.partitions": 4,
            "group.initial.rebalance.delay.ms": 0,
            # Let the kernel size the socket buffers. The defaults hold a tenth of a batch.
            "socket.send.buffer.bytes": -1,
            "socket.receive.buffer.bytes": -1,
            "replica.socket.receive.buffer.bytes": -1,
            # A follower that asks a new topic's leader too early would otherwise wait a second.
            "replica.fetch.backoff.ms": 50,
        }

    async def _start_brokers(self, commands: Mapping[int, Sequence[str]]) -> None:
        """Start a broker on each port, and wait until all accept connections."""
        self._commands.update(commands)
        for port, command in commands.items():
            argv = [*self._hosts[port].enter, *command]
            self._brokers[port] = PeerProcess(f"broker-{port}", argv, self.folder, self._stack)
        self.target["brokers"] = ",".join(map(self._address, self._brokers))
        self.target["pids"] = {str(port): each.pid for port, each in self._brokers.items()}

        async def listen() -> bool:
            try:
                for port in commands:
                    (await asyncio.open_connection(self._hosts[port].address, port))[1].close()
            except OSError:
                return False
            return True

        await wait_until(listen, list(self._brokers.values()), "a broker is not listening")

    def pids(self) -> Mapping[str, list[int]]:
        """Return the brokers' process ids."""
        return {"brokers": [each.pid for each in self._brokers.values()]}

    def _topic_config(self, job: PeerJob) -> dict[str, str]:
        syncs = job.needs_fsync or self.setup.sync is SyncMode.ALWAYS
        return {"flush.messages": "1"} if syncs else {}

    async def prepare(self, job: PeerJob) -> None:
        """Create the trial's topic."""
        from confluent_kafka.cimpl import NewTopic

        name = self.target["topic"] = f"corfu-bench-{secrets.token_hex(4)}"
        # A replication factor of -1 selects the brokers' default.
        topic = NewTopic(name, job.partitions, -1, config=self._topic_config(job))
        await self._administer(
            lambda admin: admin.create_topics([topic], request_timeout=_ADMIN_S)[name].result()
        )

    async def clean_up(self, job: PeerJob) -> None:
        """Restart the broker that the trial killed, or else delete the trial's topic."""
        if job.work == "kill":
            # Keep this small topic: the restarted broker may not serve requests yet.
            dead = [port for port, each in self._brokers.items() if each.has_exited()]
            await self._start_brokers({port: self._commands[port] for port in dead})
            return
        name = self.target["topic"]
        await self._administer(
            lambda admin: admin.delete_topics([name], request_timeout=_ADMIN_S)[name].result()
        )
        for _ in range(_DELETION_PAUSES_MAX):
            await asyncio.sleep(_DELETION_S)
            if not any(self.folder.glob(f"kafka-*/{name}-*")):
                break

    async def _administer(self, call: Callable[[AdminClient], Result]) -> Result:
        """Run an admin call in a thread, because it blocks on the brokers."""
        from confluent_kafka import KafkaException
        from confluent_kafka.admin import AdminClient

        brokers = self.target["brokers"]
        try:
            admin = AdminClient({"bootstrap.servers": brokers, "log_level": 0})
            return await asyncio.to_thread(call, admin)
        except KafkaException as error:
            raise PeerError(f"{brokers}: {error.args[0].str()}") from error


class GatewayServers(KafkaServers):
    """Gateways on a temporary cluster."""

    async def start(self, stack: AsyncExitStack) -> None:
        """Start the cluster, and then the gateways."""
        self._stack = stack
        self._cluster = CorfuServers(self.setup, self.folder)
        await self._cluster.start(stack)
        argv = [sys.executable, "-Pm", "corfu.tools", "gateway", "kafka"]
        argv += ["--cluster", self._cluster.target["cluster"], "--listen"]
        ports = free_ports(self.setup.gateways)
        self._assign_hosts(ports)
        await self._start_brokers({port: [*argv, self._address(port)] for port in ports})
        self.durability = f"{counted(len(ports), 'gateway')}, {self._cluster.durability}"

    def pids(self) -> Mapping[str, list[int]]:
        """Return the process ids of the gateways and of the cluster."""
        return {**super().pids(), **self._cluster.pids()}

    def _topic_config(self, job: PeerJob) -> dict[str, str]:
        return {}

    async def clean_up(self, job: PeerJob) -> None:
        """Also trim the log, since deleting a topic frees no disk space."""
        await super().clean_up(job)
        await self._cluster.clean_up(job)
