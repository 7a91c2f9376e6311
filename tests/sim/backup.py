"""Test harness: backs up a simulated cluster, and restores the backup into another."""

import asyncio

from corfu.tools.backup.catalog import read_catalog
from corfu.tools.backup.plan import Planner, first_offset_after
from corfu.tools.backup.restore import Restorer
from corfu.tools.backup.selection import Selector
from corfu.tools.backup.writer import BackupSettings, BackupWriter
from corfu.tools.lab.sim.archive.restores import restore_into
from corfu.tools.lab.sim.machine.object_store import SimObjectStore
from tests.sim.archive.cluster import ArchiveScenario


def ignore(_text):
    pass


async def select(store, *, offset=None, time=None):
    selector = Selector(store, await read_catalog(store), ignore)
    if time is not None:
        return await selector.to_time(round(time * 1e6))
    return selector.to_end() if offset is None else await selector.to_offset(offset)


class Source(ArchiveScenario):
    """A cluster with a store for its backup."""

    def __init__(self, gateways=0, **options):
        super().__init__(gateways, **options)
        self.store = SimObjectStore(self)
        self.warnings = []

    async def writer(self, skew_s=0, **settings):
        return BackupWriter(
            await self.log(),
            self.store,
            BackupSettings(**{"file_bytes": 20_000, "list_length_min": 2, **settings}),
            wall=lambda: self.loop.time() + skew_s,
            progress=ignore,
            warn=self.warnings.append,
        )

    async def back_up(self, **settings):
        return await (await self.writer(**settings)).add_point()

    async def moment(self):
        """Return a time between all earlier and all later entries."""
        await asyncio.sleep(0.2)
        return self.loop.now - 0.1

    async def planner(self):
        return Planner(await read_catalog(self.store))


class Restored(ArchiveScenario):
    """A new cluster, restored to the end, to an offset, or to a time in seconds."""

    def __init__(self, source, gateways=0, *, offset=None, time=None, now=0, **options):
        super().__init__(gateways, seed=source.seed + 1000, **options)
        self.store = SimObjectStore(self)
        self.store.objects = dict(source.store.objects)
        try:
            self.loop.run(self._restore(max(now, source.loop.now), offset, time))
        except BaseException:
            self.loop.close()
            raise

    async def _restore(self, now, offset, time):
        await asyncio.sleep(now)
        self.plan, _, self.warnings = await select(self.store, offset=offset, time=time)
        points = (await read_catalog(self.store)).points()
        self.first_offset = first_offset_after(points, self.loop.now)
        restorer = Restorer(self.store, self.plan, self.first_offset, ignore)
        self.bootstrap = await restore_into(self, self.archivers, restorer)
