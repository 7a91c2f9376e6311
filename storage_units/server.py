"""The `corfu-storage` command, which formats a data folder or runs a unit on it."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import gc
import math
import secrets
import time
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path

from corfu.cluster.addresses import parse_server_address
from corfu.cluster.exposure import ListenAddress
from corfu.cluster.placement import checked_name
from corfu.errors import CorfuError, CorruptionError, UsageError
from corfu.keys import ClusterKey
from corfu.runtime.binding import ServerAddresses, choose_server_addresses
from corfu.runtime.disk import FileDisk
from corfu.runtime.fast_path_notice import warn_if_fast_path_is_missing
from corfu.runtime.key_files import find_cluster_keys
from corfu.runtime.known_replicas import read_replicas
from corfu.runtime.listen_check import listening
from corfu.runtime.portability import read_boot_id
from corfu.runtime.server_command import (
    STATUS_CLEAN,
    STATUS_DISK_FAILED,
    STATUS_FOLDER,
    STATUS_REFUSED,
    STATUS_USAGE,
    ExitError,
    add_cluster_id_argument,
    add_key_argument,
    add_start_arguments,
    argument_type,
    cluster_to_make,
    exit_status,
    parse_id,
    print_result,
)
from corfu.runtime.server_log import ServerLog, report_error, run_logged
from corfu.runtime.serving import (
    ServerRun,
    announce_ready,
    bind_server,
    formatting,
    link_settings,
    locked,
    new_server_loop,
)
from corfu.runtime.sockets import source_towards
from corfu.runtime.standard_streams import occupy_standard_streams
from corfu.runtime.start_check import refuse_old_servers
from corfu.types import Address, Incarnation, SyncMode

from .process import UnitProcess, format_unit
from .settings import JOURNAL_MB, JOURNAL_MB_DEFAULT, UnitSettings
from .storage.identity import FolderError, UnitRemovedError, read_identity

STATUS_LEFT = 4

_PROGRAM = "corfu-storage"


_EPILOG = f"""exit status:
  {STATUS_CLEAN}   success, or a clean shutdown (SIGTERM, SIGINT)
  {STATUS_REFUSED}   refused: the address is in use, another server is too old,
      or the process failed
  {STATUS_USAGE}   invalid arguments, or a missing or wrong key
  {STATUS_FOLDER}   the data folder cannot be used: not formatted, in use, damaged, foreign,
      of a newer format, or not writable
  {STATUS_LEFT}   the unit has left the cluster, which does not use its data any more:
      `format --force` moves the folder aside, and the new unit registers as a spare
  {STATUS_DISK_FAILED}  a write or fsync failed; no request that depended on it was acknowledged

examples:
  corfu-storage format /data/unit-1 --id 1 --cluster-id 8f3a6c11d2e94b07
  corfu-storage start /data/unit-1 --listen 10.0.0.5:9710 --cluster 10.0.0.1:9700,10.0.0.2:9700

With keys, give both commands --key cluster.key, and leave out --cluster-id. Without keys, a unit
listens beyond loopback only with --open, or once a replica has replied that the cluster is open.
"""


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command and return its exit status."""
    occupy_standard_streams()
    options = parser().parse_args(arguments)
    explain = partial(_explain, options.folder)
    if options.command == "format":
        return exit_status(_PROGRAM, partial(_format, options), explain)
    return run_logged(
        lambda log: exit_status(_PROGRAM, partial(_start, options, log), explain, log),
        STATUS_REFUSED,
    )


def _explain(folder: Path, error: CorfuError | OSError) -> ExitError:
    """Return the message and the exit status for an expected error."""
    match error:
        case UnitRemovedError():
            return ExitError(f"{folder}: {error}", STATUS_LEFT)
        case FolderError() | CorruptionError():
            return ExitError(f"{folder}: {error}", STATUS_FOLDER)
        case UsageError():
            return ExitError(str(error), STATUS_USAGE)
        case CorfuError():
            return ExitError(str(error), STATUS_REFUSED)
        case _:
            return ExitError(f"{folder}: {error.strerror or error}", STATUS_FOLDER)


def parser() -> argparse.ArgumentParser:
    """Return the parser of the command line."""
    top = argparse.ArgumentParser(
        prog=_PROGRAM,
        description="Run one storage unit, which stores log entries at write-once offsets.",
        epilog=_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    commands = top.add_subparsers(dest="command", required=True)
    make = commands.add_parser(
        "format",
        help="create the data folder of a new unit",
        epilog="example: corfu-storage format /data/unit-1 --id 1 --cluster-id 8f3a6c11d2e94b07",
    )
    make.add_argument("folder", type=Path, metavar="DIR")
    make.add_argument(
        "--id",
        type=partial(parse_id, what="unit id"),
        required=True,
        help="set the unit id, from 1",
    )
    add_cluster_id_argument(make)
    add_key_argument(make.add_argument, "the unit requires keys from its first start")
    make.add_argument(
        "--sync",
        choices=[mode.value for mode in SyncMode],
        default=SyncMode.ALWAYS.value,
        help="acknowledge an entry once it is on disk (always, the default), or once it is in "
        "the page cache (os: a power failure may lose it)",
    )
    _add_journal_argument(
        make,
        "set the size of the first journal file, in MiB; pass it to `start` too, for later files",
    )
    make.add_argument(
        "--force", action="store_true", help="rename a non-empty DIR instead of refusing to format"
    )
    _add_start(
        commands.add_parser(
            "start",
            help="run the unit of a data folder",
            epilog="example: corfu-storage start /data/unit-1 --listen 10.0.0.5:9710 "
            "--cluster 10.0.0.1:9700,10.0.0.2:9700,10.0.0.3:9700",
        )
    )
    return top


def _add_start(command: argparse.ArgumentParser) -> None:
    command.add_argument(
        "--listen",
        type=argument_type(partial(parse_server_address, port_min=0)),
        required=True,
        metavar="HOST:PORT",
        help="listen on this address; 0.0.0.0 and [::] mean all addresses of this machine",
    )
    add_start_arguments(
        command, "register with these replicas until a layout lists the current ones"
    )
    command.add_argument(
        "--zone",
        type=argument_type(checked_name),
        metavar="NAME",
        help="name the unit's availability zone or rack; the cluster spreads each chain over "
        "zones, and then over machines",
    )
    command.add_argument(
        "--machine",
        type=argument_type(checked_name),
        metavar="NAME",
        help="name the unit's machine, if units on one machine have different IP addresses, as "
        "containers do (default: the unit's IP address)",
    )
    _add_journal_argument(
        command,
        "set the size of each new journal file, in MiB; an empty unit uses three files, a trim "
        "frees whole files, and fast disks need larger ones",
    )
    command.add_argument(
        "--scrub-mb-s",
        type=_rate,
        default=UnitSettings().scrub_bytes_s / 1e6,
        metavar="MB",
        help="set the rate of the background scrub, which rereads and verifies all stored data, "
        "in MB/s (default: %(default)g)",
    )
    command.add_argument(
        "--index-cache-mb",
        type=_mebibytes,
        default=UnitSettings().index_cache_bytes_max >> 20,
        metavar="MB",
        help="set the size of the cache of the index by stream and key, in MiB "
        "(default: %(default)s)",
    )
    command.add_argument(
        "--offset-index-mb",
        type=_mebibytes,
        default=UnitSettings().offset_index_bytes_max >> 20,
        metavar="MB",
        help="limit the memory of the index by offset, in MiB; the rest is paged out to disk "
        "(default: %(default)s)",
    )
    command.add_argument(
        "--parallel-persist",
        action=argparse.BooleanOptionalAction,
        default=UnitSettings().parallel_persist,
        help="forward an entry while syncing it, so that a chain waits for only one fsync; the "
        "units of a chain may use different values, and with --sync os it applies only to entries "
        "of at least 64 KiB (default: %(default)s)",
    )


def _add_journal_argument(parser: argparse.ArgumentParser, description: str) -> None:
    parser.add_argument(
        "--journal-mb",
        type=int,
        choices=JOURNAL_MB,
        default=JOURNAL_MB_DEFAULT,
        help=f"{description} (default: %(default)s)",
    )


def _settings(options: argparse.Namespace, bound: Address) -> UnitSettings:
    rate = options.scrub_mb_s * 1e6
    return UnitSettings(
        journal_file_bytes=options.journal_mb << 20,
        sequencers=options.sequencers,
        advertise=options.advertise,
        zone=options.zone,
        machine=options.machine,
        link=link_settings(bound, options.datagram_bytes),
        parallel_persist=options.parallel_persist,
        index_cache_bytes_max=options.index_cache_mb << 20,
        offset_index_bytes_max=options.offset_index_mb << 20,
        scrub_bytes_s=rate,
        scrub_asked_bytes_s=max(rate, UnitSettings().scrub_asked_bytes_s),
    )


def _mebibytes(text: str) -> int:
    if not text.isdecimal():
        raise argparse.ArgumentTypeError(f"invalid size {text!r}: expected a whole number of MiB")
    return int(text)


def _rate(text: str) -> float:
    try:
        rate = float(text)
    except ValueError:
        rate = 0.0
    if not 0 < rate < math.inf:
        raise argparse.ArgumentTypeError(f"invalid rate {text!r}: expected a finite number above 0")
    return rate


def _format(options: argparse.Namespace) -> None:
    folder: Path = options.folder
    keys = find_cluster_keys(options.key, lambda text: report_error(f"{_PROGRAM}: {text}", None))
    cluster = cluster_to_make(options, keys)
    if folder.is_dir() and any(folder.iterdir()):
        if not options.force:
            raise FolderError("the folder is not empty: pass --force to move it aside")
        aside = folder.with_name(f"{folder.name}.{time.strftime('%Y%m%d-%H%M%S')}")
        with _locked(folder):
            folder.rename(aside)
        print_result(f"moved the contents of {folder} to {aside}")
    incarnation = Incarnation(secrets.token_bytes(16))
    with formatting(folder, FolderError("in use by another process")) as disk:
        format_unit(
            disk,
            cluster=cluster,
            required=bool(keys),
            unit=options.id,
            incarnation=incarnation,
            sync=SyncMode(options.sync),
            settings=UnitSettings(journal_file_bytes=options.journal_mb << 20),
        )
    print_result(f"formatted {folder}: unit {options.id}, incarnation {incarnation.hex()}")


@contextlib.contextmanager
def _locked(folder: Path) -> Iterator[None]:
    """Lock a unit's data folder against other processes."""
    if not folder.is_dir():
        raise FolderError("no such folder: create it with `corfu-storage format`")
    with locked(folder, FolderError("in use by another process")):
        yield


def _start(options: argparse.Namespace, log: ServerLog) -> None:
    folder: Path = options.folder
    if folder.is_dir() and not (folder / "identity").exists():
        raise FolderError("no storage unit was formatted in this folder")
    keys = find_cluster_keys(options.key, log.write_line)
    boot_id = read_boot_id()
    with _locked(folder), asyncio.Runner(loop_factory=new_server_loop) as runner:
        warn_if_fast_path_is_missing(log.write_line)
        runner.run(_run(options, keys, boot_id, log))


class _NewIncarnation(Exception):  # noqa: N818 - no failure
    """Signals that the folder has a new incarnation, and the unit must be started again."""


async def _run(
    options: argparse.Namespace, keys: tuple[ClusterKey, ...], boot_id: str, log: ServerLog
) -> None:
    """Choose and check the unit's addresses, check the other servers' versions, and serve."""
    options.listen, options.advertise = await choose_server_addresses(
        ServerAddresses(options.listen, options.advertise),
        lambda: options.sequencers,
        log.write_line,
    )
    with contextlib.closing(FileDisk(options.folder, read_only=True)) as disk:
        replicas = (*read_replicas(disk), *options.sequencers)
        await refuse_old_servers(disk, read_identity(disk).cluster, keys, options.listen, replicas)
    endpoint = ListenAddress(
        role="unit", address=options.listen, has_key=bool(keys), is_open=options.open
    )
    async with listening([endpoint], replicas, None, log.write_line):
        # A unit that was dropped from the layout restarts in this process, as a new incarnation.
        while await _serve(options, keys, boot_id, log):
            pass


async def _serve(
    options: argparse.Namespace, keys: tuple[ClusterKey, ...], boot_id: str, log: ServerLog
) -> bool:
    """Run the unit until it stops. Return True if it must run again, as a new incarnation."""
    datagrams = await bind_server(options.listen, log)
    run = ServerRun(options.folder, datagrams, log)
    process = UnitProcess(
        **run.ports,
        settings=_settings(options, datagrams.address),
        boot_id=boot_id,
        on_new_incarnation=lambda: run.end(_NewIncarnation()),
        source_towards=source_towards,
        keys=keys,
    )
    await run.start(process)
    # The recovered objects are long-lived, so scanning them repeatedly would only cause pauses.
    gc.freeze()
    identity = process.identity
    idle = "" if process.serves else ", serving nothing until the cluster has dropped it"
    announce_ready(log, f"unit {identity.unit}", identity.cluster, datagrams.address, idle)
    try:
        await run.serve(process, has_keys=bool(keys))
    except _NewIncarnation:
        run.close()
        return not run.is_stopping
    return False
