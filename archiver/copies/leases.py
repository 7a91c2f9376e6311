"""Leases that keep an archiver from deleting replaced files while a backup copies them. No I/O."""

from __future__ import annotations

import math
from collections.abc import Callable

from corfu.messages import LeaseArchiveFiles
from corfu.types import Incarnation

LEASE_S = 10.0


class FileLeases:
    """The unexpired leases at one archiver. They are not stored, so a restart ends them."""

    def __init__(self, now: Callable[[], float], is_disk_full: Callable[[], bool]) -> None:
        self._now = now
        self._is_disk_full = is_disk_full
        self._leases: dict[Incarnation, tuple[LeaseArchiveFiles, float]] = {}

    def renew(self, lease: LeaseArchiveFiles) -> None:
        """Replace a client's lease, unless a later request of that client has arrived first."""
        client, sequence = lease.request
        if client not in self._leases or self._leases[client][0].request.sequence < sequence:
            self._leases[client] = lease, self._now() + LEASE_S

    def highest_number(self) -> float:
        """Return the manifest number up to which files are kept; 0 if none are."""
        now = self._now()
        self._leases = {client: each for client, each in self._leases.items() if each[1] > now}
        if not self._leases or self._is_disk_full():
            return 0
        return max(math.inf if e.number is None else e.number for e, _ in self._leases.values())
