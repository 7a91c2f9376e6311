"""A sequencer replica as a process: its data folder, core, driver and background tasks.

Production and the simulator run the same code. The ports, the event loop and all randomness are
passed in.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Coroutine
from contextlib import suppress
from types import ModuleType
from typing import Any

from corfu.errors import UsageError
from corfu.journal.execute import execute_all
from corfu.journal.planner import replace_file
from corfu.keys import ClusterKey
from corfu.messages import ReportReachedReplicas
from corfu.ports import Datagrams, Disk, DiskWorker
from corfu.runtime.background_disk import try_execute
from corfu.runtime.disk_check import CheckedDiskWorker
from corfu.runtime.driver import Driver
from corfu.runtime.endpoint import open_endpoint
from corfu.runtime.key_manager import KeyManager
from corfu.runtime.resolver import Resolver
from corfu.types import Address, Epoch, Incarnation, ReplicaId, Slot

from .address_updater import AddressUpdater
from .clock_monitor import ClockMonitor
from .events import (
    Alarm,
    BackupChanged,
    FolderOutdated,
    GroupScanRequested,
    KeysRequested,
    MaintenanceChanged,
    OrderReceived,
    ReplicaEvent,
    ReplicaMoveReported,
    ReplicaRemoved,
    RequestReceived,
    SkipRequested,
    StateChanged,
    TermEnded,
    TermStarted,
    UnitsChanged,
    UpgradeRequested,
    WallClockRequested,
)
from .first_services import read_first_services
from .handlers.requests import BusyError, RejectedError
from .leader.context import TermContext
from .leader.credentials import ORDERS, KeyHandler, LeaderKeyRequest
from .leader.features import enable_features, expect_first_services
from .leader.term import LeaderTerm
from .paxos.acceptor import AcceptorDoubt
from .paxos.storage import (
    IDENTITY_NAME,
    ExpelledError,
    OutdatedFolderError,
    ReplicaIdentity,
    format_folder,
    last_backup_operations,
    outdated_marker,
    past_operations,
    read_identity,
    read_last_backup,
    read_past,
    restore,
    snapshot_operations,
)
from .replica import ReplicaCore
from .settings import SequencerSettings
from .state.credentials import rules_of
from .state.directory import Directory
from .state.model import Bootstrap, ReplicaState, first_state
from .units.tracker import known_units

_SNAPSHOT_GATHER_S = 0.05
"""Delay before a snapshot, so that slots applied shortly afterwards are included."""

_SNAPSHOT_RETRY_S = 1.0
_HAND_OVER_S = 0.5
_HAND_OVER_POLL_S = 0.02

_REDIRECT_S = 0.5
"""How long a stopping replica tells clients about its successor, which saves them a timeout."""

_DOUBT_TEXTS = {
    AcceptorDoubt.BLANK: (
        "the folder is new: this replica asks the others before it votes, and in a new cluster "
        "also waits for a storage unit"
    ),
    AcceptorDoubt.JOINING: (
        "the folder is new: this replica votes once it is a member (corfu sequencer add or replace)"
    ),
    AcceptorDoubt.TORN: (
        "the last journal record is incomplete: this replica asks the others before it votes"
    ),
}


def format_replica(
    disk: Disk,
    *,
    replica: ReplicaId,
    incarnation: Incarnation,
    bootstrap: Bootstrap,
    settings: SequencerSettings,
    required: bool = False,
) -> None:
    """Format an empty folder for a replica of a new cluster; `required` makes keys mandatory.

    Raises:
        UsageError: The bootstrap is invalid, or does not list the replica.
        CorruptionError: The folder was formatted before.
        OSError: A disk operation failed.
    """
    bootstrap.check_member(replica, incarnation)
    identity = ReplicaIdentity(bootstrap.cluster, replica, incarnation)
    state = first_state(bootstrap.layout())
    format_folder(
        disk, identity, Slot(0), state, settings.journal, AcceptorDoubt.BLANK, required=required
    )


def format_replacement(
    disk: Disk,
    replica: ReplicaId,
    slot: Slot,
    state: ReplicaState,
    directory: Directory,
    settings: SequencerSettings,
    *,
    required: bool = False,
) -> None:
    """Format an empty folder for a member whose disk is lost; see `format_joining`.

    The replica keeps its incarnation, and is in doubt until the other members of `state` have
    reported their votes (rule `ids-used-once`). Those of the bootstrap may no longer be members.
    """
    assert len(state.replicas) > 1
    identity = ReplicaIdentity(state.cluster, replica, state.replica(replica).incarnation)
    blank = AcceptorDoubt.BLANK
    format_folder(
        disk, identity, slot, state, settings.journal, blank, directory, required=required
    )


def format_joining(
    disk: Disk,
    identity: ReplicaIdentity,
    slot: Slot,
    state: ReplicaState,
    directory: Directory,
    settings: SequencerSettings,
    *,
    required: bool = False,
) -> None:
    """Format an empty folder for a replica that will join a running cluster.

    `state` and `directory` come from a running replica, as of `slot`. The identity's incarnation
    must be new, because it distinguishes this folder from all that ever voted. With `required`, the
    replica refuses requests without a key, unless the directory or a leader has other rules.

    Raises:
        UsageError: The id belongs to a current or former replica.
        CorruptionError: The folder was formatted before.
        OSError: A disk operation failed.
    """
    if identity.replica in {member.id for member in (*state.replicas, *state.removed)}:
        raise UsageError(f"replica id {identity.replica} was used before: choose a new one")
    format_folder(
        disk,
        identity,
        slot,
        state,
        settings.journal,
        AcceptorDoubt.JOINING,
        directory,
        required=required,
    )


class ReplicaProcess:
    """One running replica. Call `start` once, and then either `drain` or `kill` once."""

    def __init__(
        self,
        *,
        disk: Disk,
        worker: DiskWorker,
        datagrams: Datagrams,
        loop: asyncio.AbstractEventLoop,
        rng: random.Random,
        entropy: Callable[[int], bytes],
        settings: SequencerSettings,
        log: Callable[[str], None],
        on_fatal: Callable[[BaseException], None],
        wall: Callable[[], float],
        advertise: Address | None = None,
        sequencers: tuple[Address, ...] = (),
        native: ModuleType | None = None,
        resolver: Resolver | None = None,
        source_towards: Callable[[Address], str | None] | None = None,
        keeps_dated_files: bool = True,
        keys: tuple[ClusterKey, ...] = (),
    ) -> None:
        """Store the dependencies. Nothing runs until `start` is called.

        Args:
            disk: The data folder.
            worker: Runs the driver's disk operations.
            datagrams: The socket, bound to the replica's listed address or to its new one.
            loop: The event loop.
            rng: The source of jitter.
            entropy: Returns random bytes that never repeat.
            settings: Timeouts and sizes.
            log: Writes one line to the operator's log.
            on_fatal: Called once, after the process has stopped because it cannot continue.
            wall: Returns this machine's Unix time.
            advertise: The address at which others reach it, if that is not the bound one.
            sequencers: Further addresses of other replicas, in case all have moved.
            native: The fast-path module; None selects the Python fallback.
            resolver: Resolves host names. Defaults to the system resolver.
            source_towards: Returns the local IP address used to reach an address. None if the
                machine has only one.
            keeps_dated_files: Whether to store past epochs, the last backup and maintenance.
            keys: The cluster keys, oldest first.
        """
        self._disk = disk
        self._worker = CheckedDiskWorker(worker, loop.time)
        self._datagrams = datagrams
        self._loop = loop
        self._rng = rng
        self._entropy = entropy
        self._settings = settings
        self._log = log
        self._on_fatal = on_fatal
        self._advertise = advertise
        self._sequencers = sequencers
        self._resolver = resolver
        self._source_towards = source_towards
        self._native = native
        self._wall = wall
        self._keeps_dated_files = keeps_dated_files
        self._clock_monitor: ClockMonitor | None = None
        self._keys = keys
        self._key_manager: KeyManager | None = None
        self._key_handler: KeyHandler | None = None
        self._tasks: dict[asyncio.Task[None], None] = {}
        self._request_tasks: dict[asyncio.Task[None], None] = {}
        self._term: LeaderTerm | None = None
        self._term_task: asyncio.Task[None] | None = None
        self._core: ReplicaCore | None = None
        self._driver: Driver | None = None
        self._address_updater: AddressUpdater | None = None
        self._applied = asyncio.Event()
        self._backup_changed = asyncio.Event()
        self._maintenance_changed = asyncio.Event()
        self._epoch_begins = asyncio.Event()
        self._past_epoch: Epoch | None = None
        """The newest epoch that was saved to the epoch history."""
        self._stopped = False

    @property
    def core(self) -> ReplicaCore:
        """The replica's core, for inspection. Available after `start`."""
        assert self._core is not None
        return self._core

    @property
    def driver(self) -> Driver:
        """The driver that runs the core. Available after `start`."""
        assert self._driver is not None
        return self._driver

    @property
    def key_manager(self) -> KeyManager:
        """The replica's cluster keys and key rules. Available after `start`."""
        assert self._key_manager is not None
        return self._key_manager

    def start(self) -> None:
        """Recover from the data folder and start serving.

        Raises:
            CorruptionError: The folder is not a replica's, or is damaged and must be replaced.
            UsageError: The replica cannot run with the given keys, or needs one.
            OSError: A disk operation failed.
        """
        identity = read_identity(self._disk)
        key_manager = self._key_manager = KeyManager(
            self._keys, identity.cluster, identity.incarnation,
            disk=self._disk, worker=self._worker, log=self._log,
        )  # fmt: skip
        restored = restore(self._disk, identity, self._settings)
        if (marker := outdated_marker(restored.learner.state)) in self._disk.names():
            raise OutdatedFolderError(marker)
        key_manager.apply_rules(rules_of(restored.learner.directory) or key_manager.rules)
        session = Incarnation(self._entropy(16))
        self._core = ReplicaCore(
            identity=identity,
            session=session,
            settings=self._settings,
            restored=restored,
            rng=self._rng,
            now=self._loop.time(),
            native=self._native,
        )
        if not restored.acceptor.votes:
            self._log(_DOUBT_TEXTS[restored.acceptor.doubt])
        # The link uses its own session, so that a reply to a Paxos message is never mistaken for a
        # reply to one of the link's requests.
        core = self._core
        self._driver = open_endpoint(
            self._datagrams,
            cluster=identity.cluster,
            settings=self._settings.link,
            rng=self._rng,
            entropy=self._entropy,
            loop=self._loop,
            core=lambda _: core,
            worker=self._worker,
            on_fatal=self._failed,
            native=self._native,
            log=self._log,
            resolver=self._resolver,
            servers=self._server_addresses,
            on_event=self._handle_event,
            key=key_manager.policy,
        )
        core.locator.resolve = self._driver.resolve
        key_manager.attach(self._driver)
        if self._driver.handshaker is not None:
            self._driver.handshaker.set_address(self._advertise or self._datagrams.address)
        self._key_handler = KeyHandler(
            self._context(), key_manager, self._driver.link.key_of_request
        )
        core.tenant_handler.key_of_request = self._driver.link.key_of_request
        self._first_services = read_first_services(self._disk)
        core.services.key_of_request = self._driver.link.key_of_request
        core.group_handler.keys.key_of_request = self._driver.link.key_of_request
        for order in ORDERS if self._keys else ():
            core.report_orders(order)
        self._address_updater = AddressUpdater(
            core,
            self._driver,
            bound=self._datagrams.address,
            advertise=self._advertise,
            sequencers=self._sequencers,
            source_towards=self._source_towards,
            log=self._log,
        )
        self._spawn(self._save_snapshots(), "snapshots")
        checks = self._worker.check_periodically(self._driver, IDENTITY_NAME, core.journal)
        self._spawn(checks, "disk check")
        self._clock_monitor = ClockMonitor(self._context(), self._wall)
        self._spawn(self._clock_monitor.run(), "clocks")
        if self._keeps_dated_files:
            self._keep_dated_files(self._wall)
        self._spawn(self._address_updater.announce(), "announce")

    def _server_addresses(self) -> list[Address]:
        core = self.core
        return [
            *map(core.paxos.address_of, core.state.replicas),
            *(unit.address for unit in known_units(core.state)),
            *(each.address for each in core.archive_handler.archivers(self._loop.time())),
        ]

    def _keep_dated_files(self, wall: Callable[[], float]) -> None:
        """Load the files that hold Unix times, and start the tasks that update them."""
        core, began = self.core, self._loop.time() - wall()
        core.epoch_times.restore(read_past(self._disk), began)
        self._spawn(self._save_past(wall), "past epochs")
        core.backup_handler.restore(read_last_backup(self._disk), began)
        self._spawn(self._save_last_backup(wall), "last backup")
        if not core.maintenance_handler.windows.load(self._disk, began):
            self._log(
                "the file with the maintenance windows is damaged, and is ignored: "
                "check corfu maintenance ls"
            )
        self._spawn(self._save_maintenance(wall), "maintenance windows")

    async def drain(self) -> None:
        """Shut down cleanly: transfer leadership, commit pending writes, and stop.

        A leader keeps running until its successor has a majority, or a short timeout expires. That
        saves clients the wait for an election timeout. It then redirects them for a moment.
        """
        await self._hand_over()
        self._cancel_tasks()
        if self._driver is not None and not self._stopped:
            await self._driver.drain()
        self._stopped = True

    async def _hand_over(self) -> None:
        if self._driver is None or self._core is None or self._stopped:
            return
        core, driver = self._core, self._driver
        ends = driver.now() + _HAND_OVER_S
        led = core.leads
        while core.leads and driver.now() < ends and len(core.state.replicas) > 1:
            driver.run(core.hand_over(driver.now()))
            await driver.sleep(_HAND_OVER_POLL_S)
        if led and not core.leads:
            driver.run(core.step_down(driver.now(), _REDIRECT_S))
            await driver.sleep(_REDIRECT_S)

    def kill(self) -> None:
        """Stop immediately, as in a crash."""
        self._stopped = True
        self._cancel_tasks()
        if self._driver is not None:
            self._driver.stop()

    # Events from the core.

    def _handle_event(self, event: ReplicaEvent) -> None:  # noqa: C901 - one case each
        assert self._key_handler is not None
        match event:
            case TermStarted(ballot):
                self._log(f"leads with ballot {ballot.round}.{ballot.replica}")
                assert self._term_task is None
                self._term_task = self._spawn(self._lead(), "term")
            case TermEnded():
                self._log("leads no more")
                self._key_handler.end_term()
                for task in self._request_tasks:
                    task.cancel()
                if self._term is not None:
                    self._term.end()
                if self._term_task is not None:
                    self._term_task.cancel()
                self._term = self._term_task = None
            case (
                StateChanged()
                | UnitsChanged()
                | UpgradeRequested()
                | SkipRequested()
                | MaintenanceChanged()
                | GroupScanRequested()
                | ReportReachedReplicas()
            ):
                if isinstance(event, StateChanged):
                    self._key_handler.on_applied()
                    self._note_applied()
                elif isinstance(event, MaintenanceChanged):
                    self._maintenance_changed.set()
                if self._term is not None:
                    self._term.handle_event(event)
            case RequestReceived():
                task = self._spawn(self._answer(event), type(event.request).__name__)
                self._request_tasks[task] = None
                task.add_done_callback(self._request_tasks.pop)
            case ReplicaMoveReported(member):
                assert self._address_updater is not None
                self._spawn(
                    self._address_updater.verify_move(member), f"look for replica {member.id}"
                )
            case KeysRequested(request, sender):
                self._key_handler.handle(request, sender)
            case WallClockRequested(query, sender):
                assert self._clock_monitor is not None
                self._clock_monitor.answer(query, sender)
            case OrderReceived(order, sender):
                self._key_handler.log_order(order, sender)
            case BackupChanged():
                self._backup_changed.set()
            case ReplicaRemoved():
                self._loop.call_soon(self._failed, ExpelledError())
            case FolderOutdated(evidence):
                self._loop.call_soon(self._stop_outdated, evidence)
            case Alarm(text):
                self._log(f"ALARM: {text}")

    async def _lead(self) -> None:
        """Do the work of a leader, none of which begins before the features are enabled."""
        assert self._key_handler is not None
        context = self._context()
        await enable_features(context)
        await expect_first_services(context, self._first_services)
        self._term = LeaderTerm(context, self._key_handler.begin_term())
        self._term.handle_event(StateChanged())
        await self._term.run()

    async def _answer(self, event: RequestReceived) -> None:
        """Pass the term's result for a request back to the core."""
        assert self._key_handler is not None
        request = event.request
        try:
            if self._term is None:
                event.done(BusyError("the leader has just been elected"))
            elif isinstance(request, LeaderKeyRequest):
                event.done(await self._key_handler.answer(request))
            else:
                event.done(await self._term.answer(request))
        except RejectedError as refusal:
            event.done(refusal)
        self.driver.run(self.core.resume_requests(self.driver.now()))

    def _note_applied(self) -> None:
        # A snapshot may be due.
        self._applied.set()
        if self.core.state.active.epoch != self._past_epoch:
            self._epoch_begins.set()

    # Background tasks.

    def _context(self) -> TermContext:
        return TermContext(
            self.core, self.driver, self._settings, self._rng, self._spawn, self._log
        )

    def _spawn(self, work: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]:
        task = self._loop.create_task(work, name=name)
        self._tasks[task] = None
        task.add_done_callback(self._ended)
        return task

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._tasks.pop(task, None)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._failed(error)

    def _failed(self, error: BaseException) -> None:
        # An invariant is broken or the disk has failed, so continuing could do harm.
        if not self._stopped:
            self.kill()
            self._on_fatal(error)

    def _stop_outdated(self, evidence: str) -> None:
        if self._stopped:
            return
        self._log(f"ALARM: this folder predates {evidence}: this replica stops")
        marker = outdated_marker(self.core.state)
        # Without the marker, the next process stops when it receives the evidence again.
        with suppress(OSError):
            execute_all(self._disk, replace_file(marker, f"{evidence}\n".encode()))
        self._failed(OutdatedFolderError(marker))

    def _cancel_tasks(self) -> None:
        if self._key_manager is not None:
            self._key_manager.close()
        for task in list(self._tasks):
            task.cancel()

    async def _save_snapshots(self) -> None:
        """Write a snapshot whenever the Paxos node reports that one is due."""
        core, driver = self.core, self.driver
        while True:
            self._applied.clear()
            wanted = core.paxos.snapshot_wanted()
            if wanted is None:
                # A snapshot becomes due only when commands are applied.
                await self._applied.wait()
                if core.paxos.snapshot_wanted() is not None:
                    await driver.sleep(_SNAPSHOT_GATHER_S)
                continue
            slot, state = wanted
            operations = core.directory_operations() + snapshot_operations(slot, state)
            error = await try_execute(self._worker, *operations)
            if error is None:
                # Only now: the votes up to the slot are needed until the snapshot is durable.
                driver.run(core.snapshot_saved(slot, driver.now()))
            else:
                self._log(
                    f"the snapshot could not be written: {error}; "
                    "the journal grows until it can: check the disk space"
                )
                await driver.sleep(_SNAPSHOT_RETRY_S)

    async def _save_past(self, wall: Callable[[], float]) -> None:
        """Save the epoch history whenever a new epoch becomes active."""
        core, driver = self.core, self.driver
        while True:
            await self._epoch_begins.wait()
            # The leader records the reason only after the activation.
            await driver.sleep(_SNAPSHOT_GATHER_S)
            self._past_epoch = core.state.active.epoch
            self._epoch_begins.clear()
            past = core.epoch_times.export(driver.now() - wall())
            # A failed write is made up for with the next epoch.
            await try_execute(self._worker, *past_operations(past))

    async def _save_last_backup(self, wall: Callable[[], float]) -> None:
        """Save each report of a backup, so that its age survives a restart."""
        while True:
            await self._backup_changed.wait()
            self._backup_changed.clear()
            last = self.core.backup_handler.export(self._loop.time() - wall())
            if error := await try_execute(self._worker, *last_backup_operations(last)):
                self._log(
                    f"the time of the last backup could not be written: {error}; "
                    "check the disk space"
                )

    async def _save_maintenance(self, wall: Callable[[], float]) -> None:
        """Save the maintenance windows, so that they survive a restart of all replicas."""
        windows = self.core.maintenance_handler.windows
        while True:
            await self._maintenance_changed.wait()
            self._maintenance_changed.clear()
            operations = windows.save_operations(self._loop.time() - wall())
            if error := await try_execute(self._worker, *operations):
                self._log(f"the maintenance windows could not be written: {error}; check the disk")
