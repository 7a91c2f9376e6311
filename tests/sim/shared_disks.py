"""Test harness: three machines, each with a replica, a unit and an archiver on one small disk.

The sizes are those of a default cluster on disks of 2 GiB, divided by 256. Every other seed has
disks of 1 GiB, with a smaller reserve.
"""

import asyncio
from dataclasses import replace

from corfu.sequencer.settings import SequencerSettings
from corfu.tools.lab.sim.machine.disk_worker import DiskLatency
from corfu.types import Address, SyncMode
from tests.sim.archive.cluster import ArchiveScenario


class Machine:
    """Servers that share a disk with the files of another program."""

    def __init__(self, disk_bytes, *hosts):
        self.disk_bytes, self.hosts = disk_bytes, hosts
        self.foreign_bytes = 0
        for host in hosts:
            host.disk._unused_bytes = self.free_bytes
            host.disk.total_bytes = lambda: disk_bytes

    def free_bytes(self):
        used = self.foreign_bytes + sum(host.disk.used_bytes for host in self.hosts)
        return max(0, self.disk_bytes - used)

    def fill(self):
        self.foreign_bytes += self.free_bytes()

    async def restart(self, rng, hosts=None, *, cuts_power=False):
        hosts = list(hosts or self.hosts)
        for host in hosts:
            if cuts_power:
                host.cut_power()
            else:
                host.kill()
        rng.shuffle(hosts)
        for host in hosts:
            await asyncio.sleep(rng.choice((0, 0.01, 0.4)))
            host.start()
            assert host.running


class SharedDisks(ArchiveScenario):
    def __init__(self, seed):
        super().__init__(
            seed=seed, replicas=3, units_per_chain=3, archivers=3, idle_archive=True,
            accept_few_archivers=False, unit_journal_bytes=128 << 10,
            datagram_bytes_max=1400 if seed % 10 == 9 else 65_000, native_share=0.8,
            sync=SyncMode.OS if seed % 5 == 3 else SyncMode.ALWAYS,
            sequencer=SequencerSettings(sample_s=1.0),
            archiver={"file_bytes": 256 << 10, "block_bytes": 32 << 10, "reserve_bytes": 768 << 10},
        )  # fmt: skip
        self.checks_timers = False
        for unit, archiver in zip(self.units, self.archivers, strict=True):
            archiver.address = Address(unit.address.host, archiver.address.port)
        hosts = zip(self.replicas, self.units, self.archivers, strict=True)
        self.disk_bytes = (8 if seed % 2 else 4) << 20
        self.shared = [Machine(self.disk_bytes, *each) for each in hosts]

    def set_sync_time(self, seconds):
        """Set the time of a sync on all disks, also for the servers that start later."""
        latency = DiskLatency(sync_s_min=0.8 * seconds, sync_s_max=seconds, stall_probability=0)
        self.options = replace(self.options, latency=latency)
        for machine in self.shared:
            for host in machine.hosts:
                host.set_disk_latency(latency)
