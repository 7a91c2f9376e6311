"""A simulated cluster that runs every kind of server and service, for the status matrix."""

import asyncio
from dataclasses import dataclass

from corfu.admin.admin_client import AdminClient
from corfu.admin.goal_client import set_goal
from corfu.admin.status import collect_status
from corfu.archiver.stores.store import DiskFullError, StoreError
from corfu.cluster.goals import Goal, GoalKind
from corfu.gateway.core.tasks import retry_until_available
from corfu.gateway.pulsar.protocol.wire import Command
from corfu.gateway.pulsar.service import PulsarTopicSettings
from corfu.tools.backup.writer import BackupSettings, BackupWriter
from corfu.tools.cli.common.options import STATUS_TIMEOUT_S
from corfu.tools.lab.sim.gateway.machines import GatewayMachine
from corfu.tools.lab.sim.gateway.pulsar_hosts import PulsarHost
from corfu.tools.lab.sim.machine.disk import SimDisk
from corfu.tools.lab.sim.machine.object_store import SimObjectStore
from corfu.tools.mirror.copier import Mirror
from corfu.tools.mirror.state import MirrorSpec
from tests.sim.backup import ignore
from tests.sim.gateways import Scenario
from tests.sim.kinesis.site import KinesisHost, KinesisScenario

TOPIC, COPIED, BACKUP_URL = "orders", "copied", "file:///backup"


class BackupDisk(SimObjectStore):
    """The store of a backup, which can hang, be full or be removed."""

    def __init__(self, world):
        super().__init__(world)
        self.is_full = self.is_removed = False
        self.responds = asyncio.Event()
        self.responds.set()

    async def put(self, name, data, **options):
        await self.responds.wait()
        if self.is_full:
            raise DiskFullError(f"cannot write {name}: the disk is full")
        if self.is_removed:
            raise StoreError(f"cannot write {name}: No such file or directory")
        await super().put(name, data, **options)


class ServiceMachine(GatewayMachine):
    """A machine whose process is `work(machine)`."""

    serves = is_appending = False

    def __init__(self, world, name, work):
        super().__init__(world, name)
        self._work, self.sockets = work, []

    async def open_log(self, world):
        log, driver = world.open_client(ordered=False)
        self.sockets.append((world, driver.address))
        if world is self.world:
            self.address = driver.address
        await retry_until_available(log, log.open)
        return log

    async def _run(self):
        await self._work(self)

    def _begin_stop(self):
        raise AssertionError("the matrix stops no process cleanly")

    def _forget_process(self):
        self.sockets = []


class KinesisMachine(KinesisHost):
    """A Kinesis gateway with the controls of the other machines."""

    is_port_blocked = False

    def __init__(self, world, name):
        super().__init__(world, name)
        world.tcp_hosts[name] = self._accept_probe

    async def _accept_probe(self):
        return "no reply" if self.is_port_blocked or self.app is None else ""

    async def _start(self, *arguments):
        self.address = None
        await super()._start(*arguments)
        self.address = self.app.service.log.endpoint.address

    def start(self):
        if self.app is None:
            self.starting = asyncio.ensure_future(super().start())

    def pause(self):
        self.group.pause()

    def resume(self):
        self.group.resume()


@dataclass(frozen=True)
class Culprit:
    """The machine that fails, and the subject under which the status must report it."""

    machine: object
    subject: str


class MatrixCluster(KinesisScenario):
    """The cluster under test. `source` is the cluster that its mirror copies."""

    def __init__(self, kinds):
        """Run several of each of these kinds. Of the other servers it runs one, and no service."""
        self.kinds = kinds
        super().__init__(
            2 * ("kafka" in kinds),
            replicas=3 if "replica" in kinds else 1,
            units_per_chain=3 if "unit" in kinds else 1,
            spares=int("unit" in kinds),
            archivers=3 if "archiver" in kinds else 1,
            native_share=1.0,
        )
        self.source = Scenario(0, seed=2, loop=self.loop, native_share=1.0)
        self.checks_timers = self.source.checks_timers = False
        self.store = BackupDisk(self)
        self.services = {
            "pulsar": [PulsarHost(self, f"pulsar{n}", PulsarTopicSettings()) for n in (1, 2)],
            "kinesis": [KinesisMachine(self, f"kinesis{n}") for n in (1, 2)],
            "mirror": [ServiceMachine(self, "mirror", self._run_mirror)],
            "backup": [ServiceMachine(self, "backup", self._run_backup)],
        }

    async def start_services(self):
        if "mirror" in self.kinds:
            self.source.start()
            async with await self.source.log() as log:
                await log.stream(COPIED).append(b"first")
        for kind, machines in self.services.items():
            for machine in machines if kind in self.kinds else ():
                machine.start()

    async def _run_mirror(self, machine):
        logs = await machine.open_log(self.source), await machine.open_log(self)
        mirror = Mirror("east", *logs, warn=ignore)
        await mirror.open(MirrorSpec((COPIED,), (), ""))
        await mirror.run()

    async def _run_backup(self, machine):
        log, settings = await machine.open_log(self), BackupSettings()

        def wall():
            return self.wall_time(machine.address)

        writer = BackupWriter(log, self.store, settings, wall=wall, progress=ignore, warn=ignore)
        await writer.follow(BACKUP_URL, ignore)

    async def status(self):
        """Return what `corfu status` reports."""
        client = AdminClient(self.open_driver(self.native()), connect=self.probe_tcp)
        cluster = ",".join(map(str, self.sequencers))
        try:
            return await collect_status(client, cluster, STATUS_TIMEOUT_S, self.loop.time)
        finally:
            client.driver.stop()

    async def replace_folder(self, host):
        """Do what the manual prescribes for a server that has lost its folder."""
        if host in self.units:
            self.wipe(host)
        elif host in self.archivers:
            host.disk = SimDisk()
        else:
            (leader,) = self.leaders()
            new, tool = self.join_replica(leader.process.core), self.admin()[0]
            old = self.replicas.index(host) + 1
            goal = Goal(self.entropy(16), GoalKind.REPLACE_REPLICA, (), new, old)
            await tool.open(20)
            assert (await set_goal(tool, goal, 20)).accepted
            host.is_removed = True

    # The choice of a culprit.

    async def replica(self, leads):
        host = next(each for each in self.replicas if each.process.core.leads == leads)
        return Culprit(host, f"replica {host.process.core.identity.replica}")

    async def unit(self, index):
        """Return the unit at an index of the chain, or the spare for None."""
        (chain,) = self.leaders()[0].process.core.state.active.open_segment.chains
        (id_,) = {*range(1, len(self.units) + 1)} - {*chain} if index is None else [chain[index]]
        return Culprit(self.units[id_ - 1], f"unit {id_}")

    async def archiver(self, is_worker):
        host = next(e for e in self.archivers if e.process.archive.is_worker == is_worker)
        return Culprit(host, f"archiver {host.address}")

    async def kafka_leader(self):
        host = await self.leader(TOPIC)
        return Culprit(host, f"gateway {host.name}:9092")

    async def pulsar_owner(self):
        connection = await self.services["pulsar"][0].connect()
        url = (await connection.request(Command.LOOKUP_TOPIC, topic="t")).broker_service_url
        connection.close()
        (host,) = (each for each in self.services["pulsar"] if each.url == url)
        return Culprit(host, f"gateway {host.name}:6650")

    async def kinesis_in_use(self):
        return Culprit(self.services["kinesis"][0], "gateway kinesis1:0")

    async def running_mirror(self):
        return Culprit(self.services["mirror"][0], "mirror east")

    async def following_backup(self):
        return Culprit(self.services["backup"][0], f"backup {BACKUP_URL}")


ROLES = {
    "replica": {"leader": lambda c: c.replica(True), "follower": lambda c: c.replica(False)},
    "unit": {
        "head": lambda c: c.unit(0),
        "tail": lambda c: c.unit(-1),
        "spare": lambda c: c.unit(None),
    },
    "archiver": {"worker": lambda c: c.archiver(True), "other": lambda c: c.archiver(False)},
    "kafka": {"leader": MatrixCluster.kafka_leader},
    "pulsar": {"owner": MatrixCluster.pulsar_owner},
    "kinesis": {"used": MatrixCluster.kinesis_in_use},
    "mirror": {"running": MatrixCluster.running_mirror},
    "backup": {"following": MatrixCluster.following_backup},
}
"""For each kind and each of its roles, the function that finds the `Culprit`."""
