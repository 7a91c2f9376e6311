"""The empty files in which a replica's folder records the `ListenPolicy` of its bootstrap."""

from __future__ import annotations

from corfu.cluster.exposure import ListenPolicy
from corfu.journal.execute import execute_all
from corfu.journal.planner import replace_file
from corfu.ports import Disk

POLICY_NAMES = {ListenPolicy.CLOSED: "closed", ListenPolicy.OPEN: "open"}


def write_policy(disk: Disk, *, is_open: bool) -> None:
    """Durably record that a new folder's cluster is closed or open."""
    name = POLICY_NAMES[ListenPolicy.OPEN if is_open else ListenPolicy.CLOSED]
    execute_all(disk, replace_file(name, b""))


def read_policy(disk: Disk) -> ListenPolicy:
    """Return a folder's policy. Without a file, it is `UPGRADING` until the features end that."""
    names = disk.names()
    return next(
        (each for each in POLICY_NAMES if POLICY_NAMES[each] in names), ListenPolicy.UPGRADING
    )
