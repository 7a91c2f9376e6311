"""The directory's table of expected services (rule `expected-until-removed`). No I/O.

The commands need `ClusterFeature.RELEASE_0_7`.
"""

from __future__ import annotations

from typing import ClassVar, NamedTuple

from msgspec import Struct

from corfu.errors import LimitError
from corfu.formats import schema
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


class ServiceRow(Struct, frozen=True):
    """What the cluster stores about an expected service.

    Attributes:
        error: The error with which it has exited, or "".
        interval_s: The time between the runs of a backup that a timer starts, or 0.
        has_started: False for a service that a deployment has added, until its first heartbeat.
        writer: The label of its key, if that is a writer's without the gateway mark; else empty.
    """

    omits_empty_last_field: ClassVar[bool] = True

    error: str = ""
    interval_s: int = 0
    has_started: bool = True
    writer: tuple[str, ...] = ()


NOT_STARTED = ServiceRow(has_started=False)


def row_of(directory: Directory, service: ServiceId) -> ServiceRow | None:
    """Return a service's row, if it is expected."""
    row = directory.get(Kind.SERVICE, service.key)
    return None if row is None else schema.unpack(ServiceRow, row)


def expected_services(directory: Directory) -> dict[ServiceId, ServiceRow]:
    """Return the rows of all expected services."""
    return {
        ServiceId(ServiceKind(key[0]), key[1:].decode()): schema.unpack(ServiceRow, row)
        for key, row in directory.entries(Kind.SERVICE).items()
    }


def forget_services(directory: Directory) -> None:
    """Remove all rows, for a restored or outdated directory. Running services add theirs again."""
    for key in list(directory.entries(Kind.SERVICE)):
        directory.remove(Kind.SERVICE, key)


class ExpectService(DirectoryCommand, frozen=True):
    """Command that stores a service's row, in place of the one of its kind named `replaces`."""

    service: ServiceId
    row: ServiceRow
    replaces: str = ""

    def problem(self, directory: Directory) -> str | None:
        """Return why the command would be rejected, or None."""
        rows, (kind, name) = directory.entries(Kind.SERVICE), self.service
        if kind is ServiceKind.MIRROR and is_promoted(directory, name):
            return f"mirror {name} is promoted"
        if not self.row.has_started and self.service.key in rows:
            return f"{kind.noun} {name} is already expected"
        if self.replaces:
            is_first = self.service.key not in rows and ServiceId(kind, self.replaces).key in rows
            return None if is_first else f"{self.replaces} is already replaced"
        is_full = self.service.key not in rows and len(rows) >= SERVICES_MAX
        return str(LimitError("services", SERVICES_MAX)) if is_full else None

    def apply(self, directory: Directory) -> str | None:
        """Store the row."""
        if (problem := self.problem(directory)) is None:
            directory.remove(Kind.SERVICE, ServiceId(self.service.kind, self.replaces).key)
            directory.put(Kind.SERVICE, self.service.key, schema.pack(self.row))
        return problem


class ForgetService(DirectoryCommand, frozen=True):
    """Command that removes a service's row, if it has one."""

    service: ServiceId

    def apply(self, directory: Directory) -> str | None:
        """Remove the row."""
        directory.remove(Kind.SERVICE, self.service.key)
        return None
