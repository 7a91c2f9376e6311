"""An embedded log on a simulated disk, in virtual time."""

import random

from corfu.embedded.folder import open_store
from corfu.embedded.local_log import LocalLog
from corfu.formats.entry_ids import ClientId
from corfu.journal.format import JournalSettings
from corfu.tools.lab.sim.machine.disk import SimDisk
from corfu.tools.lab.sim.machine.disk_worker import DiskLatency, SimDiskWorker
from corfu.tools.lab.sim.machine.loop import VirtualLoop
from tests.sim.harness import as_test

FILE_BYTES = 64 << 10


def _raise(error):
    raise error


def all_bytes(disk):
    return b"".join(disk.read(name, 0, disk.size(name)) for name in disk.names())


class Folder:
    def __init__(self, disk=None, *, file_bytes=FILE_BYTES, seed=0):
        self.disk = SimDisk() if disk is None else disk
        self.loop = VirtualLoop()
        self.rng = random.Random(seed)
        self._settings = JournalSettings(file_bytes, spares_wanted=2)
        self._log = None

    def open(self, codec=None):
        store = open_store(self.disk, "folder", self._settings, self.rng.randbytes)
        latency = DiskLatency(stall_probability=0)
        self.worker = SimDiskWorker(self.disk, self.loop, self.rng, latency, _raise)
        self._log = LocalLog(
            store,
            self.worker,
            loop=self.loop,
            client_id=ClientId(self.rng.randbytes(8)),
            pid=lambda: 1,
            wall_us=lambda: round(1e6 * (1.7e9 + self.loop.time())),
            on_close=self.worker.stop,
            codec=codec,
        )
        return self._log

    async def log(self, codec=None):
        """Close the log if it is open, and open it again."""
        if self._log is not None:
            await self._log.close()
        return self.open(codec)

    def play(self, test_body):
        async def run():
            result = await test_body(self)
            await self._log.close()
            return result

        try:
            return self.loop.run(run())
        finally:
            self.loop.close()

    def segments(self):
        return [name for name in self.disk.names() if name.startswith("segment-")]

    def size(self):
        return sum(map(self.disk.size, self.disk.names()))


def embedded_test(**options):
    """Turn `async def test_x(folder, ...)` into a test that runs with a new `Folder`."""
    return as_test(lambda test_body: Folder(**options).play(test_body))
