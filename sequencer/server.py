"""The `corfu-sequencer` command: writes a bootstrap, formats a data folder, runs a replica."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import secrets
import time
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path

from msgspec import structs

from corfu.cluster.exposure import ListenAddress, ListenPolicy
from corfu.cluster.layout import Unit
from corfu.config import MIN_REPLICAS_DEFAULT, parse_settings
from corfu.errors import CorfuError, CorruptionError, UsageError, WireError
from corfu.formats import schema
from corfu.keys import AccessKey, ClusterKey, Role
from corfu.messages import GetImage, GetState, ImagePart, StateIs
from corfu.ports import DeniedError, Network, UnansweredError
from corfu.runtime.binding import ServerAddresses, choose_server_addresses
from corfu.runtime.disk import FileDisk
from corfu.runtime.endpoint import client_driver
from corfu.runtime.event_loop import new_precise_loop
from corfu.runtime.fast_path_notice import warn_if_fast_path_is_missing
from corfu.runtime.key_files import find_cluster_keys
from corfu.runtime.key_manager import check_cluster
from corfu.runtime.listen_check import ask_policy, resolved, tolerated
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
    cluster_to_make,
    exit_status,
    parse_hex,
    parse_id,
    print_result,
    reachable_address,
    server_address,
)
from corfu.runtime.server_log import ServerLog, report_error, run_logged
from corfu.runtime.serving import (
    LOCK_NAME,
    ServerRun,
    announce_ready,
    bind_server,
    formatting,
    link_settings,
    locked,
)
from corfu.runtime.small_files import read_small_file
from corfu.runtime.sockets import source_towards
from corfu.runtime.standard_streams import occupy_standard_streams
from corfu.runtime.start_check import refuse_old_servers
from corfu.types import Address, Incarnation, ReplicaId, Slot, SyncMode, UnitId

from .first_services import write_first_services
from .listen_policy import read_policy, write_policy
from .paxos.storage import (
    IDENTITY_NAME,
    DamagedReplicaError,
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

STATUS_REPLACED = 4

_PROGRAM = "corfu-sequencer"

_EPILOG = f"""To create a cluster, format the storage units first (each prints its incarnation),
write the bootstrap file once, and then format every replica with that file.

exit status:
  {STATUS_CLEAN}   success, or a clean shutdown (SIGTERM, SIGINT)
  {STATUS_REFUSED}   refused: the address is in use, the bootstrap or the key is wrong,
      another server is too old, or the process failed
  {STATUS_USAGE}   invalid arguments
  {STATUS_FOLDER}   the data folder cannot be used: not formatted, in use, damaged, foreign,
      of a newer format, or not writable
  {STATUS_REPLACED}   this replica has been replaced or removed, or a recovery has left it out
  {STATUS_DISK_FAILED}  a write or fsync failed; no request that depended on it was acknowledged

examples:
  corfu-sequencer bootstrap --key cluster.key \\
      --replica 1=10.0.0.1:9700 --replica 2=10.0.0.2:9700 --replica 3=10.0.0.3:9700 \\
      --unit 1:00112233445566778899aabbccddeeff=10.0.0.5:9710 ... \\
      --chain 1,2,3 --chain 4,5,6 > bootstrap.json
  corfu-sequencer format /data/replica-1 --id 1 --bootstrap bootstrap.json --key cluster.key
  corfu-sequencer start /data/replica-1 --key cluster.key
  corfu-sequencer start /data/replica-1 --key cluster.key --set unit_dead_s=3

`corfu key init --new` writes cluster.key. A cluster without keys needs --cluster-id in its
bootstrap instead, and also --open unless all its addresses are on loopback.

To add a replica to a running cluster, or to replace one:
  corfu-sequencer format /data/replica-4 --id 4 --join 10.0.0.1:9700,10.0.0.2:9700
  corfu-sequencer start /data/replica-4 --listen 10.0.0.4:9700
  corfu sequencer add 10.0.0.4:9700
  corfu sequencer replace 3 10.0.0.4:9700
"""


def parser() -> argparse.ArgumentParser:
    """Return the command-line parser."""
    top = argparse.ArgumentParser(
        prog=_PROGRAM,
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
            epilog="example: corfu-sequencer bootstrap --key cluster.key "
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
    add_key_argument(make.add_argument, "it is needed if the cluster uses keys")
    kind = make.add_mutually_exclusive_group(required=True)
    kind.add_argument(
        "--bootstrap",
        type=Path,
        metavar="FILE",
        help="format for a new cluster, from the file that all its replicas share",
    )
    kind.add_argument(
        "--join",
        type=lambda text: tuple(map(server_address, text.split(","))),
        metavar="HOST:PORT,...",
        help="fetch the state from these running replicas, to join them; the id must be new",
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
    command.add_argument(
        "--listen",
        type=server_address,
        metavar="HOST:PORT",
        help="listen on this address (default: the one in the cluster's list of replicas)",
    )
    add_start_arguments(
        command, "look for the other replicas at these addresses, if most of them have moved"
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
    add_cluster_id_argument(command)
    access = command.add_mutually_exclusive_group()
    add_key_argument(access.add_argument, "the cluster requires keys from its start")
    access.add_argument(
        "--open",
        action="store_true",
        help="use no keys, also beyond loopback: anyone who can reach a server has full access",
    )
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
        help="choose whether units acknowledge an entry once it is on disk (always, the "
        "default), or in the page cache (os)",
    )
    command.add_argument(
        "--min-copies",
        type=int,
        metavar="N",
        help="set the fewest units that a chain needs to accept appends (default: 2, or 1 if "
        "a chain has only one unit)",
    )


def _replica_id(text: str) -> ReplicaId:
    return ReplicaId(parse_id(text, "replica id"))


def _replica(text: str) -> tuple[ReplicaId, Address]:
    id_, _, where = text.partition("=")
    return _replica_id(id_), reachable_address(where)


def _unit(text: str) -> Unit:
    who, _, where = text.partition("=")
    id_, _, incarnation = who.partition(":")
    return Unit(
        UnitId(parse_id(id_, "unit id")),
        Incarnation(parse_hex(incarnation, 16, "incarnation")),
        reachable_address(where),
    )


def _chain(text: str) -> tuple[UnitId, ...]:
    return tuple(UnitId(parse_id(part.strip(), "unit id")) for part in text.split(","))


_KEEP_FOLDER = ". If no other replica leads, keep this folder and see corfu recover --help"
_ASK_S = 3.0
_DOWNLOAD_ATTEMPTS = 3


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command, and return its exit status."""
    occupy_standard_streams()
    options = parser().parse_args(arguments)
    explain = partial(_explain, options)
    if options.command != "start":
        work = _bootstrap if options.command == "bootstrap" else _format
        return exit_status(_PROGRAM, partial(work, options), explain)
    try:
        defaults = SequencerSettings()
        options.settings = structs.replace(defaults, **parse_settings(defaults, options.set))
    except ValueError as error:
        report_error(f"{_PROGRAM}: --set {error}", None)
        return STATUS_USAGE
    return run_logged(
        lambda log: exit_status(_PROGRAM, partial(_start, options, log), explain, log),
        STATUS_REFUSED,
    )


def _explain(options: argparse.Namespace, error: CorfuError | OSError) -> ExitError:
    """Return the message and the exit status for an expected error."""
    match error:
        case DamagedReplicaError():
            return ExitError(f"{options.folder}/{error}{_KEEP_FOLDER}", STATUS_FOLDER)
        case CorruptionError():
            return ExitError(f"{options.folder}/{error}", STATUS_FOLDER)
        case ExpelledError():
            return ExitError(str(error), STATUS_REPLACED)
        case CorfuError():
            return ExitError(str(error), STATUS_REFUSED)
        case _:
            where = error.filename or options.folder
            return ExitError(f"{where}: {error.strerror or error}", STATUS_FOLDER)


def _in_use() -> CorruptionError:
    return CorruptionError(LOCK_NAME, "in use by another process")


def _caution(text: str) -> None:
    report_error(f"{_PROGRAM}: WARNING: {text}", None)


def _bootstrap(options: argparse.Namespace) -> None:
    keys = () if options.open else find_cluster_keys(options.key, _caution)
    shortest = min(MIN_REPLICAS_DEFAULT, *(len(chain) for chain in options.chain))
    bootstrap = bootstrap_of(
        cluster=cluster_to_make(options, keys),
        replicas=options.replica,
        units=options.unit,
        chains=options.chain,
        sync=SyncMode(options.sync),
        min_replicas=options.min_copies or shortest,
    )
    bootstrap.check()
    servers = [("replica", at) for _, at in options.replica]
    servers += [("unit", unit.address) for unit in options.unit]
    for role, address in servers:
        endpoint = ListenAddress(
            role=role, address=address, has_key=bool(keys), is_open=options.open
        )
        tolerated([asyncio.run(resolved(endpoint))], ListenPolicy.CLOSED, _caution)
    bootstrap = structs.replace(bootstrap, keys=bool(keys), is_open=options.open)
    print_result(encode_bootstrap(bootstrap))


def _format(options: argparse.Namespace) -> None:
    folder: Path = options.folder
    # The folder may hold the votes of a replica.
    if folder.is_dir() and any(folder.iterdir()):
        raise ExitError(f"{folder}: the folder is not empty", STATUS_FOLDER)
    keys = find_cluster_keys(options.key, _caution)
    if options.join:
        _format_joining(options, keys)
        return
    try:
        text = read_small_file(options.bootstrap).decode()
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
        write_policy(disk, is_open=bootstrap.is_open)
        write_first_services(disk, bootstrap.services)
    print_result(f"formatted {folder}: replica {options.id} of cluster {bootstrap.cluster.hex()}")


def fetch_state(
    replicas: tuple[Address, ...], keys: tuple[ClusterKey, ...]
) -> tuple[Slot, ReplicaState, Directory]:
    """Fetch the state that a joining replica is formatted with. Raises ExitError or UsageError."""
    try:
        found = asyncio.run(_state_under_any(replicas, keys))
    except WireError as error:
        raise UsageError(f"the cluster runs another version: {error}") from error
    except DeniedError as error:
        raise ExitError(f"{error}; a server needs --key cluster.key", STATUS_REFUSED) from error
    except UnansweredError as error:
        text = "a replica stopped sending its directory: try again"
        raise ExitError(text, STATUS_REFUSED) from error
    if found is None:
        where = ", ".join(map(str, replicas))
        raise ExitError(f"no replica answers at {where}", STATUS_REFUSED)
    slot, state, directory = found
    if rules_of(directory) is not None and not keys:
        raise UsageError("this cluster uses keys: add --key cluster.key")
    return slot, state, directory


def _format_joining(options: argparse.Namespace, keys: tuple[ClusterKey, ...]) -> None:
    folder: Path = options.folder
    slot, state, directory = fetch_state(options.join, keys)
    is_open = not keys and asyncio.run(_is_open(options.join))
    # The incarnation must be unique, to distinguish this folder from all that ever voted.
    incarnation = Incarnation(secrets.token_bytes(16))
    identity = ReplicaIdentity(state.cluster, options.id, incarnation)
    with formatting(folder, _in_use()) as disk:
        format_joining(disk, identity, slot, state, directory, SequencerSettings())
        if is_open:
            write_policy(disk, is_open=True)
    print_result(
        f"formatted {folder}: replica {options.id} of cluster {state.cluster.hex()}, which is to "
        "join it (start it, then corfu sequencer add, or corfu sequencer replace)"
    )


async def _is_open(replicas: tuple[Address, ...]) -> bool:
    async with client_driver(replicas) as driver:
        return ListenPolicy.OPEN in (await ask_policy(driver, replicas) or ListenPolicy.CLOSED)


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
        for _ in range(_DOWNLOAD_ATTEMPTS - 1):
            with contextlib.suppress(UnansweredError):
                return await _download_image(driver, source)
        return await _download_image(driver, source)


async def _download_image(
    network: Network, source: Address
) -> tuple[Slot, ReplicaState, Directory]:
    """Download a replica's image. Raises UnansweredError if it has been replaced by a newer one."""
    # An earlier offer may have expired during the wait for a silent replica.
    offer = await network.ask(source, GetState(network.new_request()), _ASK_S)
    if not isinstance(offer, StateIs):
        raise UnansweredError
    image = b""
    while True:
        wanted = GetImage(network.new_request(), offer.slot, len(image))
        part = await network.ask(source, wanted, _ASK_S)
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


def _start(options: argparse.Namespace, log: ServerLog) -> None:
    keys = find_cluster_keys(options.key, log.write_line)
    with _locked(options.folder), asyncio.Runner(loop_factory=new_precise_loop) as runner:
        warn_if_fast_path_is_missing(log.write_line)
        runner.run(_serve(options, keys, log))


def _own_address(folder: Path) -> Address:
    """Return the address under which the folder's replica is listed in its snapshot.

    Raises:
        CorruptionError: The folder is not a replica's, or is damaged.
        UsageError: The snapshot does not list the replica.
    """
    with contextlib.closing(FileDisk(folder)) as disk:
        identity = read_identity(disk)
        _, state = read_snapshot(disk)
    for replica in (*state.replicas, *state.removed):
        if (replica.id, replica.incarnation) == (identity.replica, identity.incarnation):
            return replica.address
    raise UsageError("this replica is not in the cluster (yet): pass --listen HOST:PORT")


def _listed_servers(folder: Path) -> list[Address]:
    """Return the addresses of the replicas and units in the folder's snapshot."""
    with contextlib.closing(FileDisk(folder)) as disk:
        _, state = read_snapshot(disk)
    return [each.address for each in state.replicas] + [each.address for each in state.active.units]


async def _check_versions(
    options: argparse.Namespace, keys: tuple[ClusterKey, ...], listen: Address
) -> None:
    with contextlib.closing(FileDisk(options.folder, read_only=True)) as disk:
        cluster = read_identity(disk).cluster
        _, state = read_snapshot(disk)
        replicas = (*(each.address for each in state.replicas), *options.sequencers)
        await refuse_old_servers(disk, cluster, keys, listen, replicas, state.active.units)


def _check_exposure(
    process: ReplicaProcess, endpoint: ListenAddress, stored: ListenPolicy, log: ServerLog
) -> None:
    """Kill a replica that may not listen. It has recovered its state, but has served nothing."""
    exposures = process.core.exposures
    exposures.consent = stored | ListenPolicy.OPEN if endpoint.is_open else stored
    try:
        tolerated([endpoint], exposures.policy, log.write_line)
    except UsageError as error:
        process.kill()
        raise ExitError(str(error), STATUS_USAGE) from error
    # While keys are being introduced, a replica starts with its key, and the cluster is degraded.
    role = f"replica {process.core.identity.replica}"
    exposures.own_endpoint = lambda: structs.replace(
        endpoint, role=role, has_key=process.key_manager.rules.required
    )


async def _serve(options: argparse.Namespace, keys: tuple[ClusterKey, ...], log: ServerLog) -> None:
    given = ServerAddresses(options.listen or _own_address(options.folder), options.advertise)
    listen, advertise = await choose_server_addresses(
        given, partial(_listed_servers, options.folder), log.write_line
    )
    endpoint = await resolved(
        ListenAddress(role="replica", address=listen, has_key=bool(keys), is_open=options.open)
    )
    await _check_versions(options, keys, listen)
    datagrams = await bind_server(listen, log)
    link = link_settings(datagrams.address, options.datagram_bytes)
    run = ServerRun(options.folder, datagrams, log)
    process = ReplicaProcess(
        **run.ports,
        settings=structs.replace(options.settings, link=link),
        advertise=advertise,
        sequencers=options.sequencers,
        source_towards=source_towards,
        wall=time.time,
        keys=keys,
    )
    await run.start(process)
    _check_exposure(process, endpoint, read_policy(run.ports["disk"]), log)
    identity = process.core.identity
    announce_ready(log, f"replica {identity.replica}", identity.cluster, datagrams.address)
    await run.serve(process, has_keys=bool(keys))
