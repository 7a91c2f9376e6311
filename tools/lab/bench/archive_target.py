"""A temporary cluster whose archive is on and evicts at once, for `corfu bench archive`."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterable, Sequence
from operator import sub

import msgspec

import corfu
from corfu.client.log_client import LogClient
from corfu.client.settings import ClientSettings
from corfu.formats.labels import NewRecord
from corfu.messages import ArchiveConfig, CountsAre, GetCounts
from corfu.runtime.event_loop import cancel_and_wait
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.options import own_key
from corfu.tools.cli.local.processes import Process

from .archive_goals import ArchiverUsage
from .stats.usage import cpu_s, memory_bytes
from .target import ClusterSpec, StatusCallback, Target, target

TIMEOUT_S = 60.0
"""Timeout of one request, which is long because a disk under full load may stall."""

STALL_S_MAX = 300.0
"""Longest wait for the worker's next manifest."""

_POLL_S = 0.25

_IDLE_S, _IDLE_CPU_SHARE = 2.0, 0.02
"""The worker is idle if it commits nothing for this long, and uses under this share of a CPU."""

_CALLS_IN_FLIGHT = 64


class ArchiveTarget:
    """A running cluster with archivers, and a client of it."""

    def __init__(self, running: Target, log: LogClient) -> None:
        self.target = running
        self.local = running.temporary
        self.log = log
        self.show_status = running.show_status
        self.archivers = [each for each in self.local.processes if each.program.role == "archiver"]

    @property
    def deadline(self) -> float:
        """The deadline of a request that starts now."""
        return self.log.endpoint.now() + TIMEOUT_S

    async def counts(self, server: Process) -> dict[str, int]:
        """Return a server's counters."""
        message = GetCounts(self.log.endpoint.new_request())
        reply = await self.log.endpoint.ask(server.program.address, message, TIMEOUT_S)
        assert isinstance(reply, CountsAre)
        return {each.name: each.value for each in reply.counts}

    async def usage(self, archivers: Iterable[Process]) -> ArchiverUsage:
        """Return what these archivers have used together since they started."""
        seconds, read, written = 0.0, 0, 0
        for process in archivers:
            seconds += _cpu_s(process)
            counts = await self.counts(process)
            read += counts["archive_bytes_read"]
            written += counts["archive_bytes_written"]
        return ArchiverUsage(seconds, read, written)

    def peak_memory_bytes(self) -> int:
        """Return the highest resident memory that any archiver has had."""
        return max(memory_bytes(process.pid, peak=True) for process in self.archivers)

    async def stored_bytes(self) -> int:
        """Return the size of the archive's data files."""
        return (await self.log.archive.usage(self.deadline)).stored_bytes

    async def append(
        self, calls: Iterable[Sequence[NewRecord]], total: int, log: LogClient | None = None
    ) -> None:
        """Append the records of each call together. `total` is the number of calls."""
        numbered, append_many = enumerate(calls), (log or self.log).append_many

        async def append_some() -> None:
            for number, records in numbered:
                if not number % 256:
                    self.show_status(f"appending: {100 * number // total} %")
                await append_many(records)

        tasks = [asyncio.create_task(append_some()) for _ in range(_CALLS_IN_FLIGHT)]
        try:
            await asyncio.gather(*tasks)
        finally:
            await cancel_and_wait(*tasks)

    async def evict_all(self) -> None:
        """Wait until the log is archived and evicted. This forces no rewrite or compaction."""
        log, tail = self.log, await self.log.tail()
        # Trimming an empty stream makes the worker write its last file without the usual delay.
        empty = log.stream("bench.empty")
        await empty.create()
        trimming = asyncio.create_task(empty.trim(tail, timeout=STALL_S_MAX))
        try:
            while not trimming.done():
                await asyncio.wait([trimming], timeout=_POLL_S)
                self._require_running()
                archived = (await log.archive.status(self.deadline)).archived
                self.show_status(f"archiving: {100 * archived // tail} %")
            trimming.result()
        finally:
            trimming.cancel()

    async def wait_for_retention(self, stream: corfu.Stream) -> None:
        """Wait until the worker has deleted a stream's first records."""
        log = self.log
        give_up = log.endpoint.now() + STALL_S_MAX
        (id_,) = await log.internals.backend.stream_ids((stream.name,), self.deadline, create=False)
        while not (await log.archive.state_of(id_, self.deadline)).start:
            self._require_running()
            if log.endpoint.now() > give_up:
                raise CommandError(
                    f"the worker has applied no retention for {STALL_S_MAX:.0f} s",
                    Status.UNAVAILABLE,
                )
            await asyncio.sleep(_POLL_S)

    async def wait_until_idle(self) -> None:
        """Wait until the archivers have done the rewrites and compactions that are due."""
        now = self.log.endpoint.now
        number, changed_at = -1, now()
        while now() - changed_at < STALL_S_MAX:
            before_s = list(map(_cpu_s, self.archivers))
            await asyncio.sleep(_IDLE_S)
            used_s = max(map(sub, map(_cpu_s, self.archivers), before_s))
            status = await self.log.archive.status(self.deadline)
            self.show_status(f"applying the policies: manifest {status.number}")
            if status.number != number:
                number, changed_at = status.number, now()
            elif used_s < _IDLE_CPU_SHARE * _IDLE_S:
                return
        raise CommandError(
            f"the worker has committed nothing for {STALL_S_MAX:.0f} s", Status.UNAVAILABLE
        )

    def _require_running(self) -> None:
        for process in self.archivers:
            _cpu_s(process)


def _cpu_s(process: Process) -> float:
    """Return a process's CPU time. Raises CommandError if it has exited."""
    if process.status is not None:
        raise CommandError(process.describe_exit(), Status.LOCAL)
    if (seconds := cpu_s(process.pid)) is None:
        raise CommandError("this system does not report a process's CPU time", Status.LOCAL)
    return seconds


def open_log(running: Target, **settings: int) -> contextlib.AbstractAsyncContextManager[LogClient]:
    """Connect without a cache, and with some other client settings."""
    chosen = msgspec.structs.replace(ClientSettings(cache_bytes=0, timeout_s=TIMEOUT_S), **settings)
    return corfu.connect(running.cluster, key=own_key(), settings=chosen)


@contextlib.asynccontextmanager
async def archive_target(
    cluster_spec: ClusterSpec, show_status: StatusCallback
) -> AsyncIterator[ArchiveTarget]:
    """Yield a temporary cluster with the spec's archivers, whose archive is on with `--hot 0`."""
    async with target(cluster_spec, show_status) as running, open_log(running) as log:
        found = ArchiveTarget(running, log)
        config = ArchiveConfig(1, store="", hot_s=0, hot_bytes=0, copies=cluster_spec.archivers)
        await log.archive.configure(config, found.deadline)
        # This returns once the worker has loaded the archive's state.
        await found.stored_bytes()
        yield found
