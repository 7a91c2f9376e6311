"""Writes the folders in `COMMIT_partitions.tar.xz`: a simulated cluster with evicted partitions.

Run it with the release's `corfu` and `tests` on the path, and the target file as its argument.
"""

import io
import sys
import tarfile

from corfu.gateway.kafka import messages as m
from corfu.tools.lab.sim.kafka_clients import Client, Observations
from corfu.tools.lab.sim.kafka_transactions import TOPIC, Producer
from tests.sim.archive import archive_test


def store(hosts):
    with tarfile.open(sys.argv[1], "w:xz") as archive:
        for host in hosts:
            for name, data in host.disk.copy().files.items():
                member = tarfile.TarInfo(f"{host.name}/{name}")
                member.size = len(data)
                archive.addfile(member, io.BytesIO(data))


@archive_test(gateways=1)
async def write(scenario):
    """The partitions end with a commit, an abort, only an abort, and only a commit marker."""
    log = await scenario.archive_on(hot_s=3600)
    await scenario.create(TOPIC, 4)
    producer = Producer(Client("writer", scenario.gateways, Observations(scenario)), "a", 2)
    await producer.start()
    for partitions, commits in ((0,), False), ((0, 1, 3), True), ((1, 2), False):
        for partition in partitions:
            await producer.write(partition, b"committed" if commits else b"aborted")
        await producer.end(commits=commits)
    kind = m.DeleteRecordsRequest
    await scenario.ask(kind([kind.Topic(TOPIC, [kind.Partition(3, 1)])]))
    await scenario.run_archive(log)
    store([*scenario.replicas, *scenario.units, *scenario.archivers])


if __name__ == "__main__":
    write()
