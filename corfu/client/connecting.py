"""Opening a client of a real cluster: the socket, the link, the driver, the random numbers."""

from __future__ import annotations

import asyncio
import math
import os
import random
import socket
import threading
import time
from collections.abc import Sequence
from contextlib import AbstractContextManager

from msgspec.structs import replace

from corfu.addresses import is_loopback, is_name, parse_addresses
from corfu.client.cluster import Cluster
from corfu.client.fast_path import FastPathBinding
from corfu.client.heartbeat import (
    HeartbeatRunner,
    HeartbeatTask,
    ThreadSafeEvent,
    call_soon_if_open,
)
from corfu.client.log_client import LogClient
from corfu.client.settings import ClientSettings
from corfu.compression import CodecName, Compression, EntryCodec, compression_of
from corfu.config import LOOPBACK_DATAGRAM_BYTES_MAX, LinkSettings
from corfu.errors import UnavailableError, UsageError
from corfu.fastpath import native
from corfu.keys import AccessKey, Role
from corfu.log import close_with_loop
from corfu.opening import Dictionary, LogOpener, Trace, Tracing, dictionaries_of, trace_of
from corfu.places import checked_timeout
from corfu.runtime.endpoint import open_asking
from corfu.runtime.event_loop import EventLoopCheck, shut_down_loop, until_loop_ends
from corfu.runtime.key_files import KeyFile, find_key
from corfu.runtime.loggers import log_opened
from corfu.runtime.program import UnclosedLogGuard, process_id
from corfu.types import Address, ClusterId


class ClusterLogOpener(LogOpener[LogClient]):
    """A log being opened: `async with connect(...) as log`, or `log = await connect(...)`."""

    call = "corfu.connect"

    def __init__(
        self,
        sequencers: tuple[Address, ...],
        settings: ClientSettings,
        link: LinkSettings,
        trace: Trace | None,
        key: AccessKey | None = None,
    ) -> None:
        self._sequencers = sequencers
        self._settings = settings
        self._link = link
        self._trace = trace
        self._key = key

    async def _open(self) -> LogClient:
        logs: list[LogClient] = []

        def fail(error: Exception) -> None:
            for log in logs:
                log.fail(error)

        try:
            endpoint = await open_asking(
                self._sequencers, settings=self._link, on_fatal=fail, key=self._key
            )
        except OSError as error:
            raise UnavailableError(f"no local socket: {error}") from error
        driver, datagrams = endpoint
        module = native()
        # What a scan reads ahead waits there while the program works. Linux says twice what it
        # gives, and counts a datagram as up to twice its length.
        room = max(1, datagrams.recv_buffer_bytes // 4)
        settings = replace(self._settings, ahead_bytes=min(self._settings.ahead_bytes, room))

        def learn(cluster: ClusterId) -> None:
            driver.link.cluster = cluster

        ending = False

        async def on_loop_end() -> None:
            nonlocal ending
            ending = True
            await close_with_loop(log)

        async def close() -> None:
            guard.closed()
            # If the log is closed because the loop ends, that is what runs.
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
            wall_us=lambda: time.time_ns() // 1000,
            on_cluster=learn,
            on_close=close,
            compiled=None if module is None else FastPathBinding(module, driver, self._link),
            retransmissions=lambda: driver.counters().retransmits,
            heartbeat_runner=ThreadHeartbeatRunner(self._link, self._key),
            role=Role.ADMIN if self._key is None else self._key.role,
        )
        logs.append(log)
        guard = UnclosedLogGuard(lambda: log.appending)
        lifetime = until_loop_ends(on_loop_end)
        try:
            await anext(lifetime)
            await log.open()
        except BaseException:
            await log.close(timeout=0)
            raise
        log_opened(log.client_id, f"the log of cluster {log.cluster}")
        if self._trace is not None:
            self._trace(log, log.cluster)
        return log


def lease_now() -> float:
    """Return the seconds of a clock that goes on while the machine sleeps."""
    # That of `time.monotonic` stands still then, on Linux and on macOS.
    return time.clock_gettime(_LEASE_CLOCK)


_LEASE_CLOCK: int = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


class ThreadHeartbeatRunner(HeartbeatRunner):
    """Gives each member's words a thread and a socket: a handler that blocks keeps its slots."""

    def __init__(self, link: LinkSettings, key: AccessKey | None = None) -> None:
        super().__init__(lease_now, f"{socket.gethostname()}:{os.getpid()}")
        self._link = link
        self._key = key

    def lock(self) -> AbstractContextManager[object]:
        """See `HeartbeatRunner`."""
        return threading.Lock()

    async def run(self, heartbeats: HeartbeatTask, cluster: Cluster) -> None:
        """See `HeartbeatRunner`."""
        loop, ended = asyncio.new_event_loop(), ThreadSafeEvent()
        sending = loop.create_task(
            self._run_on_own_socket(
                heartbeats, cluster.replicas, cluster.layout.cluster, cluster.settings
            )
        )

        def serve() -> None:
            try:
                loop.run_until_complete(asyncio.wait((sending,)))
                shut_down_loop(loop)
            finally:
                loop.close()
                ended.notify()

        threading.Thread(target=serve, name="corfu-words", daemon=True).start()
        try:
            await ended.wait()
        finally:
            call_soon_if_open(loop, sending.cancel)
            await ended.wait()
        sending.result()

    async def _run_on_own_socket(
        self,
        heartbeats: HeartbeatTask,
        replicas: tuple[Address, ...],
        id_: ClusterId,
        settings: ClientSettings,
    ) -> None:
        failure: asyncio.Queue[Exception] = asyncio.Queue()
        try:
            endpoint = await open_asking(
                replicas, id_, settings=self._link, on_fatal=failure.put_nowait, key=self._key
            )
        except OSError as error:
            raise UnavailableError(f"no local socket: {error}") from error
        rng = random.Random(os.urandom(16))  # noqa: S311 - for jitter only
        cluster = Cluster(endpoint.driver, settings, rng, replicas)
        cluster.on_fatal_error = failure.put_nowait

        async def open_and_send() -> None:
            await cluster.open(settings.timeout_s)
            await heartbeats(cluster)

        sending, failing = asyncio.create_task(open_and_send()), asyncio.create_task(failure.get())
        try:
            await asyncio.wait((sending, failing), return_when=asyncio.FIRST_COMPLETED)
            if failing.done():
                raise failing.result()
            sending.result()
        finally:
            sending.cancel()
            await asyncio.wait((sending,))
            cluster.close()
            await endpoint.close()


CLUSTER_VARIABLE = "CORFU_CLUSTER"
"""Names the cluster where a program does not; `corfu dev` and the commands know it, too."""


def connect(
    cluster: str | None = None,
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
) -> ClusterLogOpener:
    """Open the log of a running cluster.

    Args:
        cluster: Addresses of its sequencer replicas: "HOST:PORT,HOST:PORT,...". A host is a
            name or a number; a name is looked up again when nobody answers where it led. By
            default what the environment variable CORFU_CLUSTER says.
        key: The file with this program's key (`corfu key create`). By default the one that the
            environment variable CORFU_KEY names, or systemd's credential corfu.key; else none.
        ordered: Keep one entry without verdict at a time: log order is call order, across
            failures too, and after a failed append those queued behind it are not appended.
        timeout: Seconds a call may take that names no timeout, opening included; the default
            is 30.
        compression: "zstd" or "lz4" compresses what is appended, entry by entry; a `Compression`
            says how. Worth it where the network is the limit; all clients read it, whatever
            they say here, if they have the libraries of the extra `compression`.
        dictionary: Trained zstd dictionaries (see `corfu dict train`), or paths of such: the
            first is used for appending by "zstd", all for reading.
        cache_bytes: How much of what was read is kept in memory, so that reading it again asks
            nobody; the default is 16 MiB, 0 keeps nothing. What `trim` gave up is dropped.
        settings: All else, for those who must; the arguments above go before it.
        link: How requests travel over datagrams.
        tracing: True makes a span of OpenTelemetry for each call, by the program's tracer provider
            or by one that is given here. Needs the extra `otel`.

    Raises:
        UsageError: `cluster` is missing, or no list of addresses; or a library for `compression`
            or `tracing` is missing, a dictionary is none, the key file holds no key.
        AccessError: From awaiting: the cluster refuses the key, or requires one.
        UnavailableError: From awaiting: no replica answered; the text names those asked.
    """
    if cluster is None and not (cluster := os.environ.get(CLUSTER_VARIABLE)):
        raise UsageError(
            f'which cluster? connect("HOST:PORT,..."), or set {CLUSTER_VARIABLE} in the environment'
        )
    sequencers = parse_addresses(cluster)
    if len({":" in address.host for address in sequencers if not is_name(address)}) > 1:
        raise UsageError(f"{cluster!r} mixes IPv4 and IPv6: one socket reaches only one of them")
    settings = settings or ClientSettings()
    if ordered:
        settings = replace(settings, ordered=True)
    if (timeout_s := checked_timeout(timeout)) is not None:
        settings = replace(settings, timeout_s=timeout_s)
    chosen = compression_of(settings.compression, compression, dictionaries_of(dictionary))
    settings = replace(settings, compression=chosen)
    # Now, and not half-way through opening: what lacks is the caller's to mend.
    EntryCodec(chosen)
    if cache_bytes is not None:
        if isinstance(cache_bytes, bool) or not isinstance(cache_bytes, int) or cache_bytes < 0:
            raise UsageError(f"cache_bytes must be an integer of 0 or more, not {cache_bytes!r}")
        settings = replace(settings, cache_bytes=cache_bytes)
    if all(map(is_loopback, sequencers)):
        link = link or LinkSettings(datagram_bytes_max=LOOPBACK_DATAGRAM_BYTES_MAX)
        if settings.spread_path_s == ClientSettings().spread_path_s:
            # On one machine a slow answer means busy, not far, and spreading would add to that.
            settings = replace(settings, spread_path_s=math.inf)
    link = link or LinkSettings()
    return ClusterLogOpener(sequencers, settings, link, trace_of(tracing), find_key(key))
