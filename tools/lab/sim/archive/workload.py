"""The archive in `corfu simulate`: its archivers, clients and final checks.

`audit.py` checks what the archive stores and deletes. `model.py` checks what
readers get.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from contextlib import nullcontext
from dataclasses import replace
from typing import TYPE_CHECKING

from corfu.archiver.files.manifest import DATA, MANIFEST, key_index_name
from corfu.archiver.files.starts_file import starts_name
from corfu.archiver.process import ArchiverProcess
from corfu.archiver.worker.scheduler import SLOTS
from corfu.client.log_client import LogClient
from corfu.tools.lab.history.operations import FinalLog
from corfu.tools.lab.sim.checks.invariants import RuleBroken
from corfu.tools.lab.sim.checks.watchdog import expect_progress, report_remaining
from corfu.tools.lab.sim.fault.client_processes import open_log, start_task
from corfu.tools.lab.sim.machine.object_store import STORE_URL, SimObjectStore
from corfu.tools.lab.sim.world import World

from .admin import ArchiveAdmin
from .archiver_changes import ArchiverOperator, MoveChecker
from .archivers import archiver_host
from .audit import FILE_REMOVING_FAULTS, ArchiveAuditor
from .clients import STREAMS, FailingMember, GroupReader, Reader, Writer, resume_position
from .erasures import UnlimitedWaiter
from .faults import ArchiveFaults
from .files import ArchiveFiles
from .final_faults import FinalArchiveFaults
from .model import ArchiveModel, Written
from .move import move_archive
from .redundancy import RedundancyAuditor

if TYPE_CHECKING:
    from corfu.tools.lab.sim.fault.base import FaultFunction
    from corfu.tools.lab.sim.gateway.kafka import SimulatedGateways

    from .kafka import ArchivedTopic

RULES = {
    "stored": "each file of the current manifest has its durable copies",
    "moved": "no archiver deletes a copy before all owners of the file have durable ones",
    "manifest": "each manifest follows the previous one, and changes no record",
    "evicted": "the units drop only what the archive has, in the promised number of copies",
    "false-health": "the status is healthy only while each file has that number of copies",
    "deletion": "nothing is deleted unless a user or the policy in force allows it",
    "start": "a reader gets TrimmedError only below a start, which follows the last removed record",
    "compaction": "a record is removed only if each of its views has a later one of its key",
    "tombstone": "a tombstone outlives the earlier records of its key, and its retention",
    "table": "a complete scan of a compacted stream misses no key",
    "held": "no unforced trim and no retention deletes a held record, on any read path",
    "rows": "a trim of the log deletes no row of a table",
    "kept": "a reader gets each kept record once and in order, or else an error",
    "abandoned": "an abandoned file gives LostError only to the readers of its own streams",
    "derived": "a lost file is cut again while the units have its offsets",
    "position": "a record keeps its position, its Kafka offset and its content",
    "same-answers": "an eviction changes no result of a Kafka fetch or search by time",
    "counted": "before the first gateway, each archived record gets a new Kafka offset",
    "revived": "no read gets a record after a trim or delete of it has returned",
    "tasks": "the open tasks of an archiver fit in its slots, which bounds its memory",
    "erased": "a finished erasure leaves no record of its key below its offset",
    "purged": "after a purge, no server's folder has an erased value",
    "garbage": "in the end, only the manifest's files are left, without deleted records",
}

_POLL_S = 0.25
_CLEANUP_S = 30.0

_SLOW_STORE_S = 30.0
"""How long an object store stays slow after the faults.

With the lowest limit on concurrent reads, a slow store serves fewer reads than the clients make.
"""


class SimulatedArchive:
    """Runs the archivers and their clients, and provides the archive's faults."""

    def __init__(self, world: World) -> None:
        self._world = world
        options = world.options
        store = SimObjectStore(world) if options.object_store or options.archive_moves else None
        self._object_store = store
        stores = {} if store is None else {STORE_URL: store}
        world.archiver_hosts += [
            archiver_host(world, number + 1, options.archiver, stores)
            for number in range(options.archivers)
        ]
        self._files = ArchiveFiles(world, store)
        self.auditor = ArchiveAuditor(world, self._files)
        self._redundancy = RedundancyAuditor(world, self._files, self.auditor)
        self.model = ArchiveModel(world, self.auditor)
        self._faults = ArchiveFaults(world, self._files, self.auditor, self.model)
        self._admin = ArchiveAdmin(world, self.model, self.auditor)
        self._writers = [Writer(world, self.model, f"writer{number}") for number in range(2)]
        self._groups: list[GroupReader] = []
        if options.archive_groups:
            self._groups = [GroupReader(world, self.model, each) for each in ("raise", "skip")]
        self._topic: ArchivedTopic | None = None
        self._failing: asyncio.Task[None] | None = None
        self._writing: list[asyncio.Task[None]] = []
        self._reading: list[asyncio.Task[None]] = []

    @property
    def object_store(self) -> SimObjectStore | None:
        """The object store that the archive is in or may move to, if any."""
        return self._object_store

    def kinds(self) -> dict[str, FaultFunction]:
        """Return the fault functions by name."""
        return self._faults.kinds()

    async def finish_repairs(self) -> None:
        """After the faults, wait until the operator has dealt with each destroyed file."""
        for task in self._faults.repairs:
            await task

    def final_kinds(self) -> dict[str, FaultFunction]:
        """Return the final faults by name."""
        return FinalArchiveFaults(self._world, self._files, self.auditor).kinds()

    async def prepare(self) -> None:
        """Create the streams and groups, and turn the archive on if that is due."""
        world, model = self._world, self.model
        async with await open_log(world) as log:
            deadline = log.endpoint.now() + world.options.settle_s
            ids = await log.directory.stream_ids(STREAMS, deadline, create=True)
            model.ids |= zip(STREAMS, ids, strict=True)
            self.auditor.audited.update(ids)
            for group in self._groups:
                await group.create(log)
            if world.options.idle_archive:
                await self._admin.configure_idle(log)
            elif not world.options.archive_late:
                await self._admin.turn_on(log)

    async def begin(self, gateways: SimulatedGateways | None) -> None:
        """Start the admin, the writers and the readers."""
        world, model = self._world, self.model
        if gateways is not None:
            # Imported here, because only these runs need the `kafka` extra.
            from .kafka import ArchivedTopic

            self._topic = ArchivedTopic(world, gateways, self.auditor)
            await self._topic.begin()
        writing = [self._admin.run(), *(writer.run() for writer in self._writers)]
        changes = None
        if world.options.archiver_changes and self._files.store is None:
            changes = ArchiverOperator(world, self._files, self.auditor).run()
        if world.options.archive_moves:
            writing.append(move_archive(world, self._files, changes))
        elif changes is not None:
            writing.append(changes)
        self._writing = [start_task(world, each, "archive writer") for each in writing]
        reading: list[Coroutine[object, object, None]] = [
            self._watch_copies(),
            Reader(world, model, "follower").follow(),
            *(Reader(world, model, f"reader{number}").run() for number in range(2)),
            *(group.run() for group in self._groups),
        ]
        if self._groups and "erase_key" in world.options.archive_steps:
            # It stops with the writers, because the final purge needs a log that stands still.
            self._failing = start_task(world, FailingMember(world).run(), "failing member")
        self._reading = [start_task(world, each, "archive reader") for each in reading]

    async def _watch_copies(self) -> None:
        moves = MoveChecker(self._world, self._files, self.auditor)
        while True:
            await asyncio.sleep(_POLL_S)
            self.auditor.check_copies()
            self._redundancy.observe()
            self._redundancy.check_health()
            self._check_tasks()
            if self._files.store is None:
                moves.check()

    def _check_tasks(self) -> None:
        for host in self._world.archiver_hosts:
            archive = host.process.archive if isinstance(host.process, ArchiverProcess) else None
            if archive is not None and archive.tasks.used_slots > sum(SLOTS.values()):
                raise RuleBroken(f"tasks: {host.name} uses {archive.tasks.used_slots} slots")

    def stop_writing(self) -> None:
        """Ask the admin and the writers to stop."""
        self._admin.ends = True
        for writer in self._writers:
            writer.ends = True
        if (store := self._object_store) is not None:
            self._world.loop.call_later(_SLOW_STORE_S, store.recover)

    async def end_work(self) -> None:
        """After `stop_writing`, wait for the admin and the writers, and end all retention."""
        await asyncio.wait(self._writing)
        if self._failing is not None:
            self._failing.cancel()
            await asyncio.wait([self._failing])
        self._world.check()
        async with await open_log(self._world) as log:
            await self._admin.stop_retention(log)

    async def _purge(self) -> None:
        """Have everything archived, evicted and purged, and check that it is."""
        world = self._world
        waiter = UnlimitedWaiter(world)
        purging = expect_progress(world, waiter.describe, self.auditor.purge_measures())
        async with purging, await open_log(world) as log:
            await self.auditor.erasures.check_purge(log, self.auditor.ever_stored, waiter)
            run = await log.archive.request_run(waiter.request_deadline(), purges=True)
            while (await log.archive.status(waiter.request_deadline())).finished_run < run.number:
                world.check()
                await asyncio.sleep(_POLL_S)
            await self.auditor.erasures.check_list(log, waiter)
        self._check_purged(run.until)

    def _check_purged(self, until: int) -> None:
        auditor = self.auditor
        records = [
            each
            for each in auditor.records.values()
            if each.stream in self.model.ids.values() and each.position.offset < until
        ]
        for record in records:
            if record.position.offset < auditor.start_of(record.stream):
                raise RuleBroken(f"garbage: a purge has left {record}")
        compacted = [each for each in records if auditor.state_of(each.stream).policy.compacts]
        by_key = auditor.by_key(compacted)
        # A replaced record stays if it is the last of its key that has a Kafka offset.
        latest = set(map(max, by_key.values()))
        for (view, key), positions in by_key.items():
            if not latest.issuperset(positions) and isinstance(view, int):
                raise RuleBroken(f"garbage: a purge has left {key!r} at {positions}")

    async def finish(self, gateways: SimulatedGateways | None) -> None:
        """Purge the archive, stop the readers, and read everything."""
        world = self._world
        async with nullcontext() if gateways is None else gateways.final_outage():
            await self._purge()
        for task in self._reading:
            task.cancel()
        await asyncio.wait(self._reading)
        world.check()
        async with await open_log(world) as log:
            kept = await self._read_all(log, None) | await self._read_all(log, STREAMS)
            for group in self._groups:
                await group.finish(log, {each for each in kept if each.data is not None})
        self.model.check_scans()
        await self._admin.table.check(world.options.settle_s)
        if self._topic is not None:
            await self._topic.finish()

    def for_topics(self, final: FinalLog) -> FinalLog:
        """Return the final log, as trimmed by whatever the log's retention took from the topics."""
        starts = map(self.auditor.start_of, () if self._topic is None else self._topic.others)
        return replace(final, trimmed_below=max(final.trimmed_below, 0, *starts))

    async def check_cleanup(self) -> None:
        """Wait until each archiver has the files that it owns, and no others."""
        world = self._world
        self._check_warnings()
        problem = ""
        async with expect_progress(world, lambda: problem, limit_s=_CLEANUP_S):
            while problem := self._cleanup_problem():
                report_remaining("files", sum(map(len, self._files.names_by_place().values())))
                await asyncio.sleep(_POLL_S)
                world.check()

    def _check_warnings(self) -> None:
        """Check that no scrub has reported a missing object, unless a fault has removed one."""
        if self._world.faults.keys().isdisjoint(FILE_REMOVING_FAULTS):
            for host in self._world.archiver_hosts:
                for line in host.log:
                    if "is missing from the store" in line:
                        raise RuleBroken(f"alarm: {host.name}: {line}")

    async def _read_all(self, log: LogClient, streams: tuple[str, ...] | None) -> set[Written]:
        reader, start, found = Reader(self._world, self.model, "last"), None, set[Written]()
        async with expect_progress(self._world, "liveness: the archive cannot be read"):
            while True:
                scan = await reader.scan(log, streams, start)
                found.update(written for _, written in scan.delivered)
                if scan.ended is not None and scan.error is None:
                    return found
                start = resume_position(scan)

    def _cleanup_problem(self) -> str:
        """Describe a file that is missing or left over in some place, or return ""."""
        files, listed = self._files, {file.name for file in self.auditor.files}
        if files.store is not None and files.store.writes_pending:
            return "garbage: the store has not yet applied all writes"
        if unwritten := self.auditor.placeholders:
            return f"derived: the offsets from {unwritten[0].start} on were not cut again"
        listed |= {key_index_name(name) for name in listed if name.endswith(DATA)}
        listed |= {starts_name(name) for name in listed if name.endswith(MANIFEST)}
        for place, names in files.names_by_place().items():
            is_used = files.store is None or place == "the store"
            if extra := sorted(names - listed if is_used else names):
                return f"garbage: {place} still has {extra[:3]} at manifest {self.auditor.number}"
        for file in self.auditor.files if files.store is None else ():
            owners = [e.name for e in self._world.archiver_hosts if files.owns(e, file.name)]
            if (holders := [each.name for each in files.holders(file)]) != owners:
                return f"stored: {file.name} is intact on {holders}, and belongs on {owners}"
        return ""
