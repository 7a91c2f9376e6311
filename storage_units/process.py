"""Lifecycle of a storage unit process. It uses only ports, so the simulator runs it too."""

from __future__ import annotations

import asyncio
import errno
import random
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from types import ModuleType
from typing import TYPE_CHECKING

from msgspec.structs import replace

from corfu.cluster.addresses import is_unspecified
from corfu.cluster.capacity import kept_from_appends
from corfu.cluster.layout import Layout, Unit
from corfu.errors import CorruptionError
from corfu.journal.execute import execute_all
from corfu.journal.format import JournalError
from corfu.keys import ClusterKey
from corfu.messages import (
    AnnounceStop,
    GetKeyUses,
    ReadRun,
    RecoverUnit,
    SealedIncarnation,
    SetKeyRules,
)
from corfu.ports import (
    Allocate,
    Datagrams,
    DirectDisk,
    Disk,
    DiskOperation,
    DiskWorker,
    Sync,
    SyncFolder,
)
from corfu.runtime.background_disk import try_execute
from corfu.runtime.data_path import run_concurrently
from corfu.runtime.disk_check import CheckedDiskWorker
from corfu.runtime.driver import Driver
from corfu.runtime.endpoint import open_endpoint
from corfu.runtime.key_manager import OPEN, REQUIRED, KeyManager, rules_operations
from corfu.runtime.known_replicas import KnownReplicas
from corfu.runtime.page_cache import UpstreamCacheDropper
from corfu.runtime.resolver import Resolver
from corfu.types import Address, ClusterId, Incarnation, Offset, SyncMode, UnitId

from .hand_over import HandOver
from .registrar import Registrar
from .settings import UnitSettings
from .storage.identity import (
    FORMAT_VERSION,
    IDENTITY_NAME,
    WITH_KEYS_VERSION,
    FolderError,
    UnitIdentity,
    UnitRemovedError,
    identity_operations,
    identity_version,
    read_identity,
    write_identity,
)
from .storage.incarnations import forgetting_operations, incarnations_operations
from .storage.index_pager import IndexPager
from .storage.index_pages import PAGES_PREFIX
from .storage.index_writer import STEP_PAUSE_S, IndexWriter
from .storage.offline import OfflineStore
from .storage.posting_file import POSTINGS_PREFIX
from .storage.recovery import create_journal, recover_store
from .storage.reserve_file import (
    RESERVE_NAME,
    allocate_reserve,
    allocation_operations,
    release_operations,
)
from .unit import StorageUnit
from .waiting import PowerLossHandler, WaitingCore

if TYPE_CHECKING:
    from corfu.fastpath._native import DiskThread


def format_unit(
    disk: Disk,
    *,
    cluster: ClusterId,
    unit: UnitId,
    incarnation: Incarnation,
    sync: SyncMode,
    settings: UnitSettings,
    required: bool = False,
) -> None:
    """Format a unit's data folder durably. With `required`, the unit requires keys.

    The identity file is written last, so an interrupted format leaves a folder that cannot be
    started.

    Raises:
        FolderError: The folder already holds a unit, or part of one.
        OSError: A disk operation failed.
    """
    if IDENTITY_NAME in disk.names():
        raise FolderError("the folder already holds a storage unit")
    identity = UnitIdentity(cluster, unit, incarnation, (), sync, "", clean=True)
    try:
        create_journal(disk, identity, settings)
    except JournalError as error:
        raise FolderError(f"the folder is not empty: {error}") from error
    if required:
        execute_all(disk, rules_operations(REQUIRED))
    write_identity(disk, identity, WITH_KEYS_VERSION if required else FORMAT_VERSION)
    allocate_reserve(disk)


_ADDRESS_TRIAL_S = 3.0
"""A unit that receives no probes advertises each candidate address for this long, in turn."""

_SPACE_RETRY_S = 2.0

_REST_PAUSES_MAX = 3

_HEADROOM_FILES = 32
"""A unit cannot fill this many journal files between two checks of the free space."""


class UnsyncedWorker:
    """A `DiskWorker` for `SyncMode.OS`: replies wait for the page cache, not for the disk."""

    def __init__(self, worker: DiskWorker) -> None:
        self._worker = worker

    def run(self, operations: Sequence[DiskOperation], done: Callable[[], None]) -> bool:
        """Run the operations like `DiskWorker.run`, but skip all syncs."""
        kept = [each for each in operations if not isinstance(each, Sync | SyncFolder)]
        return self._worker.run(kept, done)

    def background(
        self, operations: Sequence[DiskOperation], done: Callable[[OSError | None], None]
    ) -> None:
        """Run the operations like `DiskWorker.background`, but allocate without writing zeros.

        Zeroed files save a metadata update in each sync, and this mode has no syncs. Writing the
        zeros would cost as much as writing the entries.
        """
        kept = [_without_zeroing(each) for each in operations]
        self._worker.background(kept, done)

    def fetch(
        self,
        name: str,
        position: int,
        length: int,
        done: Callable[[bytes | None], None],
        *,
        fresh: bool = False,
    ) -> None:
        """Read a file range; see `DiskWorker.fetch`."""
        self._worker.fetch(name, position, length, done, fresh=fresh)


def _without_zeroing(operation: DiskOperation) -> DiskOperation:
    return replace(operation, written=False) if isinstance(operation, Allocate) else operation


class UnitProcess:
    """A storage unit on one data folder, with its recovery, registration and housekeeping.

    Call `start` once, then `drain` or `kill`. A stopped process cannot be started again.
    """

    def __init__(
        self,
        *,
        disk: Disk,
        worker: DiskWorker,
        datagrams: Datagrams,
        loop: asyncio.AbstractEventLoop,
        rng: random.Random,
        entropy: Callable[[int], bytes],
        settings: UnitSettings,
        boot_id: str,
        log: Callable[[str], None],
        on_fatal: Callable[[Exception], None] | None = None,
        on_new_incarnation: Callable[[], None] | None = None,
        native: ModuleType | None = None,
        resolver: Resolver | None = None,
        source_towards: Callable[[Address], str | None] | None = None,
        keys: tuple[ClusterKey, ...] = (),
    ) -> None:
        """Create a process. Nothing happens before `start`.

        Args:
            disk: The data folder, used before serving begins and at a clean shutdown.
            worker: Accesses the same folder while the process serves. The caller closes it.
            datagrams: The socket, bound to the address that peers use.
            loop: The event loop.
            rng: Source of jitter.
            entropy: Returns the given number of unpredictable bytes.
            settings: Limits and intervals.
            boot_id: Identifies the machine's current boot.
            log: Logs one line for the operator.
            on_fatal: Receives an error that stops the process. If None, it is raised in the loop.
            on_new_incarnation: Called when the unit was dropped from the layout. The process has
                stopped and the folder has a new incarnation, for which the caller starts a new
                `UnitProcess`. Also called after a recovery from a power loss and after damage to a
                page of the offset index, which both keep the incarnation.
            native: The Rust extension for the fast path, or None to use only Python.
            resolver: Resolves host names. Defaults to the system resolver.
            source_towards: Returns the IP address from which this machine sends to an address. None
                if the machine has only one address.
            keys: The cluster keys, oldest first.
        """
        self._keys = keys
        self._key_manager: KeyManager | None = None
        self._version = FORMAT_VERSION
        self._resolver = resolver
        self._source_towards = source_towards
        self._disk = disk
        self._worker = CheckedDiskWorker(worker, loop.time)
        self._datagrams = datagrams
        self._loop = loop
        self._rng = rng
        self._entropy = entropy
        self._settings = settings
        self._boot_id = boot_id
        self._log = log
        self._on_fatal = on_fatal
        self._native = native
        self._on_new_incarnation = on_new_incarnation
        self._stopped = False
        self._started_at = loop.time()
        self._moved: Address | None = None
        self._is_reserving = False
        self._free_bytes: int | None = None
        self._registrar: asyncio.Task[None] | None = None
        self._housekeeping: asyncio.Task[None] | None = None
        self._disk_checks: asyncio.Task[None] | None = None
        self._index_writing: asyncio.Task[None] | None = None
        self._file_indexing: asyncio.Task[None] | None = None
        self._identity: UnitIdentity | None = None
        self._core: StorageUnit | None = None
        self._power_loss: PowerLossHandler | None = None
        self._driver: Driver | None = None
        self._disk_thread: DiskThread | None = None
        self._cache_dropper: UpstreamCacheDropper | None = None

    @property
    def serves(self) -> bool:
        """True if the unit serves; False if it only waits for the cluster to drop it."""
        return self._core is not None

    @property
    def core(self) -> StorageUnit:
        """The unit's core. Available after `start`, if the unit `serves`."""
        assert self._core is not None
        return self._core

    @property
    def driver(self) -> Driver:
        """The driver that runs the core. Available after `start`."""
        assert self._driver is not None
        return self._driver

    @property
    def identity(self) -> UnitIdentity:
        """The identity stored in the data folder. Available after `start`."""
        assert self._identity is not None
        return self._identity

    @property
    def key_manager(self) -> KeyManager:
        """The unit's cluster keys and key rules. Available after `start`."""
        assert self._key_manager is not None
        return self._key_manager

    def start(self) -> None:
        """Recover from the data folder and serve, or wait to be dropped if data may be lost.

        Raises:
            FolderError: The folder cannot be used in its current state.
            CorruptionError: The folder's contents are damaged or belong to another cluster.
            UsageError: The unit cannot run with the given keys, or needs one.
            OSError: A disk operation failed.
        """
        identity = self._identity = read_identity(self._disk)
        self._version = identity_version(self._disk)
        self._known_replicas = KnownReplicas(
            self._settings.sequencers, self._disk, self._worker, self._log
        )
        self._key_manager = KeyManager(
            self._keys, identity.cluster, identity.incarnation, disk=self._disk,
            worker=self._worker, log=self._log, had_rules=self._version == WITH_KEYS_VERSION,
        )  # fmt: skip
        self._upgrade_identity_version()
        if identity.may_have_lost_data(self._boot_id):
            self._start_waiting()
            return
        if identity.sync is SyncMode.OS:
            identity = self._identity = replace(identity, boot_id=self._boot_id, clean=False)
            write_identity(self._disk, identity, self._version)
        synced = identity.sync is SyncMode.ALWAYS
        settings = self._settings
        if not synced:
            settings = replace(settings, parallel_bytes_min=settings.os_parallel_bytes_min)
        store = recover_store(self._disk, identity, settings, self._native, paged=True)
        core = self._core = StorageUnit(
            store,
            settings,
            session=self._new_incarnation(),
            log=self._log,
            native=self._native,
        )
        self._check_space(core)
        store.journal.spare_pool.check_space = partial(self._check_files, core)
        core.stream_index.open(self._disk, identity.earlier)
        core.wait_for_rules(waits=not self.key_manager.is_current)
        if isinstance(self._disk, DirectDisk):
            core.read_directly(self._disk.read_cached)
            file_bytes = settings.journal_file_bytes
            self._cache_dropper = UpstreamCacheDropper(self._disk, file_bytes, self._log)
        if self._native is not None:
            self._enable_fast_commits(core, self._native, synced=synced)
        self._start_driver(core, self._worker if synced else UnsyncedWorker(self._worker))
        self._housekeeping = self._spawn(self._run_housekeeping(), "housekeeping")
        self._registrar = self._spawn(self._register(), "register")
        check = partial(self._worker.check_periodically, self.driver, IDENTITY_NAME, core.journal)
        self._disk_checks = self._spawn_concurrent(check, "disk check")
        if synced:
            # Otherwise replies do not need the disk, whose syncs may wait for a full page cache.
            core.is_disk_hung = self._worker.is_hung

    def _enable_fast_commits(self, core: StorageUnit, native: ModuleType, *, synced: bool) -> None:
        if not isinstance(self._disk, DirectDisk):
            core.commit_directly(None)
            return
        if synced:
            self._disk_thread = native.DiskThread()
        core.commit_directly(self._disk.descriptor, self._disk_thread)

    def _start_waiting(self) -> None:
        """Serve nothing and wait to be dropped: the machine may have lost acknowledged entries.

        Rule `os-mode-reboot`: the newest entries were only in the page cache. The unit must
        appear dead to its peers, so it answers no probe, seal or read. It writes nothing until it
        has left the layout or is recovered, so a restart finds the folder unchanged.
        """
        identity = self.identity
        if not self._settings.sequencers:
            raise FolderError(
                "with --sync os, the reboot may have lost acknowledged entries, so the unit must "
                "wait until the sequencer reports that it was dropped: pass --cluster"
            )
        self._log(
            "with --sync os, the reboot may have lost acknowledged entries: unit "
            f"{identity.unit} serves nothing until the cluster has dropped it, "
            "and then becomes a spare"
        )
        self._start_driver(None, None)
        self._registrar = self._spawn(self._wait_until_dropped(), "register")

    def _handle_recovery(self, event: tuple[RecoverUnit | ReadRun, Address]) -> None:
        """Answer a request of `corfu recover chains`, and restart once that allows it."""
        if self._stopped:
            return
        if self._power_loss is None:
            folder = self._disk, self.identity, self._settings, self._native
            open_store = partial(OfflineStore, *folder, has_lost_power=True)
            self._power_loss = PowerLossHandler(open_store, self._new_incarnation(), self._log)
        message, sender = event
        self.driver.send(sender, self._power_loss.reply(message))
        if self._power_loss.may_resume:
            self._stop_tasks()
            execute_all(self._disk, forgetting_operations(self._disk))
            write_identity(self._disk, replace(self.identity, clean=True), self._version)
            self._log("the chain is recovered: this unit serves again, with its intact entries")
            self._registrar = self._spawn(self._restart(), "restart")

    async def _restart(self) -> None:
        await self._drain()
        if self._on_new_incarnation is not None:
            self._on_new_incarnation()

    def _start_driver(self, core: StorageUnit | None, worker: DiskWorker | None) -> None:
        self._driver = open_endpoint(
            self._datagrams,
            cluster=self.identity.cluster,
            settings=self._settings.link,
            rng=self._rng,
            entropy=self._entropy,
            loop=self._loop,
            core=lambda _: WaitingCore() if core is None else core,
            worker=worker,
            on_fatal=self._handle_fatal if self._on_fatal is not None else None,
            native=self._native,
            disk_thread=self._disk_thread,
            log=self._log,
            resolver=self._resolver,
            servers=self._server_addresses,
            on_event=self._handle_recovery if core is None else self._handle_key_message,
            key=self.key_manager.policy,
        )
        self.key_manager.attach(self._driver)
        if self._driver.handshaker is not None:
            self._driver.handshaker.set_address(self._settings.advertise or self._datagrams.address)

    def _handle_key_message(self, event: tuple[SetKeyRules | GetKeyUses, Address]) -> None:
        waited = not self.key_manager.is_current
        self.key_manager.handle(*event)
        if waited and self.key_manager.is_current:
            self.core.wait_for_rules(waits=False)

    def _upgrade_identity_version(self) -> None:
        if self.key_manager.rules != OPEN and self._version < WITH_KEYS_VERSION:
            self._version = WITH_KEYS_VERSION
            write_identity(self._disk, self.identity, self._version)

    def _spawn(self, work: Coroutine[object, object, None], name: str) -> asyncio.Task[None]:
        task = self._loop.create_task(work, name=name)
        task.add_done_callback(self._on_task_done)
        return task

    def _spawn_concurrent(
        self, work: Callable[[], Coroutine[object, object, None]], name: str
    ) -> asyncio.Task[None]:
        """Start a task that does not append to the journal, and for which no request waits."""
        return self._spawn(run_concurrently(self.core.concurrently, work), name)

    def kill(self) -> None:
        """Stop immediately. Uncommitted records are lost."""
        self._stop_tasks()
        if self._driver is not None:
            self._driver.stop()

    async def drain(self) -> None:
        """Shut down cleanly: hand over, commit pending records, and mark the folder clean."""
        if self.serves and not self._stopped:
            await self._hand_over()
            if self._stopped:
                # The process has failed meanwhile, so its folder must not be marked as clean.
                return
            # Rule `junk-needs-proof`: this reveals old copies among the other chains' folders.
            self.core.store.record_closed()
        self._stop_tasks()
        await self._drain()
        self._upgrade_identity_version()
        if self.serves and self.identity.sync is SyncMode.OS:
            # Cancelled tasks leave background work behind, which may rename or remove a file.
            await self._execute(())
            # Only a fully synced folder may be started after a reboot.
            for name in self._disk.names():
                # These files can be rebuilt.
                if not name.startswith((POSTINGS_PREFIX, PAGES_PREFIX, RESERVE_NAME)):
                    self._disk.sync(name)
            self._disk.sync_folder()
            write_identity(self._disk, replace(self.identity, clean=True), self._version)

    async def _hand_over(self) -> None:
        if not (replicas := tuple(dict.fromkeys(self._replicas()))):
            return
        if self._registrar is not None:
            # It must not start a new incarnation while the process stops.
            self._registrar.cancel()
        own = self.identity.unit, self.identity.incarnation, self.core.session
        hand_over = HandOver(self.driver, lambda request: AnnounceStop(request, *own))
        if (reason := await hand_over.run(replicas)) is not None:
            self._log(f"stops without a hand-over: {reason}")

    async def _drain(self) -> None:
        await self.driver.drain()
        if self._core is not None:
            self._core.close_files()
        if self._disk_thread is not None:
            self._disk_thread.close()
        if self._cache_dropper is not None:
            self._cache_dropper.join()

    def _new_incarnation(self) -> Incarnation:
        return Incarnation(self._entropy(16))

    def _stop_tasks(self) -> None:
        self._stopped = True
        if self._key_manager is not None:
            self._key_manager.close()
        if self._registrar is not None:
            self._registrar.cancel()
        self._stop_housekeeping()

    def _handle_fatal(self, error: Exception) -> None:
        self._stop_tasks()
        assert self._on_fatal is not None
        self._on_fatal(error)

    # Housekeeping.

    def _stop_housekeeping(self) -> None:
        for task in (
            self._housekeeping,
            self._disk_checks,
            self._index_writing,
            self._file_indexing,
        ):
            if task is not None:
                task.cancel()

    def _check_files(self, core: StorageUnit) -> None:
        """Run after each new journal file."""
        self._check_space(core)
        if self._cache_dropper is not None:
            # This may start a thread, for which the commit of a new file must not wait.
            self._loop.call_soon(self._drop_page_cache, core)

    def _drop_page_cache(self, core: StorageUnit) -> None:
        if self._cache_dropper is not None and not self._stopped:
            journal, unit_state = core.store.journal, core.store.unit_state
            self._cache_dropper.poll(journal.first_unfinished, is_upstream=unit_state.is_upstream)

    def _check_space(self, core: StorageUnit) -> None:
        """Update the core's free space, and its spares: rule `space-in-order`."""
        free_bytes = self._disk.free_bytes()
        if free_bytes != self._free_bytes:
            self._free_bytes, core.disk_bytes = free_bytes, self._disk.total_bytes()
        kept_bytes = kept_from_appends(core.disk_bytes)
        core.free_bytes = max(0, free_bytes - kept_bytes)
        core.kept_bytes_missing = max(0, kept_bytes - free_bytes)
        is_short = core.free_bytes < self._settings.journal_file_bytes
        spares = core.store.journal.spare_pool
        # Deletions need new files for a purge, and to close the offsets that they wait for.
        spares.is_paused = is_short and not (spares.replaces_recycled or spares.is_needed)

    def _restore_reserve_file(self) -> None:
        def done(_error: OSError | None) -> None:
            self._is_reserving = False

        operations = allocation_operations(self._disk, self._free_bytes or 0)
        if operations and not self._is_reserving:
            self._is_reserving = True
            self._worker.background(operations, done)

    async def _run_housekeeping(self) -> None:
        core, settings = self.core, self._settings
        index_writer = IndexWriter(core.stream_index, core, self._worker, self.driver)
        pager = IndexPager(core.store.pages, self._worker, self._log)
        update_indexes = partial(self._update_indexes, index_writer, pager)
        while core.store.pages.damage is None:
            # System calls come first: once `maintain` has paused the fast path, appends wait.
            self._check_space(core)
            self._drop_page_cache(core)
            self._restore_reserve_file()
            effects = core.maintain(self._loop.time())
            self.driver.run(effects)
            is_paging = await run_concurrently(core.concurrently, update_indexes)
            if effects or self._file_indexing is not None or is_paging:
                await self.driver.sleep(settings.housekeeping_s)
            elif core.idle and core.free_bytes >= _HEADROOM_FILES * settings.journal_file_bytes:
                await self._rest()
            else:
                await self.driver.sleep_coalesced(settings.housekeeping_idle_s)
        self._log(
            f"{core.store.pages.damage}: the unit restarts to rebuild its offset index; "
            "check the disk, and that nothing deletes *.tmp in its folder"
        )
        self._stop_tasks()
        self._registrar = self._spawn(self._restart(), "restart")

    async def _update_indexes(self, index_writer: IndexWriter, pager: IndexPager) -> bool:
        """Start the index tasks that have work. Page out blocks, and return True if any were."""
        core = self.core
        if self._file_indexing is None and core.store.files.has_index_work:
            update = partial(self._update_index_files, pager)
            self._file_indexing = self._spawn_concurrent(update, "index")
        if (self._index_writing is None or self._index_writing.done()) and index_writer.poll():
            self._index_writing = self._spawn_concurrent(index_writer.run, "stream index")
        has_room = core.free_bytes >= self._settings.journal_file_bytes
        return await pager.step(is_reclaiming=core.store.reclaiming, has_room=has_room)

    async def _rest(self) -> None:
        """Pause the housekeeping of an idle unit, and skip a few passes if nothing changes."""
        store = self.core.store

        def progress() -> tuple[int, ...]:
            state = store.unit_state
            return store.journal.commits_needed, state.trim_mark, state.closed_until

        before = progress()
        for _ in range(_REST_PAUSES_MAX):
            await self.driver.sleep_coalesced(self._settings.housekeeping_rest_s)
            if progress() != before:
                return

    async def _update_index_files(self, pager: IndexPager) -> None:
        """Write and remove index files until none is due.

        One file for each housekeeping pass would fall behind fast appends, and the next start would
        then read all the journal files that were left.
        """
        files = self.core.store.files
        try:
            while True:
                while await pager.call(files.index_step):
                    await self.driver.sleep(STEP_PAUSE_S)
                if (work := files.next_index()) is None:
                    break
                serial, operations = work
                if (error := await self._execute(operations)) is not None:
                    self._log(
                        f"index file of journal file {serial}: {error}; "
                        "the next start is slower: check the disk"
                    )
                files.index_done(serial, error)
        except OSError:
            assert self.core.store.pages.damage is not None, "housekeeping restarts the unit"
        self._file_indexing = None

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            if not isinstance(error, Exception) or self._on_fatal is None:
                raise error
            self.kill()
            self._on_fatal(error)

    # Registration.

    async def _register(self) -> None:
        """Register until the unit has left the layout, then start a new incarnation."""
        core = self.core
        bound = await self._new_registrar().until_left(
            lambda: core.probed_at, lambda: core.store.unit_state.sealed
        )
        # While its disk hangs, the unit keeps running, so that the status can name the cause.
        # An error shows again when the new incarnation is written.
        await self._worker.test_write()
        await self._start_new_incarnation(bound)

    async def _wait_until_dropped(self) -> None:
        """Wait until the old incarnation is in no layout, then start a new one."""
        await self._start_new_incarnation(await self._new_registrar().until_dropped())

    def _new_registrar(self) -> Registrar:
        return Registrar(
            self.driver,
            self._settings,
            self._describe_unit,
            replicas=self._replicas,
            save_replicas=self._known_replicas.save,
            log=self._log,
        )

    def _describe_unit(self) -> Unit:
        identity = self.identity
        return Unit(identity.unit, identity.incarnation, self._advertised_address())

    def _advertised_address(self) -> Address:
        """Return the address that the unit advertises."""
        if self._settings.advertise is not None:
            return self._settings.advertise
        bound, layout = self._datagrams.address, self._layout()
        if is_unspecified(bound) and layout is not None:
            # A wildcard address is useless to peers. Use the one that the operator gave the layout.
            listed = (unit.address for unit in layout.units if unit.id == self.identity.unit)
            return next((self._moved_to() or address for address in listed), bound)
        return bound

    def _moved_to(self) -> Address | None:
        """Return the machine's current address, if no probe arrives at the layout's address.

        The two addresses are tried alternately, because behind NAT only the address that the
        operator configured reaches the unit.
        """
        if self.serves and self.core.probed_at is None:
            turn = int((self._loop.time() - self._started_at) / _ADDRESS_TRIAL_S)
            self._moved = self._source_address() if turn % 2 else None
        return self._moved

    def _source_address(self) -> Address | None:
        """Return the source address of this unit's datagrams to the replicas."""
        addresses = filter(None, map(self.driver.resolve, self._replicas()))
        if self._source_towards is None or (to := next(addresses, None)) is None:
            return None
        host = self._source_towards(to)
        return None if host is None else Address(host, self._datagrams.address.port)

    async def _start_new_incarnation(self, bound: Offset | None) -> None:
        """Start a new incarnation: the old one was dropped, and may hold superseded values."""
        identity = self.identity
        if bound is None:
            raise UnitRemovedError(
                f"unit {identity.unit} has left the cluster, which does not use its data. The "
                "folder may hold the last copy of entries: keep it for corfu recover salvage. To "
                "return as a spare, run corfu-storage format --force, which moves it aside"
            )
        validity = (
            f"its entries below offset {bound} need not be copied again"
            if bound
            else "all entries must be copied again"
        )
        self._log(
            "this unit was removed from the layout: it becomes a spare, as a new incarnation; "
            f"{validity}"
        )
        self._stopped = True
        self.key_manager.close()
        self._stop_housekeeping()
        await self._drain()
        await self._record_incarnation()
        # Replacing the identity file is atomic, and from then on the bound survives any crash. A
        # folder that was used in this boot must not be mistaken for one from an earlier boot.
        boot_id = identity.boot_id if identity.sync is SyncMode.ALWAYS else self._boot_id
        renewed = identity.with_new_incarnation(self._new_incarnation(), bound)
        self._identity = replace(renewed, boot_id=boot_id)
        await self._write_when_possible(identity_operations(self._identity, self._version))
        if self._on_new_incarnation is not None:
            self._on_new_incarnation()

    async def _write_when_possible(self, operations: Sequence[DiskOperation]) -> None:
        is_logged = False
        while (error := await self._write(operations)) is not None:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise error
            if not is_logged:
                self._log("ALARM: this unit returns as a spare once its disk has free space")
            is_logged = True
            await asyncio.sleep(_SPACE_RETRY_S)

    async def _record_incarnation(self) -> None:
        """Record whether the incarnation that ends has kept all its writes."""
        if not self.serves:
            if (error := await self._execute(forgetting_operations(self._disk))) is not None:
                raise error
            return
        unit_state = self.core.store.unit_state
        ended = SealedIncarnation(unit_state.incarnation, unit_state.sealed)
        error = await self._write(incarnations_operations((*unit_state.intact_incarnations, ended)))
        if error is not None:
            self._log(
                f"the list of incarnations is not written, so all is verified again: {error}; "
                "check the disk"
            )

    async def _write(self, operations: Sequence[DiskOperation]) -> OSError | None:
        """Replace a small file, in the space of the reserve file if the disk is full."""
        error = await self._execute(operations)
        if error is not None and error.errno in (errno.ENOSPC, errno.EDQUOT):
            error = await self._execute((*release_operations(self._disk), *operations))
            if allocation := allocation_operations(self._disk, self._disk.free_bytes()):
                await self._execute(allocation)
        return error

    async def _execute(self, operations: Sequence[DiskOperation]) -> OSError | None:
        return await try_execute(self._worker, *operations)

    def _layout(self) -> Layout | None:
        return None if self._core is None else self._core.store.unit_state.layout

    def _server_addresses(self) -> tuple[Address, ...]:
        layout = self._layout()
        units = () if layout is None else layout.units
        return (*self._replicas(), *(unit.address for unit in units))

    def _replicas(self) -> tuple[Address, ...]:
        layout = self._layout()
        known = () if layout is None else tuple(replica.address for replica in layout.replicas)
        return (*known, *self._known_replicas.addresses)


__all__ = [
    "CorruptionError",
    "FolderError",
    "UnitIdentity",
    "UnitProcess",
    "UnitRemovedError",
    "UnsyncedWorker",
    "format_unit",
    "read_identity",
]
