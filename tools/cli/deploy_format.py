"""Formatting of one server's data folder, which a pod runs before its server starts."""

from __future__ import annotations

import os
import re
import shutil
from dataclasses import dataclass
from pathlib import Path

from corfu.runtime.serving import formatting
from corfu.sequencer.process import format_replica
from corfu.sequencer.settings import SequencerSettings
from corfu.sequencer.state.model import Bootstrap
from corfu.storage_units.process import format_unit
from corfu.storage_units.settings import UnitSettings
from corfu.types import Incarnation, ReplicaId, UnitId

from .admin_client import with_any_key
from .failure import CommandError, Status
from .runner import run

_SERVER = re.compile(r"(sequencer|storage)-([1-9][0-9]{0,8})")
_STATUS_TIMEOUT_S = 2.0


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
    bootstrap: Bootstrap, server: str, folder: Path, *, required: bool = False
) -> FormatResult:
    """Format the folder of `sequencer-N` or `storage-N`, unless it is already formatted.

    On its first disk, a unit listed in the bootstrap gets the incarnation given there, so the
    replicas already know it. Once the cluster has started, an empty disk is a replacement, and the
    unit becomes a spare. If the cluster has started but no replica responds, the unit reuses its
    first incarnation. That loses nothing, because the replicas know the epoch for which the unit
    was sealed (rule `old-folder-not-sealed`).

    Raises:
        CommandError: The folder is in use, or the bootstrap lists no such replica.
        OSError: The folder cannot be written.
    """
    found = _SERVER.fullmatch(server)
    if found is None:
        raise CommandError(f"{server!r} is neither sequencer-N nor storage-N", Status.USAGE)
    role, id_ = found[1], int(found[2])
    if (folder / "identity").exists():
        text = f"{folder} is formatted already: nothing was done"
        return FormatResult(done=False, spare=None, text=text)
    if folder.exists():
        # Left by an interrupted format. The identity is written last, so no server has used it.
        shutil.rmtree(folder)
    in_use = CommandError(f"{folder} is in use by another process", Status.LOCAL)
    if role == "sequencer":
        known = {replica.id: replica.incarnation for replica in bootstrap.replicas}
        if (replica := known.get(ReplicaId(id_))) is None:
            raise CommandError(f"the bootstrap lists no replica {id_}", Status.USAGE)
        with formatting(folder, in_use) as disk:
            format_replica(
                disk,
                replica=ReplicaId(id_),
                incarnation=replica,
                bootstrap=bootstrap,
                settings=SequencerSettings(),
                required=required,
            )
        text = f"formatted {folder}: replica {id_} of cluster {bootstrap.cluster.hex()}"
        return FormatResult(done=True, spare=None, text=text)
    incarnation = (
        None if _cluster_has_started(bootstrap) else _first_incarnation(bootstrap, UnitId(id_))
    )
    with formatting(folder, in_use) as disk:
        format_unit(
            disk,
            cluster=bootstrap.cluster,
            unit=UnitId(id_),
            incarnation=incarnation or Incarnation(os.urandom(16)),
            sync=bootstrap.sync,
            settings=UnitSettings(),
            required=required,
        )
    kind = "a spare" if incarnation is None else "of the first chains"
    text = f"formatted {folder}: unit {id_} of cluster {bootstrap.cluster.hex()}, {kind}"
    return FormatResult(done=True, spare=incarnation is None, text=text)


def _first_incarnation(bootstrap: Bootstrap, id_: UnitId) -> Incarnation | None:
    return next((unit.incarnation for unit in bootstrap.units if unit.id == id_), None)


def _cluster_has_started(bootstrap: Bootstrap) -> bool:
    """Return True if a replica reports an epoch. Every bootstrap unit had a folder by then."""
    replicas = tuple(each.address for each in bootstrap.replicas)
    answers = run(
        with_any_key(replicas, lambda client: client.statuses(replicas, _STATUS_TIMEOUT_S))
    )
    return any(
        answer.layout.epoch > 0 for answer in answers if answer.layout.cluster == bootstrap.cluster
    )
