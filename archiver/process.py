"""One archiver process: its endpoint, its heartbeats and its tasks.

Asynchronous, using only the ports, so the simulator runs the same code.
"""

from __future__ import annotations

import asyncio
import itertools
import random
from collections.abc import Callable, Coroutine
from types import ModuleType

from msgspec.structs import replace

from corfu.archiver.copies.copies import Copies
from corfu.archiver.copies.leases import FileLeases
from corfu.archiver.copies.old_folder import OldFolder
from corfu.archiver.copies.shared_store import check_shared_store
from corfu.archiver.files.follower import StateFollower, request_deadline
from corfu.archiver.files.view import ArchiveView
from corfu.archiver.stores.identity import IDENTITY_NAME, ArchiverIdentity
from corfu.archiver.stores.settings import REQUEST_TIMEOUT_S, ArchiverSettings
from corfu.archiver.stores.store import (
    RESERVE_NAME,
    ArchiveStore,
    FolderStore,
    StoreError,
    check_store,
)
from corfu.archiver.worker.checkpointer import Checkpointer
from corfu.archiver.worker.purger import Purger
from corfu.client.log_client import LogClient
from corfu.client.services import send_once
from corfu.client.tasks import TaskTracker
from corfu.core.effects import Effect, Notify
from corfu.errors import UnavailableError, UsageError
from corfu.formats.archive_results import ArchiveResult, Completed
from corfu.formats.compression import EntryCodec
from corfu.keys import ClusterKey
from corfu.messages import (
    ArchiveIs,
    ArchiveQuery,
    ArchiverInfo,
    ArchiverReport,
    ArchiveStatus,
    CheckArchiveStore,
    FindStoreFile,
    GetArchiveParts,
    GetKeyUses,
    KeyRulesStored,
    Message,
    ReportReachedReplicas,
    ServiceKind,
    ServiceReport,
    SetKeyRules,
)
from corfu.ports import Datagrams, Disk, DiskWorker, answers_probe
from corfu.runtime.disk_check import CheckedDiskWorker
from corfu.runtime.driver import Driver
from corfu.runtime.endpoint import open_endpoint
from corfu.runtime.key_manager import KeyManager
from corfu.runtime.known_replicas import KnownReplicas
from corfu.types import Address
from corfu.version import installed_version

from .activity import Activity, WatchedStore
from .archive import Archive
from .queries import QueryServer

_FULL_SHARE = 0.8

_DISK_WAIT_S = 1.0
"""Heartbeats pause once the disk has finished no work for this long.

The leader waits another 5 s. The others then take over within a deletion's default timeout.
"""

_PROBE_S = 1.0

_STALLED_S = 50
"""The age from which a task is reported. A step's CPU work and reads of the log take far less."""

_Request = ArchiveQuery | GetArchiveParts | GetKeyUses


class _Core:
    """Passes queries to the process. An archiver has no journal and no timers."""

    journal = None
    deadline = None

    def __init__(self, counts: Callable[[], dict[str, int]]) -> None:
        self._counts = counts

    def handle(self, message: Message, sender: Address, now: float) -> list[Effect]:
        is_known = isinstance(message, _Request)
        return [Notify((message, sender))] if is_known else []

    def tick(self, now: float) -> list[Effect]:
        return []

    def counts(self, now: float) -> dict[str, int]:
        return self._counts()


class ArchiverProcess:
    """An archiver. Call `start` in the event loop, and `stop` or `kill` at the end.

    Attributes:
        archive: Its work; None until the archive is on.
        ready: Set once a leader has answered a heartbeat.
    """

    def __init__(
        self,
        *,
        identity: ArchiverIdentity,
        disk: Disk,
        worker: DiskWorker,
        datagrams: Datagrams,
        loop: asyncio.AbstractEventLoop,
        rng: random.Random,
        entropy: Callable[[int], bytes],
        settings: ArchiverSettings,
        open_store: Callable[[str], ArchiveStore],
        log: Callable[[str], None],
        on_fatal: Callable[[Exception], None],
        native: ModuleType | None = None,
        keys: tuple[ClusterKey, ...] = (),
        wall: Callable[[], float] | None = None,
    ) -> None:
        """Create a process. `open_store` opens an object store by its URL, or raises StoreError."""
        self.identity = identity
        self._disk, self._datagrams, self._loop = disk, datagrams, loop
        self._worker = CheckedDiskWorker(worker, loop.time)
        self._rng, self._entropy, self._settings = rng, entropy, settings
        self._open_store = open_store
        self._log_line = log
        self._on_fatal = on_fatal
        self._native = native
        self._keys = keys
        self._wall = wall
        self._version = installed_version()
        self._problems = TaskTracker(loop.time, log)
        self._activity = Activity(loop.time)
        self._tasks: dict[asyncio.Task[None], None] = {}
        self._archive_tasks: dict[asyncio.Task[None], None] = {}
        """Those of `_tasks` that use `archive`."""
        self._worker_tasks: list[asyncio.Task[None]] = []
        self._move: tuple[str, asyncio.Task[None]] | None = None
        self._reserving: asyncio.Task[None] | None = None
        self._task_ids = itertools.count(1)
        self._status: ArchiveStatus | None = None
        self._serves = False
        self._driver: Driver | None = None
        self.archive: Archive | None = None
        self.ready = asyncio.Event()

    def start(self) -> None:
        """Open the endpoint and start the heartbeats.

        Raises:
            UsageError: The archiver cannot run with the given keys, or needs one.
            OSError: A disk operation failed.
        """
        settings, (cluster, id_) = self._settings, self.identity
        self._folder = FolderStore(self._disk, self._worker, settings.reserve_bytes)
        self._key_manager = KeyManager(
            self._keys, cluster, id_, disk=self._disk, worker=self._worker, log=self._log_line
        )
        self._replicas = KnownReplicas(
            settings.sequencers, self._disk, self._worker, self._log_line
        )
        driver = self._driver = open_endpoint(
            self._datagrams, cluster=cluster, settings=settings.link, rng=self._rng,
            entropy=self._entropy, loop=self._loop, core=lambda _: _Core(self._counts),
            on_fatal=self._fail, native=self._native, log=self._log_line, on_event=self._on_message,
            key=self._key_manager.policy, servers=lambda: self._replicas.addresses,
        )  # fmt: skip
        self._key_manager.attach(driver)
        if driver.handshaker is not None:
            driver.handshaker.set_address(self.address)
        self.log = LogClient(
            driver,
            replace(settings.client, waits_for_erasures=False),
            rng=self._rng,
            entropy=self._entropy,
            sequencers=self._replicas.addresses,
            wall=self._wall,
        )
        self._follower = StateFollower(self.log, self._describe, self._report)
        self._queries = QueryServer(
            driver, driver, self._answer, self._spawn_work, settings.cache_bytes
        )
        self._spawn(self._send_heartbeats())
        self._spawn(self._worker.check_periodically(driver, IDENTITY_NAME))
        checkpointer = Checkpointer(self.log, id_, self._problems, self._rng)
        self._spawn(checkpointer.run(self.ready, settings.heartbeat_s))

    @property
    def address(self) -> Address:
        """The address at which others reach this archiver."""
        return self._settings.advertise or self._datagrams.address

    def kill(self) -> None:
        """Stop immediately. Nothing is lost, because every step is committed atomically."""
        for task in self._tasks:
            task.cancel()
        if self._driver is not None:
            self._key_manager.close()
            self._follower.close()
            self._driver.stop()

    async def stop(self) -> None:
        """Stop, and wait until all tasks have ended."""
        self.kill()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        if self._driver is not None:
            await self.log.close(timeout=0)

    def _spawn(self, work: Coroutine[object, object, None]) -> asyncio.Task[None]:
        task = self._loop.create_task(work)
        self._tasks[task] = None
        task.add_done_callback(self._on_task_done)
        return task

    def _spawn_work(self, work: Coroutine[object, object, None]) -> asyncio.Task[None]:
        """Start a task that is cancelled when the archive changes its store."""
        self._archive_tasks[task := self._spawn(work)] = None
        return task

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        del self._tasks[task]
        self._archive_tasks.pop(task, None)
        if not task.cancelled() and (error := task.exception()) is not None:
            if not isinstance(error, Exception):
                raise error
            self._fail(error)

    def _fail(self, error: Exception) -> None:
        if self._driver is not None and self.ready.is_set():
            send_once(self.log, self._service_report(), error)
            self._driver.flush()
        self.kill()
        self._on_fatal(error)

    # Heartbeats.

    def _service_report(self) -> ServiceReport:
        """Return what an `ArchiverHeartbeat`, which release 0.6 must read, has no room for."""
        name, task = str(self.address), self._activity.oldest
        return ServiceReport(
            ServiceKind.ARCHIVER, name, self._version, task=task, is_expected=False
        )

    async def _describe(self) -> ArchiverInfo:
        """Return the content of a heartbeat, once the disk responds (rule `disk-is-checked`).

        The other archivers would wait for a live archiver's copy of each file.
        """
        while self._worker.is_hung(_DISK_WAIT_S):
            if self._worker.is_hung():
                self._problems.warn("the disk hangs, so this archiver counts as down: repair it")
            await asyncio.sleep(self._settings.heartbeat_s / 4)
        number = missing = stored = 0
        if self.archive is not None:
            local = self.archive.copies.local
            number, missing, stored = local.number, self.archive.count_missing(), local.stored_bytes
            if self.archive.copies.is_shared and self.archive.complete_until is None:
                # Files in a shared store count as present until a listing has missed them.
                number = 0
        return ArchiverInfo(
            self.identity.id, self.address, self._version, number, missing, stored,
            self._folder.free_bytes, self._problems.current,
        )  # fmt: skip

    def _report(self) -> ArchiverReport:
        settings = self._settings
        location = self.identity.id, settings.zone, settings.machine or self.address.host
        archive, placement = self.archive, self._follower.placement
        if archive is None or (complete_until := archive.complete_until) is None:
            return ArchiverReport(*location)
        revision = 0 if placement is None else placement.revision
        surplus_files = (archive.old_folder or archive.handover).files_left
        return ArchiverReport(*location, revision, surplus_files, complete_until)

    def _counts(self) -> dict[str, int]:
        archive = self.archive
        return {
            "disk_bytes": self._disk.total_bytes(),
            "disk_free_bytes": self._disk.free_bytes(),
            "archive_bytes_read": 0 if archive is None else archive.caches.bytes_read,
            "archive_bytes_written": 0 if archive is None else archive.publisher.bytes_written,
            "archive_peer_bytes_read": 0 if archive is None else archive.copies.reader.peer_bytes,
            "archive_broken_links": 0 if archive is None else archive.copies.remote.broken_links,
            "archive_tasks": 0 if archive is None else archive.tasks.started,
            **(archive.mover.counts() if archive and archive.mover else {}),
            "archive_unindexed_reads": 0 if archive is None else archive.key_cache.scanned_files,
        }

    async def _send_heartbeats(self) -> None:
        is_open = False
        while True:
            try:
                if not is_open:
                    await self.log.open(timeout=REQUEST_TIMEOUT_S)
                    is_open = True
                # This raises if the cluster has been replaced, or has revoked this server's key.
                self.log.internals.check()
                await self._on_reply(await self._follower.heartbeat(confirmed=False))
            except (UnavailableError, StoreError) as error:
                self._problems.failed("heartbeat", error)
                if is_open and isinstance(error, UnavailableError):
                    await self._report_reached_replicas()
            else:
                self._problems.succeeded("heartbeat")
                self.ready.set()
                members = self.log.internals.backend.cluster.layout.replicas
                await self._replicas.save(tuple(each.address for each in members))
            if (task := self._activity.oldest) is not None and task.age_s >= _STALLED_S:
                send_once(self.log, self._service_report())
            await asyncio.sleep(self._settings.heartbeat_s)

    async def _report_reached_replicas(self) -> None:
        """Tell the leader, through its followers, which replicas answer this archiver."""
        endpoint, replicas = self.log.endpoint, self.log.internals.backend.cluster.layout.replicas
        probes = (answers_probe(endpoint, each.address, _PROBE_S) for each in replicas)
        reached = [*itertools.compress(replicas, await asyncio.gather(*probes))]
        ids = tuple(each.id for each in reached)
        report = ReportReachedReplicas(endpoint.new_request(), self.identity.id, ids)
        for each in reached:
            endpoint.send(each.address, report)

    async def _on_reply(self, reply: ArchiveIs) -> None:
        status = self._status = reply.status
        revision = self._key_manager.rules.revision
        if not self._serves or status is None or status.keys_revision > revision:
            await self._fetch_key_rules()
        if status is None or not status.config.store:
            self._reserve_early()
        if status is None:
            return
        if self.archive is not None and status.config.store != self._follower.store:
            # The reply may be from a former leader.
            reply = await self._follower.heartbeat(confirmed=True)
            if (status := reply.status) is None or status.config.store == self._follower.store:
                return
            self._close_archive()
        if self.archive is None:
            self.archive = self._open_archive(status.config.store)
        self.archive.on_trim_mark(status.trim_mark)
        is_worker = bool(reply.archivers) and reply.archivers[0].id == self.identity.id
        if is_worker != self.archive.is_worker:
            self.archive.is_worker = is_worker
            self._log_line(f"this archiver is {'now' if is_worker else 'no longer'} the worker")
            while self._worker_tasks:
                self._worker_tasks.pop().cancel()
            if is_worker:
                self._worker_tasks.append(self._spawn_work(self.archive.renew_tasks()))
                work = self.archive.cut(), self.archive.maintain(self._is_disk_full)
                self._worker_tasks += map(self._spawn_work, work)
                purger = Purger(self.log, self._problems.warn)
                self._worker_tasks.append(self._spawn_work(purger.run()))
                self._worker_tasks.append(self._spawn_work(self.archive.remove_deleted_streams()))
                self._worker_tasks.append(self._spawn_work(self.archive.expire_rows()))
        self._follow_move(self.archive, self._follower.members.moves_to)

    def _reserve_early(self) -> None:
        """Allocate the folder's reserve in the background, so that heartbeats never wait for it."""
        if self._folder.can_reserve() and (self._reserving is None or self._reserving.done()):
            self._reserving = self._spawn(self._reserve())

    async def _reserve(self) -> None:
        if (error := await self._folder.reserve()) is not None:
            self._problems.warn(
                f"cannot allocate the reserve for deletions: {error.strerror}; "
                "a deletion may be impossible once this disk is full"
            )

    def _follow_move(self, archive: Archive, url: str) -> None:
        """Copy the archive to `url` while there is one, and this archiver is the worker."""
        if self._move is not None and (self._move[0] != url or not archive.is_worker):
            self._move[1].cancel()
            self._move = None
        elif self._move is None and url and archive.is_worker:
            self._log_line(f"copying the archive to {url}")
            self._move = url, self._spawn_work(archive.move(url))
        if not url:
            self._problems.forget("move")

    async def _fetch_key_rules(self) -> None:
        """Apply the leader's key rules. Queries wait for the first (rule `rules-come-first`)."""
        manager = self._key_manager
        if manager.keys:
            # A replica answers unsigned rules with its own.
            message = SetKeyRules(self.log.endpoint.new_request(), manager.rules, ())
            deadline, doing = request_deadline(self.log), "get the key rules"
            reply = await self.log.directory.expect(KeyRulesStored, message, deadline, doing)
            if manager.has_valid_signature(reply):
                manager.apply_rules(reply.rules)
            elif reply.cluster_keys:
                raise UsageError("this archiver's cluster key is not in use: give it cluster.key")
        self._serves = True

    def _open_archive(self, url: str) -> Archive:
        """Open the archive in a store, and start the tasks of every archiver."""
        settings, copies = self._settings, self._open_copies(url)
        codec = EntryCodec(settings.client.compression, self._native)
        self._log_line(f"the archive is on, in {url or 'the folders of the archivers'}")
        self._follower.store = url
        archive = Archive(
            self.log, codec, self._follower, copies, self._problems, self._activity, settings,
            lambda: self.address, self._open_copies, self._task_ids,
        )  # fmt: skip
        self._spawn_work(archive.keep_files(self._has_changed))
        self._spawn_work(archive.probe_peers())
        self._spawn_work(archive.read_outlines())
        self._spawn_work(archive.index_keys())
        self._spawn_work(archive.scrub())
        self._spawn_work(archive.tasks.expire_tasks())
        if url and self._folder.reserved_bytes:
            self._spawn(self._delete_reserve())
        prefix = self.identity.cluster.hex()
        if url and (count := sum(name.startswith(prefix) for name in self._disk.names())):
            archive.old_folder = OldFolder(self._folder, count, copies, self._follower)
            self._spawn_work(archive.empty_folder(archive.old_folder))
        return archive

    async def _delete_reserve(self) -> None:
        try:
            await self._folder.delete(RESERVE_NAME)
        except StoreError as error:
            self._problems.warn(str(error))

    def _open_copies(self, url: str) -> Copies:
        return Copies(
            self.log,
            WatchedStore(self._open_store(url) if url else self._folder, self._activity),
            self.identity.id,
            self._problems.warn,
            FileLeases(self._loop.time, self._is_disk_full),
            own=lambda: self.address,
            require_room=self._folder.require_room_for_copy,
            is_shared=bool(url),
        )

    def _close_archive(self) -> None:
        """End all work on the archive's former store. Clients repeat their queries."""
        for task in self._archive_tasks:
            task.cancel()
        self._follower.close()
        self._follower = StateFollower(self.log, self._describe, self._report)
        self._problems.clear()
        self.archive = self._move = None

    def _has_changed(self, view: ArchiveView) -> bool:
        status = self._status
        return status is not None and status.number > view.status.number

    def _is_disk_full(self) -> bool:
        is_local = self.archive is not None and not self.archive.copies.is_shared
        return is_local and self._disk.free_bytes() < (1 - _FULL_SHARE) * self._disk.total_bytes()

    # Queries.

    def _on_message(self, event: tuple[_Request, Address]) -> None:
        message, sender = event
        if isinstance(message, GetArchiveParts):
            self._queries.on_get_parts(message, sender)
        elif isinstance(message, GetKeyUses):
            self._key_manager.handle(message, sender)
        elif self._serves and not self._worker.is_hung():
            self._queries.on_query(message, sender)

    async def _answer(self, query: ArchiveQuery, page_bytes: int) -> ArchiveResult:
        if isinstance(query, CheckArchiveStore):
            if url := query.url:
                await check_shared_store(self.log, self._open_store(url), url, self.identity.id)
            else:
                await check_store(self._folder, f"check-{self.identity.id.hex()}")
            return Completed()
        if isinstance(query, FindStoreFile):
            await self._open_store(query.url).get(query.name, 0, 1)
            return Completed()
        if self.archive is None:
            raise UnavailableError("it has not heard yet that the archive is on")
        return await self.archive.answer(query, page_bytes)
