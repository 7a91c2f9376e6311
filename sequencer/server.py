"""The `corfu-sequencer` command: writes a bootstrap, formats a data folder, runs a replica."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import random
import secrets
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from msgspec import structs

from corfu import schema
from corfu.addresses import is_loopback, parse_reachable, parse_server_address
from corfu.config import parse_settings
from corfu.errors import CorfuError, CorruptionError, UsageError, WireError
from corfu.fastpath import native
from corfu.keys import AccessKey, ClusterKey, Role
from corfu.layout import Unit
from corfu.messages import GetImage, GetState, ImagePart, StateIs
from corfu.ports import DeniedError, Disk, UnansweredError
from corfu.runtime.disk import FileDisk
from corfu.runtime.disk_worker import ThreadDiskWorker
from corfu.runtime.endpoint import client_driver
from corfu.runtime.fast_path_notice import warn_if_fast_path_is_missing
from corfu.runtime.key_files import find_cluster_keys
from corfu.runtime.key_manager import check_cluster
from corfu.runtime.server_log import ServerLog, report_error, run_logged
from corfu.runtime.serving import (
    LOCK_NAME,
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
from corfu.types import Address, ClusterId, Incarnation, ReplicaId, Slot, SyncMode, UnitId

from .paxos.storage import (
    IDENTITY_NAME,
    ExpelledError,
    ReplicaIdentity,
    read_identity,
    read_snapshot,
)
from .process import ReplicaProcess, format_joining, format_replica
from .settings import SequencerSettings
from .state.credentials import rules_of
from .state.directory import Directory
from .state.model import (
    Bootstrap,
    ReplicaState,
    bootstrap_of,
    decode_bootstrap,
    decode_image,
    encode_bootstrap,
)

# Command-line parsing.

STATUS_CLEAN = 0
STATUS_REFUSED = 1
STATUS_USAGE = 2
STATUS_FOLDER = 3
STATUS_REPLACED = 4
STATUS_DISK_FAILED = 75

_EPILOG = f"""To create a cluster, format the storage units first (each prints its incarnation),
write the bootstrap file once, and then format every replica with that file.

exit status:
  {STATUS_CLEAN}   success, or a clean shutdown (SIGTERM, SIGINT)
  {STATUS_REFUSED}   refused: the address is in use, the bootstrap or the key is wrong,
      or the process failed
  {STATUS_USAGE}   invalid arguments
  {STATUS_FOLDER}   the data folder cannot be used: not formatted, in use, damaged, foreign,
      of a newer format, or not writable
  {STATUS_REPLACED}   this replica has been replaced, and its data folder is obsolete
  {STATUS_DISK_FAILED}  a write or fsync failed; no request that depended on it was acknowledged

examples:
  corfu-sequencer bootstrap --cluster 8f3a6c11d2e94b07 \\
      --replica 1=10.0.0.1:9700 --replica 2=10.0.0.2:9700 --replica 3=10.0.0.3:9700 \\
      --unit 1:00112233445566778899aabbccddeeff=10.0.0.5:9710 ... \\
      --chain 1,2,3 --chain 4,5,6 > bootstrap.json
  corfu-sequencer format /data/replica-1 --id 1 --bootstrap bootstrap.json
  corfu-sequencer start /data/replica-1
  corfu-sequencer start /data/replica-1 --set unit_dead_s=3 --set second_dead_s=10

With keys, add --key cluster.key to each command, and omit --cluster.

To replace a replica of a running cluster:
  corfu-sequencer format /data/replica-4 --id 4 --join 10.0.0.1:9700,10.0.0.2:9700
  corfu-sequencer start /data/replica-4 --listen 10.0.0.4:9700
  corfu sequencer replace 3 10.0.0.4:9700
"""


def parser() -> argparse.ArgumentParser:
    """Return the command-line parser."""
    top = argparse.ArgumentParser(
        prog="corfu-sequencer",
        description="Run one sequencer replica. The replicas grant offsets and keep the "
        "cluster's configuration; they store no records.",
        epilog=_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    commands = top.add_subparsers(dest="command", required=True)
    _add_bootstrap(
        commands.add_parser(
            "bootstrap",
            help="print the bootstrap file of a new cluster",
            epilog="example: corfu-sequencer bootstrap --cluster 8f3a6c11d2e94b07 "
            "--replica 1=10.0.0.1:9700 --unit 1:00112233445566778899aabbccddeeff=10.0.0.5:9710 "
            "--chain 1 > bootstrap.json",
        )
    )
    make = commands.add_parser(
        "format",
        help="create the data folder of a replica",
        epilog="example: corfu-sequencer format /data/replica-1 --id 1 --bootstrap bootstrap.json",
    )
    make.add_argument("folder", type=Path, metavar="DIR")
    make.add_argument("--id", type=_replica_id, required=True, help="set the replica id, from 1")
    add_key_argument(make.add_argument, "needed if the cluster uses keys")
    kind = make.add_mutually_exclusive_group(required=True)
    kind.add_argument(
        "--bootstrap",
        type=Path,
        metavar="FILE",
        help="format for a new cluster, from the file that all its replicas share",
    )
    kind.add_argument(
        "--join",
        type=_addresses,
        metavar="HOST:PORT,...",
        help="fetch the state from these running replicas, to replace one; the id must be new",
    )
    _add_start(
        commands.add_parser(
            "start",
            help="run the replica of a data folder",
            epilog="example: corfu-sequencer start /data/replica-1 --listen 10.0.0.1:9700",
        )
    )
    return top


def _add_start(command: argparse.ArgumentParser) -> None:
    command.add_argument("folder", type=Path, metavar="DIR")
    add_key_argument(command.add_argument, "the same file on every server")
    command.add_argument(
        "--listen",
        type=_address,
        metavar="HOST:PORT",
        help="listen on this address (default: the one in the cluster's list of replicas)",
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
        help="look for the other replicas at these addresses, if most of them have moved",
    )
    command.add_argument(
        "--datagram-bytes",
        type=int,
        help="set the largest UDP payload (default: 1200, or 65000 on loopback)",
    )
    command.add_argument(
        "--set",
        action="append",
        default=[],
        metavar="NAME=VALUE",
        help="override a timeout or size, such as unit_dead_s=3 on a network with long stalls; "
        "repeatable. Use the same values on all replicas (see docs/reference/settings.md)",
    )


def _add_bootstrap(command: argparse.ArgumentParser) -> None:
    command.add_argument(
        "--cluster",
        type=_cluster_id,
        help="set the cluster id, 16 hex digits (default: the id in the cluster key)",
    )
    access = command.add_mutually_exclusive_group()
    add_key_argument(access.add_argument, "the cluster requires keys from its start")
    access.add_argument(
        "--open",
        action="store_true",
        help="use no keys: anyone who can reach a server has full access",
    )
    command.set_defaults(usage_error=command.error)
    command.add_argument(
        "--replica",
        type=_replica,
        action="append",
        required=True,
        metavar="ID=HOST:PORT",
        help="add a replica; a cluster has 1, 3 or 5",
    )
    command.add_argument(
        "--unit",
        type=_unit,
        action="append",
        required=True,
        metavar="ID:INCARNATION=HOST:PORT",
        help="add a storage unit, as printed by corfu-storage format",
    )
    command.add_argument(
        "--chain",
        type=_chain,
        action="append",
        required=True,
        metavar="ID,ID,...",
        help="add a chain, listing its units from head to tail",
    )
    command.add_argument(
        "--sync",
        choices=[mode.value for mode in SyncMode],
        default=SyncMode.ALWAYS.value,
        help="choose whether units acknowledge an entry once it is on disk, or in the page cache",
    )
    command.add_argument(
        "--min-replicas",
        type=int,
        help="set the fewest units that a chain needs to accept appends (default: 2, or 1 if "
        "a chain has only one unit)",
    )


def _address(text: str) -> Address:
    """Parse a HOST:PORT to listen on or to connect to."""
    return _read(parse_server_address, text)


def _reachable(text: str) -> Address:
    """Parse a HOST:PORT at which other machines can reach a server."""
    return _read(parse_reachable, text)


def _read(parse: Callable[[str], Address], text: str) -> Address:
    try:
        return parse(text)
    except UsageError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def _addresses(text: str) -> tuple[Address, ...]:
    return tuple(_address(part) for part in text.split(","))


def _number(text: str, what: str) -> int:
    if not text.isdecimal() or not 0 < int(text) < 2**32:
        raise argparse.ArgumentTypeError(f"invalid {what} {text!r}: expected 1 to {2**32 - 1}")
    return int(text)


def _replica_id(text: str) -> ReplicaId:
    return ReplicaId(_number(text, "replica id"))


def _hex(text: str, length: int, what: str) -> bytes:
    try:
        data = bytes.fromhex(text)
    except ValueError:
        data = b""
    if len(data) != length:
        raise argparse.ArgumentTypeError(
            f"invalid {what} {text!r}: expected {2 * length} hex digits"
        )
    return data


def _cluster_id(text: str) -> ClusterId:
    return ClusterId(_hex(text, 8, "cluster id"))


def _replica(text: str) -> tuple[ReplicaId, Address]:
    id_, _, where = text.partition("=")
    return _replica_id(id_), _reachable(where)


def _unit(text: str) -> Unit:
    who, _, where = text.partition("=")
    id_, _, incarnation = who.partition(":")
    return Unit(
        UnitId(_number(id_, "unit id")),
        Incarnation(_hex(incarnation, 16, "incarnation")),
        _reachable(where),
    )


def _chain(text: str) -> tuple[UnitId, ...]:
    return tuple(UnitId(_number(part.strip(), "unit id")) for part in text.split(","))


_MIN_REPLICAS = 2
_ASK_S = 3.0


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command, and return its exit status."""
    occupy_standard_streams()
    options = parser().parse_args(arguments)
    if options.command != "start":
        work = _bootstrap if options.command == "bootstrap" else _format
        return _ending(options, None, lambda: work(options))
    return run_logged(
        lambda log: _ending(options, log, lambda: _start(options, log)), STATUS_REFUSED
    )


def _ending(options: argparse.Namespace, log: ServerLog | None, work: Callable[[], int]) -> int:
    """Run `work` and return its exit status, mapping expected exceptions to statuses."""
    try:
        return work()
    except CorruptionError as error:
        return _complain(f"{options.folder}/{error}", STATUS_FOLDER, log)
    except ExpelledError as error:
        return _complain(str(error), STATUS_REPLACED, log)
    except CorfuError as error:
        return _complain(str(error), STATUS_REFUSED, log)
    except OSError as error:
        where = error.filename or options.folder
        return _complain(f"{where}: {error.strerror or error}", STATUS_FOLDER, log)


def _in_use() -> CorruptionError:
    return CorruptionError(LOCK_NAME, "in use by another process")


def _complain(text: str, status: int, log: ServerLog | None = None) -> int:
    report_error(f"corfu-sequencer: {text}", log)
    return status


def _caution(text: str) -> None:
    report_error(f"corfu-sequencer: WARNING: {text}", None)


def _bootstrap(options: argparse.Namespace) -> int:
    keys = () if options.open else find_cluster_keys(options.key, _caution)
    shortest = min(_MIN_REPLICAS, *(len(chain) for chain in options.chain))
    bootstrap = bootstrap_of(
        cluster=cluster_to_make(options, keys),
        replicas=options.replica,
        units=options.unit,
        chains=options.chain,
        sync=SyncMode(options.sync),
        min_replicas=options.min_replicas or shortest,
    )
    bootstrap.check()
    addresses = [at for _, at in options.replica] + [unit.address for unit in options.unit]
    if not (keys or options.open or all(map(is_loopback, addresses))):
        # Only warn: scripts that predate keys must keep working.
        _caution(
            "this cluster has no keys, so anyone who can reach it can read and delete the log. "
            "Use --key cluster.key (see `corfu key init`), or --open if that is intended"
        )
    print_result(encode_bootstrap(structs.replace(bootstrap, keys=bool(keys))))
    return STATUS_CLEAN


def _format(options: argparse.Namespace) -> int:
    folder: Path = options.folder
    # The folder may hold the votes of a replica.
    if folder.is_dir() and any(folder.iterdir()):
        return _complain(f"{folder}: the folder is not empty", STATUS_FOLDER)
    keys = find_cluster_keys(options.key, _caution)
    if options.join:
        return _format_joining(options, keys)
    try:
        text = options.bootstrap.read_text()
    except OSError as error:
        raise UsageError(f"{options.bootstrap}: {error.strerror}") from error
    except UnicodeDecodeError as error:
        raise UsageError(
            f"{options.bootstrap}: not a text file; expected bootstrap JSON"
        ) from error
    bootstrap = decode_bootstrap(text)
    check_cluster(keys, bootstrap.cluster)
    if bootstrap.keys and not keys:
        raise UsageError("this bootstrap is for a cluster with keys: add --key cluster.key")
    incarnation = _incarnation(bootstrap, options.id)
    with formatting(folder, _in_use()) as disk:
        format_replica(
            disk,
            replica=options.id,
            incarnation=incarnation,
            bootstrap=bootstrap,
            settings=SequencerSettings(),
            required=bool(keys),
        )
    print_result(f"formatted {folder}: replica {options.id} of cluster {bootstrap.cluster.hex()}")
    return STATUS_CLEAN


def _format_joining(options: argparse.Namespace, keys: tuple[ClusterKey, ...]) -> int:
    folder: Path = options.folder
    try:
        found = asyncio.run(_state_under_any(options.join, keys))
    except WireError as error:
        raise UsageError(f"the cluster runs another version: {error}") from error
    except DeniedError as error:
        return _complain(f"{error}; a server needs --key cluster.key", STATUS_REFUSED)
    except UnansweredError:
        return _complain("a replica stopped sending its directory: try again", STATUS_REFUSED)
    if found is None:
        where = ", ".join(map(str, options.join))
        return _complain(f"no replica answers at {where}", STATUS_REFUSED)
    slot, state, directory = found
    if rules_of(directory) is not None and not keys:
        raise UsageError("this cluster uses keys: add --key cluster.key")
    # The incarnation must be unique, to distinguish this folder from all that ever voted.
    incarnation = Incarnation(secrets.token_bytes(16))
    identity = ReplicaIdentity(state.cluster, options.id, incarnation)
    with formatting(folder, _in_use()) as disk:
        format_joining(disk, identity, slot, state, directory, SequencerSettings())
    print_result(
        f"formatted {folder}: replica {options.id} of cluster {state.cluster.hex()}, which is to "
        "take the place of another (start it, then corfu sequencer replace)"
    )
    return STATUS_CLEAN


async def _state_under_any(
    replicas: tuple[Address, ...], keys: tuple[ClusterKey, ...]
) -> tuple[Slot, ReplicaState, Directory] | None:
    """Return `_newest_state`, trying each cluster key until the replicas accept one."""
    for key in reversed(keys[1:]):
        # The replicas may not have the newer keys yet.
        with contextlib.suppress(DeniedError):
            if found := await _newest_state(replicas, key.key(Role.ADMIN)):
                return found
    return await _newest_state(replicas, keys[0].key(Role.ADMIN) if keys else None)


async def _newest_state(
    replicas: tuple[Address, ...], key: AccessKey | None
) -> tuple[Slot, ReplicaState, Directory] | None:
    """Fetch the newest applied state among the replicas; return None if none replies."""
    denials: list[DeniedError] = []
    async with client_driver(replicas, key=key) as driver:

        async def ask(to: Address) -> StateIs | None:
            try:
                answer = await driver.ask(to, GetState(driver.new_request()), _ASK_S)
            except DeniedError as error:
                denials.append(error)
                return None
            except UnansweredError:
                return None
            return answer if isinstance(answer, StateIs) else None

        answers = await asyncio.gather(*(ask(to) for to in replicas))
        known = [(each, to) for each, to in zip(answers, replicas, strict=True) if each is not None]
        if denials and not known:
            raise denials[0]
        if not known:
            return None
        newest, source = max(known, key=lambda each: each[0].slot)
        if newest.state:
            return newest.slot, schema.unpack(ReplicaState, newest.state), Directory()
        driver.link.cluster = newest.cluster
        image = b""
        while True:
            wanted = GetImage(driver.new_request(), newest.slot, len(image))
            part = await driver.ask(source, wanted, _ASK_S)
            if not isinstance(part, ImagePart) or not part.data:
                return decode_image(image)
            image += part.data


def _incarnation(bootstrap: Bootstrap, id_: ReplicaId) -> Incarnation:
    for replica in bootstrap.replicas:
        if replica.id == id_:
            return replica.incarnation
    raise UsageError(f"the bootstrap lists no replica {id_}: pass one of its ids as --id")


@contextlib.contextmanager
def _locked(folder: Path) -> Iterator[None]:
    """Lock a replica's data folder against other processes."""
    if not (folder / IDENTITY_NAME).exists():
        # Never format implicitly: a replica that forgot its votes would allow two conflicting
        # majorities.
        raise CorruptionError(IDENTITY_NAME, "no sequencer replica was formatted in this folder")
    with locked(folder, _in_use()):
        yield


def _start(options: argparse.Namespace, log: ServerLog) -> int:
    options.keys = find_cluster_keys(options.key, log.write_line)
    with _locked(options.folder), asyncio.Runner(loop_factory=new_loop) as runner:
        warn_if_fast_path_is_missing(log.write_line)
        return runner.run(_serve(options, log))


def own_address(disk: Disk) -> Address:
    """Return the address under which the folder's replica is listed in its snapshot.

    Raises:
        CorruptionError: The folder is not a replica's, or is damaged.
        UsageError: The snapshot does not list the replica.
    """
    identity = read_identity(disk)
    _, state = read_snapshot(disk)
    for replica in state.replicas:
        if (replica.id, replica.incarnation) == (identity.replica, identity.incarnation):
            return replica.address
    raise UsageError("this replica is not in the cluster (yet): pass --listen HOST:PORT")


async def _serve(options: argparse.Namespace, log: ServerLog) -> int:
    loop = asyncio.get_running_loop()
    disk = FileDisk(options.folder)
    listen: Address = options.listen or own_address(disk)
    settings = SequencerSettings()
    try:
        settings = structs.replace(settings, **parse_settings(settings, options.set))
    except ValueError as error:
        return _complain(f"--set {error}", STATUS_USAGE)
    try:
        datagrams = await bind_udp(listen.host, listen.port, warn=log.write_line, native=native())
    except OSError as error:
        return _complain(f"{listen}: {error.strerror or error}", STATUS_REFUSED, log)
    link = link_settings(datagrams.address, options.datagram_bytes)
    settings = structs.replace(settings, link=link)
    ended: asyncio.Future[BaseException | None] = loop.create_future()

    def end(error: BaseException | None) -> None:
        if not ended.done():
            ended.set_result(error)

    worker = ThreadDiskWorker(disk, loop.call_soon_threadsafe, end)
    process = ReplicaProcess(
        disk=disk,
        worker=worker,
        datagrams=datagrams,
        loop=loop,
        rng=random.SystemRandom(),
        entropy=os.urandom,
        settings=settings,
        log=log.write_line,
        on_fatal=end,
        advertise=options.advertise,
        sequencers=options.sequencers,
        native=native(),
        source_towards=source_towards,
        wall=time.time,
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
    identity = process.core.identity
    # Scripts that wait for this line match its beginning, and the address at its end.
    log.announce(
        f"ready: replica {identity.replica} of cluster {identity.cluster.hex()} "
        f"since {log.now()} at {datagrams.address}"
    )
    with reporting_drops(datagrams, log.write_line):
        failure = await ended
    if failure is None:
        await process.drain()
        worker.close()
        disk.close()
        return STATUS_CLEAN
    process.kill()
    if isinstance(failure, OSError):
        # Never retry: after a failed fsync, the kernel may mark the lost pages as clean.
        return _complain(
            f"{options.folder}: it cannot be written: {failure}", STATUS_DISK_FAILED, log
        )
    raise failure


__all__ = ["main"]
