"""An archiver with a real socket, folder and clock. `corfu archive start` runs it."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import os
import signal
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from corfu.archiver.stores.identity import ArchiverIdentity, read_identity, write_identity
from corfu.archiver.stores.s3_environment import http_endpoints
from corfu.archiver.stores.settings import ArchiverSettings
from corfu.archiver.stores.store import ArchiveStore
from corfu.cluster.addresses import is_unspecified
from corfu.cluster.exposure import ListenAddress
from corfu.errors import CorfuError, CorruptionError, UsageError
from corfu.fastpath import native
from corfu.keys import ClusterKey, Role
from corfu.messages import GetStatus, StatusIs
from corfu.ports import DeniedError, UnansweredError
from corfu.runtime.binding import ServerAddresses, choose_server_addresses, host_towards
from corfu.runtime.disk import FileDisk
from corfu.runtime.endpoint import client_driver
from corfu.runtime.fast_path_notice import warn_if_fast_path_is_missing
from corfu.runtime.known_replicas import read_replicas
from corfu.runtime.listen_check import listening
from corfu.runtime.server_log import ServerLog
from corfu.runtime.serving import (
    announce_ready,
    link_settings,
    locked,
    new_server_loop,
    real_ports,
    reporting_drops,
    start_when_possible,
)
from corfu.runtime.udp import BoundDatagrams, bind_udp
from corfu.types import Address, ClusterId, Incarnation

from .process import ArchiverProcess

DEFAULT_PORT = 9900

_STATUS_TIMEOUT_S = 1.0


class StartError(CorfuError):
    """The archiver cannot use its folder or its address."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerOptions:
    """The options of an archiver.

    Attributes:
        folder: The data folder, which is created if necessary.
        listen: None means `DEFAULT_PORT` at the local address that has a route to the replicas.
        keys: The cluster keys, oldest first.
        settings: All other settings. The link's are derived from the address.
        is_open: Whether it may listen beyond loopback without keys.
    """

    folder: Path
    listen: Address | None
    keys: tuple[ClusterKey, ...]
    settings: ArchiverSettings
    is_open: bool = False


def serve(options: ServerOptions, log: ServerLog) -> None:
    """Run an archiver until SIGINT or SIGTERM.

    Raises:
        StartError: The folder or the address cannot be used.
        UsageError: The cluster does not accept the keys, or the archiver needs one.
        CorfuError: The archiver cannot continue, for example because the cluster was replaced.
        OSError: A disk operation failed.
    """
    folder = options.folder
    if folder.exists() and not folder.is_dir():
        raise StartError(f"cannot use {folder}: it is not a folder")
    with asyncio.Runner(loop_factory=new_server_loop) as runner:
        runner.run(_serve_until_signal(options, log))


async def _serve_until_signal(options: ServerOptions, log: ServerLog) -> None:
    serving = asyncio.create_task(_serve_folder(options, log))
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(
            number, lambda: serving.cancelling() or serving.cancel()
        )
    with contextlib.suppress(asyncio.CancelledError):
        await serving


async def _serve_folder(options: ServerOptions, log: ServerLog) -> None:
    folder = options.folder
    with contextlib.ExitStack() as stack:

        def create_and_lock() -> None:
            folder.mkdir(parents=True, exist_ok=True)
            stack.enter_context(
                locked(folder, StartError(f"{folder} is in use by another process"))
            )

        await _write_when_possible(create_and_lock, folder, log)
        disk = stack.enter_context(contextlib.closing(FileDisk(folder)))
        warn_if_fast_path_is_missing(log.write_line)
        await _serve(options, disk, log)


async def _write_when_possible(write: Callable[[], None], folder: Path, log: ServerLog) -> None:
    """Repeat `write` while the disk is full, until a signal cancels this task."""
    await start_when_possible(write, folder, log.write_line, asyncio.Event())


async def _serve(options: ServerOptions, disk: FileDisk, log: ServerLog) -> None:
    replicas = tuple(dict.fromkeys((*read_replicas(disk), *options.settings.sequencers)))
    identity = await _identify(options, replicas, disk, log)
    listen = options.listen or Address(await _local_host(replicas, log), DEFAULT_PORT)
    addresses = await choose_server_addresses(
        ServerAddresses(listen, options.settings.advertise), lambda: replicas, log.write_line
    )
    endpoint = ListenAddress(
        role="archiver",
        address=addresses.listen,
        has_key=bool(options.keys),
        is_open=options.is_open,
    )
    key = options.keys[0].key(Role.ADMIN) if options.keys else None
    stores = http_endpoints("archiver") if key else []
    async with listening([endpoint, *stores], replicas, key, log.write_line):
        await _run(options, identity, disk, *await _bind(addresses, replicas, log), log)


async def _run(
    options: ServerOptions,
    identity: ArchiverIdentity,
    disk: FileDisk,
    datagrams: BoundDatagrams,
    advertise: Address | None,
    log: ServerLog,
) -> None:
    failures: asyncio.Queue[BaseException] = asyncio.Queue()
    ports = real_ports(disk, datagrams, log, failures.put_nowait)
    link = link_settings(datagrams.address, None)
    process = ArchiverProcess(
        **ports,
        identity=identity,
        settings=replace(options.settings, advertise=advertise, link=link),
        open_store=_open_store,
        keys=options.keys,
        wall=time.time,
    )
    announcing = asyncio.create_task(_announce(process, log))
    try:
        process.start()
        # The imported modules are long-lived, so scanning them repeatedly would only cause pauses.
        gc.freeze()
        with reporting_drops(datagrams, log.write_line, has_keys=bool(options.keys)):
            raise await failures.get()
    finally:
        announcing.cancel()
        await process.stop()
        datagrams.close()
        ports["worker"].close()


async def _announce(process: ArchiverProcess, log: ServerLog) -> None:
    await process.ready.wait()
    cluster, id_ = process.identity
    announce_ready(log, f"archiver {id_.hex()[:8]}", cluster, process.address)


def _open_store(url: str) -> ArchiveStore:
    # Imported late, because only an archive in S3 needs the `s3` extra.
    from corfu.archiver.stores.s3 import open_s3

    return open_s3(url)


async def _identify(
    options: ServerOptions, replicas: tuple[Address, ...], disk: FileDisk, log: ServerLog
) -> ArchiverIdentity:
    """Return the folder's identity, after creating it or checking that it is of this cluster."""
    folder = options.folder
    try:
        identity = read_identity(disk)
    except (UsageError, CorruptionError) as error:
        raise StartError(f"{folder}: {error}") from error
    cluster = options.keys[0].cluster if options.keys else await _ask_cluster_id(replicas, log)
    if identity is None:
        identity = ArchiverIdentity(cluster, Incarnation(os.urandom(16)))
        await _write_when_possible(partial(write_identity, disk, identity), folder, log)
    elif identity.cluster != cluster:
        raise StartError(
            f"{folder} belongs to cluster {identity.cluster.hex()}, not to {cluster.hex()}: "
            "give this archiver another folder"
        )
    return identity


async def _ask_cluster_id(replicas: tuple[Address, ...], log: ServerLog) -> ClusterId:
    """Ask the replicas for the cluster id, until one replies."""
    async with client_driver(replicas, None, key=None) as driver:
        is_reported = False
        while True:
            for replica in replicas:
                request = GetStatus(driver.new_request())
                try:
                    reply = await driver.ask(replica, request, _STATUS_TIMEOUT_S)
                except DeniedError as error:
                    raise UsageError(
                        "this cluster uses keys: start the archiver with --key cluster.key"
                    ) from error
                except UnansweredError:
                    continue
                if isinstance(reply, StatusIs):
                    return reply.layout.cluster
            if not is_reported:
                log.write_line(
                    f"waiting for a replica at {', '.join(map(str, replicas))}: "
                    "start the replicas, or correct --cluster"
                )
            is_reported = True
            await asyncio.sleep(_STATUS_TIMEOUT_S)


async def _bind(
    addresses: ServerAddresses, replicas: tuple[Address, ...], log: ServerLog
) -> tuple[BoundDatagrams, Address | None]:
    """Open the socket. Return it, and the address to advertise if that is not the socket's."""
    listen, advertise = addresses
    is_wildcard = advertise is None and is_unspecified(listen)
    host = await _local_host(replicas, log) if is_wildcard else None
    try:
        datagrams = await bind_udp(listen.host, listen.port, warn=log.write_line, native=native())
    except OSError as error:
        why = error.strerror or error
        raise StartError(f"cannot listen on {listen}: {why}; choose another --listen") from error
    return datagrams, advertise if host is None else Address(host, datagrams.address.port)


async def _local_host(replicas: tuple[Address, ...], log: ServerLog) -> str:
    """Return the IP address from which this machine reaches the replicas, once it has a route."""
    is_reported = False
    while True:
        if (source := await host_towards(replicas)) is not None:
            return source
        if not is_reported:
            log.write_line(
                f"waiting for a route to {', '.join(map(str, replicas))}: "
                "check the network, or correct --cluster"
            )
        is_reported = True
        await asyncio.sleep(_STATUS_TIMEOUT_S)
