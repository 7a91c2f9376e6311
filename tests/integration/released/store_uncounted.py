"""Writes the folders in `833f009a_uncounted.tar.xz`: a record archived without a Kafka offset.

Run it with that release's `corfu` and `tests` on the path, and the target file as its argument.
"""

import io
import sys
import tarfile

import pytest

from corfu.cluster.features import ClusterFeature
from corfu.sequencer.handlers.directory import DirectoryHandler
from tests.sim.archive.cluster import ArchiveScenario
from tests.sim.cluster import leave_out_features


def refuse(handler, message, sender, _now):
    handler.refuse(message, sender, "no")


async def write(scenario):
    log = await scenario.archive_on()
    await log.stream("a").append(b"old")
    await scenario.run_archive(log)
    with tarfile.open(sys.argv[1], "w:xz") as archive:
        for host in (*scenario.replicas, *scenario.units, *scenario.archivers):
            for name, data in host.disk.copy().files.items():
                member = tarfile.TarInfo(f"{host.name}/{name}")
                member.size = len(data)
                archive.addfile(member, io.BytesIO(data))


if __name__ == "__main__":
    with pytest.MonkeyPatch.context() as patch:
        leave_out_features(patch, ClusterFeature.RELEASE_0_5)
        patch.setattr(DirectoryHandler, "_on_raise_cell", refuse)
        ArchiveScenario().play(write)
