"""The inventory of a deployment: its servers, and how they match an edited cluster file. No I/O.

The cluster file has no ids, so the inventory stores them. An id is stored before its server is
formatted, and is never given to another server. The inventory may be an outdated copy, so the ids
of replicas and units are first reserved in the cluster.
"""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from corfu.errors import UsageError
from corfu.sequencer.state.model import decode_bootstrap

from .apply_status import ClusterStatus, Member
from .deploy_plan import ArchiveDefaults

INVENTORY_VERSION = 2
"""With version 1, the generated files were a part of the state."""
MEMBER_ROLES = ("sequencer", "storage")


class Phase(enum.StrEnum):
    """How far a server has been set up."""

    NEW = "new"
    STARTED = "started"
    JOINED = "joined"
    """The cluster has listed it. A replica that is no longer listed can never return."""


class Server(Struct, frozen=True, omit_defaults=True):
    """A server of any role.

    Attributes:
        name: Its role and its id, such as `storage-3`.
        host: Its machine, or its workload in Kubernetes.
        address: The address of a replica, a unit or an archiver.
        folder: Its data folder, if it has one on a machine.
        options: Its generated options, without the cluster string, or in Kubernetes a digest of its
            pod template. None for a server that an operator has set up.
        new_options: Changed options that are not yet in its files.
        cluster: The cluster string in its files.
        is_leaving: Whether the cluster file no longer has it.
        is_drained_by_step: Whether a step has drained it, which is undone if the unit stays.
        needs_restart: Whether it runs with an outdated command.
    """

    name: str
    host: str
    address: str = ""
    folder: str = ""
    zone: str | None = None
    options: str | None = None
    new_options: str | None = None
    cluster: str = ""
    phase: Phase = Phase.JOINED
    is_leaving: bool = False
    is_drained_by_step: bool = False
    needs_restart: bool = False

    @property
    def role(self) -> str:
        """The role in its name."""
        return self.name.partition("-")[0]

    @property
    def id(self) -> int:
        """The id in its name, or 0 if it has none."""
        suffix = self.name.partition("-")[2]
        return int(suffix) if suffix.isdecimal() else 0

    @property
    def kind(self) -> str:
        """Its role, or for a mirror its name."""
        return self.name if self.role == "mirror" else self.role

    @property
    def needs_files(self) -> bool:
        """Whether it is about to start with options that its files do not have yet."""
        return not self.is_leaving and (self.phase is Phase.NEW or self.new_options is not None)

    def with_options(self, options: str) -> Server:
        """Return the server with the options that the cluster file gives it."""
        if self.options is None:
            return replace(self, options=options)
        # After an interruption, its files may have either the old or the new options.
        is_current = options == self.options and self.new_options is None
        return self if is_current else replace(self, new_options=options)

    def __str__(self) -> str:
        """Return its name and its host."""
        return f"{self.name} ({self.host})"


class Inventory(Struct, frozen=True):
    """The contents of `servers.json`. All generated files follow from it and the cluster file.

    Attributes:
        last_ids: The highest id that each role has used.
        fixed: The settings of the cluster file that can no longer be changed.
        plan_digest: The `ClusterPlan.digest` of the cluster file that was last applied.
    """

    bootstrap: str
    servers: tuple[Server, ...]
    last_ids: dict[str, int] = {}
    platform: str = ""
    defaults: ArchiveDefaults | None = None
    fixed: dict[str, object] = {}
    console_token: str = ""
    plan_digest: str = ""
    version: int = INVENTORY_VERSION

    @property
    def cluster(self) -> str:
        """The cluster string of the generated files."""
        return max(each.cluster for each in self.servers)

    def check_cluster(self, status: ClusterStatus) -> None:
        """Raise UsageError if a status is that of another cluster."""
        if status.cluster_id != (own := decode_bootstrap(self.bootstrap).cluster.hex()):
            raise UsageError(
                f"the folder belongs to cluster {own}, but cluster {status.cluster_id} runs at its "
                "addresses: give that cluster's folder with --folder"
            )

    def next_id(self, role: str) -> int:
        """Return the lowest id above all that a role has used."""
        return self.last_ids.get(role, 0) + 1

    def with_added(self, *servers: Server) -> Inventory:
        """Return the inventory with further servers."""
        last_ids = dict(self.last_ids)
        for each in servers:
            last_ids[each.role] = max(last_ids.get(each.role, 0), each.id)
        return replace(self, servers=(*self.servers, *servers), last_ids=last_ids)


class Request(NamedTuple):
    """A server that the cluster file asks for.

    Attributes:
        kind: See `Server.kind`.
        place: Its host, or its zone in Kubernetes.
        disk: The parent of a unit's data folder.
    """

    kind: str
    place: str | None
    disk: str = ""


def with_members(
    inventory: Inventory, status: ClusterStatus, host_of: Callable[[str, Member], str]
) -> Inventory:
    """Add the replicas and units that an operator has set up, and skip the cluster's ids."""
    omitted = {each.name for each in inventory.servers}
    omitted |= {f"storage-{id_}" for id_ in status.drained - status.used}
    inventory = inventory.with_added(
        *(
            Server(name, host_of(name, member), member.address, zone=member.zone)
            for name, member in status.members.items()
            if name not in omitted
        )
    )
    former = (*status.drained, *(each.id for each in status.left))
    used = {"storage": max(former, default=0)} | status.last_ids
    raised = {role: max(id_, inventory.last_ids.get(role, 0)) for role, id_ in used.items()}
    return replace(inventory, last_ids=inventory.last_ids | raised)


def with_joined(servers: Iterable[Server], status: ClusterStatus) -> tuple[Server, ...]:
    """Record which of the started servers the cluster lists."""
    members = status.members
    return tuple(
        replace(each, phase=Phase.JOINED)
        if each.phase is Phase.STARTED and each.name in members
        else each
        for each in servers
    )


def was_removed(server: Server, status: ClusterStatus) -> bool:
    """Return True for a replica that is no longer a member."""
    is_former = server.phase is Phase.JOINED
    return server.role == "sequencer" and is_former and server.name not in status.members


def match(
    servers: Iterable[Server],
    requests: Sequence[Request],
    candidates: Callable[[Server], Iterable[Request]],
) -> tuple[tuple[Server, ...], list[Request]]:
    """Give each server, in order, one of the requests that it could fulfil.

    Returns the servers, of which those without a request are leaving, and the other requests.
    """
    remaining = Counter(requests)
    matched = []
    for server in servers:
        request = next((each for each in candidates(server) if remaining[each]), None)
        if request is None:
            # Its files are no longer updated, so they must be written again if it stays after all.
            matched.append(replace(server, is_leaving=True, cluster=""))
        else:
            remaining[request] -= 1
            matched.append(replace(server, is_leaving=False))
    return tuple(matched), list(remaining.elements())
