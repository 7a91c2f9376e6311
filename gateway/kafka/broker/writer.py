"""A gateway's write path: appends batches and commands, and returns the results of applying them.

Every write follows the same rule: append an entry, wait until replay has applied it to the state,
and respond with the result of applying it. A response may precede that within one callback, if the
result is certain; see `LogWriter.is_accepted`.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import count
from typing import NamedTuple, TypeVar, cast

from msgspec import Struct
from msgspec.structs import replace

from corfu.errors import (
    AppendError,
    AppendUnknownError,
    ChangedError,
    NotAppendedError,
    UnavailableError,
    WireError,
)
from corfu.fastpath import native
from corfu.formats.batches import BATCH_BYTES_MAX, fit_entry
from corfu.formats.conditions import Condition
from corfu.formats.disk_reserve import Reserve
from corfu.formats.entry import decode_entry, encode_entry
from corfu.formats.labels import (
    BATCH_COPY,
    BATCH_RECORDS_MAX,
    BATCH_TRANSACTIONAL,
    BatchLabel,
    Label,
    encode_batch_headers,
    encode_headers,
    first_slot,
)
from corfu.formats.value import Value
from corfu.gateway.core.membership import GatewayMembership
from corfu.gateway.core.tasks import retry_until_available
from corfu.gateway.kafka.state.commands import (
    COMMAND_BYTES_MAX,
    FENCED,
    SERIAL,
    AppliedEntry,
    ClaimSlots,
    CommandChunk,
    DeleteTopic,
    GatewayCommand,
    encode_command,
)
from corfu.gateway.kafka.state.deferred import DeferredOperation
from corfu.gateway.kafka.state.errors import Code
from corfu.gateway.kafka.state.model import GatewayState
from corfu.gateway.kafka.state.partitions import Partition
from corfu.gateway.kafka.state.topic_changes import is_topic_change
from corfu.refusals import MirrorCopyError, NameReleasedError, reports_full_disk
from corfu.runtime.event_loop import shielded
from corfu.types import Offset, Position, State, StreamId

from .checkpoints import REQUEST_TIMEOUT_S
from .fencing import Fencing
from .full_disk import TRIAL_S, FullDiskDetector
from .loading import LoadingReplayer
from .recovery import BrokerSettings
from .replay import ABANDONED

V = TypeVar("V")

LabelledBatch = tuple[BatchLabel, bytes | memoryview]
"""A batch to append. A view must not change until the append has ended."""

BatchResult = int | Code | DeferredOperation
"""A batch's first offset or error code, or a placeholder to pass to `on_batch_result`."""

_COMMANDS_PER_ENTRY_MAX = 4096
"""Limits the size of an entry's headers, in which every command has a label."""

_LEASE_POLL_S = 0.02

_BURST_GAP_S = 0.0025
"""An append continues a burst if it begins this soon after the previous one was applied."""

_STAMP_AHEAD_US_MAX = 1_000_000
"""How far timestamps may run ahead of the clock, so that they keep rising."""

_UNINTERRUPTED_MIN = 6
"""After this many such appends without other writers' entries, the next one expects none."""

_OTHER_WRITERS_S = 0.1
"""For this long after another writer's entry, further ones are expected."""


class FencedError(UnavailableError):
    """A command was ignored because this gateway does not lead its slot."""

    def __init__(self) -> None:
        super().__init__("another gateway has taken over")


class _QueuedCommand(NamedTuple):
    record: bytes
    slot: int | None
    result: asyncio.Future[object] | None
    is_claim: bool = False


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
    """The append of one batch, which `LogWriter.send_batch` has begun.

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


class LogWriter:
    """Appends the entries of one gateway, and matches them with the entries that replay applies.

    Attributes:
        applied_count: How often `on_applied` has run. It shows whether the state has changed.
    """

    def __init__(
        self,
        replayer: LoadingReplayer,
        membership: GatewayMembership,
        settings: BrokerSettings,
        *,
        member: int,
        fence: Callable[[int], int | None],
    ) -> None:
        """`fence` returns the fencing token of a slot that the gateway leads, or else None."""
        self.applied_count = 0
        self._replayer, self._membership, self._settings = replayer, membership, settings
        self._member, self._fence, self._wall_ms = member, fence, replayer.log.clock.unix_ms
        self._log, self._now = replayer.log, replayer.log.endpoint.now
        self._own_at = self._others_at = 0.0
        """When an entry of this gateway, and one of another writer, was last applied."""
        self._is_in_burst = False
        self._uninterrupted = 0
        """The number of appends within bursts since one of them had to wait for other entries."""
        self._full_disk = FullDiskDetector()
        self._fencing = Fencing(replayer)
        self._queue: deque[_QueuedCommand] = deque()
        self._in_flight: dict[int, _InFlightEntry] = {}
        replayer.own = replayer.own._replace(times_us=self._in_flight)
        self._large_append = asyncio.Lock()
        self._surely_fits_bytes = min(self._settings.large_batch_bytes, BATCH_BYTES_MAX)
        self._time_us = 0
        module = native()
        self._decode_entry = decode_entry if module is None else module.decode_entry
        self._has_commands = asyncio.Event()

    async def write(self, command: GatewayCommand[V], slot: int | None = None) -> V:
        """Append a command and return its result. Commands are applied once, in call order.

        Only commands that commute (`state/conflicts.py`) may return in another order.

        Raises:
            FencedError: This gateway does not lead `slot` at the command's log position.
            UnavailableError: The command was not applied. If the outcome is `unknown`, a state
                rebuild intervened; the gateway then lost all slots, and regains them only after
                this error is raised.
        """
        fence = 0 if slot is None else self._fence(slot)
        if fence is None:
            raise FencedError
        records, size = [encode_command(command, slot, fence)], self._settings.part_bytes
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
        self._queue.append(_QueuedCommand(records[-1], slot, future, type(command) is ClaimSlots))
        self._has_commands.set()
        return cast("V", await future)

    def fits_entry(self, count: int, size: int) -> bool:
        """Return True if `count` batches of `size` bytes in total are appended as one entry."""
        return size <= self._settings.large_batch_bytes and fit_entry(count, size)

    def awaits_copies(self, label: BatchLabel) -> bool:
        """Return True if native readers would get a batch before an earlier committed one."""
        uncopied = self._replayer.state.transactions.uncopied
        is_plain = not label.flags & BATCH_TRANSACTIONAL
        return bool(uncopied) and is_plain and (label.generation, label.partition) in uncopied

    @property
    def is_disk_full(self) -> bool:
        """Whether the last append of batches was refused for lack of space."""
        return self._full_disk.is_full

    async def append(
        self, batches: Sequence[LabelledBatch], slot: int | None = None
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
        now, lease_until = self._now(), self._membership.lease_until
        if (
            now >= lease_until
            or self._full_disk.is_full
            or not self._replayer.is_loaded()
            or len(batch) > self._surely_fits_bytes
            or partition.validate(label) is not None
            or self.awaits_copies(label)
        ):
            return None
        labels = [label]
        sent = self._track([batch], encode_batch_headers(labels), labels)
        assert sent.entry is not None
        try:
            appended = self._log.begin_entry(sent.entry, lease_until, self._fencing.of_batches())
        except BaseException:
            self._untrack(sent)
            raise
        if now - self._others_at < _OTHER_WRITERS_S:
            self._prefetch(now)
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
            and self._replayer.is_loaded()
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
        results = None
        # The retry gets the refusal's error code.
        with suppress(MirrorCopyError):
            results = await self._attempt(
                entry, self._wait_for_replay(entry, self._offset_of(sent.appended), sent.state)
            )
        if results is None:
            return (await self.append([(entry.batches[0], entry.value.records[0])]))[0]
        return await _final_result(
            cast("BatchResult", results[0]) if results else Code.REQUEST_TIMED_OUT
        )

    def begin_append(
        self, batches: Sequence[LabelledBatch], slot: int | None = None
    ) -> Awaitable[list[BatchResult]]:
        """Like `append`, but do not wait for the batches that replay has deferred."""
        if len(batches) != 1 or not self._is_large(batches[0][1]):
            return self._append(batches, slot)
        return self._append_large(batches, slot)

    async def _append_large(
        self, batches: Sequence[LabelledBatch], slot: int | None
    ) -> list[BatchResult]:
        # The log client sends one large append at a time. Waiting there would use up the lease.
        async with self._large_append:
            return await self._append(batches, slot)

    def _is_large(self, batch: bytes | memoryview) -> bool:
        return len(batch) > self._surely_fits_bytes and not self.fits_entry(1, len(batch))

    async def _append(
        self, batches: Sequence[LabelledBatch], slot: int | None
    ) -> list[BatchResult]:
        deadline = self._now() + self._log.settings.timeout_s
        copies: set[StreamId | None] = set()
        while True:
            labels, records, errors = [], [], []
            for index, (label, batch) in enumerate(batches):
                if label.topic in copies:
                    errors.append((index, Code.POLICY_VIOLATION))
                elif isinstance(routed := self._route(label, slot), Code):
                    errors.append((index, routed))
                else:
                    labels.append(routed)
                    records.append(batch)
            try:
                results = await self._append_in_lease(records, labels) if labels else []
            except MirrorCopyError as refusal:
                copies.add(refusal.stream)
                await self._log.endpoint.sleep(_LEASE_POLL_S)
                results = None
            if results is not None:
                results = results[:] or [Code.REQUEST_TIMED_OUT] * len(labels)
                for index, error in errors:
                    results.insert(index, error)
                return cast("list[BatchResult]", results)
            if self._now() >= deadline:
                return [Code.NOT_LEADER_OR_FOLLOWER] * len(batches)

    def _route(self, label: BatchLabel, slot: int | None) -> BatchLabel | Code:
        # Other gateways would skip an entry with such a label, which this one does not decode.
        assert 0 < label.count <= BATCH_RECORDS_MAX
        state = self._replayer.state
        if (topic := state.topics.get(label.generation)) is None:
            return Code.UNKNOWN_TOPIC_OR_PARTITION
        if self._fence(topic.slot(label.partition) if slot is None else slot) != label.fence:
            return Code.NOT_LEADER_OR_FOLLOWER
        if label.flags & BATCH_COPY:
            uncopied = state.transactions.uncopied.get((label.generation, label.partition), ())
            if label.origin not in uncopied:
                return Code.NONE
        is_pending = label.flags & (BATCH_TRANSACTIONAL | BATCH_COPY) == BATCH_TRANSACTIONAL
        stream = state.streams.pending if is_pending else topic.stream
        first = first_slot(label.partition, len(topic.partitions))
        if label.stream == stream and label.slot == first:
            return label
        return replace(label, stream=stream, slot=first)

    async def _append_in_lease(
        self, records: Sequence[bytes | memoryview], labels: Sequence[BatchLabel]
    ) -> list[object] | None:
        """Attempt one append, and return None if the entry did not reach the log.

        The labels must be valid in the present state. Gateways of release 0.6 mark no claims, so
        only the lease keeps a batch from following theirs.
        """
        condition = self._fencing.of_labels(labels)
        full_disk, left_s = self._full_disk, self._membership.lease_until - self._now()
        if full_disk.is_full:
            if not await full_disk.may_try(self._now(), self._replayer.catch_up):
                return [Code.KAFKA_STORAGE_ERROR] * len(labels)
            left_s = min(left_s, TRIAL_S)
        if left_s <= 0:
            await self._log.endpoint.sleep(_LEASE_POLL_S)
            return None
        sent = self._track(records, encode_batch_headers(labels), labels)
        return await self._attempt(sent, self._send(sent, left_s, condition))

    async def _attempt(self, sent: _InFlightEntry, sending: Awaitable[None]) -> list[object] | None:
        """Wait for one attempt to append batches, and return as `_append_in_lease` does."""
        try:
            try:
                await sending
            except NameReleasedError as error:
                await self._delete_released_topic(sent, error)
            except ChangedError:
                # `Fencing` has caught up, so the retry needs no pause.
                return sent.results
            except AppendError as error:
                if self._full_disk.record_failure(error, self._now()):
                    return sent.results or [Code.KAFKA_STORAGE_ERROR] * len(sent.batches)
            else:
                self._full_disk.clear()
            if sent.results is None:
                await self._log.endpoint.sleep(_LEASE_POLL_S)
            return sent.results
        finally:
            self._untrack(sent)

    @property
    def oldest_in_flight(self) -> int | None:
        """The key of the oldest entry that has been sent and is not applied, if any."""
        return next(iter(self._in_flight), None)

    async def run(self) -> None:
        """Append the commands that `write` has queued, until cancelled."""
        queue = self._queue
        for serial in count(1):
            while not queue:
                self._has_commands.clear()
                await self._has_commands.wait()
            commands = [queue.popleft()]
            bytes_left = self._settings.part_bytes - len(commands[0].record)
            # Together with other commands, a change of topics would wait for all open offsets.
            changes_topics = is_topic_change(commands[0].record)
            while (
                queue
                and is_topic_change(queue[0].record) == changes_topics
                and len(commands) < _COMMANDS_PER_ENTRY_MAX
                and (bytes_left := bytes_left - len(queue[0].record)) >= 0
            ):
                commands.append(queue.popleft())
            results = await self._send_commands(commands, serial)
            for queued, result in zip(commands, results, strict=True):
                _resolve(queued, result)

    async def _delete_released_topic(self, sent: _InFlightEntry, error: NameReleasedError) -> None:
        """Delete the topic whose name a table has taken, so that a retry omits its batches."""
        for generation in {each.generation for each in sent.batches if each.stream == error.stream}:
            await retry_until_available(self._log, partial(self.write, DeleteTopic(generation)))

    async def _send_commands(self, commands: list[_QueuedCommand], serial: int) -> list[object]:
        stream, records = self._replayer.state.streams.notes, [each.record for each in commands]
        condition = self._fencing.of_claim() if any(each.is_claim for each in commands) else None
        labels = [Label(stream)] * len(records)
        labels[0] = Label(
            stream, key=SERIAL.pack(self._member, serial), headers=Reserve.STATE.headers
        )
        sent = self._track(records, encode_headers(labels))
        send = partial(self._send, sent, REQUEST_TIMEOUT_S, condition)
        try:
            await send()
            # The entry may still land late. Only once a repeat has been applied is it certain that
            # the late copy will be ignored.
            while sent.results is None:
                await retry_until_available(self._log, send)
        except NotAppendedError as error:
            return [UnavailableError(str(error)) for _ in records]
        finally:
            self._untrack(sent)
        return sent.results or [ABANDONED] * len(records)

    def _track(
        self,
        records: Sequence[bytes | memoryview],
        headers: bytes,
        batches: Sequence[BatchLabel] = (),
    ) -> _InFlightEntry:
        # The timestamp identifies the entry, but must follow a clock that was set back.
        time_us = self._wall_ms() * 1000
        if time_us <= self._time_us < time_us + _STAMP_AHEAD_US_MAX:
            time_us = self._time_us + 1
        while time_us in self._in_flight:
            time_us += 1
        self._time_us = time_us
        is_large = len(batches) == 1 and self._is_large(records[0])
        entry = None if is_large else encode_entry(records, time_us, headers)
        size = sum(map(len, records)) if entry is None else len(entry)
        kept = cast("Sequence[bytes]", records)
        if memoryview in map(type, records):
            # The read cache will keep the records, and must not keep their requests.
            kept = [bytes(records[0])] if entry is None else self._decode_entry(entry).records
        value = Value(Offset(0), State.DATA, kept, size, time_us, None, headers)
        sent = self._in_flight[time_us] = _InFlightEntry(value, entry, batches)
        return sent

    async def _send(
        self, sent: _InFlightEntry, timeout_s: float, condition: Condition | None
    ) -> None:
        """Append an entry, and wait for its results; see `_wait_for_replay`."""
        now = self._now()
        if sent.entry is None:
            value = sent.value
            appending = self._log.append_large(
                value.records,
                value.headers,
                value.timestamp_us,
                timeout=timeout_s,
                condition=condition,
            )
        else:
            appending = self._offset_of(
                self._log.begin_entry(sent.entry, now + timeout_s, condition)
            )
        if now - self._others_at < _OTHER_WRITERS_S:
            self._prefetch(now)
        await self._wait_for_replay(sent, appending, self._replayer.state)

    async def _offset_of(self, appended: asyncio.Future[Position]) -> Offset:
        return (await self._log.internals.backend.appender.wait(appended)).offset

    def _prefetch(self, now: float) -> None:
        """Read the earlier entries, on which a result depends, during its append.

        Within a burst of appends there are usually none, unless there were some recently.
        """
        self._is_in_burst = now - self._own_at < _BURST_GAP_S
        self._uninterrupted += self._is_in_burst
        if not self._is_in_burst or self._uninterrupted <= _UNINTERRUPTED_MIN:
            self._replayer.prefetch()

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
            await retry_until_available(self._log, self._replayer.catch_up)
        else:
            self._replayer.apply_prefetched()
            value = replace(sent.value, offset=offset)
            if sent.entry is None:
                await self._replayer.wait_for_entry(offset)
            elif not self._replayer.apply_if_next(value, sent.batches):
                await self._replayer.apply_when_next(value, sent.batches)
        if sent.results is None and self._replayer.state is not state:
            sent.results = []

    def _untrack(self, sent: _InFlightEntry) -> None:
        del self._in_flight[sent.value.timestamp_us]
        if sent.done is not None:
            sent.done.set_result(None)

    async def drain(self) -> None:
        """Wait for the entries that are currently in flight."""
        for time_us in list(self._in_flight):
            if (sent := self._in_flight.get(time_us)) is not None:
                sent.done = sent.done or asyncio.get_running_loop().create_future()
                await shielded(sent.done)

    def on_applied(self, applied: AppliedEntry) -> bool:
        """Return True for an entry in flight, after taking its results and adding its records."""
        value = applied.value
        self.applied_count += 1
        sent = self._in_flight.get(value.timestamp_us)
        if sent is None or sent.value.headers != value.headers:
            self._others_at = self._now()
            if self._is_in_burst and self._in_flight:
                self._uninterrupted = 0
            return False
        self._own_at = self._now()
        if value.records is not sent.value.records:
            applied.value = replace(sent.value, offset=value.offset)
        sent.results = sent.results or applied.results
        return True

    def fail_queued(self, lost: frozenset[int]) -> None:
        """Fail the queued commands of slots that the gateway has lost."""
        for _ in range(len(self._queue)):
            if (queued := self._queue.popleft()).slot in lost:
                _resolve(queued, FENCED)
            else:
                self._queue.append(queued)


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
