"""The directory's table of expected services (rule `expected-until-removed`). No I/O.

A row holds the error with which its service has exited, or nothing. The commands need
`ClusterFeature.RELEASE_0_7`.
"""

from __future__ import annotations

from typing import NamedTuple

from corfu.errors import LimitError
from corfu.messages import SERVICES_MAX, ServiceKind

from .directory import Directory, DirectoryCommand, Kind
from .mirror_copies import is_promoted


class ServiceId(NamedTuple):
    """The identity of a service, which lasts through its restarts."""

    kind: ServiceKind
    name: str

    @property
    def key(self) -> bytes:
        """The name of its row."""
        return bytes([self.kind]) + self.name.encode()


def expected_services(directory: Directory) -> dict[ServiceId, str]:
    """Return the expected services, each with its final error or ""."""
    return {
        ServiceId(ServiceKind(key[0]), key[1:].decode()): error.decode()
        for key, error in directory.entries(Kind.SERVICE).items()
    }


def forget_services(directory: Directory) -> None:
    """Remove all rows, for a new cluster that has other services."""
    for key in list(directory.entries(Kind.SERVICE)):
        directory.remove(Kind.SERVICE, key)


class ExpectService(DirectoryCommand, frozen=True):
    """Command that stores a service's row, in place of the one of its kind named `replaces`."""

    service: ServiceId
    error: str = ""
    replaces: str = ""

    def problem(self, directory: Directory) -> str | None:
        """Return why the command would be rejected, or None."""
        rows, (kind, name) = directory.entries(Kind.SERVICE), self.service
        if kind is ServiceKind.MIRROR and is_promoted(directory, name):
            return f"mirror {name} is promoted"
        if self.replaces:
            is_first = self.service.key not in rows and ServiceId(kind, self.replaces).key in rows
            return None if is_first else f"{self.replaces} is already replaced"
        is_full = self.service.key not in rows and len(rows) >= SERVICES_MAX
        return str(LimitError("services", SERVICES_MAX)) if is_full else None

    def apply(self, directory: Directory) -> str | None:
        """Store the row."""
        if (problem := self.problem(directory)) is None:
            directory.remove(Kind.SERVICE, ServiceId(self.service.kind, self.replaces).key)
            directory.put(Kind.SERVICE, self.service.key, self.error.encode())
        return problem


class ForgetService(DirectoryCommand, frozen=True):
    """Command that removes a service's row, if it has one."""

    service: ServiceId

    def apply(self, directory: Directory) -> str | None:
        """Remove the row."""
        directory.remove(Kind.SERVICE, self.service.key)
        return None
