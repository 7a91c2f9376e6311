"""The `corfu-storage` command, which formats a data folder or runs a unit on it."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import gc
import math
import os
import random
import secrets
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path

from corfu.addresses import parse_reachable, parse_server_address
from corfu.errors import CorfuError, CorruptionError, UsageError
from corfu.fastpath import native
from corfu.placement import checked_name
from corfu.runtime.disk import FileDisk
from corfu.runtime.disk_worker import ThreadDiskWorker
from corfu.runtime.fast_path_notice import warn_if_fast_path_is_missing
from corfu.runtime.key_files import find_cluster_keys
from corfu.runtime.portability import read_boot_id
from corfu.runtime.server_log import ServerLog, report_error, run_logged
from corfu.runtime.serving import (
    add_key_argument,
    cluster_to_make,
    formatting,
    link_settings,
    locked,
    new_loop,
    print_result,
    reporting_drops,
)
from corfu.runtime.sockets import source_towards
from corfu.runtime.standard_streams import occupy_standard_streams
from corfu.runtime.udp import bind_udp
from corfu.types import Address, ClusterId, Incarnation, SyncMode, UnitId

from .identity import FolderError, UnitRemovedError, read_identity
from .process import UnitProcess, format_unit
from .settings import JOURNAL_MB, JOURNAL_MB_DEFAULT, UnitSettings

STATUS_CLEAN = 0
STATUS_REFUSED = 1
STATUS_USAGE = 2
STATUS_FOLDER = 3
STATUS_LEFT = 4
STATUS_DISK_FAILED = 75


_EPILOG = f"""exit status:
  {STATUS_CLEAN}   success, or a clean shutdown (SIGTERM, SIGINT)
  {STATUS_REFUSED}   refused: the address is in use, or the process failed
  {STATUS_USAGE}   invalid arguments, or a missing or wrong key
  {STATUS_FOLDER}   the data folder cannot be used: not formatted, in use, damaged, foreign,
      of a newer format, or not writable
  {STATUS_LEFT}   the unit has left the cluster, and its data folder is obsolete:
      format it again, and the new unit will register as a spare
  {STATUS_DISK_FAILED}  a write or fsync failed; no request that depended on it was acknowledged

examples:
  corfu-storage format /data/unit-1 --id 1 --cluster 8f3a6c11d2e94b07
  corfu-storage start /data/unit-1 --listen 10.0.0.5:9710 --sequencers 10.0.0.1:9700,10.0.0.2:9700

With keys, give both commands --key cluster.key, and leave out --cluster.
"""


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command and return its exit status."""
    occupy_standard_streams()
    options = _parser().parse_args(arguments)
    if options.command == "format":
        return _exit_status(options, None, lambda: _format(options))
    return run_logged(
        lambda log: _exit_status(options, log, lambda: _start(options, log)), STATUS_REFUSED
    )


def _exit_status(
    options: argparse.Namespace, log: ServerLog | None, work: Callable[[], int]
) -> int:
    """Run `work` and return its exit status, or the status for the expected error it raises."""
    try:
        return work()
    except UnitRemovedError as error:
        return _complain(f"{options.folder}: {error}", STATUS_LEFT, log)
    except (FolderError, CorruptionError) as error:
        return _complain(f"{options.folder}: {error}", STATUS_FOLDER, log)
    except UsageError as error:
        return _complain(str(error), STATUS_USAGE, log)
    except CorfuError as error:
        return _complain(str(error), STATUS_REFUSED, log)
    except OSError as error:
        return _complain(f"{options.folder}: {error.strerror or error}", STATUS_FOLDER, log)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="corfu-storage",
        description="Run one storage unit, which stores log entries at write-once offsets.",
        epilog=_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    commands = parser.add_subparsers(dest="command", required=True)
    make = commands.add_parser(
        "format",
        help="create the data folder of a new unit",
        epilog="example: corfu-storage format /data/unit-1 --id 1 --cluster 8f3a6c11d2e94b07",
    )
    make.add_argument("folder", type=Path, metavar="DIR")
    make.add_argument("--id", type=_unit_id, required=True, help="set the unit id, from 1")
    make.add_argument(
        "--cluster",
        type=_cluster_id,
        help="set the cluster id, 16 hex digits (default: the id in the cluster key)",
    )
    add_key_argument(make.add_argument, "the unit requires keys from its first start")
    make.set_defaults(usage_error=make.error)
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
            "--sequencers 10.0.0.1:9700,10.0.0.2:9700,10.0.0.3:9700",
        )
    )
    return parser


def _add_start(command: argparse.ArgumentParser) -> None:
    command.add_argument("folder", type=Path, metavar="DIR")
    add_key_argument(command.add_argument, "the same file on every server")
    command.add_argument(
        "--listen",
        type=_listen,
        required=True,
        metavar="HOST:PORT",
        help="listen on this address; 0.0.0.0 and [::] mean all addresses of this machine",
    )
    command.add_argument(
        "--advertise",
        type=_reachable,
        metavar="HOST:PORT",
        help="advertise this address instead of the listening one; a host name is resolved "
        "again whenever it stops replying",
    )
    command.add_argument(
        "--sequencers",
        type=_addresses,
        default=(),
        metavar="A,B,C",
        help="register with these replicas until a layout lists the current ones",
    )
    command.add_argument(
        "--zone",
        type=_location_name,
        metavar="NAME",
        help="name the unit's availability zone or rack; the cluster spreads each chain over "
        "zones, and then over machines",
    )
    command.add_argument(
        "--machine",
        type=_location_name,
        metavar="NAME",
        help="name the unit's machine, if units on one machine have different IP addresses, as "
        "containers do (default: the unit's IP address)",
    )
    command.add_argument(
        "--datagram-bytes",
        type=int,
        default=None,
        help="set the largest UDP payload (default: 1200, or 65000 on loopback)",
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
        "--parallel-persist",
        action=argparse.BooleanOptionalAction,
        default=UnitSettings().parallel_persist,
        help="forward an entry while syncing it, so that a chain waits for only one fsync; the "
        "units of a chain may differ, and with --sync os this applies from 64 KiB on",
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
        scrub_bytes_s=rate,
        scrub_asked_bytes_s=max(rate, UnitSettings().scrub_asked_bytes_s),
    )


def _rate(text: str) -> float:
    try:
        rate = float(text)
    except ValueError:
        rate = 0.0
    if not 0 < rate < math.inf:
        raise argparse.ArgumentTypeError(f"invalid rate {text!r}: expected a finite number above 0")
    return rate


def _location_name(text: str) -> str:
    try:
        return checked_name(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def _unit_id(text: str) -> UnitId:
    if not text.isdecimal() or not 0 < int(text) < 2**32:
        raise argparse.ArgumentTypeError(f"invalid unit id {text!r}: expected 1 to {2**32 - 1}")
    return UnitId(int(text))


def _cluster_id(text: str) -> ClusterId:
    try:
        cluster = bytes.fromhex(text)
    except ValueError:
        cluster = b""
    if len(cluster) != 8:
        raise argparse.ArgumentTypeError(f"invalid cluster id {text!r}: expected 16 hex digits")
    return ClusterId(cluster)


def _listen(text: str) -> Address:
    """Parse the HOST:PORT to listen on. Port 0 selects any free port."""
    return _parse_address(partial(parse_server_address, port_min=0), text)


def _reachable(text: str) -> Address:
    """Parse a HOST:PORT at which other processes can reach the unit."""
    return _parse_address(parse_reachable, text)


def _addresses(text: str) -> tuple[Address, ...]:
    return tuple(
        _parse_address(parse_server_address, part) for part in text.split(",") if part.strip()
    )


def _parse_address(parse: Callable[[str], Address], text: str) -> Address:
    try:
        return parse(text)
    except UsageError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def _complain(text: str, status: int, log: ServerLog | None = None) -> int:
    report_error(f"corfu-storage: {text}", log)
    return status


def _format(options: argparse.Namespace) -> int:
    folder: Path = options.folder
    keys = find_cluster_keys(options.key, lambda text: report_error(f"corfu-storage: {text}", None))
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
    return STATUS_CLEAN


@contextlib.contextmanager
def _locked(folder: Path) -> Iterator[None]:
    """Lock a unit's data folder against other processes."""
    if not folder.is_dir():
        raise FolderError("no such folder: create it with `corfu-storage format`")
    with locked(folder, FolderError("in use by another process")):
        yield


def _start(options: argparse.Namespace, log: ServerLog) -> int:
    folder: Path = options.folder
    if folder.is_dir() and not (folder / "identity").exists():
        raise FolderError("no storage unit was formatted in this folder")
    options.keys = find_cluster_keys(options.key, log.write_line)
    boot_id = read_boot_id()
    with _locked(folder), asyncio.Runner(loop_factory=new_loop) as runner:
        warn_if_fast_path_is_missing(log.write_line)
        # A unit that was dropped from the layout restarts in this process, as a new incarnation.
        while (status := runner.run(_serve(options, boot_id, log))) is None:
            pass
        return status


class _NewIncarnation(Exception):  # noqa: N818 - no failure
    """Signals that the folder has a new incarnation, and the unit must be started again."""


async def _serve(options: argparse.Namespace, boot_id: str, log: ServerLog) -> int | None:
    """Run the unit until it stops. Return the exit status, or None to run it again."""
    loop = asyncio.get_running_loop()
    try:
        datagrams = await bind_udp(
            options.listen.host, options.listen.port, warn=log.write_line, native=native()
        )
    except OSError as error:
        return _complain(f"{options.listen}: {error.strerror or error}", STATUS_REFUSED, log)
    disk = FileDisk(options.folder)
    ended: asyncio.Future[BaseException | None] = loop.create_future()

    def end(error: BaseException | None) -> None:
        if not ended.done():
            ended.set_result(error)

    worker = ThreadDiskWorker(disk, loop.call_soon_threadsafe, end)
    process = UnitProcess(
        disk=disk,
        worker=worker,
        datagrams=datagrams,
        loop=loop,
        rng=random.SystemRandom(),
        entropy=os.urandom,
        settings=_settings(options, datagrams.address),
        boot_id=boot_id,
        log=log.write_line,
        on_fatal=end,
        on_new_incarnation=lambda: end(_NewIncarnation()),
        native=native(),
        source_towards=source_towards,
        keys=options.keys,
    )
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, end, None)
    try:
        process.start()
    except BaseException:
        datagrams.close()
        worker.close()
        raise
    # The recovered objects are long-lived, so scanning them repeatedly would only cause pauses.
    gc.freeze()
    identity = process.identity
    idle = "" if process.serves else ", serving nothing until the cluster has dropped it"
    # Programs that wait for this line match its prefix and the address at its end.
    log.announce(
        f"ready: unit {identity.unit} of cluster {identity.cluster.hex()} "
        f"since {log.now()} at {datagrams.address}{idle}"
    )
    with reporting_drops(datagrams, log.write_line):
        failure = await ended
    if failure is None:
        await process.drain()
        worker.close()
        disk.close()
        return STATUS_CLEAN
    process.kill()
    if isinstance(failure, _NewIncarnation):
        worker.close()
        disk.close()
        return None
    if isinstance(failure, OSError):
        # Never retry: after a failed sync, the kernel may treat the lost pages as clean.
        return _complain(
            f"{options.folder}: it cannot be written: {failure}", STATUS_DISK_FAILED, log
        )
    raise failure


__all__ = ["main", "read_identity"]
