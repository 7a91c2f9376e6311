"""The assignment of ids, ports and folders to the servers of an edited cluster file. No I/O."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from msgspec.structs import replace

from corfu.cluster.addresses import parse_address
from corfu.errors import UsageError

from .apply_inventory import Inventory, Phase, Request, Server, match, was_removed, with_members
from .apply_status import ClusterStatus, Member
from .deploy_hosts import address_of
from .deploy_machines import (
    Process,
    process_of,
    role_address,
    setting_of,
    unit_parents,
    unit_process,
)
from .deploy_plan import ClusterPlan, Placement
from .deploy_settings import PORT_MAX
from .rolling_restart import ROLES, SERVERS

_UNIT_PORTS = 200
"""The ports that a machine's units may use: twice their limit, because all may be replaced."""


def options_text(words: Iterable[str]) -> str:
    """Return a server's options, without its cluster string."""
    # Only a unit's --cluster is a generated option. On another server, it is an edit.
    return re.sub(r" --sequencers \S+| --cluster \S+(?= --journal-mb)", "", " ".join(words))


def option_value(options: str, name: str) -> str:
    """Return the value of an option such as `--listen`, or an empty text."""
    found = re.search(rf"(?:^| ){name}[ =](\S+)", options)
    return found[1] if found else ""


@dataclass(frozen=True, slots=True)
class MachineAssigner:
    """Matches the servers of machines with a cluster file.

    Attributes:
        data: The platform's default parent of data folders.
        secrets: The folder in which a server finds its certificates.
    """

    plan: ClusterPlan
    data: str
    secrets: str

    def assign(self, inventory: Inventory, status: ClusterStatus) -> Inventory:
        """Mark the leaving servers, and add the new ones. See `Deployment.assign`."""
        inventory = with_members(inventory, status, self._host_of)
        requests = list(self.requests())
        members = status.members
        used = status.used

        def preference(server: Server) -> tuple[int, ...]:
            """Order the servers so that a machine with fewer units keeps its most useful ones."""
            if server.role != "storage":
                return ROLES.index(server.role), server.is_leaving, server.id
            is_down = server.name not in members or not members[server.name].up
            is_drained = server.id in status.drained and not server.is_drained_by_step
            reasons = server.is_leaving, is_drained, is_down, server.options is None
            return ROLES.index("storage"), *reasons, server.id not in used, server.id

        def candidates(server: Server) -> list[Request]:
            found = [each for each in requests if each[:2] == (server.kind, server.host)]
            if server.role == "storage" and server.options is not None:
                found = [each for each in found if each.disk == posixpath.dirname(server.folder)]
            if not found or was_removed(server, status):
                return []
            refusal = self._refusal(server)
            # A server that has failed to start is replaced, so that its settings can be corrected.
            if refusal is not None and server.phase is not Phase.NEW:
                raise UsageError(refusal)
            return [] if refusal else found

        servers, missing = match(sorted(inventory.servers, key=preference), requests, candidates)
        inventory = replace(inventory, servers=tuple(map(self._updated, servers)))
        for request in missing:
            is_unit = request.kind == "storage"
            address = self._free_address(request, inventory, status) if is_unit else ""
            inventory = inventory.with_added(self._new_server(request, inventory, address))
        return inventory

    def with_first_servers(self, inventory: Inventory, placement: Placement) -> Inventory:
        """Add the servers of a new cluster, whose ids follow the order of the file."""
        units = map(str, placement.units.values())
        for request in self.requests():
            address = next(units) if request.kind == "storage" else ""
            server = self._new_server(request, inventory, address)
            server = replace(server, phase=Phase.JOINED, cluster=placement.cluster)
            inventory = inventory.with_added(server)
        return inventory

    def requests(self) -> Iterator[Request]:
        """Yield the servers that the file asks for."""
        for host, machine in self.plan.machines.items():
            for role in ROLES:
                if role == "storage":
                    parents = unit_parents(self.plan, host)
                    yield from (Request(role, host, (e or self.data).rstrip("/")) for e in parents)
                elif role == "mirror":
                    yield from (
                        Request(f"mirror-{e}", host) for e in dict.fromkeys(machine.mirrors)
                    )
                elif getattr(machine, setting_of(role)):
                    yield Request(role, host)

    def process(self, server: Server, cluster: str = "CLUSTER") -> Process:
        """Return the process of a server that stays. A unit keeps its port and its folder."""
        if server.role != "storage":
            return process_of(self.plan, server.host, server.name)
        parent = posixpath.dirname(server.folder)
        data = None if parent == self.data else parent
        port = parse_address(server.address).port
        return unit_process(self.plan, cluster, server.host, server.id, port, data)

    def _options(self, server: Server) -> str:
        return options_text(self.process(server).all_options(self.plan, self.secrets))

    def _folder(self, server: Server) -> str:
        process = self.process(server)
        return process.folder(self.data) if process.has_folder else ""

    def _host_of(self, _name: str, member: Member) -> str:
        own = parse_address(member.address).host
        return next((e for e in self.plan.machines if address_of(e, 1).host == own), own)

    def _refusal(self, server: Server) -> str | None:
        """Return the refusal of a setting that would change a server's address or folder."""
        if server.options is None:
            return None
        if server.folder != self._folder(server):
            move = "move the server to another machine"
            if server.role == "archiver":
                move = "first apply archiver = false for that machine, which moves its files away"
            names = {"backup": "backup_store", "archiver": "archiver_data, data or unit_data"}
            return (
                f"{names.get(server.role, 'data')} cannot be changed for {server}, whose data is "
                f"in {server.folder or 'S3'}: set it back, or {move}"
            )
        if server.role not in SERVERS:
            return None
        port = parse_address(server.address).port
        first = role_address(self.plan, server.host, server.role).port
        if not first <= port < first + (_UNIT_PORTS if server.role == "storage" else 1):
            return (
                f"{setting_of(server.role)}_port cannot be changed for {server}, which uses port "
                f"{port}: set it back for this machine"
            )
        if option_value(server.options, "--listen") != option_value(
            self._options(server), "--listen"
        ):
            return f"ipv6 cannot be changed, because {server} would lose contact with the others"
        return None

    def _updated(self, server: Server) -> Server:
        if server.is_leaving:
            return server
        server = replace(server, zone=self.plan.machines[server.host].zone)
        return server if server.options is None else server.with_options(self._options(server))

    def _new_server(self, request: Request, inventory: Inventory, address: str) -> Server:
        """Return a server with the next id. Only a unit needs an `address`."""
        kind, host, disk = request
        assert host is not None
        name = f"{kind}-{1 if kind == 'backup' else inventory.next_id(kind)}"
        zone = self.plan.machines[host].zone
        server = Server(name if kind in ROLES else kind, host, zone=zone, phase=Phase.NEW)
        if kind == "storage":
            server = replace(server, address=address, folder=f"{disk}/{name}")
        elif kind in SERVERS:
            server = replace(server, address=str(role_address(self.plan, host, kind)))
            for other in inventory.servers:
                if other.address == server.address and other.role != kind:
                    raise UsageError(
                        f"{other} uses {other.address}: change {setting_of(kind)}_port"
                    )
        return replace(server, options=self._options(server), folder=self._folder(server))

    def _free_address(self, request: Request, inventory: Inventory, status: ClusterStatus) -> str:
        host = request.place
        assert host is not None
        taken = {each.address for each in inventory.servers}
        taken |= {each.address for each in status.units if each.up}
        taken |= {str(role_address(self.plan, host, role)) for role in ("sequencer", "archiver")}
        for port in range(role_address(self.plan, host, "storage").port, PORT_MAX + 1):
            if (address := str(address_of(host, port))) not in taken:
                return address
        raise UsageError(f"{host} has no free port for a new unit: lower unit_port")
