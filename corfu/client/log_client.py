"""The `Log` of a cluster. It uses only ports, so the simulator runs the same code."""

# ruff: noqa: ASYNC109 - a timeout says what became of the call; asyncio.timeout cannot.

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Iterable, Sequence
from contextlib import aclosing, suppress
from copy import copy
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, NamedTuple, Self, TypeVar

from msgspec.structs import replace

from corfu.backend import STRICT, Backend, Edges, QueueRules, ScanRules
from corfu.client import stream_policies
from corfu.client.appends.append import Appender
from corfu.client.appends.fast_path import FastPathBinding
from corfu.client.appends.packing import AnyRecord, Submitted
from corfu.client.appends.record_buffer import AnyBuffer
from corfu.client.appends.write import Inconclusive, ask_fill
from corfu.client.archive import ArchiveClient
from corfu.client.cluster import Cluster, Endpoint
from corfu.client.directory import DirectoryClient
from corfu.client.guarded_directory import GuardedDirectory
from corfu.client.reads.archive_reader import ArchiveReader
from corfu.client.reads.cache import ValueCache
from corfu.client.reads.chain_reader import EvictedError
from corfu.client.reads.filtered import FilteredReader
from corfu.client.reads.follow import follow
from corfu.client.reads.internal_streams import InternalEntryFilter
from corfu.client.reads.read import Reader
from corfu.client.reads.tail_estimate import estimate_tail
from corfu.client.settings import ClientSettings
from corfu.client.tenants import TenantClient
from corfu.errors import (
    AccessError,
    TrimHeldError,
    UnavailableError,
    UnknownStreamError,
    UsageError,
)
from corfu.formats.conditions import Condition
from corfu.formats.entry_ids import EntryIds, new_client_id
from corfu.formats.filters import Filter
from corfu.formats.large import LargeAppend
from corfu.formats.value import Value, head_value, stored_value
from corfu.groups.group_connection import ClusterGroupConnection
from corfu.groups.heartbeat import HeartbeatRunner
from corfu.keys import Role
from corfu.link.access import role_text
from corfu.log import Log
from corfu.messages import (
    Fill,
    GuardedInfo,
    GuardedKind,
    HeldOffset,
    MemberId,
    Message,
    Rejected,
    Rejection,
    StreamPolicy,
    Trim,
    TrimReached,
    Write,
    not_guarded_refusal,
)
from corfu.places import checked_offset, trim_end
from corfu.policy_arguments import Duration
from corfu.scans.seek import span_times
from corfu.stats import AppendStats
from corfu.streams import GivenHeaders, Stream
from corfu.trim_holds import HELD_BACK
from corfu.types import Address, ClusterId, Offset, Position, State, StreamId

if TYPE_CHECKING:
    from corfu.fastpath._native import Client

T = TypeVar("T")

_LEADER_SEARCH_S = 1.5
"""Time to search for a leader before falling back on a tail estimate."""

_TRIM_BUDGET_S = 2.0
"""Timeout for each replica during a trim, which goes through Paxos and to every unit."""


def _writer_required(message: type[Message]) -> AccessError:
    return AccessError(role_text(message, Role.WRITER, Role.READER))


class ClusterBackend(Backend):
    """The `Backend` that appends to and reads from a cluster."""

    def __init__(
        self,
        cluster: Cluster,
        directory: DirectoryClient,
        appender: Appender,
        on_close: Callable[[], Awaitable[None]] | None,
        retransmissions: Callable[[], int],
        role: Role,
    ) -> None:
        self.known = self.cluster = cluster
        self.appender = appender
        self.directory = directory
        self.guarded = directory.guarded
        self.guarded_directory = GuardedDirectory(cluster, directory)
        self.tenants = TenantClient(cluster, directory)
        self.codec = cluster.codec
        self.allows_large = cluster.settings.large
        ordered = cluster.settings.ordered
        self.queue_rules = QueueRules(cluster.settings.queue_bytes_max, ordered, not ordered)
        self.cache = ValueCache(cluster.settings.cache_bytes)
        self.reader = Reader(cluster, self._spawn, self.cache)
        self._filtered = FilteredReader(cluster, self.reader, self._spawn)
        heads = Reader(cluster, self._spawn, ValueCache(0), decode=head_value)
        self._heads = FilteredReader(cluster, heads, self._spawn)
        self._stored = Reader(cluster, self._spawn, ValueCache(0), decode=stored_value)
        self.archive = ArchiveClient(cluster, directory)
        self._tiers = ArchiveReader(cluster, directory, self.archive)
        self._internal = InternalEntryFilter(cluster, directory)
        self._endpoint = cluster.endpoint
        self._settings = cluster.settings
        self._on_close = on_close
        self._retransmissions = retransmissions
        self.is_read_only = role is Role.READER
        if not self.is_read_only:
            # Bind the appender's method directly, to save a Python frame for each record.
            self.__dict__["submit"] = appender.submit
        self._end_error: UsageError | None = None
        """Error with which pending calls end after `close` or `fail`."""
        self._calls: set[asyncio.Task[object]] = set()
        self._work: set[asyncio.Task[None]] = set()

    async def open(self, timeout_s: float) -> None:
        """Fetch the first layout; see `LogClient.open`."""
        await self._run(self.cluster.open(timeout_s))

    async def close(self, timeout_s: float) -> None:
        """See `Backend`."""
        self._end_error = self._end_error or UsageError("the log was closed")
        await self.appender.close(timeout_s)
        tasks = [*self._calls, *self._work]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        self.cluster.close()
        if self._on_close is not None:
            await self._on_close()

    def fail(self, why: UsageError) -> None:
        """Fail all pending calls immediately with the error `why`."""
        self._end_error = why
        self.appender.fail(str(why))
        for task in (*self._calls, *self._work):
            task.cancel()

    @property
    def appends(self) -> AppendStats:
        """See `Backend`."""
        return replace(self.appender.appends, retransmissions=self._retransmissions())

    async def edges(self, deadline: float, *, linearizable: bool = True) -> Edges:
        """See `Backend`."""
        if not linearizable:
            return await self._run(self._unconfirmed_edges(deadline))
        tail = await self._run(self.cluster.confirmed_tail(deadline))
        return Edges(max(tail.trim_mark, self.cluster.trim_mark), tail.tail)

    async def stream_ids(
        self, names: Sequence[str], deadline: float, *, create: bool
    ) -> tuple[StreamId, ...]:
        """See `Backend`."""
        return await self._run(self.directory.stream_ids(names, deadline, create=create))

    async def list_streams(self, deadline: float) -> dict[StreamId, str]:
        """See `Backend`."""
        directory = self.directory
        # The stream of a deleted Kafka topic may have been removed since it was cached.
        if removable := [name for name in directory.known if name not in directory.permanent]:
            await self._run(directory.refresh_shapes(deadline, removable))
        plain = await self._run(directory.streams(deadline))
        guarded = await self._run(self.guarded_directory.list_all(deadline))
        of_users = {each.id: each.name for each in guarded if ":" not in each.name}
        return {id_: name for name, id_ in plain.items()} | of_users

    async def create_guarded(self, name: str, kind: GuardedKind, deadline: float) -> GuardedInfo:
        """See `Backend`."""
        if self.is_read_only and (found := await self.find_guarded(name, deadline)) is not None:
            return found
        return await self._run(self.guarded_directory.create(name, kind, deadline))

    async def find_guarded(self, name: str, deadline: float) -> GuardedInfo | None:
        """See `Backend`."""
        if name not in self.guarded and ":" in name:
            await self._run(self.guarded_directory.find((name,), deadline))
        elif name not in self.guarded:
            with suppress(UnknownStreamError):
                await self.stream_ids((name,), deadline, create=False)
                if name not in self.guarded:
                    raise UsageError(not_guarded_refusal(name))
        return self.guarded.get(name)

    def is_appendable(self, name: str) -> bool:
        """See `Backend`."""
        return name in self.directory.permanent

    async def append_if(
        self,
        records: tuple[AnyRecord, ...],
        condition: Condition,
        deadline: float,
        slots: Sequence[int | None] | None = None,
    ) -> tuple[Position, ...]:
        """See `Backend`."""
        if self.is_read_only:
            raise _writer_required(Write)
        if self._end_error is not None:
            raise copy(self._end_error)
        return await self.appender.append_if(records, condition, deadline, slots)

    def new_backoff(self) -> Callable[[], float]:
        """See `Backend`."""
        return self.cluster.backoff().next_s

    async def append(self, records: tuple[AnyRecord, ...], deadline: float) -> tuple[Position, ...]:
        """See `Backend`."""
        if self.is_read_only:
            raise _writer_required(Write)
        return await self.appender.append(records, deadline)

    def submit(self, record: AnyRecord, deadline: float) -> Submitted:
        """See `Backend`."""
        if self.is_read_only:
            raise _writer_required(Write)
        return self.appender.submit(record, deadline)

    def new_buffer(self, first: AnyRecord) -> AnyBuffer:
        """See `Backend`."""
        return self.appender.new_buffer(first)

    def begin_buffer(self, buffer: AnyBuffer, deadline: float) -> asyncio.Future[Position]:
        """See `Backend`."""
        if self.is_read_only:
            raise _writer_required(Write)
        return self.appender.begin_buffer(buffer, deadline)

    def remove_records(self, future: asyncio.Future[Position], indexes: Sequence[int]) -> bool:
        """See `Backend`."""
        return self.appender.remove_records(future, indexes)

    def withdraw(self, future: asyncio.Future[Position]) -> None:
        """See `Backend`."""
        future.cancel()
        self.appender.withdraw(future)

    def begin_entry(self, entry: bytes, deadline: float) -> asyncio.Future[Position]:
        """See `LogClient.append_entry`."""
        if self.is_read_only:
            raise _writer_required(Write)
        return self.appender.begin_entry(entry, deadline)

    def begin_large(self, contents: LargeAppend, deadline: float) -> asyncio.Future[Position]:
        """See `LogClient.append_large`."""
        if self.is_read_only:
            raise _writer_required(Write)
        return self.appender.begin_large(contents, deadline)

    async def drain(self) -> None:
        """See `Backend`."""
        await self.appender.drain()

    async def read(self, offset: Offset, deadline: float) -> Value:
        """See `Backend`."""
        from_units = partial(self.reader.read_offset, deadline=deadline)
        return await self._run(self._tiers.read(offset, from_units, deadline))

    async def read_stored(self, offset: Offset, deadline: float) -> Value:
        """See `Backend`."""
        from_units = partial(self.reader.read_offset, deadline=deadline)
        return await self._run(self._tiers.read_units(offset, from_units))

    async def read_archived(self, offset: Offset, deadline: float) -> Value | None:
        """See `Backend`."""
        return await self._run(self._tiers.read_archived(offset, deadline))

    @property
    def archived_until(self) -> Offset:
        """See `Backend`."""
        return max(self.cluster.trim_mark, self.cluster.archived_until)

    async def seek_archived(self, end: Offset, time_us: int, deadline: float) -> Offset:
        """See `Backend`."""
        return await self._run(self._tiers.seek(end, time_us, deadline))

    async def hidden_streams(self, deadline: float) -> set[StreamId]:
        """See `Backend`."""
        if not await self._run(self.archive.is_on()):
            return set()
        states, _ = await self._run(self.archive.states(deadline))
        return {state.stream for state in states if state.is_hidden}

    async def set_policy(self, stream: str, policy: StreamPolicy, deadline: float) -> None:
        """See `Backend`."""
        await self._run(self.archive.status(deadline))
        (id_,) = await self.stream_ids((stream,), deadline, create=False)
        await self._run(stream_policies.set_policy(self.archive, id_, policy, deadline))

    async def delete_below(
        self, stream: str, start: Offset, deadline: float, *, hides: bool
    ) -> Offset:
        """See `Backend`."""
        await self._run(self.archive.status(deadline))
        (id_,) = await self.stream_ids((stream,), deadline, create=False)
        if hides:
            self.directory.deleted.add(stream)
        delete = stream_policies.delete_below(self.archive, id_, start, deadline, hides=hides)
        new_start = await self._run(delete)
        # Units learn of an eviction by probes. An empty trim returns once they all have it.
        await self.trim(Offset(0), deadline)
        return new_start

    async def read_in_burst(self, offset: Offset) -> Value | None:
        """See `FilteredReader`. Returns None without the fast path or far from the cluster."""
        fast_path = self.appender.fast_path
        if fast_path is None or not fast_path.client.is_near():
            return None
        with suppress(EvictedError):
            return await self._run(self._filtered.read_in_burst(offset))
        return None

    def scan(
        self,
        start: Offset,
        end: Offset | None,
        timeout_s: float,
        only: Filter | None = None,
        rules: ScanRules = STRICT,
    ) -> AsyncGenerator[list[Value], None]:
        """See `Backend`."""
        units = partial(self._scan_units, timeout_s=timeout_s, only=only)
        if only is not None and only.whole is not None:
            return self._until_closed(self._tiers.scan_units(start, end, units))
        streams = None if only is None else only.streams or None
        return self._until_closed(self._tiers.scan(start, end, units, timeout_s, streams, rules))

    def _scan_units(
        self, start: Offset, end: Offset | None, timeout_s: float, only: Filter | None
    ) -> AsyncGenerator[list[Value], None]:
        if only is not None:
            reader = self._filtered if only.whole is None else self._heads
            return reader.scan(start, end, timeout_s, only)
        if end is None:
            return follow(self.cluster, self.reader, start)
        return self.reader.windows(start, end, timeout_s)

    def scan_stored(
        self, start: Offset, end: Offset, timeout_s: float
    ) -> AsyncGenerator[list[Value], None]:
        """See `LogClient.stored_entries`."""

        def units(first: Offset, _: Offset | None) -> AsyncGenerator[list[Value], None]:
            return self._stored.windows(first, end, timeout_s)

        return self._until_closed(self._tiers.scan_units(start, end, units))

    def without_internal(
        self, lists: AsyncGenerator[list[Value], None]
    ) -> AsyncGenerator[list[Value], None]:
        """See `Backend`."""
        return self._internal.filtered(lists, self._run)

    async def fill(self, offset: Offset, deadline: float) -> State:
        """See `Backend`."""
        if self.is_read_only:
            raise _writer_required(Fill)
        state = await self._run(self._fill(offset, deadline))
        # Units also say TRIMMED of an evicted offset, whose value is in the archive.
        if state is State.TRIMMED and offset >= self.cluster.trim_mark:
            return (await self.read(offset, deadline)).state
        if state is State.LOST and (archived := await self.read_archived(offset, deadline)):
            return archived.state
        return state

    async def trim(self, end: Offset, deadline: float) -> Offset:
        """See `Backend`."""
        return (await self.trim_reached(end, deadline, count_freed=False)).mark

    async def trim_reached(self, end: Offset, deadline: float, *, count_freed: bool) -> TrimReached:
        """Trim, and return the leader's full reply.

        With `count_freed`, the leader replies only after the units have freed what they can.
        """
        return await self._run(self._trim(end, deadline, count_freed=count_freed))

    # Helpers.

    async def _until_closed(
        self, values: AsyncGenerator[list[Value], None]
    ) -> AsyncGenerator[list[Value], None]:
        """Yield from `values`, but interrupt any wait when the log is closed."""
        async with aclosing(values):
            while (found := await self._run(anext(values, None))) is not None:
                yield found

    async def _unconfirmed_edges(self, deadline: float) -> Edges:
        soon = min(deadline, self._endpoint.now() + _LEADER_SEARCH_S)
        try:
            tail = (await self.cluster.unconfirmed_tail(soon)).tail
        except UnavailableError:
            tail = await estimate_tail(self.cluster, deadline)
        return Edges(self.cluster.trim_mark, tail)

    async def _fill(self, offset: Offset, deadline: float) -> State:
        backoff = self.cluster.backoff()
        last_error = "the timeout had already expired"
        while (left := deadline - self._endpoint.now()) > 0:
            budget = min(left, self._settings.unit_budget_s)
            answer = await ask_fill(self.cluster, offset, budget)
            if isinstance(answer, HeldOffset):
                return answer.state
            last_error = answer.text if isinstance(answer, Inconclusive) else "nothing was filled"
            if not await self.cluster.refresh():
                await self._endpoint.sleep(backoff.next_s())
        raise UnavailableError(f"fill {offset}: {last_error}", "unknown")

    async def _trim(self, offset: Offset, deadline: float, *, count_freed: bool) -> TrimReached:
        backoff = self.cluster.backoff()
        message = Trim(self._endpoint.new_request(), offset, count_freed)
        last_error, held = "the timeout had already expired", ""
        while self._endpoint.now() < deadline:
            try:
                reply = await self.cluster.ask_leader(message, deadline, "trim", _TRIM_BUDGET_S)
            except UnavailableError as error:
                if held:
                    break
                why = f"{error}; a trim is answered once every unit has it"
                raise UnavailableError(why, "unknown") from None
            if isinstance(reply, TrimReached):
                self.cluster.trim_mark = max(self.cluster.trim_mark, reply.mark)
                # An attempt that was held back may already have freed space.
                return replace(reply, at_least=True) if held else reply
            await self.cluster.refresh()
            if isinstance(reply, Rejected):
                last_error = f"rejected: {reply.reason.name} {reply.detail}".rstrip()
                held = reply.detail if reply.detail.startswith(HELD_BACK) else ""
                if held and reply.reason is not Rejection.BUSY:
                    break
            await self._endpoint.sleep(backoff.next_s())
        if held:
            raise TrimHeldError(f"the trim is {held}", self.cluster.trim_mark)
        raise UnavailableError(f"trim: {last_error}", "unknown")

    async def _run(self, work: Coroutine[object, object, T]) -> T:
        """Await `work` in its own task, so `close()` can cancel it without the caller's task."""
        task = asyncio.get_running_loop().create_task(work)
        self._calls.add(task)
        try:
            return await task
        except asyncio.CancelledError:
            own = asyncio.current_task()
            if self._end_error and task.cancelled() and not (own and own.cancelling()):
                raise copy(self._end_error) from None
            raise
        finally:
            self._calls.discard(task)

    def _spawn(self, work: Coroutine[object, object, None]) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._work.add(task)
        task.add_done_callback(self._work.discard)


class Prefix(NamedTuple):
    """The offsets `[start, end)` that a trim would delete, including holes and junk.

    `times` holds the timestamps of the first and last entry, in Unix microseconds by their clients'
    clocks, or None if no entry could be read near one of the ends. `units` is the number of storage
    units that hold part of the range.
    """

    start: Offset
    end: Offset
    times: tuple[int, int] | None
    units: int


class LogClient(Log):
    """Client of one cluster. Call `open` first, and use it only in the creating process."""

    _backend: ClusterBackend

    def __init__(
        self,
        endpoint: Endpoint,
        settings: ClientSettings,
        *,
        rng: random.Random,
        entropy: Callable[[int], bytes],
        sequencers: tuple[Address, ...],
        pid: Callable[[], int] = lambda: 0,
        here: Callable[[], bool] = lambda: True,
        wall_us: Callable[[], int] | None = None,
        on_cluster: Callable[[ClusterId], None] | None = None,
        on_close: Callable[[], Awaitable[None]] | None = None,
        compiled: FastPathBinding | None = None,
        retransmissions: Callable[[], int] = lambda: 0,
        heartbeat_runner: HeartbeatRunner | None = None,
        role: Role = Role.ADMIN,
    ) -> None:
        """Create a client. Nothing is sent before `open`.

        Args:
            endpoint: The network and the clock.
            settings: Batching, limits and timeouts.
            rng: Used only for jitter.
            entropy: Returns random bytes for the client id and entry ids. Outside the simulator it
                must come from the operating system, because two entries with the same id would be
                mistaken for each other.
            sequencers: Replica addresses, at least one of which must be reachable.
            pid: Returns the current process id. A forked copy of the client is refused, because it
                would reuse request ids and take the parent's replies.
            here: Returns True if the caller runs in the event loop of `endpoint`.
            wall_us: Returns Unix time in microseconds, for entry timestamps.
            on_cluster: Called once with the cluster id from the first layout.
            on_close: Called at the end of `close` to release the endpoint.
            compiled: The fast path, or None to do everything in Python.
            retransmissions: Returns the endpoint's count of retransmissions.
            heartbeat_runner: Runs the heartbeats of group members. By default they use `endpoint`
                and its clock.
            role: Role of the endpoint's key, if it has one.
        """
        self.settings = settings
        self._heartbeat_runner = heartbeat_runner or HeartbeatRunner(endpoint.now)
        self._entropy = entropy
        self._endpoint = endpoint
        native = None if compiled is None else compiled.native
        cluster = Cluster(endpoint, settings, rng, sequencers, on_cluster, native)
        cluster.on_fatal_error = self._end
        client_id = new_client_id(entropy)
        directory = DirectoryClient(cluster)
        wall_us = wall_us or (lambda: int(endpoint.now() * 1e6))
        appender = Appender(
            cluster,
            EntryIds(client_id, entropy),
            wall_us,
            names=directory,
            here=here,
            compiled=compiled,
            submit=self.submit,
            failed=self.fail,
        )
        super().__init__(
            ClusterBackend(cluster, directory, appender, on_close, retransmissions, role),
            client_id=client_id,
            now=endpoint.now,
            wall_us=wall_us,
            timeout_s=settings.timeout_s,
            close_s=settings.close_s,
            pid=pid,
            here=here,
        )
        fast_path = appender.fast_path
        self._client = None if fast_path is None or role is Role.READER else fast_path.client
        if self._client is not None:
            # Bind the native method directly, to save a Python frame for each record.
            self.__dict__["submit"] = self._client.submit

    @property
    def endpoint(self) -> Endpoint:
        """The client's network and clock, exposed for tools and benchmarks."""
        return self._endpoint

    @property
    def directory(self) -> DirectoryClient:
        """The client of the sequencer's directory, exposed for commands and gateways."""
        return self._backend.directory

    async def stream_ids(self, deadline: float) -> dict[str, StreamId]:
        """Return the ids of all users' streams, including guarded and deleted ones. For tools."""
        return {name: id_ for id_, name in (await self._backend.list_streams(deadline)).items()}

    @property
    def guarded(self) -> GuardedDirectory:
        """The client of the guarded streams and tables, exposed for commands and gateways."""
        return self._backend.guarded_directory

    @property
    def tenants(self) -> TenantClient:
        """The client of logins, rights and quotas, exposed for commands and gateways."""
        return self._backend.tenants

    @property
    def archive(self) -> ArchiveClient:
        """The client of the archive, exposed for commands, gateways and archivers."""
        return self._backend.archive

    @property
    def cluster(self) -> str:
        """The cluster id in hexadecimal."""
        return self._backend.cluster.layout.cluster.hex()

    @property
    def epoch(self) -> int:
        """The newest epoch known."""
        return self._backend.cluster.layout.epoch

    @property
    def appending(self) -> bool:
        """Whether any record is queued or in flight."""
        return not self._backend.appender.is_idle

    async def open(self, *, timeout: float | None = None) -> Self:
        """Fetch the first layout.

        Raises:
            UnavailableError: No replica returned a layout in time. The message lists those tried.
        """
        self._check()
        await self._backend.open(self._timeout_seconds(timeout))
        self._opened = self._now()
        return self

    def fail(self, error: Exception) -> None:
        """Shut the log down after an internal error.

        Appends in flight fail with AppendUnknownError, queued ones with NotAppendedError, and other
        calls with UsageError. The program keeps running: `error` goes to the event loop's exception
        handler.
        """
        if self._fatal_error is None:
            self._end(UsageError(f"the log has failed: {error}"))
            asyncio.get_running_loop().call_exception_handler(
                {"message": "a log has failed", "exception": error}
            )

    def _group_connection(self, label: str | None) -> ClusterGroupConnection:
        id_ = MemberId(int.from_bytes(self._entropy(8)) or 1)
        backend, runner = self._backend, self._heartbeat_runner
        return ClusterGroupConnection(
            backend.cluster, backend.directory, backend._run, runner, id_, label
        )

    def _has_shape(self, names: Sequence[str]) -> bool:
        return any(name in self.directory.shapes for name in names)

    def _end(self, why: UsageError) -> None:
        """Fail all current and future calls with the error `why`."""
        if self._fatal_error is None:
            self._fatal_error = why
            self._client = None
            self.__dict__.pop("submit", None)
            self._backend.fail(why)
            for member in self._members:
                member.stop()
            for queue in self._queues:
                queue._buffer.fail(why)

    def _new_stream(self, name: str) -> Stream:
        client = self._client
        return Stream(self, name) if client is None else _FastPathStream(self, name, client)

    async def append(self, data: bytes, *, timeout: float | None = None) -> Position:
        """See `Log`."""
        client = self._client
        if client is not None and not self._backend.appender.uses_fan_out and self._in_own_loop():
            future = client.begin(data, timeout)
            if future is not None:
                try:
                    return await future
                except asyncio.CancelledError:
                    client.withdraw(future)
                    raise
        return await super().append(data, timeout=timeout)

    async def drain(self) -> None:
        """See `Log`."""
        if self._client is None or not self._client.accepts_more():
            await super().drain()

    async def append_entry(self, entry: bytes, *, timeout: float | None = None) -> Offset:
        """Append the output of `corfu.formats.entry.encode_entry` unchanged. For gateways.

        The entry is sent immediately, regardless of what is queued or in flight, so the caller is
        responsible for order and limits. Cancelling stops the wait but not the append. Raises the
        errors of `append`.
        """
        return (await self._backend.begin_entry(entry, self._deadline(timeout))).offset

    async def entry_at(self, offset: Offset, *, timeout: float | None = None) -> Value:
        """Return the units' value at an offset below the tail, after `joined`. For gateways.

        An offset that only the archive has is TRIMMED.
        """
        deadline, backend = self._deadline(timeout), self._backend
        value = await backend.read_in_burst(offset)
        value = value or await self._read_value(offset, deadline, backend.read_stored)
        return await self._joined_stored(value, deadline)

    async def append_large(
        self,
        records: Sequence[bytes],
        headers: bytes,
        timestamp_us: int,
        *,
        timeout: float | None = None,
    ) -> Offset:
        """Like `append_entry`, but store records and their labels as a large append. For gateways.

        The labels must be uncompressed, and the caller must check the limits in
        `corfu.formats.large` and the gateway level. Returns the offset of the main entry.
        """
        deadline = self._deadline(timeout)
        contents = LargeAppend(records, headers, timestamp_us)
        return (await self._backend.begin_large(contents, deadline)).offset

    async def joined(self, value: Value, *, timeout: float | None = None) -> Value:
        """Join a main entry with its parts, and return any other value unchanged. For gateways.

        See `corfu.scans.large_reader.join` for the result and the errors.
        """
        return await self._joined_stored(value, self._deadline(timeout))

    def stored_entries(
        self, start: Offset, end: Offset, *, timeout: float | None = None
    ) -> AsyncGenerator[list[Value], None]:
        """Yield the units' values of a range below the tail. For archivers and backups.

        The only record of a DATA value is its whole entry, as it is stored. Of the offsets that
        were trimmed or evicted, only some are listed, as TRIMMED.
        """
        self._enter()
        return self._backend.scan_stored(start, end, self._timeout_seconds(timeout))

    def heads(
        self,
        start: Offset,
        end: Offset | None = None,
        *,
        whole: Iterable[StreamId] = (),
        timeout: float | None = None,
    ) -> AsyncGenerator[list[Value], None]:
        """Yield the entries of all streams, as `Backend.scan` does. For gateways.

        Records may be omitted, except from entries of the streams in `whole`. The entries of a
        large append are yielded as they are stored. Offsets that only the archive has are TRIMMED.
        """
        self._enter()
        only = Filter(frozenset(), whole=frozenset(whole))
        return self._backend.scan(start, end, self._timeout_seconds(timeout), only)

    async def trim_counting(self, offset: int, *, timeout: float | None = None) -> TrimReached:
        """Like `trim`, but wait for the units to free files and return the leader's counts."""
        deadline = self._deadline(timeout)
        end = await self._trim_end(offset, deadline)
        epoch = self._backend.cluster.layout.epoch
        reached = await self._backend.trim_reached(end, deadline, count_freed=True)
        # A leader elected meanwhile has not seen what the units freed earlier.
        return replace(reached, at_least=reached.at_least or reached.epoch != epoch)

    async def prefix(self, offset: int, *, timeout: float | None = None) -> Prefix:
        """Return what `trim(offset)` would delete now. Raises the errors of `trim`."""
        deadline = self._deadline(timeout)
        wanted = checked_offset(offset)
        trim_mark, tail = await self._backend.edges(deadline)
        end = max(trim_mark, trim_end(wanted, trim_mark, tail))
        several = self._range_reader(min(deadline, self._now() + _TRIM_BUDGET_S))
        try:
            times = await span_times(trim_mark, end, several)
        except UnavailableError:
            # Unreadable entries can still be trimmed.
            times = None
        units = self._backend.cluster.layout.units_of(trim_mark, end)
        return Prefix(trim_mark, end, times, len(units))


class _FastPathStream(Stream):
    """A stream that passes records directly to the fast path, as its log does."""

    _log: LogClient

    def __init__(self, log: LogClient, name: str, client: Client) -> None:
        super().__init__(log, name)
        self._writer = client.stream(name, self.submit)
        self.__dict__["submit"] = self._writer.submit

    async def append(
        self,
        data: bytes | None,
        *,
        key: bytes | str | None = None,
        headers: GivenHeaders = None,
        time: float | datetime | None = None,
        delay: Duration | None = None,
        timeout: float | None = None,
    ) -> Position:
        """See `Stream`."""
        if delay is not None:
            headers = self._delayed(headers, delay)
        log, client = self._log, self._log._client
        if client is not None and not log._backend.appender.uses_fan_out and log._in_own_loop():
            future = self._writer.begin(data, key, headers, time, timeout)
            if future is not None:
                try:
                    return await future
                except asyncio.CancelledError:
                    client.withdraw(future)
                    raise
        return await super().append(data, key=key, headers=headers, time=time, timeout=timeout)
