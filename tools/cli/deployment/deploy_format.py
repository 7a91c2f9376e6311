"""Formatting of one server's data folder, on the machine or in the pod that will run the server.

A server that has lost its disk has forgotten its acknowledgements or votes, and its empty folder
looks like that of a new server. The caller therefore states which case applies, and the replicas
are asked whether the cluster has already started.
"""

from __future__ import annotations

import contextlib
import enum
import os
import re
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from corfu.cluster.layout import Replica
from corfu.messages import StatusIs
from corfu.ports import DeniedError
from corfu.runtime.disk import FileDisk
from corfu.runtime.key_files import find_cluster_keys
from corfu.runtime.portability import sync_file, sync_folder
from corfu.runtime.private_files import open_private
from corfu.runtime.server_command import ExitError
from corfu.runtime.serving import LOCK_NAME, formatting, locked
from corfu.sequencer.first_services import write_first_services
from corfu.sequencer.listen_policy import write_policy
from corfu.sequencer.paxos import storage as replica_storage
from corfu.sequencer.process import format_joining, format_replacement, format_replica
from corfu.sequencer.server import fetch_state
from corfu.sequencer.settings import SequencerSettings
from corfu.sequencer.state.directory import Directory
from corfu.sequencer.state.model import Bootstrap, ReplicaState
from corfu.storage_units.process import format_unit
from corfu.storage_units.settings import JOURNAL_MB_DEFAULT, UnitSettings
from corfu.storage_units.storage import identity as unit_identity
from corfu.tools.backup.stores import SharedFolder
from corfu.tools.cli.common.connections import with_any_key
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.options import STATUS_TIMEOUT_S, own_key, warn
from corfu.tools.cli.common.runner import run
from corfu.types import Address, Incarnation, ReplicaId, Slot, UnitId

from .deploy_restore import RestoreSource, restore_with

_SERVER = re.compile(r"(sequencer|storage)-([1-9][0-9]{0,8})")
_ARCHIVER = re.compile(r"archiver-[1-9][0-9]{0,8}")


class EmptyFolder(enum.Enum):
    """The caller's explanation for an unformatted data folder."""

    FIRST_START = enum.auto()
    """The server has not run before, as far as the caller knows."""
    LOST_DISK = enum.auto()
    """The server may have run before, and is to be replaced."""
    UNEXPECTED = enum.auto()
    """The server has run before, and its folder should exist. Nothing is formatted."""


@dataclass(frozen=True, slots=True)
class FormatResult:
    """Result of `format_server`.

    Attributes:
        done: False if the folder was already formatted.
        spare: Whether the unit is a spare; None for a replica or an already formatted folder.
        text: The result as a message for the user.
    """

    done: bool
    spare: bool | None
    text: str


def format_server(
    bootstrap: Bootstrap,
    server: str,
    folder: Path,
    *,
    required: bool = False,
    empty: EmptyFolder = EmptyFolder.FIRST_START,
    journal_mb: int = JOURNAL_MB_DEFAULT,
    check_identity: bool = False,
    source: RestoreSource | None = None,
    replicas: tuple[Address, ...] = (),
) -> FormatResult:
    """Format the folder of `sequencer-N` or `storage-N`, unless it is already formatted.

    A server is a founding member only on its first start, and only if no replica reports an epoch.
    Otherwise a unit gets a new incarnation and becomes a spare, and a replica is formatted only
    while a majority of the other replicas can restore its state (rule `ids-used-once`).

    With `check_identity`, the command's key must belong to this cluster, and an already formatted
    folder to this server. With `source`, a founding member is restored from a backup, and so is the
    folder of `archiver-N`. `replicas` are the current replicas, which are asked in addition to the
    bootstrap's. With them, a replica that the bootstrap does not list is formatted to join.

    Raises:
        CommandError: Formatting would be unsafe, the folder is in use or belongs to another server,
            or the bootstrap lists no such replica.
        OSError: The folder cannot be written.
    """
    if source is not None and source.fills_archivers and _ARCHIVER.fullmatch(server):
        return _fill_archiver(bootstrap, int(server.rpartition("-")[2]), folder, empty, source)
    is_replica, id_ = parse_server(server)
    is_joining = is_replica and id_ not in {replica.id for replica in bootstrap.replicas}
    if is_joining and not replicas:
        raise CommandError(f"the bootstrap lists no replica {id_}", Status.USAGE)
    if check_identity and (key := own_key()) is not None and key.cluster != bootstrap.cluster:
        raise CommandError(
            f"the key belongs to cluster {key.cluster.hex()}, not to {bootstrap.cluster.hex()}: "
            "use this cluster's cluster.key, or none if it has no keys",
            Status.USAGE,
        )
    if (folder / "identity").exists():
        if check_identity:
            _check_identity(bootstrap, id_, folder, is_replica=is_replica)
        text = f"{folder} is formatted already: nothing was done"
        return FormatResult(done=False, spare=None, text=text)
    if empty is EmptyFolder.UNEXPECTED:
        raise CommandError(
            f"{server} was formatted before, but {folder} does not hold its data: mount its disk, "
            f"or, if the disk is lost, run sh install.sh --replace {server} (systemd) or docker "
            f"compose run --rm format-{server} --replace (Compose)",
            Status.LOCAL,
        )
    if check_identity and _has_added_replicas(bootstrap, replicas):
        # The cluster has started, even if no replica responds and a first start is still allowed.
        empty = EmptyFolder.LOST_DISK
    required = required or bootstrap.keys
    if is_joining:
        return _format_joining(bootstrap, ReplicaId(id_), folder, replicas, required=required)
    if is_replica:
        return _format_replica(
            bootstrap, ReplicaId(id_), folder, empty, source, replicas, required=required
        )
    return _format_unit(
        bootstrap, UnitId(id_), folder, empty, journal_mb, source, replicas, required=required
    )


def parse_server(name: str) -> tuple[bool, int]:
    """Return whether `sequencer-N` or `storage-N` is a replica, and its id. Raises CommandError."""
    if (found := _SERVER.fullmatch(name)) is None:
        raise CommandError(f"{name!r} is neither sequencer-N nor storage-N", Status.USAGE)
    return found[1] == "sequencer", int(found[2])


def remove_durably(file: Path) -> None:
    """Delete a file, if it exists, so that a power failure cannot bring it back."""
    if not file.exists():
        return
    file.unlink()
    sync_folder(file.parent)


def write_atomically(file: Path, text: str) -> None:
    """Replace a file durably by a private one. An interruption leaves the old or the new text."""
    new = file.with_name(f"{file.name}.new")
    with open(new, "w", opener=open_private) as stream:
        stream.write(text)
        stream.flush()
        sync_file(stream.fileno())
    new.replace(file)
    sync_folder(file.parent)


def _fill_archiver(
    bootstrap: Bootstrap, id_: int, folder: Path, empty: EmptyFolder, source: RestoreSource
) -> FormatResult:
    folder.mkdir(parents=True, exist_ok=True)
    is_founding = empty is EmptyFolder.FIRST_START and 1 <= id_ <= source.archivers
    if not is_founding or (folder / "identity").exists():
        text = f"{folder} needs no restore: an archiver copies missing files from the others"
        return FormatResult(done=False, spare=None, text=text)
    folders = {id_ - 1: SharedFolder(folder)}
    restore_with(source, lambda each: each.fill_archivers(folders, bootstrap, source.archivers))
    return FormatResult(done=True, spare=None, text=f"restored the archive into {folder}")


def _format_replica(
    bootstrap: Bootstrap,
    id_: ReplicaId,
    folder: Path,
    empty: EmptyFolder,
    source: RestoreSource | None,
    replicas: tuple[Address, ...],
    *,
    required: bool,
) -> FormatResult:
    statuses = _ask_all_replicas(bootstrap, replicas)
    role, current = "a founding member", None
    is_founding = empty is not EmptyFolder.LOST_DISK and not _has_started(statuses)
    if not is_founding:
        if not statuses and _has_added_replicas(bootstrap, replicas):
            raise CommandError(
                f"replica {id_} can be formatted again only while a majority of the other replicas "
                f"run, and none of {','.join(map(str, replicas))} responds: start them and try "
                "again, or see corfu recover --help if their disks are lost",
                Status.UNAVAILABLE,
            )
        members = _require_majority(bootstrap, id_, statuses)
        role = "which votes only after it has caught up, because the cluster is already running"
        source = None
        if {each.id for each in members} != {each.id for each in bootstrap.replicas}:
            # With the bootstrap's members, it could form a majority that excludes the current ones.
            current = _current_state(bootstrap, id_, members)
    with _empty_disk(folder) as disk:
        if current is not None:
            format_replacement(disk, id_, *current, SequencerSettings(), required=required)
        elif source is not None:
            archive = source.store, source.archivers
            restore_with(
                source,
                lambda each: each.format_replicas(
                    {id_: disk}, bootstrap, SequencerSettings(), archive, required=required
                ),
                is_open=not required,
            )
            role += f", restored below offset {source.end}"
        else:
            format_replica(
                disk,
                replica=id_,
                incarnation=next(each.incarnation for each in bootstrap.replicas if each.id == id_),
                bootstrap=bootstrap,
                settings=SequencerSettings(),
                required=required,
            )
        if is_founding:
            write_policy(disk, is_open=bootstrap.is_open)
            write_first_services(disk, bootstrap.services)
    text = f"formatted {folder}: replica {id_} of cluster {bootstrap.cluster.hex()}, {role}"
    return FormatResult(done=True, spare=None, text=text)


def _current_state(
    bootstrap: Bootstrap, id_: ReplicaId, members: Sequence[Replica]
) -> tuple[Slot, ReplicaState, Directory]:
    """Fetch the state of the other members, which must still include the replica `id_`."""
    others = tuple(each.address for each in members if each.id != id_)
    try:
        slot, state, directory = fetch_state(others, find_cluster_keys(warn=warn))
    except ExitError as error:
        text = f"replica {id_} cannot get the state of the other replicas: {error}"
        raise CommandError(text, Status.UNAVAILABLE) from error
    ids = {each.id for each in state.replicas}
    if state.cluster != bootstrap.cluster or ids != {each.id for each in members}:
        raise CommandError("the replicas are changing: try again", Status.UNAVAILABLE)
    return slot, state, directory


def _format_joining(
    bootstrap: Bootstrap,
    id_: ReplicaId,
    folder: Path,
    replicas: tuple[Address, ...],
    *,
    required: bool,
) -> FormatResult:
    try:
        slot, state, directory = fetch_state(replicas, find_cluster_keys(warn=warn))
    except ExitError as error:
        raise CommandError(
            f"the bootstrap lists no replica {id_}, and it cannot join: {error}", Status.UNAVAILABLE
        ) from error
    if state.cluster != bootstrap.cluster:
        text = f"the bootstrap lists no replica {id_}, and --cluster names another cluster"
        raise CommandError(text, Status.USAGE)
    if id_ in {each.id for each in state.replicas}:
        raise CommandError(
            f"replica {id_} has joined the cluster before, and needs a new id if its disk is lost: "
            f"run corfu sequencer rm {id_}, and then corfu deploy apply",
            Status.NO,
        )
    identity = replica_storage.ReplicaIdentity(state.cluster, id_, Incarnation(os.urandom(16)))
    with _empty_disk(folder) as disk:
        format_joining(
            disk, identity, slot, state, directory, SequencerSettings(), required=required
        )
    text = f"formatted {folder}: replica {id_} of cluster {state.cluster.hex()}, not yet a member"
    return FormatResult(done=True, spare=None, text=text)


def _format_unit(
    bootstrap: Bootstrap,
    id_: UnitId,
    folder: Path,
    empty: EmptyFolder,
    journal_mb: int,
    source: RestoreSource | None,
    replicas: tuple[Address, ...],
    *,
    required: bool,
) -> FormatResult:
    first = next((unit.incarnation for unit in bootstrap.units if unit.id == id_), None)
    if first is None:
        role = "a spare"
    elif empty is EmptyFolder.LOST_DISK or _has_started(_ask_all_replicas(bootstrap, replicas)):
        first, role = None, "a spare with a new incarnation, because the cluster has started before"
    else:
        role = "of the first chains"
    settings = UnitSettings(journal_file_bytes=journal_mb << 20)
    with _empty_disk(folder) as disk:
        if source is not None and first is not None:
            restore_with(
                source,
                lambda each: each.format_units({id_: disk}, bootstrap, settings, required=required),
                is_open=not required,
            )
            role += f", restored below offset {source.end}"
        else:
            format_unit(
                disk,
                cluster=bootstrap.cluster,
                unit=id_,
                incarnation=first or Incarnation(os.urandom(16)),
                sync=bootstrap.sync,
                settings=settings,
                required=required,
            )
    text = f"formatted {folder}: unit {id_} of cluster {bootstrap.cluster.hex()}, {role}"
    return FormatResult(done=True, spare=first is None, text=text)


def _require_majority(
    bootstrap: Bootstrap, id_: ReplicaId, statuses: Sequence[StatusIs]
) -> tuple[Replica, ...]:
    """Return the current replicas. Raise CommandError unless most others respond and vote.

    Without this check, two empty replicas of three could elect a leader and start the log again.
    """
    members = bootstrap.replicas
    if statuses:
        members = max(statuses, key=lambda each: each.applied).layout.replicas
    if id_ not in {each.id for each in members}:
        raise CommandError(
            f"replica {id_} was replaced, and its id cannot be used again: nothing was formatted",
            Status.NO,
        )
    others = {each.id: each.address for each in members if each.id != id_}
    if not others:
        raise CommandError(
            f"replica {id_} is the cluster's only replica, so no other can restore its state: "
            "mount its disk, or keep the units' folders and run corfu recover salvage. If you "
            "have added replicas, list them in the cluster string instead",
            Status.NO,
        )
    if added := set(others.values()) - {each.address for each in bootstrap.replicas}:
        statuses = [*statuses, *_ask_replicas(bootstrap, tuple(added))]
    voters = others.keys() & {each.replica for each in statuses if each.votes and each.layout.epoch}
    if 2 * len(voters) <= len(others):
        raise CommandError(
            f"replica {id_} can be formatted again only while {len(others) // 2 + 1} of the other "
            f"{len(others)} replicas run with their data, and {len(voters)} did so: start them and "
            "try again, or see corfu recover --help if their disks are lost. "
            "If this cluster has never run, generate it again with corfu deploy init",
            Status.UNAVAILABLE,
        )
    return members


def _check_identity(bootstrap: Bootstrap, id_: int, folder: Path, *, is_replica: bool) -> None:
    found: int
    with contextlib.closing(FileDisk(folder)) as disk:
        if is_replica:
            replica = replica_storage.read_identity(disk)
            cluster, found = replica.cluster, replica.replica
        else:
            unit = unit_identity.read_identity(disk)
            cluster, found = unit.cluster, unit.unit
    if (cluster, found) != (bootstrap.cluster, id_):
        role = "replica" if is_replica else "unit"
        raise CommandError(
            f"{folder} holds {role} {found} of cluster {cluster.hex()}, not {role} {id_} of "
            f"cluster {bootstrap.cluster.hex()}: use that cluster's files, or move the folder away",
            Status.LOCAL,
        )


@contextlib.contextmanager
def _empty_disk(folder: Path) -> Iterator[FileDisk]:
    """Create and lock a folder for formatting.

    A folder with files but no identity is renamed, not deleted: an interrupted format leaves such a
    folder, but so does the loss of the identity file.
    """
    in_use = CommandError(f"{folder} is in use by another process", Status.LOCAL)
    if folder.exists() and any(each.name != LOCK_NAME for each in folder.iterdir()):
        aside = folder.with_name(f"{folder.name}.{time.strftime('%Y%m%d-%H%M%S')}")
        with locked(folder, in_use):
            if (folder / "identity").exists():
                raise in_use
            folder.rename(aside)
        warn(f"{folder} had files but no identity: moved it to {aside}")
    with formatting(folder, in_use) as disk:
        yield disk
    sync_folder(folder.parent)


def _has_added_replicas(bootstrap: Bootstrap, current: tuple[Address, ...]) -> bool:
    """Return True if a cluster string names both a founding replica and a later one."""
    founding = {each.address for each in bootstrap.replicas}
    return not founding.isdisjoint(current) and not founding.issuperset(current)


def _has_started(statuses: Sequence[StatusIs]) -> bool:
    return any(each.layout.epoch > 0 for each in statuses)


def _ask_all_replicas(bootstrap: Bootstrap, current: tuple[Address, ...]) -> list[StatusIs]:
    """Ask the bootstrap's replicas, and then the other current ones.

    Those come from CORFU_CLUSTER, which may name another cluster, so they are asked separately.
    """
    founding = tuple(each.address for each in bootstrap.replicas)
    statuses = _ask_replicas(bootstrap, founding)
    if added := tuple(each for each in current if each not in founding):
        try:
            statuses += _ask_replicas(bootstrap, added)
        except DeniedError as error:
            warn(f"the replicas of --cluster are ignored: {error}")
    return statuses


def _ask_replicas(bootstrap: Bootstrap, replicas: tuple[Address, ...]) -> list[StatusIs]:
    """Return the status of each replica of the bootstrap's cluster that responds."""
    answers = run(
        with_any_key(replicas, lambda client: client.statuses(replicas, STATUS_TIMEOUT_S))
    )
    return [answer for answer in answers if answer.layout.cluster == bootstrap.cluster]
