"""Divides a restored archive among its new archivers. No I/O.

Each machine restores by itself, so the members follow from the cluster's id and their number. The
leader replaces their addresses and locations when they first report.
"""

from __future__ import annotations

from xxhash import xxh3_128_digest

from corfu.messages import ArchiveMember, ArchivePlacement
from corfu.sequencer.state.archive import config_of
from corfu.sequencer.state.archive_placement import has_placement
from corfu.sequencer.state.directory import Directory
from corfu.sequencer.state.model import Bootstrap
from corfu.types import Address, Incarnation

_PORT = 9900


def restored_placement(
    directory: Directory, bootstrap: Bootstrap, archivers: int
) -> ArchivePlacement | None:
    """Return the first placement; None if the backed-up archive had every file on each archiver."""
    if not has_placement(directory):
        return None
    config, members = config_of(directory), []
    for seed in range(archivers):
        id_, name = xxh3_128_digest(bootstrap.cluster, seed), f"archiver-{seed + 1}"
        members.append(ArchiveMember(Incarnation(id_), seed, Address(name, _PORT), "", name))
    least = 1 if config is None or config.store else min(config.copies, archivers)
    return ArchivePlacement(1, max(least, *map(len, bootstrap.chains)), tuple(members))
