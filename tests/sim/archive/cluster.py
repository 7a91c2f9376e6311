"""Test harness: a simulated cluster with archivers, and optionally with Kafka gateways."""

import asyncio
import dataclasses
from functools import cache

import zstandard
from msgspec.structs import replace

import corfu
from corfu.admin.goal_client import set_goal
from corfu.archiver.stores.settings import ArchiverSettings
from corfu.client.settings import ClientSettings
from corfu.cluster.goals import Goal, GoalKind
from corfu.formats.compression import Compression
from corfu.messages import ArchiveConfig
from corfu.tools.lab.sim.archive.archivers import archiver_host
from corfu.types import GoalId
from tests.sim.gateways import Scenario
from tests.sim.harness import as_test

SETTINGS = ArchiverSettings(file_bytes=200_000, block_bytes=4000, cut_s=5, reserve_bytes=10_000)


class ArchiveScenario(Scenario):
    def __init__(self, gateways=0, *, archivers=1, archiver=None, stores=None, **options):
        super().__init__(gateways, **options)
        settings = replace(SETTINGS, **(archiver or {}))
        self.archivers = [
            archiver_host(self, number + 1, settings, stores or {}) for number in range(archivers)
        ]

    def start(self):
        super().start()
        for host in self.archivers:
            host.start()

    async def settled(self):
        if self.gateways:
            await super().settled()

    async def dictionary_log(self):
        """Return a client with the settings of `dictionary_client`."""
        usual = self.options
        self.options = dataclasses.replace(usual, client=dictionary_client())
        log, self.options = self.client()[0], usual
        return await log.open(timeout=20)

    def deadline(self, seconds=120):
        return self.loop.time() + seconds

    async def archive_on(self, *, hot_s=0, hot_bytes=0, store=""):
        """Turn the archive on, and return an admin's log."""
        log = await self.log()
        config = ArchiveConfig(1, store, hot_s, hot_bytes, len(self.archivers))
        await log.archive.configure(config, self.deadline())
        return log

    async def run_archive(self, log, *, purges=True):
        """Archive and evict everything that was appended, and apply all policies."""
        run = await log.archive.request_run(self.deadline(), purges=purges)
        is_done = await log.archive.wait_for(
            lambda s: s.finished_run >= run.number, self.deadline()
        )
        assert is_done, [host.log for host in self.archivers]
        await asyncio.sleep(2)
        self.check()

    def data_files(self, number=0):
        return [name for name in self.archivers[number].disk.names() if name.endswith(".data")]

    def stored_bytes(self, number=0):
        disk = self.archivers[number].disk
        return b"".join(disk.read(name, 0, disk.size(name)) for name in self.data_files(number))


def archive_test(gateways=0, **options):
    """Turn `async def test_x(scenario, ...)` into a test that runs in a new `ArchiveScenario`."""
    return as_test(lambda test_body: ArchiveScenario(gateways, **options).play(test_body))


async def fill(log, rounds=40, size=100):
    """Append plain, single-stream and mixed entries. Return all records as readers get them."""
    a, b = log.stream("a"), log.stream("b")
    for n in range(rounds):
        data = b"%05d" % n + b"." * size
        await log.append(b"plain" + data)
        await a.append(b"only-a" + data, key=f"k{n % 5}", headers={"n": b"%d" % n})
        await log.append_many(
            [
                a.record(b"a" + data, key=f"k{n % 7}"),
                b.record(b"secret" + data, key=f"k{n % 3}", time=1000.0 + n),
                b"mixed-plain" + data,
                a.record(None, key=f"gone{n}"),
            ]
        )
    return await read(log, "a", "b")


async def read(log, *streams, start=corfu.EARLIEST):
    return [record async for record in log.scan(start, streams=streams)]


async def whole(log, start=corfu.EARLIEST):
    return [(r.position, r.data, r.key, r.headers) async for r in log.scan(start)]


async def lose_the_chain(scenario, log):
    """Replace the disks of all units of the first chain, and abandon it."""
    cluster = log.archive._cluster
    chain = cluster.layout.open_segment.chains[0]
    for unit in chain:
        scenario.wipe(scenario.units[unit - 1])
    goal = Goal(GoalId(bytes(16)), GoalKind.ABANDON_CHAIN, chain)
    await asyncio.sleep(10)
    assert (await set_goal(cluster, goal, 30)).accepted
    for unit in chain:
        scenario.units[unit - 1].start()


@cache
def dictionary_client():
    """Return the settings of a client that compresses with a dictionary, which archivers lack."""
    rows = [b'{"number": %d, "item": "%s"}' % (n, b"ab" * (n % 20)) for n in range(1000)]
    dictionary = zstandard.train_dictionary(1024, rows).as_bytes()
    return ClientSettings(compression=Compression("zstd", dictionaries=(dictionary,)))
