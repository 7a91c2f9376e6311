"""The broker: one gateway's state, the hash slots that it leads, and its write path.

All request handlers share one `Broker`. Every write follows the same rule: append an entry, wait
until replay has applied it to the state, and respond with the result of applying it. A response
may precede that within one callback, if the result is certain; see `Broker.is_accepted`.
"""

from __future__ import annotations

import asyncio
import random
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from itertools import count, groupby
from typing import NamedTuple, TypeVar, cast

from msgspec import Struct
from msgspec.structs import replace

from corfu.client.appends.write import reports_full_disk
from corfu.client.gateway_level import LARGE_LEVEL
from corfu.client.log_client import LogClient
from corfu.errors import (
    AppendError,
    AppendUnknownError,
    NotAppendedError,
    UnavailableError,
    UsageError,
    WireError,
)
from corfu.formats.batches import BATCH_BYTES_MAX, fit_entry
from corfu.formats.disk_reserve import Reserve
from corfu.formats.entry import encode_entry
from corfu.formats.labels import (
    BATCH_COPY,
    BATCH_RECORDS_MAX,
    BATCH_TRANSACTIONAL,
    SLOTS,
    BatchLabel,
    Label,
    encode_batch_headers,
    encode_headers,
    first_slot,
)
from corfu.formats.value import Value
from corfu.gateway.core.catalog_entries import Interface
from corfu.gateway.core.membership import GatewayMembership, live_gateways
from corfu.gateway.core.reachability import ReachabilityMonitor
from corfu.gateway.core.stream_registry import StreamRegistry
from corfu.gateway.core.tasks import LOG, POLL_INTERVAL_S, retry_until_available, run_until_first
from corfu.gateway.kafka.state.commands import (
    COMMAND_BYTES_MAX,
    COMMAND_LEVELS,
    FENCED,
    SERIAL,
    AppliedEntry,
    ClaimSlots,
    CommandChunk,
    CreateReadOnlyTopic,
    GatewayCommand,
    RaiseLevel,
    RegisterListeners,
    RegisterNode,
    ReleaseSlots,
    encode_command,
)
from corfu.gateway.kafka.state.conflicts import Resource, named_resources
from corfu.gateway.kafka.state.deferred import DeferredOperation
from corfu.gateway.kafka.state.errors import Code, LevelTooLowError
from corfu.gateway.kafka.state.levels import UPGRADE_ADVICE, member_label
from corfu.gateway.kafka.state.listeners import Listener, default_listener_name
from corfu.gateway.kafka.state.model import NO_NODE, GatewayNode, GatewayState
from corfu.gateway.kafka.state.partitions import Partition, PartitionKey
from corfu.gateway.kafka.state.topic_changes import is_topic_change
from corfu.runtime.event_loop import shielded
from corfu.types import Offset, Position, State

from .archive_watch import watch_archive
from .archived_offsets import prefer_archive
from .checkpoints import REQUEST_TIMEOUT_S, request_deadline
from .discovery_index import DiscoveryIndex
from .full_disk import TRIAL_S, FullDiskDetector
from .loading import LoadingReplayer
from .partition_quota import publish_deleted_topics
from .partition_report import report_partitions
from .recovery import BrokerSettings
from .replay import ABANDONED
from .scheduler import SliceScheduler
from .standby import wait_on_standby
from .stream_removal import run_stream_removal
from .topic_expiry import run_topic_expiry
from .topics import discover_topics, repair_shapes, stale_shapes
from .trim_limit import TrimLimitPublisher

V = TypeVar("V")

BatchResult = int | Code | DeferredOperation
"""A batch's first offset or error code, or a placeholder to pass to `on_batch_result`."""

_COMMANDS_PER_ENTRY_MAX = 4096
"""Limits the size of an entry's headers, in which every command has a label."""

_SHAPE_REQUESTS_MAX = 8
"""Limit on concurrent stream shape requests.

A thousand new topics at once would keep the sequencer from granting tokens and leases.
"""

_STOP_TIMEOUT_S = 3.0
"""A graceful handover is abandoned after this long, unless its checkpoint is making progress."""

_LEASE_POLL_S = 0.02

_FOLLOW_S = 5.0
"""Replay does not poll for this long after another writer appends to a partition led here."""

_OTHER_WRITERS_S = 0.1
"""For this long after another writer's entry, further ones are expected."""

_POLL_LAG_MS = 100
"""Replay does not poll while the last applied entry is older than this."""

_DISCONNECTED_AFTER_S = 1.0
"""This long after a gateway's lease has expired, the others consider it dead."""

_ALIVE_AFTER_S = 2.0
"""A node id's previous holder is alive if it sends a heartbeat this long after we began to wait."""


class FencedError(UnavailableError):
    """A command was ignored because this gateway does not lead its slot."""

    def __init__(self) -> None:
        super().__init__("another gateway has taken over")


class _QueuedCommand(NamedTuple):
    record: bytes
    slot: int | None
    result: asyncio.Future[object] | None


class _InFlightEntry(Struct):
    """An entry that this gateway is appending. Its timestamp and headers identify it in the log.

    `entry` is None for a large append, which the log client encodes. `batches` is empty for an
    entry of commands.
    """

    value: Value
    entry: bytes | None
    batches: Sequence[BatchLabel]
    results: list[object] | None = None
    done: asyncio.Future[None] | None = None


class DirectAppend(Struct, frozen=True):
    """The append of one batch, which `Broker.send_batch` has begun.

    Attributes:
        appended: The outcome of the first attempt to append `entry`.
        state: The state that the batch was validated against, at this `applied_count`.
        base_offset: The batch's first offset, unless that state changes first.
    """

    entry: _InFlightEntry
    appended: asyncio.Future[Position]
    state: GatewayState
    applied_count: int
    base_offset: int


class Broker:
    """Replays the log, claims hash slots, and appends batches and commands for the handlers.

    Attributes:
        node: This gateway's node id, valid once `ready` is set.
        member: A random id of this process, used as its member id in the gateways' group.
        ready: Set when the gateway has caught up and leads its first slots, or is on standby.
        scheduler: Limits the work that clients cause in one turn of the event loop.
        shape_requests: Limits concurrent directory requests about topics.
        on_slots: Callbacks that receive the gained and the lost slots. One of the sets is empty.
        on_applied: Callbacks that run after each entry or deferred operation that has commands, or
            changes a partition of this gateway. `grown` omits the partitions of other gateways.
        on_replayed: See `StateReplayer.on_applied`, which also runs for all other entries.
        applied_count: How often the latter have run. It shows whether the state has changed.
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
        wall_ms: Callable[[], int],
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
            wall_ms: Returns Unix time in milliseconds.
            node: The node id. By default, the id that this address had before, or else the lowest
                free one.
            label: The name in this gateway's member label. By default, the address.
            settings: Overrides for tests.
            listeners: All listeners of this gateway. By default, one without TLS at the address.
        """
        self.log, self.host, self.port, self.rng, self.wall_ms = log, host, port, rng, wall_ms
        plain = Listener(default_listener_name(tls=False), host, port, tls=False)
        self.listeners = tuple(listeners) or (plain,)
        self.label = member_label(label or f"{host}:{port}", [e.title for e in self.listeners])
        self.now = log.endpoint.now
        self.node = NO_NODE
        self.member = rng.randrange(1, 2**64)
        self.ready = asyncio.Event()
        self.scheduler = SliceScheduler()
        self.registry = StreamRegistry(log, Interface.KAFKA)
        self.discovery = DiscoveryIndex(log.directory)
        self._live_nodes: list[GatewayNode] | None = None
        self.shape_requests = asyncio.Semaphore(_SHAPE_REQUESTS_MAX)
        self.on_slots: list[Callable[[frozenset[int], frozenset[int]], None]] = []
        self.on_applied: list[Callable[[AppliedEntry], None]] = []
        self.applied_count = 0
        self.settings = settings or BrokerSettings()
        self._replayer = LoadingReplayer(log, self.member, wall_ms, self.settings)
        self.is_loaded, self.on_loaded = self._replayer.is_loaded, self._replayer.on_loaded
        self.check_invariants = self._replayer.check_invariants
        self.on_rollback = self._replayer.on_rollback
        self.on_replayed = self._replayer.on_applied
        self.on_replayed.append(self._on_applied)
        self._replayer.on_replaying_changed = self._replaying_changed
        self._replayer.may_poll = self._may_poll
        self._trim_limit = TrimLimitPublisher(self._replayer, self.settings.checkpoint_poll_s)
        self._full_disk = FullDiskDetector()
        self._follows_until = self._others_at = 0.0
        self._applied_us = 0
        self._membership = GatewayMembership(
            log,
            self.member,
            self.label,
            lambda gained, lost: self._slots_changed(),
            lambda slots: self._drain(),
        )
        self._configured_id = node
        self._leading: dict[int, int] = {}
        self._queue: deque[_QueuedCommand] = deque()
        self._in_flight: dict[int, _InFlightEntry] = {}
        self._large_append = asyncio.Lock()
        self._surely_fits_bytes = min(self.settings.large_batch_bytes, BATCH_BYTES_MAX)
        self._time_us = 0
        self._has_commands = asyncio.Event()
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
        """The lowest log offset on the units. Without an archive, `catch_up` updates it."""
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
        """Whether the gateway has released its slots while it cannot reach the storage units."""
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

    def supports(self, command: type[GatewayCommand[object]]) -> bool:
        """Return True if a command exists at the cluster's gateway level."""
        return COMMAND_LEVELS[command] <= self.state.level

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

    async def load_topics(self, names: Iterable[str]) -> None:
        """Wait until the topics or streams with these names are loaded. See `LoadingReplayer`."""
        if not self.is_loaded():
            topic_named, known = self.state.topic, self.log.directory.known
            streams = {t.stream if (t := topic_named(name)) else known.get(name) for name in names}
            await self._replayer.load(filter(None, streams))

    async def run(self) -> None:
        """Replay the log, hold slots and write commands until `stop` is called.

        Raises:
            UsageError: Another gateway has this node id, or this process lacks the version, codec
                or key that it needs.
            UnavailableError: The cluster did not respond at startup, or its version is too old.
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
            self._write_commands(),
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

    # Writing.

    async def write(self, command: GatewayCommand[V], slot: int | None = None) -> V:
        """Append a command and return its result. Commands are applied once, in call order.

        Only commands that commute (`state/conflicts.py`) may return in another order.

        Raises:
            FencedError: This gateway does not lead `slot` at the command's log position.
            LevelTooLowError: The command does not exist at the cluster's gateway level.
            UnavailableError: The command was not applied. If the outcome is `unknown`, a state
                rebuild intervened; the gateway then lost all slots, and regains them only after
                this error is raised.
        """
        if not self.supports(kind := type(command)):
            raise LevelTooLowError(f"the command {kind.__name__}", COMMAND_LEVELS[kind])
        fence = 0 if slot is None else self.fence(slot)
        if fence is None:
            raise FencedError
        records, size = [encode_command(command, slot, fence)], self.settings.part_bytes
        if len(encoded := records[0]) > COMMAND_BYTES_MAX:
            raise UnavailableError(
                f"a command of {len(encoded):,} bytes exceeds the limit of {COMMAND_BYTES_MAX:,}"
            )
        if len(encoded) > size:
            chunks = [encoded[start : start + size] for start in range(0, len(encoded), size)]
            records = [
                encode_command(CommandChunk(n, len(chunks), data)) for n, data in enumerate(chunks)
            ]
        future: asyncio.Future[object] = asyncio.get_running_loop().create_future()
        self._queue += [_QueuedCommand(record, slot, None) for record in records[:-1]]
        self._queue.append(_QueuedCommand(records[-1], slot, future))
        self._has_commands.set()
        return cast("V", await future)

    def fits_entry(self, count: int, size: int) -> bool:
        """Return True if `count` batches of `size` bytes in total are appended as one entry."""
        is_within = size <= self.settings.large_batch_bytes or self.state.level < LARGE_LEVEL
        return is_within and fit_entry(count, size)

    async def append(
        self, batches: Sequence[tuple[BatchLabel, bytes]], slot: int | None = None
    ) -> list[int | Code]:
        """Append batches as one entry; return each one's first offset or error code.

        This method sets the stream and slot of each label. A label's fence must be that of its
        partition's slot, or of `slot` if one is given. A batch for which `fits_entry` is false must
        be the only one, and becomes a large append. KAFKA_STORAGE_ERROR means a full disk.
        """
        return [await _final_result(each) for each in await self.begin_append(batches, slot)]

    def send_batch(
        self, partition: Partition, label: BatchLabel, batch: bytes
    ) -> DirectAppend | None:
        """Begin to append a new batch as an entry, or return None if it needs `append`.

        The label must be complete, with the current fence and no flags. Once `appended` is done,
        call either `apply_accepted` or `finish_batch`.
        """
        now, lease_until = self.now(), self._membership.lease_until
        if (
            now >= lease_until
            or self._full_disk.is_full
            or not self.is_loaded()
            or len(batch) > self._surely_fits_bytes
            or partition.validate(label) is not None
        ):
            return None
        if now - self._others_at < _OTHER_WRITERS_S:
            self._replayer.prefetch()
        labels = [label]
        sent = self._track([batch], encode_batch_headers(labels), labels)
        assert sent.entry is not None
        try:
            appended = self.log.begin_entry(sent.entry, lease_until)
        except BaseException:
            self._untrack(sent)
            raise
        return DirectAppend(sent, appended, self._replayer.state, self.applied_count, partition.end)

    def is_accepted(self, sent: DirectAppend) -> bool:
        """Return True if an appended batch can be applied now, and then gets its `base_offset`.

        That is certain if its entry directly follows a state that it was validated against. The
        prefetched entries are applied first, and the batch is validated again after any entry.
        """
        replayer, state, label = self._replayer, sent.state, sent.entry.batches[0]
        replayer.apply_prefetched()
        if not (
            replayer.state is state
            and self.is_loaded()
            and replayer.can_apply(sent.appended.result().offset, label.count)
        ):
            return False
        return self.applied_count == sent.applied_count or (
            sent.entry.results is None
            and state.validate(label) is None
            and state.topics[label.generation].partitions[label.partition].end == sent.base_offset
        )

    def apply_accepted(self, sent: DirectAppend) -> None:
        """Apply a batch for which `is_accepted` is true."""
        entry = sent.entry
        self._replayer.apply_if_next(replace(entry.value, offset=sent.state.at), entry.batches)
        assert entry.results == [sent.base_offset]
        self._untrack(entry)

    async def finish_batch(self, sent: DirectAppend) -> int | Code:
        """Continue as `append` would, with retries; return the first offset or an error code."""
        entry = sent.entry
        results = await self._attempt(
            entry, self._wait_for_replay(entry, _offset_of(sent), sent.state)
        )
        if results is None:
            return (await self.append([(entry.batches[0], entry.value.records[0])]))[0]
        return await _final_result(
            cast("BatchResult", results[0]) if results else Code.REQUEST_TIMED_OUT
        )

    def begin_append(
        self, batches: Sequence[tuple[BatchLabel, bytes]], slot: int | None = None
    ) -> Awaitable[list[BatchResult]]:
        """Like `append`, but do not wait for the batches that replay has deferred."""
        if len(batches) != 1 or not self._is_large(batches[0][1]):
            return self._append(batches, slot)
        return self._append_large(batches, slot)

    async def _append_large(
        self, batches: Sequence[tuple[BatchLabel, bytes]], slot: int | None
    ) -> list[BatchResult]:
        # The log client sends one large append at a time. Waiting there would use up the lease.
        async with self._large_append:
            return await self._append(batches, slot)

    def _is_large(self, batch: bytes) -> bool:
        return len(batch) > self._surely_fits_bytes and not self.fits_entry(1, len(batch))

    async def _append(
        self, batches: Sequence[tuple[BatchLabel, bytes]], slot: int | None
    ) -> list[BatchResult]:
        deadline = self.now() + self.log.settings.timeout_s
        while True:
            labels, records, errors = [], [], []
            for index, (label, batch) in enumerate(batches):
                if isinstance(routed := self._route(label, slot), Code):
                    errors.append((index, routed))
                else:
                    labels.append(routed)
                    records.append(batch)
            results = await self._append_in_lease(records, labels) if labels else []
            if results is not None:
                results = results[:] or [Code.REQUEST_TIMED_OUT] * len(labels)
                for index, error in errors:
                    results.insert(index, error)
                return cast("list[BatchResult]", results)
            if self.now() >= deadline:
                return [Code.NOT_LEADER_OR_FOLLOWER] * len(batches)

    def _route(self, label: BatchLabel, slot: int | None) -> BatchLabel | Code:
        # Other gateways would skip an entry with such a label, which this one does not decode.
        assert 0 < label.count <= BATCH_RECORDS_MAX
        state = self._replayer.state
        if (topic := state.topics.get(label.generation)) is None:
            return Code.UNKNOWN_TOPIC_OR_PARTITION
        if self._leading.get(topic.slot(label.partition) if slot is None else slot) != label.fence:
            return Code.NOT_LEADER_OR_FOLLOWER
        is_pending = label.flags & (BATCH_TRANSACTIONAL | BATCH_COPY) == BATCH_TRANSACTIONAL
        stream = state.streams.pending if is_pending else topic.stream
        first = first_slot(label.partition, len(topic.partitions))
        if label.stream == stream and label.slot == first:
            return label
        return replace(label, stream=stream, slot=first)

    async def _append_in_lease(
        self, records: Sequence[bytes], labels: Sequence[BatchLabel]
    ) -> list[object] | None:
        """Attempt one append, and return None if the entry did not reach the log.

        Native readers do not check fences, so no batch may get an offset after the lease expires.
        """
        full_disk, left_s = self._full_disk, self._membership.lease_until - self.now()
        if full_disk.is_full:
            if not await full_disk.may_try(self.now(), self.catch_up):
                return [Code.KAFKA_STORAGE_ERROR] * len(labels)
            left_s = min(left_s, TRIAL_S)
        if left_s <= 0:
            await self.log.endpoint.sleep(_LEASE_POLL_S)
            return None
        sent = self._track(records, encode_batch_headers(labels), labels)
        return await self._attempt(sent, self._send(sent, left_s))

    async def _attempt(self, sent: _InFlightEntry, sending: Awaitable[None]) -> list[object] | None:
        """Wait for one attempt to append batches, and return as `_append_in_lease` does."""
        try:
            try:
                await sending
            except AppendError as error:
                if self._full_disk.record_failure(error, self.now()):
                    return sent.results or [Code.KAFKA_STORAGE_ERROR] * len(sent.batches)
            else:
                self._full_disk.clear()
            if sent.results is None:
                await self.log.endpoint.sleep(_LEASE_POLL_S)
            return sent.results
        finally:
            self._untrack(sent)

    async def _write_commands(self) -> None:
        queue = self._queue
        for serial in count(1):
            while not queue:
                self._has_commands.clear()
                await self._has_commands.wait()
            commands = [queue.popleft()]
            bytes_left = self.settings.part_bytes - len(commands[0].record)
            # Together with other commands, a change of topics would wait for all open offsets.
            changes_topics = is_topic_change(commands[0].record)
            while (
                queue
                and is_topic_change(queue[0].record) == changes_topics
                and len(commands) < _COMMANDS_PER_ENTRY_MAX
                and (bytes_left := bytes_left - len(queue[0].record)) >= 0
            ):
                commands.append(queue.popleft())
            results = await self._send_commands([each.record for each in commands], serial)
            for queued, result in zip(commands, results, strict=True):
                _resolve(queued, result)

    async def _send_commands(self, records: list[bytes], serial: int) -> list[object]:
        stream = self.state.streams.notes
        labels = [Label(stream)] * len(records)
        labels[0] = Label(
            stream, key=SERIAL.pack(self.member, serial), headers=Reserve.STATE.headers
        )
        sent = self._track(records, encode_headers(labels))
        try:
            await self._send(sent, REQUEST_TIMEOUT_S)
            # The entry may still land late. Only once a repeat has been applied is it certain that
            # the late copy will be ignored.
            while sent.results is None:
                await retry_until_available(self.log, lambda: self._send(sent, REQUEST_TIMEOUT_S))
        except NotAppendedError as error:
            return [UnavailableError(str(error)) for _ in records]
        finally:
            self._untrack(sent)
        return sent.results or [ABANDONED] * len(records)

    def _track(
        self, records: Sequence[bytes], headers: bytes, batches: Sequence[BatchLabel] = ()
    ) -> _InFlightEntry:
        time_us = self._time_us = max(self.wall_ms() * 1000, self._time_us + 1)
        is_large = len(batches) == 1 and self._is_large(records[0])
        entry = None if is_large else encode_entry(records, time_us, headers)
        size = sum(map(len, records)) if entry is None else len(entry)
        value = Value(Offset(0), State.DATA, records, size, time_us, None, headers)
        sent = self._in_flight[time_us] = _InFlightEntry(value, entry, batches)
        return sent

    def _send(self, sent: _InFlightEntry, timeout_s: float) -> Awaitable[None]:
        """Append an entry, and wait for its results; see `_wait_for_replay`."""
        if self.now() - self._others_at < _OTHER_WRITERS_S:
            # The result depends on all earlier entries, so read them during the append.
            self._replayer.prefetch()
        if sent.entry is None:
            value = sent.value
            appending = self.log.append_large(
                value.records, value.headers, value.timestamp_us, timeout=timeout_s
            )
        else:
            appending = self.log.append_entry(sent.entry, timeout=timeout_s)
        return self._wait_for_replay(sent, appending, self._replayer.state)

    async def _wait_for_replay(
        self, sent: _InFlightEntry, appending: Awaitable[Offset], state: GatewayState
    ) -> None:
        """Wait until replay has passed every offset where an entry, sent in `state`, may be.

        Afterwards `sent.results` is None if the entry is not in the log, and empty if the state was
        replaced by a checkpoint, which hides the outcome. For batches, an unknown outcome on a full
        disk raises AppendUnknownError: it stays unknown until there is space.
        """
        try:
            offset = await appending
        except AppendUnknownError as error:
            if sent.batches and reports_full_disk(error):
                raise
            await retry_until_available(self.log, self.catch_up)
        else:
            self._replayer.apply_prefetched()
            value = replace(sent.value, offset=offset)
            if sent.entry is None:
                await self._replayer.wait_for_entry(offset)
            elif not self._replayer.apply_if_next(value, sent.batches):
                await self._replayer.apply_when_next(value, sent.batches)
        if sent.results is None and self.state is not state:
            sent.results = []

    def _untrack(self, sent: _InFlightEntry) -> None:
        del self._in_flight[sent.value.timestamp_us]
        if sent.done is not None:
            sent.done.set_result(None)

    async def _drain(self) -> None:
        """Wait for the entries that are currently in flight."""
        for time_us in list(self._in_flight):
            if (sent := self._in_flight.get(time_us)) is not None:
                sent.done = sent.done or asyncio.get_running_loop().create_future()
                await shielded(sent.done)

    def _on_applied(self, applied: AppliedEntry) -> None:
        value = applied.value
        self.applied_count += 1
        if applied.grown and len(self._leading) < SLOTS:
            topics, leading = self._replayer.state.topics, self._leading
            applied.grown = [key for key in applied.grown if topics[key[0]].slot(key[1]) in leading]
        sent = self._in_flight.get(value.timestamp_us)
        if sent is not None and sent.value.headers == value.headers:
            if value.records is not sent.value.records:
                applied.value = replace(sent.value, offset=value.offset)
            sent.results = sent.results or applied.results
        else:
            self._others_at = self.now()
            if applied.grown:
                self._follows_until = self._others_at + _FOLLOW_S
        self._applied_us = value.timestamp_us
        if applied.commands and any(
            isinstance(
                each, RegisterNode | RegisterListeners | ClaimSlots | ReleaseSlots | RaiseLevel
            )
            for each in applied.commands
        ):
            self._slots_changed()
        if applied.commands and CreateReadOnlyTopic in map(type, applied.commands):
            self.discovery.reset()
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
        if self._stopping.is_set():
            return
        await run_until_first(
            self._membership.run(),
            ReachabilityMonitor(
                self.log, self._membership, self.catch_up, lambda: self.applied_until
            ).run(),
            retry_until_available(self.log, self._claim),
            retry_until_available(self.log, self._run_maintenance),
            retry_until_available(self.log, lambda: watch_archive(self)),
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

    async def _join(self) -> None:
        while True:
            await self.catch_up()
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
        if not self.supports(RegisterListeners):
            if len(self.listeners) > 1:
                level = COMMAND_LEVELS[RegisterListeners]
                raise UsageError(f"several listeners need gateway level {level}: {UPGRADE_ADVICE}")
            return await self.write(command)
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
                await self._drain()
                drained = state
            elif node is None or node.member != self.member:
                await self._join()
            elif self.supports(RegisterListeners) and not node.listeners:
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
        gained, lost = frozenset(leading) - before, before.difference(leading)
        if not (gained or lost):
            return
        LOG.info("node %d leads %d of %d slots", self.node, len(leading), SLOTS)
        for _ in range(len(self._queue)):
            if (queued := self._queue.popleft()).slot in lost:
                _resolve(queued, FENCED)
            else:
                self._queue.append(queued)
        for callback in self.on_slots:
            callback(gained, lost)
        self.ready.set()

    async def _run_maintenance(self) -> None:
        """Write checkpoints and reconcile topics. Only the leader of slot 0 does this."""
        replayer, settings = self._replayer, self.settings
        due, stale = self.now() + settings.maintenance_s, frozenset[str]()
        while True:
            await self.log.endpoint.sleep(settings.checkpoint_poll_s)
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
                await report_partitions(self.log, self.state.partition_count)
                if await replayer.checkpoint_is_due():
                    await replayer.checkpoint()


def on_batch_result(deferred: DeferredOperation, callback: Callable[[int | Code], None]) -> None:
    """Pass a deferred batch's first offset or error code to a callback, once it is known."""
    deferred.when_finished(
        lambda result: callback(result if isinstance(result, int) else Code.REQUEST_TIMED_OUT)
    )


async def _final_result(result: BatchResult) -> int | Code:
    if not isinstance(result, DeferredOperation):
        return result
    future: asyncio.Future[int | Code] = asyncio.get_running_loop().create_future()
    on_batch_result(result, future.set_result)
    return await shielded(future)


async def _offset_of(sent: DirectAppend) -> Offset:
    return (await sent.appended).offset


def _resolve(queued: _QueuedCommand, result: object) -> None:
    future = queued.result
    if future is None or future.done():
        return
    if isinstance(result, DeferredOperation):
        result.when_finished(partial(_resolve, queued))
    elif result is ABANDONED:
        unknown = "the gateway state was rebuilt during the write"
        future.set_exception(UnavailableError(unknown, "unknown"))
    elif result is FENCED:
        future.set_exception(FencedError())
    elif isinstance(result, WireError):
        future.set_exception(UnavailableError(f"the command was skipped: {result}"))
    elif isinstance(result, UnavailableError):
        future.set_exception(result)
    else:
        future.set_result(result)
