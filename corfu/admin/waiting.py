"""The wait that trims, drops, erasures and purges share (rule `deletion-obeys-timeout`)."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Coroutine, Hashable, Iterator
from contextlib import contextmanager
from typing import TypeVar

from msgspec.structs import replace

from corfu.client.archive.client import ArchiveClient
from corfu.client.cluster import Cluster
from corfu.client.directory.client import DirectoryClient
from corfu.errors import UnavailableError
from corfu.messages import WORK_COUNTERS, AwaitDeletion, DeletionProgress, Trim, TrimReached
from corfu.messages.gateways import CACHE_LEASE_S
from corfu.ports import ask_counters
from corfu.types import Offset

T = TypeVar("T")

_POLL_S = 0.25
_LASTING_S = 2.0
_REQUEST_S = 1.0
"""A request gets at least this long, so that the last one can still name the obstacle."""

_CACHE_WAIT_S = 1.1 * CACHE_LEASE_S
"""The margin is for clocks that run at different rates."""

_SILENT_ARCHIVERS = "no archiver is running, or none answers in time: see corfu status"


class Waiter:
    """The deadline of a deletion.

    It is fixed, unless `renews` is set: progress then restarts the timeout, as for commands. `show`
    gets a description of each wait, and `warn` each obstacle that lasts.
    """

    def __init__(
        self,
        now: Callable[[], float],
        deadline: float,
        *,
        renews: bool = False,
        show: Callable[[str], None] = lambda _: None,
        warn: Callable[[str], None] = lambda _: None,
    ) -> None:
        self.renews = renews
        self._now = now
        self._deadline = deadline
        self._timeout_s = deadline - now()
        self._show = show
        self._warn = warn
        self._problem, self._warn_at = "", math.inf

    @property
    def left_s(self) -> float:
        """The time until the deadline, at least 0."""
        return max(0.0, self._deadline - self._now())

    def request_deadline(self) -> float:
        """Return the deadline of a request that starts now."""
        return max(self._deadline, self._now() + _REQUEST_S)

    def on_progress(self) -> None:
        """Record that the deletion has come closer to its end."""
        if self.renews:
            self._deadline = self._now() + self._timeout_s

    def on_wait(self, activity: str, problem: str) -> None:
        """Raise UnavailableError to stop waiting. `problem` is "" if the work can proceed."""
        text = f"{activity}: {problem}" if problem else activity
        if not self.left_s:
            raise UnavailableError(f"the timeout has expired while {text}", "unknown")
        if problem != self._problem:
            self._problem, self._warn_at = problem, self._now() + _LASTING_S
        elif problem and self._now() >= self._warn_at:
            self._warn_at = math.inf
            self._warn(text)
        self._show(text)


class DeletionWait:
    """Follows one deletion at the leader. At the deadline, every call raises UnavailableError."""

    def __init__(self, cluster: Cluster, waiter: Waiter) -> None:
        self._cluster = cluster
        self._endpoint = cluster.endpoint
        self._waiter = waiter
        self._highest: dict[Hashable, int] = {}
        """The highest value so far of each measure of progress."""

    async def until_evicted(self, archive: ArchiveClient, until: Offset) -> None:
        """Return once no unit serves an offset below `until`."""
        while True:
            began = self._endpoint.now()
            progress = await self._observe(until, min(_POLL_S, self._waiter.left_s))
            if progress.marks and min(progress.marks) >= until:
                return
            if self._cluster.has_previous_leader and await self._confirm_eviction(archive, until):
                return
            self._waiter.on_wait(_activity(progress, until), progress.obstacle)
            await self._endpoint.sleep(max(0.0, began + _POLL_S - self._endpoint.now()))

    async def _confirm_eviction(self, archive: ArchiveClient, until: Offset) -> bool:
        """Check the eviction at a leader of release 0.6, which reports no progress."""
        deadline = self._waiter.request_deadline()
        evicted = (await archive.status(deadline)).trim_mark
        self._record("evicted", evicted)
        if evicted < until:
            return False
        # The reply to an empty trim follows once all units have the trim mark.
        trim = Trim(self._endpoint.new_request(), Offset(0), count_freed=False)
        reply = await self._cluster.ask_leader(trim, deadline, "trim", 2 * _REQUEST_S)
        return isinstance(reply, TrimReached)

    async def until_caches_expire(self, directory: DirectoryClient) -> None:
        """Return once no gateway serves what is deleted now (rule `deletion-outwaits-caches`)."""
        until = self._endpoint.now() + _CACHE_WAIT_S
        with unfinished("the records are deleted, but gateways may serve them for a few seconds"):
            if await directory.has_any_gateways(self._waiter.request_deadline()):
                while self._endpoint.now() < until:
                    self._waiter.on_progress()
                    await self.pause("waiting for the gateways' caches")

    async def pause(
        self, activity: str, problem: str = "", until: int = 0, *, rewrites: bool = False
    ) -> None:
        """Wait before the caller checks its condition again.

        Args:
            activity: What is being waited for. Reaching a new one counts as progress.
            problem: An obstacle that the caller has found.
            until: The offset below which the activity needs the log archived or evicted.
            rewrites: Whether it also needs the archivers to rewrite files.
        """
        self._record(activity, 1, first=0)
        if not problem and (until or rewrites):
            problem = (await self._observe(Offset(until), 0, rewrites=rewrites)).obstacle
        self._waiter.on_wait(activity, problem)
        await self._endpoint.sleep(_POLL_S)

    async def during(self, request: Coroutine[object, object, T], activity: str, until: int) -> T:
        """Await a request without a deadline, for which the leader may need a long time."""
        task = asyncio.ensure_future(request)
        try:
            await asyncio.wait([task], timeout=min(_REQUEST_S, self._waiter.left_s / 2))
            obstacle = ""
            while not task.done():
                if self._waiter.left_s or not obstacle:
                    obstacle = (await self._observe(Offset(until), 0)).obstacle
                if not task.done():
                    self._waiter.on_wait(activity, obstacle)
                    await asyncio.wait([task], timeout=_POLL_S)
            return task.result()
        finally:
            task.cancel()

    async def _observe(
        self, until: Offset, wait_s: float, *, rewrites: bool = False
    ) -> DeletionProgress:
        progress = await self._ask_leader(until, wait_s)
        for number, mark in enumerate(progress.marks):
            self._record((until, number), mark)
        # One large file can take longer than the timeout. Beside an obstacle, however, whatever the
        # archivers do is for other requests.
        is_working = rewrites or min(progress.marks[1:3], default=until) < until
        if self._waiter.renews and is_working and not progress.obstacle:
            asks = (ask_counters(self._endpoint, each, _POLL_S) for each in progress.archivers)
            replies = await asyncio.gather(*asks)
            for archiver, found in zip(progress.archivers, replies, strict=True):
                if found is not None:
                    self._record(archiver, sum(found.get(name, 0) for name in WORK_COUNTERS))
            if replies and not any(replies):
                # The leader lists an archiver for some seconds after it has stopped.
                return replace(progress, obstacle=_SILENT_ARCHIVERS)
        return progress

    async def _ask_leader(self, until: Offset, wait_s: float) -> DeletionProgress:
        """Return the progress. If the leader reports none, that is the obstacle."""
        cluster, endpoint = self._cluster, self._endpoint
        request = AwaitDeletion(endpoint.new_request(), until, int(1000 * wait_s))
        await cluster.check_leader_version()
        if cluster.has_previous_leader:
            return DeletionProgress(request.request, (), "", ())
        deadline = min(self._waiter.request_deadline(), endpoint.now() + 3 * _REQUEST_S)
        try:
            reply = await cluster.ask_leader(request, deadline, "ask the leader", 2 * _REQUEST_S)
            if isinstance(reply, DeletionProgress):
                return reply
            problem = "the leader is busy"
        except UnavailableError as error:
            problem = str(error)
        return DeletionProgress(request.request, (), problem, ())

    def _record(self, measure: Hashable, value: int, first: int | None = None) -> None:
        """Count a rise as progress. The first value of a measure is compared with `first`."""
        highest = self._highest.setdefault(measure, value if first is None else first)
        if value > highest:
            self._highest[measure] = value
            self._waiter.on_progress()


def _activity(progress: DeletionProgress, until: Offset) -> str:
    steps = "closing", "archiving", "evicting", "confirming the eviction of"
    for step, mark in zip(steps, progress.marks, strict=False):
        if mark < until:
            return f"{step} the offsets from {mark:,} to {until - 1:,}"
    return "waiting for the eviction"


@contextmanager
def unfinished(state: str) -> Iterator[None]:
    """Begin the text of an UnavailableError with the state in which it leaves a deletion."""
    try:
        yield
    except UnavailableError as error:
        raise UnavailableError(f"{state}: {error}", "unknown") from error
