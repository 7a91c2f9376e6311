"""The broker: one gateway's state, and the hash slots that it leads.

All request handlers share one `Broker`. Its write path is in `writer.py`.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Iterable, Sequence
from itertools import count, groupby
from typing import TypeVar

from corfu.client.log_client import LogClient
from corfu.errors import (
    AppendError,
    UnavailableError,
    UsageError,
)
from corfu.formats.labels import (
    SLOTS,
)
from corfu.gateway.core.cache_lease import CacheLease
from corfu.gateway.core.catalog_entries import Interface
from corfu.gateway.core.membership import GatewayMembership, live_gateways
from corfu.gateway.core.reachability import ReachabilityMonitor, replay_backlog
from corfu.gateway.core.stream_registry import StreamRegistry
from corfu.gateway.core.tasks import LOG, POLL_INTERVAL_S, retry_until_available, run_until_first
from corfu.gateway.kafka.state.commands import (
    AppliedEntry,
    ClaimSlots,
    CreateReadOnlyTopic,
    GatewayCommand,
    RaiseLevel,
    RegisterListeners,
    RegisterNode,
    ReleaseSlots,
)
from corfu.gateway.kafka.state.conflicts import Resource, named_resources
from corfu.gateway.kafka.state.levels import member_label
from corfu.gateway.kafka.state.listeners import Listener, default_listener_name
from corfu.gateway.kafka.state.model import NO_NODE, GatewayNode, GatewayState
from corfu.gateway.kafka.state.partitions import PartitionKey
from corfu.messages import ServiceKind, ServiceReport
from corfu.runtime.event_loop import wait_until_set
from corfu.types import Address, Offset
from corfu.version import installed_version

from .archive_watch import watch_archive
from .archived_offsets import prefer_archive
from .checkpoints import REQUEST_TIMEOUT_S, CheckpointPointer, request_deadline, target_level
from .discovery_index import DiscoveryIndex
from .loading import LoadingReplayer
from .partition_quota import publish_deleted_topics
from .partition_report import report_partitions
from .recovery import BrokerSettings
from .scheduler import SliceScheduler
from .standby import wait_on_standby
from .stream_removal import run_stream_removal
from .topic_expiry import run_topic_expiry
from .topics import discover_topics, repair_shapes, stale_shapes
from .trim_limit import TrimLimitPublisher
from .writer import LogWriter

V = TypeVar("V")


_SHAPE_REQUESTS_MAX = 8
"""Limit on concurrent stream shape requests.

A thousand new topics at once would keep the sequencer from granting tokens and leases.
"""

_STOP_TIMEOUT_S = 3.0
"""A graceful handover is abandoned after this long, unless its checkpoint is making progress."""

_FOLLOW_S = 5.0
"""Replay does not poll for this long after another writer appends to a partition led here."""

_POLL_LAG_MS = 100
"""Replay does not poll while the last applied entry is older than this."""

_DISCONNECTED_AFTER_S = 1.0
"""This long after a gateway's lease has expired, the others consider it dead."""

_ALIVE_AFTER_S = 2.0
"""A node id's previous holder is alive if it sends a heartbeat this long after we began to wait."""


class Broker:
    """Replays the log, and claims hash slots.

    Attributes:
        node: This gateway's node id, valid once `ready` is set.
        member: A random id of this process, used as its member id in the gateways' group.
        ready: Set when the gateway has caught up and leads its first slots, or is on standby.
        cache_lease: Reports whether cached records may have been deleted.
        scheduler: Limits the work that clients cause in one turn of the event loop.
        shape_requests: Limits concurrent directory requests about topics.
        on_slots: Callbacks that receive the gained and the lost slots. One of the sets is empty.
        on_applied: Callbacks that run after each entry or deferred operation that has commands, or
            changes a partition of this gateway. `grown` omits the partitions of other gateways.
        on_replayed: See `StateReplayer.on_applied`, which also runs for all other entries.
        writer: Appends batches and commands.
        is_loaded: See `LoadingReplayer.is_loaded`.
        on_loaded: See `LoadingReplayer`.
        check_invariants: See `LoadingReplayer`. The simulator calls it.
        on_rollback: See `StateReplayer`.
    """

    def __init__(
        self,
        log: LogClient,
        host: str,
        port: int,
        *,
        rng: random.Random,
        node: int | None = None,
        label: str = "",
        settings: BrokerSettings | None = None,
        listeners: Sequence[Listener] = (),
    ) -> None:
        """Create a broker on an open log. Nothing is sent before `run`.

        Args:
            log: A client with at least a writer key.
            host: The host at which clients reach this gateway.
            port: The port at which clients reach this gateway.
            rng: A generator that is seeded differently in every process.
            node: The node id. By default, the id that this address had before, or else the lowest
                free one.
            label: The name in this gateway's member label. By default, the address.
            settings: Overrides for tests.
            listeners: All listeners of this gateway. By default, one without TLS at the address.
        """
        self.log, self.host, self.port, self.rng = log, host, port, rng
        self.wall_ms = log.clock.unix_ms
        self.cache_lease = CacheLease(log)
        plain = Listener(default_listener_name(tls=False), host, port, tls=False)
        self.listeners = tuple(listeners) or (plain,)
        self.label = member_label(
            label or str(Address(host, port)), [e.title for e in self.listeners]
        )
        self.now = log.endpoint.now
        self.is_upgraded = False
        """Whether the cluster is known to have run `corfu sequencer upgrade`."""
        self.node = NO_NODE
        self.member = rng.randrange(1, 2**64)
        self.ready = asyncio.Event()
        self.is_standby = False
        self.scheduler = SliceScheduler()
        self.registry = StreamRegistry(log, Interface.KAFKA)
        self.discovery = DiscoveryIndex(log.directory)
        self._live_nodes: list[GatewayNode] | None = None
        self.shape_requests = asyncio.Semaphore(_SHAPE_REQUESTS_MAX)
        self.on_slots: list[Callable[[frozenset[int], frozenset[int]], None]] = []
        self.on_applied: list[Callable[[AppliedEntry], None]] = []
        self.settings = settings or BrokerSettings()
        self._replayer = LoadingReplayer(log, self.member, self.settings)
        self.is_loaded, self.on_loaded = self._replayer.is_loaded, self._replayer.on_loaded
        self.check_invariants = self._replayer.check_invariants
        self.on_rollback = self._replayer.on_rollback
        self.on_replayed = self._replayer.on_applied
        self.on_replayed.append(self._on_applied)
        self._replayer.on_replaying_changed = self._replaying_changed
        self._replayer.may_poll = self._may_poll
        self._trim_limit = TrimLimitPublisher(
            self._replayer, self.settings.checkpoint_poll_s, self.write
        )
        self._follows_until = 0.0
        self._applied_us = 0
        self._membership = GatewayMembership(
            log,
            self.member,
            self.label,
            lambda gained, lost: self._slots_changed(),
            lambda slots: self.writer.drain(),
        )
        self.reachability = ReachabilityMonitor(log, self._membership)
        self.writer = LogWriter(
            self._replayer,
            self._membership,
            self.settings,
            member=self.member,
            fence=self.fence,
        )
        self._configured_id = node
        self._leading: dict[int, int] = {}
        self._changed = asyncio.Event()
        self._stopping = asyncio.Event()

    @property
    def state(self) -> GatewayState:
        """The current state. Do not keep it across an await.

        A rebuild replaces the object, after the gateway has given up all its slots.
        """
        return self._replayer.state

    @property
    def applied_until(self) -> Offset:
        """The first log offset that is open, deferred or not yet read."""
        return self._replayer.deferred.applied_until

    @property
    def trim_mark(self) -> Offset:
        """The lowest log offset on the units."""
        return self.log.internals.backend.archived_until

    @property
    def has_evicted(self) -> bool:
        """Whether the archive may have records below `trim_mark`. Otherwise they are deleted."""
        return self._replayer.trim_mark > self.log.internals.backend.known.trim_mark

    @property
    def is_disconnected(self) -> bool:
        """Whether the lease was given up, or expired so long ago that others may lead the slots."""
        return self.now() > self._membership.lease_until + _DISCONNECTED_AFTER_S

    @property
    def is_rolled_back(self) -> bool:
        """Whether the state is older than one that this gateway has shown to clients."""
        return self._replayer.state.at < self._replayer.replaced_at

    @property
    def is_withdrawn(self) -> bool:
        """Whether the gateway has lost its slots because it cannot reach the storage units."""
        return self._membership.is_withdrawn

    @property
    def live_nodes(self) -> list[GatewayNode]:
        """The gateways that lead a slot. The list is replaced whenever nodes or leaders change."""
        if self._live_nodes is None:
            self._live_nodes = self.state.live_nodes()
        return self._live_nodes

    @property
    def should_redirect_clients(self) -> bool:
        """Whether this gateway is disconnected and knows others that clients should use."""
        return self.is_disconnected and any(node.id != self.node for node in self.live_nodes)

    def fence(self, slot: int) -> int | None:
        """Return the fencing token of a slot that this gateway leads, or else None."""
        return self._leading.get(slot)

    def leads(self, key: PartitionKey) -> bool:
        """Return True if the partition exists, and this gateway leads it and has loaded it."""
        topic = self._replayer.state.topics.get(key[0])
        if topic is None or topic.slot(key[1]) not in self._leading:
            return False
        return self.is_loaded() or self.is_loaded(topic.stream)

    async def catch_up(self) -> None:
        """Wait until the state is current, except for the topics that are not loaded."""
        await self._replayer.catch_up()

    async def catch_up_on(
        self,
        topics: Iterable[str] = (),
        groups: Iterable[str] = (),
        resources: Iterable[Resource] = (),
    ) -> None:
        """Like `catch_up`, but without waiting for the writers of unrelated streams.

        Afterwards the list of topics, all configs and the leaders are current, and so are these
        topics' partitions, these groups and these other resources.
        """
        names = list(topics)
        await self._replayer.catch_up(
            lambda: named_resources(self.state, names, groups).union(resources)
        )
        await self.load_topics(names)

    async def wait_for_state(self, is_reached: Callable[[], bool], timeout_s: float) -> None:
        """Replay without pauses until `is_reached` returns True, but for at most `timeout_s`."""
        reached = asyncio.Event()

        def check(_applied: AppliedEntry) -> None:
            if is_reached():
                reached.set()

        if is_reached():
            return
        self._follows_until = max(self._follows_until, self.now() + _FOLLOW_S)
        self.on_replayed.append(check)
        try:
            await wait_until_set(reached, timeout_s)
        finally:
            self.on_replayed.remove(check)

    async def load_topics(self, names: Iterable[str]) -> None:
        """Wait until the topics or streams with these names are loaded. See `LoadingReplayer`."""
        if not self.is_loaded():
            topic_named, known = self.state.topic, self.log.directory.known
            streams = {t.stream if (t := topic_named(name)) else known.get(name) for name in names}
            await self._replayer.load(filter(None, streams))

    async def write(self, command: GatewayCommand[V], slot: int | None = None) -> V:
        """Append a command and return its result; see `LogWriter.write`."""
        return await self.writer.write(command, slot)

    def report(self) -> ServiceReport:
        """Update the gateway's unfinished tasks, and return its report to the leader."""
        tasks, is_ready = self.log.tasks, self.ready.is_set()
        tasks.observe("start", None if is_ready else 0)
        tasks.observe("replay the log", self._replayer.waits_at)
        tasks.observe("append an entry", self.writer.oldest_in_flight)
        name = str(Address(self.host, self.port))
        addresses = tuple(Address(each.host, each.port) for each in self.listeners if is_ready)
        return ServiceReport(
            ServiceKind.KAFKA,
            name,
            installed_version(),
            addresses,
            is_expected=is_ready,
            listeners=tuple(each.title for each in self.listeners),
            is_standby=self.is_standby,
            reachability=self.reachability.report,
        )

    async def checkpoint(self) -> None:
        """Checkpoint the entries applied so far. May raise UnavailableError or AppendError."""
        at = self.state.at
        await self._replayer.checkpoint()
        if self._replayer.checkpoints.pointer.at < at:
            raise UnavailableError(f"the checkpoint of offset {at} waits for a slow writer")

    async def run(self) -> None:
        """Replay the log, hold slots and write commands until `stop` is called.

        Raises:
            UsageError: Another gateway has this node id, or this process lacks the version, codec
                or key that it needs.
            UnavailableError: The cluster did not respond at startup.
        """
        await run_until_first(self._run_tasks(), self._stop_timeout())

    def stop(self) -> None:
        """Hand over all slots, after which `run` returns."""
        self._stopping.set()
        self._membership.leave()

    async def _run_tasks(self) -> None:
        await self._replayer.open()
        await self._trim_limit.hold()
        await prefer_archive(self.log)
        tail = await self.log.tail(timeout=REQUEST_TIMEOUT_S)
        await run_until_first(
            self._replayer.run(),
            self.writer.run(),
            self._lead(tail),
            retry_until_available(
                self.log, lambda: self._trim_limit.run(lambda: self.fence(0) is not None)
            ),
        )

    async def _stop_timeout(self) -> None:
        await self._stopping.wait()
        checkpoints, written = self._replayer.checkpoints, -1
        while self.node != NO_NODE and written < checkpoints.parts_written:
            written = checkpoints.parts_written
            await self.log.endpoint.sleep(_STOP_TIMEOUT_S)

    # Replay.

    def _on_applied(self, applied: AppliedEntry) -> None:
        if applied.grown and len(self._leading) < SLOTS:
            topics, leading = self._replayer.state.topics, self._leading
            applied.grown = [key for key in applied.grown if topics[key[0]].slot(key[1]) in leading]
        # The writer no longer tracks an own entry whose batches were deferred.
        if not self.writer.on_applied(applied) and applied.grown and not applied.is_deferred_batch:
            self._follows_until = self.now() + _FOLLOW_S
        self._applied_us = applied.value.timestamp_us
        if applied.commands and any(
            isinstance(each, RegisterNode | RegisterListeners | ClaimSlots | ReleaseSlots)
            for each in applied.commands
        ):
            self._slots_changed()
        for command in applied.commands:
            if type(command) is CreateReadOnlyTopic:
                self.discovery.add_read_only(command.stream)
        if applied.grown or applied.commands:
            for callback in self.on_applied:
                callback(applied)

    def _may_poll(self) -> bool:
        is_behind = abs(self.wall_ms() - self._applied_us // 1000) > _POLL_LAG_MS
        # A skipped native record does not show whether it is for a partition of this gateway.
        return not is_behind and self.now() >= self._follows_until and self.is_loaded()

    # Slot leadership.

    async def _lead(self, tail: Offset) -> None:
        # The initial replay may take long, and `catch_up` would read it all a second time.
        await self._replayer.wait_until(tail)
        await retry_until_available(self.log, self._join)
        await run_until_first(
            retry_until_available(self.log, lambda: wait_on_standby(self)), self._stopping.wait()
        )
        self.is_standby = False
        if self._stopping.is_set():
            return
        await run_until_first(
            self._membership.run(),
            self.reachability.run(
                lambda: replay_backlog(self.catch_up, lambda: self.applied_until)
            ),
            retry_until_available(self.log, self._claim),
            retry_until_available(self.log, self._run_maintenance),
            retry_until_available(self.log, lambda: watch_archive(self, self.cache_lease)),
            run_stream_removal(self),
            run_topic_expiry(self, lambda: self.fence(0) is not None),
            self.registry.run(),
        )
        try:
            await self.write(ReleaseSlots(self.node, self.member))
            # A final checkpoint speeds up the next start, and lets trims go on until then.
            await self._replayer.checkpoint()
            await self._trim_limit.advance()
        except (UnavailableError, AppendError) as error:
            LOG.warning("stopping without a checkpoint: %s", error)

    async def _raise_level(self) -> None:
        """Raise the cluster's gateway level to `target_level`, whose rules the broker assumes.

        Any number of gateways may do this at once, and each step may be repeated.

        Raises:
            UnavailableError: The level may or may not have been raised.
        """
        checkpoints, level = self._replayer.checkpoints, await target_level(self.log)

        def raised(pointer: CheckpointPointer) -> CheckpointPointer:
            # The state of another era may lack the commands.
            is_applied = self.state.era == pointer.era and self.state.level >= level > pointer.level
            return pointer._replace(level=level) if is_applied else pointer

        while min(self.state.level, checkpoints.pointer.level) < level:
            await self.write(RaiseLevel(min(self.state.level + 1, level)))
            # The pointer changes last: it permits large appends, which must follow the commands.
            await checkpoints.update(raised)

    async def _learn_upgrade(self) -> None:
        if not self.is_upgraded:
            self.is_upgraded = await self.log.directory.is_upgraded(request_deadline(self.log))

    async def _join(self) -> None:
        while True:
            await self.catch_up()
            await self._raise_level()
            await self._learn_upgrade()
            id_, seen = self._choose_node_id(), self.state.at
            if (old := self.state.nodes.get(id_)) is not None and old.member != self.member:
                await self._wait_for_previous_holder(old)
            command = RegisterNode(
                id_, self.host, self.port, self.member, seen, self._replayer.dictionaries
            )
            if await self._register(command):
                self.node = id_
                return
            if self.state.nodes.get(id_) is old:
                raise UsageError(
                    f"cannot register node {id_} at {self.host}:{self.port}: the id must be 0 to "
                    "2147483647, the port 1 to 65535, and the host at most 255 characters"
                )

    async def _register(self, command: RegisterNode) -> bool:
        # Both commands go into one entry, so no gateway sees the node without its listeners.
        listeners = RegisterListeners(command.node, self.member, self.listeners)
        return (await asyncio.gather(self.write(command), self.write(listeners)))[0]

    def _choose_node_id(self) -> int:
        if self._configured_id is not None:
            return self._configured_id
        nodes, address = self.state.nodes, (self.host, self.port)
        own = [node.id for node in nodes.values() if (node.host, node.port) == address]
        return own[-1] if own else next(id_ for id_ in count(1) if id_ not in nodes)

    async def _wait_for_previous_holder(self, old: GatewayNode) -> None:
        """Wait until the node id's previous holder is considered dead; raise if it is alive."""
        began = self.now()
        while True:
            watched_s = self.now() - began
            members = await live_gateways(self.log, request_deadline(self.log))
            found = next((each for each in members if each.member == old.member), None)
            if found is None:
                return
            if found.label and watched_s - found.silent_ms / 1e3 > _ALIVE_AFTER_S:
                raise UsageError(
                    f"another gateway runs as node {old.id}, at {old.host}:{old.port}: "
                    "give each one its own --advertise and --node"
                )
            await self.log.endpoint.sleep(POLL_INTERVAL_S)

    async def _claim(self) -> None:
        """Claim the slots assigned to this gateway; notify handlers once the claim is applied."""
        drained: GatewayState | None = None
        while True:
            self._changed.clear()
            # A leader's state must not be older than one that it has shown to clients.
            await self._replayer.wait_until(self._replayer.replaced_at)
            state = self.state
            node = state.nodes.get(self.node)
            if state is not drained:
                # Slots return under their old fences, so no earlier append may land after that.
                await self.writer.drain()
                drained = state
            elif node is None or node.member != self.member:
                await self._join()
            elif not node.listeners:
                await self.write(RegisterListeners(self.node, self.member, self.listeners))
            elif ranges := self._unclaimed():
                await self.write(ClaimSlots(self.node, self.member, ranges))
            else:
                self._set_leading(self._claimed())
                await self._changed.wait()

    def _claimed(self) -> dict[int, int]:
        state = self.state
        return {
            slot: fence
            for slot, fence in (
                self._membership.fences if self._replayer.is_replaying else {}
            ).items()
            if (state.fences[slot], state.leaders[slot]) == (fence, self.node)
        }

    def _unclaimed(self) -> tuple[tuple[int, int, int], ...]:
        claimed = self._claimed()
        wanted = {
            slot: fence
            for slot, fence in self._membership.fences.items()
            if slot not in claimed and not self.state.is_fenced(slot, fence)
        }
        ranges = [(fence, [*slots]) for fence, slots in groupby(range(SLOTS), wanted.get)]
        return tuple(
            (slots[0], slots[-1] + 1, fence) for fence, slots in ranges if fence is not None
        )

    def _replaying_changed(self) -> None:
        self.discovery.reset()
        self._slots_changed()

    def _slots_changed(self) -> None:
        """Drop lost slots immediately, and wake `_claim` to handle gained ones."""
        self._live_nodes = None
        self._set_leading(dict(self._leading.items() & self._claimed().items()))
        self._changed.set()

    def _set_leading(self, leading: dict[int, int]) -> None:
        before, self._leading = frozenset(self._leading), leading
        self._replayer.own = self._replayer.own._replace(slots=leading)
        gained, lost = frozenset(leading) - before, before.difference(leading)
        if not (gained or lost):
            return
        LOG.info("node %d leads %d of %d slots", self.node, len(leading), SLOTS)
        self.writer.fail_queued(lost)
        for callback in self.on_slots:
            callback(gained, lost)
        self.ready.set()

    async def _run_maintenance(self) -> None:
        """Write checkpoints and reconcile topics. Only the leader of slot 0 does this."""
        replayer, settings = self._replayer, self.settings
        due, stale = self.now() + settings.maintenance_s, frozenset[str]()
        while True:
            await self.log.endpoint.sleep(settings.checkpoint_poll_s)
            await self._learn_upgrade()
            if self.fence(0) is None:
                continue
            if replayer.needs_checkpoint():
                await replayer.checkpoint()
            if self.now() >= due:
                due = self.now() + settings.maintenance_s
                await discover_topics(self)
                # Repair only shapes that were stale last time too: a command may still be in
                # flight.
                before, stale = stale, stale_shapes(self)
                await repair_shapes(self, sorted(before & stale))
                await publish_deleted_topics(self)
                await report_partitions(self.log, self.state)
                if await replayer.checkpoint_is_due():
                    await replayer.checkpoint()
