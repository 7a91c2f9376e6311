"""`corfu.connect`: opens a cluster client with a real socket, clock and randomness."""

from __future__ import annotations

import asyncio
import math
import os
import random
import socket
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from corfu.api.opening import Dictionary, LogOpener, Trace, Tracing, dictionaries_of, trace_of
from corfu.api.retries import LASTING_ERRORS, RETRY_S_MIN, retry
from corfu.client.appends.fast_path import FastPathBinding
from corfu.client.cluster import Cluster
from corfu.client.heartbeat_runner import (
    STANDBY_FAILURE_TEXT,
    HeartbeatRunner,
    HeartbeatStandby,
    HeartbeatTask,
)
from corfu.client.log_client import LogClient
from corfu.client.process_info import ProcessInfo
from corfu.client.settings import ClientSettings
from corfu.cluster.address_map import AddressMap, GivenAddressMap
from corfu.cluster.addresses import (
    GivenAddresses,
    is_loopback,
    is_name,
    is_unspecified,
    parse_addresses,
)
from corfu.config import LOOPBACK_DATAGRAM_BYTES_MAX, LinkSettings
from corfu.errors import UnavailableError, UsageError
from corfu.fastpath import native
from corfu.formats.compression import CodecName, Compression, EntryCodec, compression_of
from corfu.keys import TEXT_PREFIX, AccessKey, Role, parse_key
from corfu.log import close_with_loop
from corfu.messages import ProcessName
from corfu.places import checked_timeout
from corfu.runtime.endpoint import address_map_of, open_client_endpoint
from corfu.runtime.event_loop import EventLoopCheck, ThreadSafeEvent, until_loop_ends
from corfu.runtime.key_files import KeyFile, find_key
from corfu.runtime.loggers import LOG, log_opened, warn_always
from corfu.runtime.program import UnclosedLogGuard, process_id
from corfu.runtime.shared_loop import Job, SharedLoop
from corfu.runtime.switch_interval import SWITCH_INTERVAL
from corfu.runtime.threads import new_lock
from corfu.types import Address, ClusterId

if TYPE_CHECKING:
    from corfu.queues.work_queue import SessionTask


class ClusterLogOpener(LogOpener[LogClient]):
    """Result of `connect`: use `async with connect(...) as log` or `await connect(...)`."""

    call = "corfu.connect"

    def __init__(
        self,
        sequencers: tuple[Address, ...],
        settings: ClientSettings,
        link: LinkSettings,
        trace: Trace | None,
        key: AccessKey | None = None,
        address_map: AddressMap | None = None,
        remote_settings: ClientSettings | None = None,
    ) -> None:
        """`remote_settings` apply if `sequencers` are on loopback, but the units are not."""
        self._address_map = address_map
        self._remote_settings = remote_settings
        self._sequencers = sequencers
        self._settings = settings
        self._link = link
        self._trace = trace
        self._key = key

    async def _open(self) -> LogClient:
        log = await self._open_client()
        units = [unit.address for unit in log._backend.cluster.layout.units]
        is_local = all(is_loopback(each) or is_unspecified(each) for each in units)
        if self._remote_settings is not None and not is_local:
            # The settings for loopback do not suit a network, which would fragment their datagrams.
            await log.close(timeout=0)
            self._settings, self._remote_settings = self._remote_settings, None
            if self._link.datagram_bytes_max == LOOPBACK_DATAGRAM_BYTES_MAX:
                default_bytes = LinkSettings().datagram_bytes_max
                self._link = replace(
                    self._link, datagram_bytes_max=default_bytes, raises_datagram_size=True
                )
            log = await self._open_client()
        log_opened(log.client_id, f"the log of cluster {log.cluster}")
        if self._trace is not None:
            self._trace(log, log.cluster)
        return log

    async def _run_queue_session(self, log: LogClient, session: SessionTask) -> None:
        """See `SessionRunner`."""
        replicas = tuple(dict.fromkeys((*log._backend.cluster.replicas, *self._sequencers)))
        opener = ClusterLogOpener(
            replicas, self._settings, self._link, None, self._key, self._address_map
        )

        async def pause(error: Exception) -> None:
            LOG.warning("%s", error)
            await asyncio.sleep(RETRY_S_MIN)

        async def run() -> None:
            own = await retry(opener._open_client, pause, ends_on=LASTING_ERRORS)
            own.internals.reads = log.internals.reads
            try:
                await session(own.internals, own._group_connection(None))
            finally:
                await own.close(timeout=0)

        await _run_in(_QUEUE_LOOP, run)

    async def _open_client(self) -> LogClient:
        logs: list[LogClient] = []

        def fail(error: Exception) -> None:
            for log in logs:
                log.fail(error)

        try:
            endpoint = await open_client_endpoint(
                self._sequencers,
                settings=self._link,
                on_fatal=fail,
                key=self._key,
                address_map=self._address_map,
            )
        except OSError as error:
            raise UnavailableError(f"cannot open a local socket: {error}") from error
        driver, datagrams = endpoint
        module = native()
        # Read-ahead data waits in the receive buffer while the program works. Linux charges a small
        # datagram up to twice its length, and a large one hardly more than its length. The rest of
        # the buffer is for the window that exceeds the budget, and for other replies.
        eighths = 3 if self._link.datagram_bytes_max >= LOOPBACK_DATAGRAM_BYTES_MAX else 2
        room = max(1, datagrams.recv_buffer_bytes * eighths // 8)
        settings = replace(self._settings, ahead_bytes=min(self._settings.ahead_bytes, room))

        def learn(cluster: ClusterId) -> None:
            driver.link.cluster = cluster

        ending = False

        async def on_loop_end() -> None:
            nonlocal ending
            ending = True
            await guard.close_log()

        async def close() -> None:
            guard.closed()
            # If the loop is ending, `lifetime` itself is running this close.
            if not ending:
                await lifetime.aclose()
            await endpoint.close()

        log = LogClient(
            driver,
            settings,
            rng=random.Random(os.urandom(16)),  # noqa: S311 - for jitter only
            entropy=os.urandom,
            sequencers=self._sequencers,
            pid=process_id,
            here=EventLoopCheck(),
            wall=time.time,
            process=_this_process(self._key),
            on_cluster=learn,
            on_close=close,
            compiled=None
            if module is None
            else FastPathBinding(module, driver, self._link, is_real_time=True),
            retransmissions=lambda: driver.counters().retransmits,
            heartbeat_runner=ThreadHeartbeatRunner(self._link, self._key, self._address_map),
            session_runner=lambda session: self._run_queue_session(logs[0], session),
            role=Role.ADMIN if self._key is None else self._key.role,
        )
        logs.append(log)
        guard = UnclosedLogGuard(
            lambda: log.appending, log.internals.backend.failures, partial(close_with_loop, log)
        )
        lifetime = until_loop_ends(on_loop_end)
        try:
            await anext(lifetime)
            await log.open()
        except BaseException:
            await log.close(timeout=0)
            raise
        log.internals.identity = log.cluster
        return log


# `time.monotonic` stops during suspend, on both Linux and macOS.
_LEASE_CLOCK: int = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


def lease_clock() -> Callable[[], float]:
    """Return a clock in seconds that keeps running during system suspend.

    A member reads it for each record, so it runs no Python code.
    """
    module = native()
    clock: Callable[[], float] = (
        partial(time.clock_gettime, _LEASE_CLOCK) if module is None else module.Clock(_LEASE_CLOCK)
    )
    return clock


_HEARTBEAT_LOOP = SharedLoop("corfu-heartbeats")
_QUEUE_LOOP = SharedLoop("corfu-queues")


async def _run_in(loop: SharedLoop, job: Job) -> None:
    """Run a task in a background thread, until it ends or this call is cancelled."""
    ended, finished = ThreadSafeEvent(), list[asyncio.Task[None]]()

    def on_done(task: asyncio.Task[None]) -> None:
        finished.append(task)
        ended.notify()

    cancel = loop.start(job, on_done)
    try:
        await ended.wait()
    finally:
        cancel()
        await ended.wait()
    finished[0].result()


class HeartbeatRoute(NamedTuple):
    """What a thread or a process needs to send heartbeats on a socket of its own."""

    replicas: tuple[Address, ...]
    cluster: ClusterId
    settings: ClientSettings
    link: LinkSettings
    key: AccessKey | None
    address_map: AddressMap | None

    async def run(self, heartbeats: HeartbeatTask) -> None:
        """Connect, and run `heartbeats` until it returns or the connection fails permanently."""
        failure: asyncio.Queue[Exception] = asyncio.Queue()
        try:
            endpoint = await open_client_endpoint(
                self.replicas,
                self.cluster,
                settings=self.link,
                on_fatal=failure.put_nowait,
                key=self.key,
                address_map=self.address_map,
            )
        except OSError as error:
            raise UnavailableError(f"cannot open a local socket: {error}") from error
        rng = random.Random(os.urandom(16))  # noqa: S311 - for jitter only
        cluster = Cluster(endpoint.driver, self.settings, rng, self.replicas)
        cluster.on_fatal_error = failure.put_nowait

        async def open_and_send() -> None:
            await cluster.open(self.settings.timeout_s)
            await heartbeats(cluster)

        sending, failing = asyncio.create_task(open_and_send()), asyncio.create_task(failure.get())
        try:
            await asyncio.wait((sending, failing), return_when=asyncio.FIRST_COMPLETED)
            if failing.done():
                raise failing.result()
            sending.result()
        finally:
            sending.cancel()
            failing.cancel()
            await asyncio.wait((sending, failing))
            cluster.close()
            await endpoint.close()


class ThreadHeartbeatRunner(HeartbeatRunner):
    """Runs each member's heartbeats on its own socket, on the process's heartbeat thread.

    A record handler that blocks the event loop therefore does not cost the member its slots.
    Nor does one that holds the GIL, since a standby then repeats the heartbeats.
    """

    def __init__(
        self,
        link: LinkSettings,
        key: AccessKey | None = None,
        address_map: AddressMap | None = None,
    ) -> None:
        super().__init__(lease_clock(), f"{socket.gethostname()}:{os.getpid()}")
        self._link = link
        self._key = key
        self._address_map = address_map

    def lock(self) -> AbstractContextManager[object]:
        """See `HeartbeatRunner`."""
        return new_lock()

    def prioritized(self) -> AbstractContextManager[object]:
        """See `HeartbeatRunner`."""
        return SWITCH_INTERVAL.shortened()

    def new_standby(self, cluster: Cluster) -> HeartbeatStandby | None:
        """See `HeartbeatRunner`."""
        if (module := native()) is None:
            from corfu.client.process_standby import ProcessStandby

            return ProcessStandby(partial(self._route, cluster))
        from corfu.client.thread_standby import ThreadStandby

        try:
            return ThreadStandby(module, cluster, self._key, is_mapped=bool(self._address_map))
        except OSError as error:
            warn_always(STANDBY_FAILURE_TEXT, error)
            return None

    async def run(self, heartbeats: HeartbeatTask, cluster: Cluster) -> None:
        """See `HeartbeatRunner`."""
        await _run_in(_HEARTBEAT_LOOP, partial(self._route(cluster).run, heartbeats))

    def _route(self, cluster: Cluster) -> HeartbeatRoute:
        # Heartbeats need no compression, whose dictionaries are large.
        settings = replace(cluster.settings, compression=ClientSettings().compression)
        access = self._link, self._key, self._address_map
        return HeartbeatRoute(cluster.replicas, cluster.layout.cluster, settings, *access)


CLUSTER_VARIABLE = "CORFU_CLUSTER"
"""Environment variable with the default cluster addresses, also used by the commands."""


def connect(
    cluster: GivenAddresses | None = None,
    *,
    key: KeyFile | AccessKey | None = None,
    ordered: bool = False,
    timeout: float | None = None,
    compression: CodecName | Compression | None = None,
    dictionary: Dictionary | Sequence[Dictionary] | None = None,
    cache_bytes: int | None = None,
    settings: ClientSettings | None = None,
    link: LinkSettings | None = None,
    tracing: Tracing = False,
    address_map: GivenAddressMap | None = None,
) -> ClusterLogOpener:
    """Open the log of a running cluster.

    Args:
        cluster: Addresses of the sequencer replicas: "HOST:PORT,HOST:PORT,...", or a list of
            "HOST:PORT" or (host, port). A host is a name or an IP address; a name is resolved again
            every few seconds. Defaults to the environment variable CORFU_CLUSTER.
        key: This program's access key (`corfu key create`), as the path of its file or as its text.
            Defaults to the file named by the environment variable CORFU_KEY, then to systemd's
            credential corfu.key, then to no key.
        ordered: Keep the order of the calls across streams too, and let a failed append fail all
            unfinished later ones. By default each stream keeps its order, and they continue.
        timeout: Default timeout of each call in seconds, including opening. Defaults to 30.
        compression: "zstd" or "lz4" to compress each appended entry, or a `Compression` for more
            options. It helps when the network is the bottleneck. Any client with the `compression`
            extra can read compressed entries, whatever its own setting.
        dictionary: Trained zstd dictionaries (see `corfu dict train`) or their paths. The first is
            used for appending with "zstd", and all are used for reading.
        cache_bytes: Size of the in-memory cache of large appends' parts, for reads of their single
            records. Defaults to 16 MiB; 0 disables it.
        settings: Advanced settings. The arguments above override them.
        link: Transport settings, such as datagram size and retransmission times.
        tracing: True to create an OpenTelemetry span for each call with the global tracer provider,
            or the provider to use. Requires the `otel` extra.
        address_map: Where this program reaches servers whose ports are published, as with
            `docker run -p`: "172.17.0.2:9710=localhost:19710,...", or a dict. Without ports, a rule
            applies to all ports of a host, and the host "*" matches every server. Defaults to the
            environment variable CORFU_ADDRESS_MAP.

    Raises:
        UsageError: `cluster` is missing or malformed, a library for `compression` or `tracing` is
            not installed, or a dictionary, the key file or the address map is invalid.
        AccessError: When awaited: the cluster refuses the key, or requires one.
        UnavailableError: When awaited: no replica replied. The message lists those tried.
    """
    if cluster is None and not (cluster := os.environ.get(CLUSTER_VARIABLE)):
        raise UsageError(
            f'no cluster given: call connect("HOST:PORT,...") or set {CLUSTER_VARIABLE}'
        )
    sequencers = parse_addresses(cluster)
    if len({":" in address.host for address in sequencers if not is_name(address)}) > 1:
        raise UsageError(f"{cluster!r} mixes IPv4 and IPv6: use addresses of one family")
    settings = settings or ClientSettings()
    if ordered:
        settings = replace(settings, ordered=True)
    if (timeout_s := checked_timeout(timeout)) is not None:
        settings = replace(settings, timeout_s=timeout_s)
    chosen = compression_of(settings.compression, compression, dictionaries_of(dictionary))
    settings = replace(settings, compression=chosen)
    # Report a missing library or a bad dictionary now, not halfway through opening.
    EntryCodec(chosen)
    if cache_bytes is not None:
        if isinstance(cache_bytes, bool) or not isinstance(cache_bytes, int) or cache_bytes < 0:
            raise UsageError(f"cache_bytes must be an integer of 0 or more, not {cache_bytes!r}")
        settings = replace(settings, cache_bytes=cache_bytes)
    is_local = all(map(is_loopback, sequencers))
    remote_settings = settings if is_local else None
    if is_local and settings.spread_path_s == ClientSettings().spread_path_s:
        # On loopback a slow reply means load, not distance, and fan-out would add load.
        settings = replace(settings, spread_path_s=math.inf)
    link = link or default_link(sequencers)
    return ClusterLogOpener(
        sequencers,
        settings,
        link,
        trace_of(tracing),
        _access_key(key),
        address_map_of(address_map),
        remote_settings,
    )


def default_link(sequencers: Sequence[Address]) -> LinkSettings:
    """Return the transport settings that `connect` uses for a cluster unless it is given others."""
    if all(map(is_loopback, sequencers)):
        return LinkSettings(datagram_bytes_max=LOOPBACK_DATAGRAM_BYTES_MAX)
    return LinkSettings(raises_datagram_size=True)


def _access_key(key: KeyFile | AccessKey | None) -> AccessKey | None:
    """Return the access key that is given as text, or else look for its file."""
    if isinstance(key, str) and not os.path.exists(key):
        text = key.removeprefix("\ufeff")
        if any(line.strip().startswith(TEXT_PREFIX) for line in text.splitlines()):
            return find_key(parse_key(text, "the text of the access key"))
    return find_key(key)


def _this_process(key: AccessKey | None) -> ProcessInfo:
    """Describe this process, without the program's arguments, which may contain secrets."""
    if key is not None and key.role is Role.READER:
        return ProcessInfo()
    path = Path(sys.argv[0] if sys.argv else "")
    program = path.parent.name if path.name == "__main__.py" else path.name
    if not program or program.startswith("-"):
        program = "python"
    # The system may return names that are not valid UTF-8.
    host, program = (
        each.encode(errors="replace").decode() for each in (socket.gethostname(), program)
    )
    name = ProcessName(host, program, os.getpid())
    return ProcessInfo(lambda: (time.thread_time(), time.process_time()), name)
