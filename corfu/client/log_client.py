"""The `Log` of a cluster. It uses only ports, so the simulator runs the same code."""

# ruff: noqa: ASYNC109 - a timeout says what became of the call; asyncio.timeout cannot.

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Sequence
from datetime import datetime
from typing import TYPE_CHECKING, NamedTuple, Self

from msgspec.structs import replace

from corfu.admin.deletion import TRIM_BUDGET_S, Deleter
from corfu.admin.waiting import Waiter
from corfu.api.backend import ScanRules
from corfu.api.internals import LogInternals
from corfu.api.policy_arguments import Duration
from corfu.client.appends.append import Appender
from corfu.client.appends.fast_path import FastPathBinding
from corfu.client.archive.client import ArchiveClient
from corfu.client.cluster import Cluster, Endpoint
from corfu.client.cluster_backend import ClusterBackend
from corfu.client.directory.client import DirectoryClient
from corfu.client.directory.guarded import GuardedDirectory
from corfu.client.directory.history_bounds import HistoryBoundsClient
from corfu.client.directory.tenants import TenantClient
from corfu.client.heartbeat_runner import HeartbeatRunner
from corfu.client.process_info import ProcessInfo
from corfu.client.reads.single_entries import OnValue
from corfu.client.sequencer_time import SequencerTime
from corfu.client.settings import ClientSettings
from corfu.client.tasks import TaskTracker
from corfu.errors import UnavailableError, UsageError
from corfu.formats.conditions import Condition
from corfu.formats.entry_ids import EntryIds, new_client_id
from corfu.formats.filters import Filter
from corfu.formats.large import LargeAppend
from corfu.formats.value import Value
from corfu.keys import Role
from corfu.log import Log
from corfu.messages import MemberId, TrimReached
from corfu.places import checked_offset, trim_end
from corfu.scans.seek import span_times
from corfu.streams import GivenHeaders, Stream
from corfu.types import Address, ClusterId, Offset, Position, StreamId

if TYPE_CHECKING:
    from corfu.fastpath._native import Client
    from corfu.groups.group_connection import ClusterGroupConnection
    from corfu.queues.work_queue import SessionRunner


class Prefix(NamedTuple):
    """The offsets `[start, end)` that a trim would delete, including holes and junk.

    `times` holds the timestamps of the first and last entry, in Unix microseconds, or None if no
    entry could be read near one of the ends. `units` is the number of storage units that hold part
    of the range.
    """

    start: Offset
    end: Offset
    times: tuple[int, int] | None
    units: int


class ClusterInternals(LogInternals):
    """The internals of a `LogClient`."""

    backend: ClusterBackend


class LogClient(Log):
    """Client of one cluster. Call `open` first, and use it only in the creating process."""

    internals: ClusterInternals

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
        wall: Callable[[], float] | None = None,
        process: ProcessInfo | None = None,
        on_cluster: Callable[[ClusterId], None] | None = None,
        on_close: Callable[[], Awaitable[None]] | None = None,
        compiled: FastPathBinding | None = None,
        retransmissions: Callable[[], int] = lambda: 0,
        heartbeat_runner: HeartbeatRunner | None = None,
        session_runner: SessionRunner | None = None,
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
            wall: Returns this machine's Unix time. The default is the clock of `endpoint`.
            process: Describes the process, for the diagnosis of its stalls.
            on_cluster: Called once with the cluster id from the first layout.
            on_close: Called at the end of `close` to release the endpoint.
            compiled: The fast path, or None to do everything in Python.
            retransmissions: Returns the endpoint's count of retransmissions.
            heartbeat_runner: Runs the heartbeats of group members. By default they use `endpoint`
                and its clock.
            session_runner: Runs the sessions of queue workers. By default they use this client.
            role: Role of the endpoint's key, if it has one.
        """
        self.settings = settings
        self._heartbeat_runner = heartbeat_runner or HeartbeatRunner(endpoint.now)
        self.entropy = entropy
        self._endpoint = endpoint
        self.tasks = TaskTracker(endpoint.now)
        """The unfinished tasks of the service that uses this client."""
        native = None if compiled is None else compiled.native
        self.clock = SequencerTime(self._heartbeat_runner.now, wall or endpoint.now)
        """The clock of timestamps and due times, exposed for gateways."""
        cluster = Cluster(endpoint, settings, rng, sequencers, on_cluster, native, self.clock)
        cluster.on_fatal_error = self._end
        client_id = new_client_id(entropy)
        directory = DirectoryClient(cluster)
        appender = Appender(
            cluster,
            EntryIds(client_id, entropy),
            self.clock.unix_us,
            names=directory,
            process=process or ProcessInfo(),
            here=here,
            compiled=compiled,
            submit=self.submit,
            failed=self.fail,
        )
        self._backend = ClusterBackend(
            cluster,
            directory,
            appender,
            on_close,
            retransmissions,
            role,
            self.clock,
            self._heartbeat_runner.now,
        )
        internals = ClusterInternals(
            self._backend,
            now=endpoint.now,
            wall_us=self.clock.unix_us,
            timeout_s=settings.timeout_s,
            pid=pid,
            in_own_loop=here,
        )
        super().__init__(internals, client_id)
        self.has_admin_key = role >= Role.ADMIN
        """Whether the client has an admin's key or needs none, exposed for gateways."""
        self._session_runner = session_runner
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
    def connection(self) -> Cluster:
        """The layout and the servers' features, exposed for commands."""
        return self._backend.cluster

    @property
    def guarded(self) -> GuardedDirectory:
        """The client of the guarded streams and tables, exposed for commands and gateways."""
        return self._backend.guarded_directory

    @property
    def history_bounds(self) -> HistoryBoundsClient:
        """The client of the bounds of histories, exposed for mirrors."""
        return self._backend.histories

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
        """Fetch the first layout, and measure the sequencer time.

        Raises:
            UnavailableError: No replica returned a layout in time. The message lists those tried.
        """
        self.internals.check()
        await self._backend.open(self.internals.timeout_seconds(timeout))
        self._opened = self.internals.now()
        return self

    def fail(self, error: Exception) -> None:
        """Shut the log down after an internal error.

        Appends in flight fail with AppendUnknownError, queued ones with NotAppendedError, and other
        calls with UsageError. The program keeps running: `error` goes to the event loop's exception
        handler.
        """
        if self.internals.fatal_error is None:
            self._end(UsageError(f"the log has failed: {error}"))
            asyncio.get_running_loop().call_exception_handler(
                {"message": "a log has failed", "exception": error}
            )

    def member_connection(self, label: str) -> ClusterGroupConnection:
        """Return a connection for a tool that moves a group's cursors without reading records."""
        return self._group_connection(label)

    def _group_connection(self, label: str | None) -> ClusterGroupConnection:
        id_ = MemberId(int.from_bytes(self.entropy(8)) or 1)
        return self._backend.group_connection(self._heartbeat_runner, id_, label)

    def _end(self, why: UsageError) -> None:
        """Fail all current and future calls with the error `why`."""
        if self.internals.fatal_error is None:
            self.internals.fatal_error = why
            self._client = None
            self.__dict__.pop("submit", None)
            self._backend.fail(why)
            for member in self.internals.members:
                member.stop()
            for worker in self.internals.workers:
                worker.fail(why)

    def _new_stream(self, name: str) -> Stream:
        client = self._client
        return super()._new_stream(name) if client is None else _FastPathStream(self, name, client)

    async def append(self, data: bytes | str, *, timeout: float | None = None) -> Position:
        """See `Log`."""
        client = self._client
        if client is not None and self.internals.in_own_loop():
            future = client.begin(data, timeout)
            if future is not None:
                try:
                    return await future
                except asyncio.CancelledError:
                    self._backend.withdraw(future)
                    raise
        return await super().append(data, timeout=timeout)

    async def drain(self) -> None:
        """See `Log`."""
        if self._client is None or not self._client.accepts_more():
            await super().drain()

    async def append_entry(self, entry: bytes, *, timeout: float | None = None) -> Offset:
        """Append the output of `corfu.formats.entry.encode_entry` unchanged. For gateways.

        The entry is sent immediately, regardless of what is queued or in flight, so the caller is
        responsible for order and limits. See `append` for cancellation and errors.
        """
        future = self._backend.begin_entry(entry, self.internals.deadline(timeout))
        return (await self._backend.appender.wait(future)).offset

    def begin_entry(
        self, entry: bytes, deadline: float, condition: Condition | None = None
    ) -> asyncio.Future[Position]:
        """Like `append_entry`, for a callback of the log's event loop. Do not cancel the future."""
        if self.internals.is_closed or self.internals.fatal_error is not None:
            self.internals.enter()
        return self._backend.begin_entry(entry, deadline, condition)

    async def entry_at(self, offset: Offset, *, timeout: float | None = None) -> Value:
        """Return the units' value at an offset below the tail, after `joined`. For gateways.

        An offset that only the archive has is TRIMMED.
        """
        deadline, backend = self.internals.deadline(timeout), self._backend
        value = await backend.read_once(offset)
        value = value or await backend.read_stored(offset, deadline)
        return await self.internals.scanner.joined_stored(value, deadline)

    def begin_entry_read(self, offset: Offset, on_value: OnValue) -> bool:
        """Request an entry without a task, or return False if it needs `entry_at`. For gateways.

        `on_value` is called in a later turn. A main entry is not `joined`.
        """
        return self._backend.begin_read_once(offset, on_value)

    async def append_large(
        self,
        records: Sequence[bytes],
        headers: bytes,
        timestamp_us: int,
        *,
        timeout: float | None = None,
        condition: Condition | None = None,
    ) -> Offset:
        """Like `append_entry`, but store records and their labels as a large append. For gateways.

        The labels must be uncompressed, and the caller must check the basic limits in
        `corfu.formats.large` and the gateway level. Returns the offset of the main entry.
        """
        deadline = self.internals.deadline(timeout)
        contents = LargeAppend(records, headers, timestamp_us)
        assert not contents.is_extended
        return (await self._backend.begin_large(contents, deadline, condition)).offset

    async def joined(self, value: Value, *, timeout: float | None = None) -> Value:
        """Join a main entry with its parts, and return any other value unchanged. For gateways.

        See `corfu.scans.large_reader.join` for the result and the errors.
        """
        return await self.internals.scanner.joined_stored(value, self.internals.deadline(timeout))

    def stored_entries(
        self, start: Offset, end: Offset, *, timeout: float | None = None
    ) -> AsyncGenerator[list[Value], None]:
        """Yield the units' values of a range below the tail. For archivers and backups.

        The only record of a DATA value is its whole entry, as it is stored. Of the offsets that
        were trimmed or evicted, only some are listed, as TRIMMED. A long lost range ends with a
        `GapEnd`.
        """
        self.internals.enter()
        return self._backend.scan_stored(start, end, self.internals.timeout_seconds(timeout))

    def heads(
        self,
        start: Offset,
        end: Offset | None = None,
        *,
        whole: Iterable[StreamId] = (),
        only: Iterable[StreamId] = (),
        lists_open: bool = False,
        idle_wait_s: float = 0.0,
        timeout: float | None = None,
    ) -> AsyncGenerator[list[Value], None]:
        """Yield the entries of all streams, as `Backend.scan` does. For gateways.

        Records may be omitted, except from entries of the streams in `whole`. The entries of a
        large append are yielded as they are stored. Offsets that only the archive has are TRIMMED.
        With `lists_open`, offsets that writers still hold may be yielded as EMPTY; see `Filter`.
        With `only`, the entries of other streams are omitted. For `idle_wait_s`, see `ScanRules`.
        """
        self.internals.enter()
        wanted = Filter(frozenset(only), whole=frozenset(whole), lists_open=lists_open)
        timeout_s, rules = (
            self.internals.timeout_seconds(timeout),
            ScanRules(idle_wait_s=idle_wait_s),
        )
        return self._backend.scan(start, end, timeout_s, wanted, rules)

    @property
    def deleter(self) -> Deleter:
        """Plans and applies deletions, for tools and gateways."""
        return self._backend.deleter

    async def trim_counting(
        self, offset: int, waiter: Waiter, *, force: bool = False
    ) -> TrimReached:
        """Like `trim`, but wait for the units to free files and return the leader's counts."""
        end = await self.internals.trim_end(offset, waiter.request_deadline())
        epoch = self._backend.cluster.layout.epoch
        reached = await self.deleter.trim_log(end, waiter, count_freed=True, force=force)
        # A leader elected meanwhile has not seen what the units freed earlier.
        return replace(reached, at_least=reached.at_least or reached.epoch != epoch)

    async def prefix(self, offset: int, *, timeout: float | None = None) -> Prefix:
        """Return what `trim(offset)` would delete now. Raises the errors of `trim`."""
        deadline = self.internals.deadline(timeout)
        wanted = checked_offset(offset)
        trim_mark, tail = await self._backend.edges(deadline)
        end = max(trim_mark, trim_end(wanted, trim_mark, tail))
        several = self.internals.scanner.range_reader(
            min(deadline, self.internals.now() + TRIM_BUDGET_S)
        )
        try:
            times = await span_times(trim_mark, end, several)
        except UnavailableError:
            # Unreadable entries can still be trimmed.
            times = None
        units = self._backend.cluster.layout.units_of(trim_mark, end)
        return Prefix(trim_mark, end, times, len(units))


class _FastPathStream(Stream):
    """A stream that passes records directly to the fast path, as its log does."""

    def __init__(self, log: LogClient, name: str, client: Client) -> None:
        super().__init__(log.internals, name)
        self._owner = log
        self._writer = client.stream(name, self.submit)
        self.__dict__["submit"] = self._writer.submit

    async def append(
        self,
        data: bytes | str | None,
        *,
        key: bytes | str | None = None,
        headers: GivenHeaders = None,
        time: float | datetime | None = None,
        delay: Duration | None = None,
        unchanged_since: int | None = None,
        timeout: float | None = None,
    ) -> Position:
        """See `Stream`."""
        if delay is not None:
            headers = self._delayed(headers, delay)
        log, client = self._owner, self._owner._client
        if client is not None and unchanged_since is None and log.internals.in_own_loop():
            future = self._writer.begin(data, key, headers, time, timeout)
            if future is not None:
                try:
                    return await future
                except asyncio.CancelledError:
                    log._backend.withdraw(future)
                    raise
        return await super().append(
            data,
            key=key,
            headers=headers,
            time=time,
            unchanged_since=unchanged_since,
            timeout=timeout,
        )
