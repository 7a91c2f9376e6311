"""A sequencer replica as a process: its folder, its core, its driver and its procedures.

The same for production and simulator; the ports, the loop and all randomness are passed in.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Coroutine
from types import ModuleType
from typing import Any

from corfu.addresses import is_name, is_unspecified
from corfu.errors import UsageError
from corfu.keys import ClusterKey
from corfu.layout import Replica
from corfu.messages import GetStatus, Moved, StatusIs
from corfu.ports import Datagrams, Disk, DiskOperation, DiskWorker, UnansweredError
from corfu.runtime.driver import Driver
from corfu.runtime.endpoint import open_endpoint
from corfu.runtime.key_manager import KeyManager
from corfu.types import Address, Ballot, Epoch, Incarnation, ReplicaId, Slot

from .events import (
    Alarm,
    GoalRequested,
    KeysRequested,
    OrderReceived,
    ReplicaEvent,
    ReplicaMoveReported,
    ReplicaRemoved,
    RetentionRequested,
    StateChanged,
    TermEnded,
    TermStarted,
    TrimRequested,
    UnitsChanged,
)
from .leader.context import ReplicaDriver, TermContext
from .leader.credentials import ORDERS, KeyHandler
from .leader.term import LeaderTerm
from .paxos.acceptor import AcceptorDoubt
from .paxos.storage import (
    ExpelledError,
    ReplicaIdentity,
    format_folder,
    past_operations,
    read_identity,
    read_past,
    restore,
    snapshot_operations,
)
from .replica import ReplicaCore
from .settings import SequencerSettings
from .state.credentials import rules_of
from .state.directory import Directory
from .state.machine import find_replica
from .state.model import Bootstrap, MoveReplica, ReplicaState, first_state

_SNAPSHOT_GATHER_S = 0.05
"""What is applied so soon after a slot goes into the same snapshot."""

_SNAPSHOT_RETRY_S = 1.0
_HAND_OVER_S = 0.5
_HAND_OVER_POLL_S = 0.02

_DOUBT_TEXTS = {
    AcceptorDoubt.BLANK: "a new folder: it asks the other replicas before it votes",
    AcceptorDoubt.JOINING: "a new folder: it votes once it is a member (corfu sequencer replace)",
    AcceptorDoubt.TORN: "its journal does not end whole: it asks the other replicas before it votes",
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
    """Make an empty folder that of a replica of a new cluster; `required`: one with keys.

    Raises:
        UsageError: The bootstrap is none that a cluster could start from, or does not list it.
        CorruptionError: The folder was formatted before.
        OSError: From the disk.
    """
    bootstrap.check_member(replica, incarnation)
    identity = ReplicaIdentity(bootstrap.cluster, replica, incarnation)
    state = first_state(bootstrap.layout())
    format_folder(
        disk, identity, Slot(0), state, settings.journal, AcceptorDoubt.BLANK, required=required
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
    """Make an empty folder that of a replica which is to take the place of a member.

    `state` and `directory` are a member's as of `slot`. The identity's incarnation must be new: it
    is what tells this folder from all that ever voted. `required`: it lets nobody in without
    a key, unless the directory or a leader says otherwise.

    Raises:
        UsageError: The id is, or was, a member's.
        CorruptionError: The folder was formatted before.
        OSError: From the disk.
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
    """One replica; `start` once, then `drain` or `kill` once."""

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
        advertise: Address | None = None,
        sequencers: tuple[Address, ...] = (),
        native: ModuleType | None = None,
        source_towards: Callable[[Address], str | None] | None = None,
        wall: Callable[[], float] | None = None,
        keys: tuple[ClusterKey, ...] = (),
    ) -> None:
        """Make a process; nothing happens before `start`.

        Args:
            disk: Its folder.
            worker: Runs the disk operations of the driver.
            datagrams: Bound to the address that the members list names, or where it has moved.
            loop: Where everything runs.
            rng: For jitter.
            entropy: Gives random bytes that never come again.
            settings: Times and sizes.
            log: Takes one line of text for the operator.
            on_fatal: Called once when the process cannot go on; it has stopped by then.
            advertise: Where others find it, if that is not where it listens.
            sequencers: Where other replicas may be, if all have moved.
            native: The compiled module, which does the plain case; None: all is Python's.
            source_towards: Returns the host number from which this machine sends to an address;
                None: it has one address only.
            wall: Returns seconds since 1970, for people who look back after a restart; None:
                nothing is kept for them.
            keys: Its cluster keys, oldest first.
        """
        self._disk = disk
        self._worker = worker
        self._datagrams = datagrams
        self._loop = loop
        self._rng = rng
        self._entropy = entropy
        self._settings = settings
        self._log = log
        self._on_fatal = on_fatal
        self._advertise = advertise
        self._sequencers = sequencers
        self._source_towards = source_towards
        self._native = native
        self._wall = wall
        self._keys = keys
        self._keeper: KeyManager | None = None
        self._key_handler: KeyHandler | None = None
        self._tasks: dict[asyncio.Task[None], None] = {}
        self._term: LeaderTerm | None = None
        self._term_task: asyncio.Task[None] | None = None
        self._core: ReplicaCore | None = None
        self._driver: Driver | None = None
        self._address_updater: AddressUpdater | None = None
        self._applied = asyncio.Event()
        self._epoch_begins = asyncio.Event()
        self._past_epoch: Epoch | None = None
        """The newest one that was written down."""
        self._stopped = False

    @property
    def core(self) -> ReplicaCore:
        """The core, to look at; only after `start`."""
        assert self._core is not None
        return self._core

    @property
    def keeper(self) -> KeyManager:
        """Its keys and their rules; there from `start` on."""
        assert self._keeper is not None
        return self._keeper

    def start(self) -> None:
        """Recover from the folder, then take part.

        Raises:
            CorruptionError: The folder is none of a replica, or damaged: it must be replaced.
            UsageError: It cannot run with the keys that it was given, or without any.
            OSError: From the disk.
        """
        identity = read_identity(self._disk)
        keeper = self._keeper = KeyManager(
            self._keys, identity.cluster, identity.incarnation,
            disk=self._disk, worker=self._worker, log=self._log,
        )  # fmt: skip
        restored = restore(self._disk, identity, self._settings)
        keeper.apply_rules(rules_of(restored.learner.directory) or keeper.rules)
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
        # The link has a session of its own: Paxos messages are not asks, and a reply to one
        # must never be taken for a reply to the other.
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
            told=self._handle_event,
            key=keeper.policy,
        )
        keeper.attach(self._driver)
        if self._driver.guard is not None:
            self._driver.guard.set_address(self._advertise or self._datagrams.address)
        self._key_handler = KeyHandler(self._context(), keeper, self._driver.link.asker)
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
        if self._wall is not None:
            core.epoch_times.restore(read_past(self._disk), self._loop.time() - self._wall())
            self._spawn(self._save_past(self._wall), "past epochs")
        self._spawn(self._address_updater.announce(), "announce")

    async def drain(self) -> None:
        """Stop cleanly: hand over, make durable what is under way, then end.

        A leader goes on until its successor has a majority, or a short time is over: so clients
        wait for one election less than when it just vanished.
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
        while core.leads and driver.now() < ends and len(core.state.replicas) > 1:
            driver.run(core.hand_over(driver.now()))
            await driver.sleep(_HAND_OVER_POLL_S)

    def kill(self) -> None:
        """Stop at once, as a crash would."""
        self._stopped = True
        self._cancel_tasks()
        if self._driver is not None:
            self._driver.stop()

    # What the core tells.

    def _handle_event(self, event: ReplicaEvent) -> None:
        assert self._key_handler is not None
        match event:
            case TermStarted(ballot):
                self._log(f"leads with ballot {ballot.round}.{ballot.replica}")
                assert self._term_task is None
                self._term = LeaderTerm(self._context(), self._key_handler.begin_term())
                self._term_task = self._spawn(self._term.run(), "term")
            case TermEnded():
                self._log("leads no more")
                self._key_handler.end_term()
                if self._term is not None and self._term_task is not None:
                    self._term.end()
                    self._term_task.cancel()
                self._term = self._term_task = None
            case (
                StateChanged()
                | UnitsChanged()
                | TrimRequested()
                | GoalRequested()
                | RetentionRequested()
            ):
                if isinstance(event, StateChanged):
                    self._key_handler.on_applied()
                    self._note_applied()
                if self._term is not None:
                    self._term.handle_event(event)
            case ReplicaMoveReported(member):
                assert self._address_updater is not None
                self._spawn(
                    self._address_updater.verify_move(member), f"look for replica {member.id}"
                )
            case KeysRequested(request, sender):
                self._key_handler.handle(request, sender)
            case OrderReceived(order, sender):
                self._key_handler.log_order(order, sender)
            case ReplicaRemoved():
                self._loop.call_soon(self._failed, ExpelledError())
            case Alarm(text):
                self._log(f"ALARM: {text}")

    def _note_applied(self) -> None:
        # Perhaps a snapshot is wanted.
        self._applied.set()
        if self.core.state.active.epoch != self._past_epoch:
            self._epoch_begins.set()

    # Inside.

    def _context(self) -> TermContext:
        assert self._core is not None
        assert self._driver is not None
        return TermContext(
            self._core, self._driver, self._settings, self._rng, self._spawn, self._log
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
        # A broken invariant or a broken disk: going on could do harm.
        if not self._stopped:
            self.kill()
            self._on_fatal(error)

    def _cancel_tasks(self) -> None:
        if self._keeper is not None:
            self._keeper.close()
        for task in list(self._tasks):
            task.cancel()

    async def _save_snapshots(self) -> None:
        """Write the snapshot file whenever the core wants it."""
        assert self._core is not None
        assert self._driver is not None
        core, driver = self._core, self._driver
        while True:
            self._applied.clear()
            wanted = core.paxos.snapshot_wanted()
            if wanted is None:
                # Nothing else makes one wanted.
                await self._applied.wait()
                await driver.sleep(_SNAPSHOT_GATHER_S)
                continue
            slot, state = wanted
            operations = core.directory_operations() + snapshot_operations(slot, state)
            error = await self._run_disk_operations(operations)
            if error is None:
                # Only now: the votes up to the slot are needed until the snapshot is durable.
                driver.run(core.snapshot_saved(slot, driver.now()))
            else:
                self._log(f"the snapshot could not be written: {error}")
                await driver.sleep(_SNAPSHOT_RETRY_S)

    async def _save_past(self, wall: Callable[[], float]) -> None:
        """Write down when each epoch began, and why."""
        assert self._driver is not None
        core, driver = self.core, self._driver
        while True:
            await self._epoch_begins.wait()
            # Its leader says why only when it has been activated.
            await driver.sleep(_SNAPSHOT_GATHER_S)
            self._past_epoch = core.state.active.epoch
            self._epoch_begins.clear()
            past = core.epoch_times.export(driver.now() - wall())
            # What cannot be written now is with the next epoch's.
            await self._run_disk_operations(past_operations(past))

    async def _run_disk_operations(self, operations: tuple[DiskOperation, ...]) -> OSError | None:
        """Carry out disk operations beside the journal's; return what failed."""
        written: asyncio.Future[OSError | None] = self._loop.create_future()

        def done(error: OSError | None) -> None:
            if not written.done():
                written.set_result(error)

        self._worker.background(operations, done)
        return await written


# A replica that has moved to another address: the others find it there, and tell everybody.
#
# Async over ports only. It says where it is; who hears that goes and looks before believing it.
# From then on the two talk, so that a group can elect a leader though most of it has moved; and
# whoever leads has the new address chosen for the members list, from which clients and units learn
# it.

_VERIFY_S = 1.0
"""How long an address may take to answer before nobody counts as being there."""

_LOST_S = 3.0
"""A replica that has heard of no leader for so long after its start may be looked for elsewhere."""

_FINDING_S = 3.0
"""So long a leader that has moved looks for the others before it hands over."""

_AGAIN_S_MIN = 0.5
_AGAIN_S_MAX = 10.0
"""How long a moved replica waits before it says so again; doubles."""


class AddressUpdater:
    """What one replica does about its own address, and about others that have moved."""

    def __init__(
        self,
        core: ReplicaCore,
        driver: ReplicaDriver,
        *,
        bound: Address,
        advertise: Address | None,
        sequencers: tuple[Address, ...],
        source_towards: Callable[[Address], str | None] | None,
        log: Callable[[str], None],
    ) -> None:
        """Make it.

        Args:
            core: This replica.
            driver: Asks for it.
            bound: Where it listens.
            advertise: Where others find it, if that is not where it listens.
            sequencers: Where others may be, beside the addresses in the members list.
            source_towards: Returns the host number from which this machine sends to an address;
                None: it has one address only.
            log: Takes a line for an operator.
        """
        self._port = bound.port
        self._source_towards = source_towards
        self._core = core
        self._driver = driver
        self._advertise = advertise
        self._own = advertise or (None if is_unspecified(bound) else bound)
        self._sequencers = sequencers
        self._log = log
        self._verifying: set[ReplicaId] = set()

    async def announce(self) -> None:
        """Say where this replica is, until the members list says the same."""
        core, driver = self._core, self._driver
        if self._own is None:
            # It listens everywhere, and all that it knows is where it is listed.
            await driver.sleep(_LOST_S)
            if core.paxos.leader is None:
                self._own = self._source()
        again_s = _AGAIN_S_MIN
        ballot: Ballot | None = None
        while (own := self._own_entry()) is None or self._differs(own):
            is_new = core.ballot != ballot
            if is_new:
                # Whoever leads now is to hear it at once.
                ballot, again_s = core.ballot, _AGAIN_S_MIN
            if own is not None and core.leads:
                if len(core.state.replicas) == 1 or is_name(own.address):
                    await self.verify_move(own)
                elif is_new:
                    # Whether it is still found where it was is seen from outside alone. First it
                    # finds the others: who leads next would else have to hand over, too.
                    await driver.sleep(_FINDING_S)
                    if core.leads and core.ballot == ballot:
                        driver.run(core.hand_over(driver.now()))
            elif own is not None:
                for to in self._others():
                    driver.send(to, Moved(driver.new_request(), own))
            await driver.sleep(again_s)
            again_s = min(2 * again_s, _AGAIN_S_MAX)

    def _others(self) -> tuple[Address, ...]:
        """Return where other replicas may be."""
        core = self._core
        others = [each for each in core.state.replicas if each.id != core.identity.replica]
        return tuple(dict.fromkeys((*map(core.paxos.address_of, others), *self._sequencers)))

    def _source(self) -> Address | None:
        """Return the address from which the others hear this replica."""
        to = next(filter(None, map(self._driver.place, self._others())), None)
        if self._source_towards is None or to is None:
            return None
        host = self._source_towards(to)
        return None if host is None else Address(host, self._port)

    def _own_entry(self) -> Replica | None:
        """Return this replica as it should be listed; None while it is no member."""
        identity = self._core.identity
        listed = find_replica(self._core.state, identity.replica)
        if listed is None or listed.incarnation != identity.incarnation:
            return None
        return Replica(listed.id, listed.incarnation, self._own or listed.address)

    def _differs(self, own: Replica) -> bool:
        listed = self._core.state.replica(own.id)
        # Who is known by a name is looked up again: only another name is news.
        by_name = is_name(listed.address) and self._advertise is None
        return listed.address != own.address and not by_name

    async def verify_move(self, moved: Replica) -> None:
        """Find out whether a member is where it says that it is, and no more where it was."""
        if moved.id in self._verifying:
            return
        self._verifying.add(moved.id)
        try:
            if await self._has_moved(moved):
                self._core.paxos.record_address(moved)
                if self._core.leads:
                    self._log(f"replica {moved.id} has moved to {moved.address}")
                    command = MoveReplica(moved.id, moved.incarnation, moved.address)
                    now = self._driver.now()
                    self._driver.run(self._core.propose(command, lambda _: None, now))
        finally:
            self._verifying.discard(moved.id)

    async def _has_moved(self, moved: Replica) -> bool:
        listed = find_replica(self._core.state, moved.id)
        if listed is None or listed.incarnation != moved.incarnation:
            return False
        # A name is what an operator wants it to be known by. A number may be its own side of a
        # translated address, which others do not reach.
        if not is_name(moved.address) and await self._replies_at(listed):
            return False
        return await self._replies_at(moved)

    async def _replies_at(self, member: Replica) -> bool:
        ask = GetStatus(self._driver.new_request())
        try:
            answer = await self._driver.ask(member.address, ask, _VERIFY_S)
        except UnansweredError:
            return False
        return isinstance(answer, StatusIs) and (
            (answer.replica, answer.incarnation) == (member.id, member.incarnation)
        )
