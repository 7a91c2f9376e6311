"""The options that the `corfu recover` commands share, and their access to folders and servers."""

from __future__ import annotations

import asyncio
import fcntl
import functools
import os
import random
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import ExitStack, asynccontextmanager, closing, contextmanager
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any

import click

from corfu.cluster.addresses import parse_reachable
from corfu.config import LinkSettings
from corfu.errors import CorruptionError, UnavailableError, UsageError
from corfu.fastpath import native as compiled
from corfu.journal.overlay import OverlayDisk
from corfu.link import KeyPolicy
from corfu.messages import GetStatus, GuardedKind, StatusIs
from corfu.runtime.binding import choose_client_host
from corfu.runtime.disk import FileDisk
from corfu.runtime.endpoint import ClientEndpoint, open_endpoint
from corfu.runtime.key_files import find_cluster_keys
from corfu.runtime.key_manager import check_cluster
from corfu.runtime.portability import read_boot_id
from corfu.runtime.serving import LOCK_NAME
from corfu.runtime.udp import bind_udp
from corfu.sequencer.paxos import storage
from corfu.sequencer.settings import SequencerSettings
from corfu.sequencer.state.directory import Directory
from corfu.storage_units.settings import UnitSettings
from corfu.storage_units.storage.identity import FolderError, read_identity
from corfu.storage_units.storage.offline import OfflineStore
from corfu.tools.backup.files import read_image
from corfu.tools.backup.stores import folder_of
from corfu.tools.cli.common.arguments import ParsedType
from corfu.tools.cli.common.common_options import dry_run_option, yes_option
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.options import output_option, warn
from corfu.tools.cli.common.single_option import SingleOption
from corfu.tools.cli.lifecycle.backup import open_backup
from corfu.tools.recovery.directory import DirectoryHints
from corfu.tools.recovery.servers import Progress, Servers
from corfu.tools.recovery.survivor import read_survivor
from corfu.tools.recovery.unit_folders import UnitFolders
from corfu.types import Address, ClusterId, StreamId

_Command = Callable[..., None]
_KINDS = {"stream": None, "table": GuardedKind.TABLE, "guarded": GuardedKind.STREAM}


@dataclass(frozen=True)
class OnlineOptions:
    """The options of a recovery that works with running servers."""

    units: tuple[Address, ...]
    without: tuple[int, ...]
    key: str | None
    timeout: float
    dry_run: bool
    yes: bool
    output: str

    @asynccontextmanager
    async def connect(
        self, peers: tuple[Address, ...], cluster: ClusterId | None
    ) -> AsyncIterator[Servers]:
        """Yield a connection with the servers' own key. Without a `cluster`, peers are replicas."""
        if keys := find_cluster_keys(self.key, warn):
            check_cluster(keys, cluster := cluster or keys[0].cluster)
        datagrams = await bind_udp(await choose_client_host(peers), 0, native=None)
        driver = open_endpoint(
            datagrams,
            cluster=cluster,
            settings=LinkSettings(),
            rng=random.Random(os.urandom(16)),  # noqa: S311 - jitter
            entropy=os.urandom,
            loop=asyncio.get_running_loop(),
            servers=lambda: peers,
            # With a log, a refused request is repeated under each cluster key, as a server's is.
            log=warn if keys else None,
            key=KeyPolicy(keys, required=True) if keys else None,
        )
        try:
            servers = Servers(driver, self.timeout)
            if cluster is None:
                answers = await servers.ask_each(peers, GetStatus, StatusIs)
                if not answers:
                    raise UnavailableError(f"no replica answers at {', '.join(map(str, peers))}")
                driver.link.cluster = next(iter(answers.values())).layout.cluster
            yield servers
        finally:
            await ClientEndpoint(driver, datagrams).close()


def online_options(command: _Command) -> _Command:
    """Add the options that are passed as `options: OnlineOptions`."""

    @click.option(
        "--unit",
        "units",
        multiple=True,
        type=ParsedType("address", parse_reachable),
        metavar="HOST:PORT",
        help="Look for a unit at this address too; repeatable.",
    )
    @click.option(
        "--without",
        multiple=True,
        type=click.IntRange(1),
        metavar="ID",
        help="Continue although this unit is missing; repeatable.",
    )
    @click.option(
        "--key",
        cls=SingleOption,
        metavar="FILE",
        help="Use this cluster.key.  [env var: CORFU_KEY]",
    )
    @click.option(
        "--timeout",
        type=click.IntRange(1, 86_400),
        default=60,
        show_default=True,
        metavar="SECONDS",
        help="Wait this long for each step of a running server.",
    )
    @dry_run_option
    @yes_option
    @output_option
    @functools.wraps(command)
    def collect(**given: Any) -> None:
        options = OnlineOptions(*(given.pop(each.name) for each in fields(OnlineOptions)))
        command(options=options, **given)

    return collect


@dataclass(frozen=True)
class DirectoryOptions:
    """The options of a recovery that brings a directory up to date."""

    archives: tuple[str, ...]
    hints: DirectoryHints


def _parse_name(text: str) -> tuple[StreamId, str]:
    id_, _, name = text.partition("=")
    if not (id_.isdecimal() and 0 < int(id_) < 1 << 32 and name):
        raise ValueError(f"{text!r} is not ID=NAME, such as 17=orders")
    return StreamId(int(id_)), name


def _name_option(option: str, what: str) -> Callable[[_Command], _Command]:
    return click.option(
        option,
        multiple=True,
        type=ParsedType("name", _parse_name),
        metavar="ID=NAME",
        help=f"Name a {what} whose name was lost; repeatable.",
    )


def directory_options(command: _Command) -> _Command:
    """Add the options that are passed as `sources: DirectoryOptions`."""

    @click.option(
        "--archive",
        multiple=True,
        metavar="URL|FOLDER",
        help="Read the archive from this object store, or folder of an archiver; repeatable.",
    )
    @click.option(
        "--trimmed",
        is_flag=True,
        help="Confirm that the offsets which the units have dropped are in no archive.",
    )
    @_name_option("--stream", "stream")
    @_name_option("--table", "table")
    @_name_option("--guarded", "guarded stream")
    @functools.wraps(command)
    def collect(archive: tuple[str, ...], trimmed: bool, **given: Any) -> None:
        names = [
            (id_, (name, kind)) for key, kind in _KINDS.items() for id_, name in given.pop(key)
        ]
        if len(dict(names)) < len(names):
            raise UsageError("a stream id is given twice: give each stream one name")
        store = next((url for url in archive if folder_of(url) is None), "")
        hints = DirectoryHints(dict(names), trimmed, store)
        command(sources=DirectoryOptions(archive, hints), **given)

    return collect


@contextmanager
def open_folder(folder: Path, *, read_only: bool) -> Iterator[FileDisk]:
    """Yield the data folder of a stopped server, which cannot start meanwhile."""
    if not (identity := folder / storage.IDENTITY_NAME).is_file():
        raise CommandError(f"{folder} is not the data folder of a server", Status.LOCAL)
    if not read_only and (owner := identity.stat().st_uid) != os.geteuid():
        raise CommandError(
            f"{folder} belongs to the user {owner}, who must be able to write its new files: run "
            "this command as that user",
            Status.LOCAL,
        )
    with ExitStack() as stack:
        if (folder / LOCK_NAME).exists():
            lock = stack.enter_context((folder / LOCK_NAME).open("rb" if read_only else "r+b"))
            try:
                fcntl.flock(lock, (fcntl.LOCK_SH if read_only else fcntl.LOCK_EX) | fcntl.LOCK_NB)
            except BlockingIOError:
                raise CommandError(f"{folder} is in use: stop its server", Status.LOCAL) from None
        yield stack.enter_context(closing(FileDisk(folder, read_only=read_only)))


def open_units(stack: ExitStack, folders: Iterable[Path], progress: Progress) -> UnitFolders:
    """Read the journals of units. Their folders stay open as long as `stack`."""
    stores, boot_id = [], read_boot_id()
    for folder in folders:
        progress(f"reading {folder}")
        disk = stack.enter_context(open_folder(folder, read_only=True))
        try:
            identity = read_identity(disk)
            is_unclean = identity.may_have_lost_data(boot_id)
            stores.append(
                OfflineStore(disk, identity, UnitSettings(), compiled(), has_lost_power=is_unclean)
            )
        except (CorruptionError, FolderError) as error:
            text = f"{folder} cannot be read as a unit's folder, so leave it out: {error}"
            raise CommandError(text, Status.LOCAL) from error
    return UnitFolders(stores)


async def read_directory(source: str, cluster: ClusterId) -> Directory:
    """Return the newest directory of a backup, or that of a replica's folder."""
    if (folder := folder_of(source)) is None or not (folder / storage.IDENTITY_NAME).exists():
        store, catalog = await open_backup(source)
        found, directory = catalog.cluster, await read_image(store, catalog.points()[-1].image)
    else:
        with open_folder(folder, read_only=True) as disk:
            identity = storage.read_identity(disk)
            found, directory = (
                identity.cluster,
                storage.read_applied(OverlayDisk(disk), identity)[2],
            )
            try:
                directory = read_survivor(disk, SequencerSettings()).directory
            except CorruptionError:
                warn(f"the journal in {folder} is damaged, so only its snapshot is used")
    if found != cluster:
        raise UsageError(f"{source} is of cluster {found.hex()}, and the units of {cluster.hex()}")
    return directory
