"""Checks of the erasures in a simulated archive: the rules `erased`, `listed` and `purged`."""

from __future__ import annotations

import math
from collections.abc import Iterable

from corfu.admin.erasures import ErasureClient
from corfu.admin.waiting import Waiter
from corfu.client.archive.erasure_list import ErasureCursor, read_erasures
from corfu.client.log_client import LogClient
from corfu.cluster.features import ClusterFeature
from corfu.messages import ErasedKey, Erasure
from corfu.sequencer.state.directory import Directory
from corfu.sequencer.state.erasures import erasures_of
from corfu.tools.lab.sim.checks.invariants import RuleBroken
from corfu.tools.lab.sim.world import World
from corfu.types import StreamId

from .files import StoredRecord

_SEARCHED_BYTES_MIN = 10
"""A shorter value could occur in a file by chance."""


class UnlimitedWaiter(Waiter):
    """Lets a purge wait without a deadline, in a step that expects progress."""

    def __init__(self, world: World) -> None:
        super().__init__(world.loop.time, math.inf)
        self._request_s = world.options.settle_s
        self._cause = "it has not finished"

    def request_deadline(self) -> float:
        """See `Waiter`."""
        return self._now() + self._request_s

    def on_wait(self, activity: str, problem: str) -> None:
        """Remember what the purge waits for."""
        self._cause = problem or f"it is still {activity}"

    def describe(self) -> str:
        """Return the violation of a purge that has stopped."""
        return f"liveness: the purge waits: {self._cause}"


class ErasureAuditor:
    """Follows the erasures in the directory."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._pending: dict[ErasedKey, Erasure] = {}
        self._until: dict[ErasedKey, int] = {}
        self._stored: dict[ErasedKey, list[tuple[float, int]]] = {}
        """For each key, the times at which the end of its erasures has risen, and each new end."""
        self._may_be_unlisted = False
        self.destroyed_archivers: list[str] = []
        """The addresses of the machines that the operator has lost or switched off."""

    def covers(self, stream: StreamId, key: bytes | None, offset: int) -> bool:
        """Return True if an erasure of a record was ever stored."""
        return key is not None and offset < self._until.get(ErasedKey.of(stream, key), 0)

    def stored_at(self, stream: StreamId, key: bytes | None, offset: int) -> float:
        """Return when the first erasure of a record was stored; infinity if there is none."""
        stored = () if key is None else self._stored.get(ErasedKey.of(stream, key), ())
        return next((time for time, until in stored if offset < until), math.inf)

    def follow(self, directory: Directory, records: Iterable[StoredRecord], trim_mark: int) -> None:
        """Raise RuleBroken if an erasure has finished while one of its records is readable."""
        if self._pending and not directory.is_enabled(ClusterFeature.RELEASE_0_7):
            self._may_be_unlisted = True
        before, self._pending = self._pending, {e.key: e for e in erasures_of(directory).pending}
        for key, erasure in self._pending.items():
            if erasure.until > self._until.setdefault(key, 0):
                self._until[key] = erasure.until
                self._stored.setdefault(key, []).append((self._world.loop.now, erasure.until))
        if not (ended := {k: each.until for k, each in before.items() if k not in self._pending}):
            return
        self._world.count("erasures finished")
        if max(ended.values()) > trim_mark:
            raise RuleBroken(f"erased: the units still serve the offsets from {trim_mark} on")
        for each in records:
            if each.key and each.position.offset < ended.get(
                ErasedKey.of(each.stream, each.key), 0
            ):
                raise RuleBroken(f"erased: a finished erasure has left {each}")

    async def check_list(self, log: LogClient, waiter: Waiter) -> None:
        """Raise RuleBroken unless the cluster's list has exactly the erasures that were stored."""
        if self._may_be_unlisted:
            return
        listed, cursor, is_complete = dict[ErasedKey, int](), ErasureCursor(), False
        while not is_complete:
            deadline = waiter.request_deadline()
            finished, pending, cursor, is_complete = await read_erasures(
                log.archive, cursor, deadline
            )
            for each in (*finished, *pending):
                listed[each.key] = max(each.until, listed.get(each.key, 0))
        if listed != self._until:
            raise RuleBroken(f"listed: the list has {listed}, but the erasures were {self._until}")

    async def check_purge(
        self, log: LogClient, records: Iterable[StoredRecord], waiter: Waiter
    ) -> None:
        """Purge, and search the folders of the running servers for the erased records."""
        world = self._world
        erased = (e.data for e in records if self.covers(e.stream, e.key, e.position.offset))
        values = [data for data in erased if data and len(data) >= _SEARCHED_BYTES_MIN]
        hosts = {str(number): host for number, host in enumerate(world.units, 1)}
        hosts |= {str(host.address): host for host in world.archiver_hosts}
        stopped = [name for name, host in hosts.items() if not host.running]
        client = ErasureClient(log.archive, waiter)
        await client.purge_erased(None, [*stopped, *self.destroyed_archivers])
        for host in (host for name, host in hosts.items() if values and name not in stopped):
            for file in host.disk.names():
                content = host.disk.read(file, 0, host.disk.size(file))
                if left := [value for value in values if value in content]:
                    raise RuleBroken(f"purged: {file} of {host.name} still has {left[0]!r:.40}")
            world.count("folders searched for erased values")
        if self.destroyed_archivers:
            # Rule `gone-stays-gone`: an operator names each server only once.
            await client.purge_erased(None, stopped)
            world.count("purges without the destroyed archivers")
