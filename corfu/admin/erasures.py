"""Erases record keys, and then has every server confirm that its folder lacks their values."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Container, Iterator, Mapping
from functools import partial

from corfu.admin.waiting import DeletionWait, Waiter, unfinished
from corfu.archiver_connection import NO_ARCHIVER
from corfu.client.archive.client import ArchiveClient
from corfu.cluster.stopped_archivers import stopped_retired
from corfu.errors import ConflictError
from corfu.formats.archive_results import ArchiveProblem, Completed, ListedErasures
from corfu.messages import (
    ANNOUNCES_PURGES_COUNTER,
    ArchiveIs,
    ArchiveQuery,
    ErasedKey,
    Erasure,
    GetStatus,
    PurgeStage,
    ReadErasures,
    ScrubIs,
    StatusIs,
    UnitStatus,
)
from corfu.messages.overloads import ConfirmFilesDeleted, PurgeJournal
from corfu.ports import UnansweredError, ask_or_none
from corfu.types import OFFSET_MAX, Address, Incarnation, Offset, RequestId, StreamId, UnitId

_UNIT_BUDGET_S, _ARCHIVER_BUDGET_S, _RETIRED_BUDGET_S = 1.0, 10.0, 1.0
_WIPE = "start it, or wipe its folder and name it with --wiped"


class ErasureClient:
    """An admin's erasures and purges. Every call may raise UnavailableError and UsageError."""

    def __init__(self, archive: ArchiveClient, waiter: Waiter) -> None:
        self._archive = archive
        self._cluster = archive.cluster
        self._waiter = waiter
        self._wait = DeletionWait(archive.cluster, waiter)
        self._deadline = waiter.request_deadline

    async def erase(self, stream: StreamId, ends: Mapping[bytes, Offset]) -> None:
        """Remove each key's records below its offset from the files that readers use.

        Raises:
            ConflictError: An entry that may have one of the keys cannot be decoded.
        """
        tail = await self._tail()
        own = {ErasedKey.of(stream, key): until for key, until in ends.items()}
        erasures = tuple(Erasure(key, until, tail) for key, until in own.items())
        await self._archive.add_erasures(erasures, self._deadline())
        await self._wait_until_erased(lambda each: each.key in own)

    async def wait_for_streams(self, streams: Container[StreamId]) -> None:
        """Return once these streams have no unfinished erasure. Raises like `erase`."""
        await self._wait_until_erased(lambda each: each.key.stream in streams)

    async def wait_until_repeated(self) -> None:
        """Return once the erasures that a restore or a repair has undone are repeated."""
        make = partial(ReadErasures, after=OFFSET_MAX)
        doing = "repeating the erasures"
        with unfinished("the archivers will repeat the erasures, and serve no records until then"):
            while (
                await self._archive.expect(ListedErasures, make, self._deadline(), doing)
            ).is_repeating:
                await self._wait.pause(doing, until=await self._tail(), rewrites=True)
        if self._cluster.is_withheld:
            await self._wait_until_erased(lambda _: True)
            await self._cluster.wait_for_erasures(self._deadline())

    async def run_policies(self, *, purges: bool = False, stream: StreamId | None = None) -> None:
        """Return once the worker has archived the log and applied all policies: an `ArchiveRun`."""
        archive = self._archive
        run = await archive.request_run(self._deadline(), purges=purges, stream=stream)
        with unfinished(f"the {'purge' if purges else 'run'} is stored, but is not finished"):
            while (await archive.status(self._deadline())).finished_run < run.number:
                await self._wait.pause("applying the policies", until=run.until, rewrites=True)

    async def purge_deleted(self, stream: StreamId | None, wiped: Collection[str] = ()) -> None:
        """Apply all policies, and return once no folder has what a stream, or any, has deleted."""
        await self.run_policies(purges=True, stream=stream)
        await self.purge_erased(stream, wiped)

    async def purge_erased(self, stream: StreamId | None, wiped: Collection[str] = ()) -> None:
        """Wait for the pending erasures of a stream or of all, and `purge`."""
        keys = {each.key for each in (await self._archive.erasures(self._deadline())).pending}
        await self._wait_until_erased(lambda e: e.key in keys and stream in (None, e.key.stream))
        await self.purge(wiped)

    async def purge(self, wiped: Collection[str] = ()) -> None:
        """Return once no folder has what finished erasures removed (`purge-asks-every-folder`).

        `wiped` has the ids of units and the addresses of archivers that need not answer. The
        cluster remembers them for later purges.

        Afterwards no group or queue delivers those records either.
        """
        with unfinished("readers no longer get the records, but files may still hold them"):
            before = await self._archive.purge_status(self._deadline())
            number = (await self._archive.status(self._deadline())).number
            await self._purge_units(wiped)
            await self._purge_archivers(number, wiped)
        await self._declare_wiped(wiped)
        with unfinished("no file holds the records, but running consumers may still get them"):
            await self._purge_consumers()
        await self._archive.report_purge(before, "", self._deadline())

    async def wiped_warnings(self, wiped: Collection[str]) -> list[str]:
        """Return a warning for each name in `wiped` that is not that of an absent server."""
        if not wiped:
            return []
        status = await self._leader_status()
        reply = await self._archive.report_members(self._deadline())
        running = {
            str(each.unit)
            for each in status.units
            if each.heard_ms is not None and each.heard_ms < _UNIT_BUDGET_S * 1000
        }
        running |= {str(each.address) for each in reply.archivers}
        units, archivers = await self._servers_named(wiped)
        known = {*map(str, units), *map(str, archivers)}
        if reply.members.placement is None:
            # The cluster then has no list of its archivers.
            known |= {name for name in wiped if not name.isdigit()}
        warnings = []
        for name in wiped:
            if name in running:
                warnings.append(f"--wiped {name} names a running server, so the purge asks it")
            elif name not in known:
                warnings.append(f"--wiped {name} names no server that a purge waits for")
        return warnings

    async def _declare_wiped(self, wiped: Collection[str]) -> None:
        if wiped:
            units, archivers = await self._servers_named(wiped)
            await self._archive.declare_wiped(units, archivers, self._deadline())

    async def _servers_named(self, wiped: Collection[str]) -> tuple[list[UnitId], list[Address]]:
        placement = (await self._archive.report_members(self._deadline())).members.placement
        members = (each.address for each in placement.members) if placement else ()
        departed = (await self._archive.erasures(self._deadline())).departed_archivers
        archivers = [address for address in (*members, *departed) if str(address) in wiped]
        status = await self._leader_status()
        known = (*status.gone, *(each.unit for each in status.units))
        units = [UnitId(id_) for id_ in known if str(id_) in wiped]
        return units, archivers

    async def _tail(self) -> Offset:
        return (await self._cluster.confirmed_tail(self._deadline())).tail

    async def _wait_until_erased(self, is_own: Callable[[Erasure], bool]) -> None:
        with unfinished("the erasure is stored, and the archivers will finish it"):
            while own := [
                *filter(is_own, (await self._archive.erasures(self._deadline())).pending)
            ]:
                if all(each.blocked_at is not None for each in own):
                    raise ConflictError(
                        f"an erasure is unfinished: the entry at offset {own[0].blocked_at} may "
                        "have its key, and the archivers cannot decode it. Their log has the "
                        "reason. Restart them with the missing --dictionary or library, or trim "
                        "the entry's streams beyond it, and then erase the key again"
                    )
                until = max(each.tail for each in own)
                await self._wait.pause("removing the records", until=until, rewrites=True)
            evicted = (await self._archive.status(self._deadline())).trim_mark
            await self._wait.until_evicted(self._archive, evicted)
        await self._wait.until_caches_expire(self._archive.directory)

    async def _purge_units(self, wiped: Collection[str]) -> None:
        # The parts of large appends and the copies of transactions follow the erased offsets.
        evicted = until = await self._tail()
        while True:
            await self._archive.request_eviction(evicted, self._deadline())
            # A unit that joins after this eviction cannot copy an entry below it.
            trim_mark = (await self._archive.status(self._deadline())).trim_mark
            layout = await self._leader_status()
            stages = await asyncio.gather(*(self._ask_unit(each, until) for each in layout.units))
            problems = [*_unit_problems(layout, stages, wiped)]
            is_waiting = PurgeStage.WAITING in stages or trim_mark < until
            if not (problems or is_waiting):
                return
            if is_waiting and trim_mark >= evicted:
                # A file is removed once its later entries are evicted too.
                evicted = await self._tail()
            await self._wait.pause("replacing the units' journals", "; ".join(problems), evicted)

    async def _purge_consumers(self) -> None:
        """Wait until no member may deliver what it has read so far (`purge-outwaits-leases`)."""
        endpoint = self._cluster.endpoint
        if not await self._archive.leader_counter(ANNOUNCES_PURGES_COUNTER, self._deadline()):
            return
        if wait_s := await self._archive.announce_purge(self._deadline()):
            until = endpoint.now() + wait_s
            while endpoint.now() < until:
                self._waiter.on_progress()
                await self._wait.pause("waiting for the leases of groups and queues")
            # Rule `purge-fences-letters`: members may have begun dead letters under those leases.
            await self._archive.announce_purge(self._deadline())

    async def _leader_status(self) -> StatusIs:
        while True:
            request = GetStatus(self._cluster.endpoint.new_request())
            reply = await self._cluster.ask_leader(request, self._deadline(), "list the units")
            if isinstance(reply, StatusIs) and reply.granting:
                return reply
            # Every replica answers that request, but only the leader confirms the tail.
            await self._wait.pause("listing the units")
            await self._tail()

    async def _ask_unit(self, unit: UnitStatus, until: Offset) -> PurgeStage | None:
        endpoint = self._cluster.endpoint
        request = PurgeJournal(endpoint.new_request(), unit.unit, unit.incarnation, until)
        reply = await ask_or_none(endpoint, unit.address, request, _UNIT_BUDGET_S)
        return reply.purge[0] if isinstance(reply, ScrubIs) and reply.purge else None

    async def _purge_archivers(self, number: int, wiped: Collection[str]) -> None:
        purged: set[Incarnation] = set()
        while True:
            reply = await self._archive.report_members(self._deadline())
            departed = (await self._archive.erasures(self._deadline())).departed_archivers
            asked = [each for each in reply.archivers if each.id not in purged]
            found = await asyncio.gather(*(self._ask_archiver(e.address, number) for e in asked))
            purged |= {each.id for each, problem in zip(asked, found, strict=True) if not problem}
            # A retired archiver may be running, although a new leader has not heard from it yet.
            retired = stopped_retired(reply.members.placement, reply.archivers)
            found += await asyncio.gather(
                *(self._ask_archiver(each, number, is_retired=True) for each in retired)
            )
            if not (problems := [*filter(None, found), *_absent_archivers(reply, departed, wiped)]):
                return
            await self._wait.pause("deleting the archive's replaced files", "; ".join(problems))

    async def _ask_archiver(
        self, address: Address, number: int, *, is_retired: bool = False
    ) -> str:
        """Return why an archiver may still have a replaced file; "" if it has none.

        A retired one need not answer (rule `gone-stays-gone`).
        """

        def make(request: RequestId, burst_bytes: int) -> ArchiveQuery:
            return ConfirmFilesDeleted(request, burst_bytes, number)

        budget_s = _RETIRED_BUDGET_S if is_retired else _ARCHIVER_BUDGET_S
        try:
            result = await self._archive.connection.query(address, make, budget_s)
        except UnansweredError:
            result = None
        if isinstance(result, ArchiveProblem):
            return f"the archiver at {address} reports: {result.text}"
        if isinstance(result, Completed) or is_retired:
            return ""
        return f"the archiver at {address} does not answer: start it"


def _unit_problems(
    status: StatusIs, stages: list[PurgeStage | None], wiped: Collection[str]
) -> Iterator[str]:
    for unit, stage in zip(status.units, stages, strict=True):
        if stage is PurgeStage.DISK_FULL:
            yield f"unit {unit.unit} has no room for two new journal files: free some of its disk"
        elif stage is None and str(unit.unit) not in wiped:
            yield f"unit {unit.unit} is down or does not support purges: upgrade or {_WIPE}"
    yield from (
        f"unit {n} has left the cluster: {_WIPE}" for n in status.gone if str(n) not in wiped
    )


def _absent_archivers(
    reply: ArchiveIs, departed: Collection[Address], wiped: Collection[str]
) -> Iterator[str]:
    """Describe the archivers that may have files, and are neither running nor retired."""
    assert reply.status is not None
    config, live = reply.status.config, {each.id for each in reply.archivers}
    if not live:
        yield NO_ARCHIVER
    elif (placement := reply.members.placement) is not None or config.store:
        # With a store, the departed archivers have not emptied their folders since a move.
        down = [e.address for e in placement.active if e.id not in live] if placement else []
        running = {each.address for each in reply.archivers} if config.store else set()
        for address in (*down, *departed):
            if str(address) not in wiped and address not in running:
                yield f"the archiver at {address} is down: {_WIPE}"
    else:
        named = {each for each in wiped if not each.isdigit()}
        if len(named | {str(each.address) for each in reply.archivers}) < config.copies:
            yield f"one of the {config.copies} archivers is down: {_WIPE}"
