"""Creation of the data folders, bootstrap and first keys of a new cluster."""

from __future__ import annotations

import os
import shutil
from collections.abc import Mapping, Sequence
from contextlib import closing
from pathlib import Path

from corfu.cluster.layout import Replica, Unit
from corfu.config import MIN_REPLICAS_DEFAULT
from corfu.keys import ClusterKey
from corfu.runtime.disk import FileDisk
from corfu.runtime.key_files import write_key_file
from corfu.sequencer.listen_policy import write_policy
from corfu.sequencer.process import format_replica
from corfu.sequencer.settings import SequencerSettings
from corfu.sequencer.state.model import Bootstrap
from corfu.storage_units.process import format_unit
from corfu.storage_units.settings import UnitSettings
from corfu.storage_units.storage.identity import read_identity
from corfu.types import Address, ClusterId, Incarnation, ReplicaId, SyncMode, UnitId

CLUSTER_KEY_FILE, ADMIN_KEY_FILE = "cluster.key", "admin.key"


def write_first_keys(folder: Path, cluster: ClusterId | None = None) -> ClusterKey:
    """Generate a cluster key, and write it and an admin key into `folder`.

    Without `cluster`, the key is for a new cluster id.

    Raises:
        OSError: One of the files exists or cannot be written. Neither file is then created.
    """
    key = ClusterKey.new(cluster or ClusterId(os.urandom(8)), os.urandom)
    write_key_file(folder / CLUSTER_KEY_FILE, key)
    try:
        write_key_file(folder / ADMIN_KEY_FILE, key.first_admin())
    except BaseException:
        (folder / CLUSTER_KEY_FILE).unlink()
        raise
    return key


def format_folders(
    folder: Path,
    *,
    sequencers: Mapping[int, Address],
    units: Mapping[int, Address],
    chains: Sequence[Sequence[int]],
    sync: SyncMode,
    journal_mb: int,
    key: ClusterKey | None = None,
) -> None:
    """Format a data folder for each replica and unit of a new cluster.

    Units in no chain are spares, which register with the cluster when they start. The units'
    journal files have `journal_mb` MiB. With `key`, the cluster takes that key's cluster id and
    requires keys.

    Raises:
        OSError: The disk is full, or a folder cannot be written.
    """
    bootstrap = new_bootstrap(sequencers=sequencers, units=units, chains=chains, sync=sync, key=key)
    known = {unit.id: unit.incarnation for unit in bootstrap.units}
    for id_ in map(UnitId, units):
        with new_disk(folder / f"storage-{id_}") as disk:
            format_unit(
                disk,
                cluster=bootstrap.cluster,
                unit=id_,
                incarnation=known.get(id_) or Incarnation(os.urandom(16)),
                sync=sync,
                settings=UnitSettings(journal_file_bytes=journal_mb << 20),
                required=key is not None,
            )
    for replica in bootstrap.replicas:
        with new_disk(folder / f"sequencer-{replica.id}") as disk:
            format_replica(
                disk,
                replica=replica.id,
                incarnation=replica.incarnation,
                bootstrap=bootstrap,
                settings=SequencerSettings(),
                required=key is not None,
            )
            write_policy(disk, is_open=False)


def new_bootstrap(
    *,
    sequencers: Mapping[int, Address],
    units: Mapping[int, Address],
    chains: Sequence[Sequence[int]],
    sync: SyncMode,
    key: ClusterKey | None = None,
) -> Bootstrap:
    """Return the bootstrap of a new cluster, with new random incarnations."""
    members = {id_ for chain in chains for id_ in chain}
    return Bootstrap(
        cluster=ClusterId(os.urandom(8)) if key is None else key.cluster,
        replicas=tuple(
            Replica(ReplicaId(id_), Incarnation(os.urandom(16)), address)
            for id_, address in sequencers.items()
        ),
        units=tuple(
            Unit(UnitId(id_), Incarnation(os.urandom(16)), address)
            for id_, address in units.items()
            if id_ in members
        ),
        chains=tuple(tuple(UnitId(id_) for id_ in chain) for chain in chains),
        sync=sync,
        min_replicas=min(MIN_REPLICAS_DEFAULT, *(len(chain) for chain in chains)),
    )


def reformat_unit(folder: Path, journal_mb: int, *, keys: bool = False) -> None:
    """Replace a unit's data folder with an empty one, as after a disk replacement.

    The unit keeps its id and address, but loses its data and gets a new incarnation. No process may
    be using the folder.

    Raises:
        OSError: The folder cannot be removed or written.
    """
    with closing(FileDisk(folder)) as old:
        identity = read_identity(old)
    shutil.rmtree(folder)
    with new_disk(folder) as disk:
        format_unit(
            disk,
            cluster=identity.cluster,
            unit=identity.unit,
            incarnation=Incarnation(os.urandom(16)),
            sync=identity.sync,
            settings=UnitSettings(journal_file_bytes=journal_mb << 20),
            required=keys,
        )


def new_disk(path: Path) -> closing[FileDisk]:
    """Create a data folder, and open it."""
    path.mkdir()
    return closing(FileDisk(path))
