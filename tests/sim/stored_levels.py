"""Test harness: clusters that release 0.6 has left at gateway level 1 or 2.

`tests/integration/released/store_levels.py` has written their folders.
"""

import tempfile
from pathlib import Path

from corfu.tools.lab.sim.gateway.kafka_hosts import GatewayHost
from tests.integration.releases import disk_of, unpacked
from tests.sim.archive.cluster import ArchiveScenario
from tests.sim.harness import as_test


class StoredScenario(ArchiveScenario):
    """A cluster that starts from stored folders, without gateways."""

    def __init__(self, name, *, archivers=0, **options):
        super().__init__(archivers=archivers, **options)
        with tempfile.TemporaryDirectory() as temporary:
            folder = unpacked("833f009a_levels", Path(temporary)) / name
            for host in (*self.replicas, *self.units):
                host.disk.restore(disk_of(folder / host.name).copy())

    async def start_gateways(self, count=1, settings=None):
        """Start gateways at the same time. The first has the address of the stored node."""
        self.gateways = [GatewayHost(self, f"gateway{n + 1}", settings) for n in range(count)]
        for host in self.gateways:
            host.start()
        await self.settled()


def stored_test(name, **options):
    """Turn `async def test_x(scenario, ...)` into a test that runs in a `StoredScenario`."""
    return as_test(lambda test_body: StoredScenario(name, **options).play(test_body))
