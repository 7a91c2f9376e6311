"""A simulated object store, with errors, outages, and writes that take effect late."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial

from corfu.archiver.stores.store import BadFileError, FileFilter, StoreError, any_file
from corfu.tools.lab.sim.world import World

from .randomness import generator

STORE_URL = "s3://simulated/archive"

_LATE_S_MAX = 6.0
_LATENCIES_S_MAX = (0.002, 0.02, 0.06)


class SimObjectStore:
    """Implementation of `corfu.archiver.stores.store.ArchiveStore` in virtual time.

    A write that has been sent takes effect even if its sender is killed.

    Attributes:
        objects: The content of each object, by name.
        error_share: Fraction of the requests that fail. Half of the failed writes take effect
            anyway, up to six seconds later.
        outages: While this is above 0, all requests fail without effect.
        writes_pending: Number of writes that have yet to take effect.
    """

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = generator("object-store", world.seed)
        self._latency_s_max = self._rng.choice(_LATENCIES_S_MAX)
        self.objects: dict[str, bytes] = {}
        self.error_share = 0.0
        self.outages = 0
        self.writes_pending = 0

    def recover(self) -> None:
        """Answer with the lowest latency from now on."""
        self._latency_s_max = min(_LATENCIES_S_MAX)

    async def put(self, name: str, data: bytes, *, frees_space: bool = False) -> None:
        """See `ArchiveStore`."""
        await self._write(f"write {name}", partial(self.objects.__setitem__, name, data))

    async def delete(self, name: str) -> None:
        """See `ArchiveStore`."""
        await self._write(f"delete {name}", lambda: self.objects.pop(name, None))

    async def get(self, name: str, position: int, length: int, *, fresh: bool = False) -> bytes:
        """See `ArchiveStore`."""
        data = (await self._read(f"read {name}")).get(name)
        if data is None or len(data) < position + length:
            raise BadFileError(name, "is missing, or too short")
        return data[position : position + length]

    async def sizes(self, prefix: str = "", *, where: FileFilter = any_file) -> dict[str, int]:
        """See `ArchiveStore`."""
        objects = await self._read("list")
        return {
            name: len(data)
            for name, data in objects.items()
            if name.startswith(prefix) and where(name, len(data))
        }

    async def _read(self, doing: str) -> dict[str, bytes]:
        """Return the objects as they were at some time during the request."""
        await asyncio.sleep(self._latency_s())
        objects = dict(self.objects)
        await asyncio.sleep(self._latency_s())
        if self._fails():
            raise StoreError(f"cannot {doing}: the simulated store has failed")
        return objects

    async def _write(self, doing: str, effect: Callable[[], object]) -> None:
        if not self._fails():
            done = asyncio.Event()
            self._apply_later(self._latency_s(), effect, done)
            await done.wait()
            await asyncio.sleep(self._latency_s())
            return
        if not self.outages and self._rng.random() < 0.5:
            self._world.count("late store write")
            self._apply_later(self._rng.uniform(0, _LATE_S_MAX), effect, asyncio.Event())
        await asyncio.sleep(self._latency_s())
        raise StoreError(f"cannot {doing}: the simulated store has failed")

    def _apply_later(
        self, delay_s: float, effect: Callable[[], object], done: asyncio.Event
    ) -> None:
        def apply() -> None:
            effect()
            self.writes_pending -= 1
            done.set()

        self.writes_pending += 1
        self._world.loop.call_later(delay_s, apply, context=self._world.network.context)

    def _fails(self) -> bool:
        return self.outages > 0 or self._rng.random() < self.error_share

    def _latency_s(self) -> float:
        return self._rng.uniform(0, self._latency_s_max)
