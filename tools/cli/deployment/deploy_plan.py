"""The cluster description file, and the placement of servers on machines."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

import msgspec

from corfu.cluster.addresses import parse_addresses, parse_reachable
from corfu.config import MIN_REPLICAS_DEFAULT
from corfu.tools.cli.common.tables import counted
from corfu.types import Address, SyncMode

from .deploy_hosts import address_of
from .deploy_logins import LoginPlan
from .deploy_settings import OLDER_TLS_SETTINGS, PORT_MAX, check_settings
from .deploy_toml import KeyPath, PlanError, load_toml

LOGIN_ROLES = ("gateway", "pulsar")
"""The servers that the section [logins] applies to."""

TLS_ROLES = ("gateway", "kinesis", "pulsar", "console")
"""The servers that the setting `tls` applies to."""

_TCP_PORTS = ("gateway_port", "kinesis_port", "pulsar_port", "pulsar_http_port", "console_port")


class Machine(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The servers to run on one machine. Ports and `data` default to those of the cluster.

    Attributes:
        unit_data: A folder for each unit, in place of `data`.
        gateway_advertise: The gateway's address for clients, if it is not the machine's.
        archiver: Whether it runs an archiver. None leaves that to `ClusterPlan.archive`.
        archiver_data: A folder for the archiver, in place of `data`.
        mirrors: The names of the mirrors that it runs.
    """

    replica: bool = False
    units: int = 0
    gateway: bool = False
    zone: str | None = None
    replica_port: int | None = None
    unit_port: int | None = None
    gateway_port: int | None = None
    data: str | None = None
    unit_data: tuple[str, ...] | None = None
    gateway_advertise: str | None = None
    archiver: bool | None = None
    archiver_port: int | None = None
    archiver_data: str | None = None
    mirrors: tuple[str, ...] = ()
    kinesis: bool = False
    kinesis_port: int | None = None
    pulsar: bool = False
    pulsar_port: int | None = None
    pulsar_http_port: int | None = None
    console: bool = False
    console_port: int | None = None
    backup: bool = False

    @property
    def is_used(self) -> bool:
        """Whether it runs anything."""
        servers = self.replica, self.units, self.archiver
        return any((*servers, self.has_gateway, self.mirrors, self.console, self.backup))

    @property
    def has_gateway(self) -> bool:
        """Whether it runs a gateway of any protocol."""
        return self.gateway or self.kinesis or self.pulsar


class MirrorPlan(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A mirror into the cluster.

    Attributes:
        source: The replicas of the cluster that it copies from.
        source_keys: Whether the source requires keys. None means the same as this cluster.
    """

    source: str = msgspec.field(name="from")
    streams: tuple[str, ...] = ()
    groups: tuple[str, ...] = ()
    prefix: str | None = None
    source_keys: bool | None = msgspec.field(default=None, name="from_keys")
    failback: str | None = None
    resume: str | None = None
    policies: bool | None = None
    deletions: bool | None = None
    kafka_groups: bool | None = None

    @property
    def subject(self) -> str:
        """What the mirror copies, as text."""
        return ", ".join(self.streams) or f"the streams of mirror {self.failback or self.resume}"

    def arguments(self, name: str) -> tuple[str, ...]:
        """Return the arguments of `corfu mirror start`. None has a space."""
        source = ",".join(map(str, parse_addresses(self.source)))
        found = [name, f"--from={source}"]
        values = {
            "streams": ",".join(self.streams),
            "failback": self.failback,
            "resume": self.resume,
        }
        found += [f"--{option}={value}" for option, value in values.items() if value]
        if self.groups:
            found.append(f"--groups={','.join(self.groups)}")
        if self.prefix is not None:
            found.append(f"--prefix={self.prefix}")
        flags = {
            "policies": self.policies,
            "deletions": self.deletions,
            "kafka-groups": self.kafka_groups,
        }
        found += [
            f"--{flag}" if on else f"--no-{flag}" for flag, on in flags.items() if on is not None
        ]
        return tuple(found)


class Kubernetes(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Kubernetes settings. The disks are the volume sizes per unit and per archiver."""

    namespace: str = "default"
    disk: str = "100Gi"
    storage_class: str | None = None
    archiver_disk: str | None = None


class ArchiveDefaults(msgspec.Struct, frozen=True):
    """The choices of `corfu deploy init` that stay fixed for a deployment.

    Attributes:
        places_archivers: The default of `ClusterPlan.archive`.
        activates_itself: Whether the archive becomes active without `corfu archive on`.
        archiver_disk: The default of `Kubernetes.archiver_disk`, unless the archive is in S3.
        is_closed: Whether `keys` defaults to true, and `tls` to `keys`. Release 0.6 had neither.
    """

    places_archivers: bool
    activates_itself: bool
    archiver_disk: str | None = None
    is_closed: bool = False


class ClusterPlan(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Contents of the cluster description file.

    Attributes:
        together: Whether units of one chain may share a machine.
        image: The container image.
        keys: Whether the cluster requires keys. Only an `is_older` deployment can leave it None.
        tls: Whether the gateways and the consoles use TLS. See `has_tls`.
        unit_port: The port of a machine's first unit. Further units use the next ports.
        data: The parent of the servers' data folders. None means the platform's default.
        archive_store: The URL of the archive in S3. None means the archivers' folders.
        backup_store: The folder or the URL in S3 that the backup service writes to.
        ipv6: Whether the servers use IPv6. None means yes if a host is an IPv6 address.
        archive: Whether the machines with units run archivers. None leaves that to `defaults`.
        defaults: Not part of the file. None for a deployment that an older release has created.
        digest: Not part of the file. It identifies the file's settings, except for `image`.
    """

    machines: dict[str, Machine]
    chains: int = 1
    copies: int = 3
    sync: SyncMode = SyncMode.ALWAYS
    journal_mb: int = 32
    together: bool = False
    keys: bool | None = None
    tls: bool | None = None
    image: str = "corfu-log"
    replica_port: int = 9700
    unit_port: int = 9710
    gateway_port: int = 9092
    data: str | None = None
    kubernetes: Kubernetes = Kubernetes()
    archiver_port: int = 9900
    archive_store: str | None = None
    mirrors: dict[str, MirrorPlan] = {}
    kinesis_port: int = 4567
    pulsar_port: int = 6650
    pulsar_http_port: int = 8080
    pulsar_tls: bool | None = None
    console_port: int = 9780
    console_tls: bool | None = None
    backup_store: str | None = None
    backup_keep: str | None = None
    ipv6: bool | None = None
    gateway_tls: bool | None = None
    logins: LoginPlan = LoginPlan()
    min_copies: int | None = None
    archive: bool | None = None
    defaults: ArchiveDefaults | None = None
    digest: str = ""

    @property
    def places_archivers(self) -> bool:
        """Whether a machine with units runs an archiver unless it has `archiver = false`."""
        by_default = self.defaults is not None and self.defaults.places_archivers
        return by_default if self.archive is None else self.archive

    @property
    def replica_options(self) -> tuple[str, ...]:
        """The options that keep the archive of a new cluster off, if it needs them."""
        is_off = self.defaults is not None and not self.defaults.activates_itself
        return ("--set", "idle_archive=false") if is_off else ()

    @property
    def chain_units_min(self) -> int:
        """The fewest units that a chain needs to accept appends: `min_copies` or its default."""
        return self.min_copies or min(MIN_REPLICAS_DEFAULT, self.copies)

    @property
    def is_ipv6(self) -> bool:
        """Whether the servers listen on IPv6 addresses."""
        return any(":" in host for host in self.machines) if self.ipv6 is None else self.ipv6

    @property
    def backup_folder(self) -> str | None:
        """The `backup_store`, if it is a folder."""
        return self.backup_store if (self.backup_store or "").startswith("/") else None

    @property
    def backup_options(self) -> tuple[str, ...]:
        """The options of `corfu backup create`."""
        return "--follow", *([f"--keep={self.backup_keep}"] if self.backup_keep else [])

    def hosts_with(self, role: str) -> list[str]:
        """Return the machines on which a setting such as `console` is true."""
        return [host for host, machine in self.machines.items() if getattr(machine, role)]

    @property
    def is_older(self) -> bool:
        """Whether release 0.6 or an earlier one has generated the deployment."""
        return self.defaults is None or not self.defaults.is_closed

    def has_tls(self, role: str) -> bool:
        """Return True if a role uses TLS."""
        chosen = self._chosen_tls(role)
        return self.has_tls_by_default(role) if chosen is None else chosen

    def has_tls_by_default(self, role: str) -> bool:
        """Return True if a role uses TLS unless the file has a setting for that."""
        if self.is_older and role != "pulsar":
            return role == "gateway" and self.logins.is_enabled
        return role in TLS_ROLES and bool(self.keys)

    def _chosen_tls(self, role: str) -> bool | None:
        own: bool | None = getattr(self, f"{role}_tls", None)
        return self.tls if own is None and role in TLS_ROLES else own

    def consent_options(self, role: str) -> list[str]:
        """Return the options with which a server may listen without keys, or without TLS."""
        if role in ("mirror", "backup"):
            return []
        is_plaintext = self._chosen_tls(role) is False
        return ["--open"] * (self.keys is False) + ["--plaintext"] * is_plaintext

    def login_options(self, role: str, folder: str) -> list[str]:
        """Return a server's options for [logins], given the folder with the files that it names."""
        found = self.logins.options(folder) if role in LOGIN_ROLES else []
        if role == "gateway" and self.logins.has_oauth and not self.has_tls(role):
            # Without TLS, a gateway offers OAUTHBEARER only if it is listed.
            scram = ("SCRAM-SHA-256", "SCRAM-SHA-512") if self.logins.passwords else ()
            found += [f"--sasl={each}" for each in (*scram, "OAUTHBEARER")]
        return found

    def needs_source_key(self, mirror: str) -> bool:
        """Return True if a mirror's source requires keys."""
        own = self.mirrors[mirror].source_keys
        return bool(self.keys) if own is None else own

    def hosts_of(self, mirror: str) -> list[str]:
        """Return the machines that run a mirror."""
        return [host for host, machine in self.machines.items() if mirror in machine.mirrors]


@dataclass(frozen=True, slots=True)
class Placement:
    """Address of each server by id, and the units of each chain, head first.

    Attributes:
        gateways: The addresses that Kafka clients connect to.
        zones: The zone of each host that has one.
        kinesis: The addresses that Kinesis clients connect to.
        pulsar: The addresses that Pulsar clients connect to.
    """

    replicas: Mapping[int, Address]
    units: Mapping[int, Address]
    chains: tuple[tuple[int, ...], ...]
    gateways: Mapping[int, Address] = field(default_factory=dict)
    zones: Mapping[str, str] = field(default_factory=dict)
    archivers: Mapping[int, Address] = field(default_factory=dict)
    kinesis: Mapping[int, Address] = field(default_factory=dict)
    pulsar: Mapping[int, Address] = field(default_factory=dict)

    @property
    def cluster(self) -> str:
        """The cluster string that clients connect to."""
        return ",".join(str(each) for each in self.replicas.values())

    @property
    def spares(self) -> tuple[int, ...]:
        """The units that are in no chain."""
        used = {id_ for chain in self.chains for id_ in chain}
        return tuple(id_ for id_ in self.units if id_ not in used)


def parse_plan(
    text: str, add_defaults: Callable[[ClusterPlan], ClusterPlan] = lambda plan: plan
) -> ClusterPlan:
    """Parse and validate a cluster description.

    Raises:
        PlanError: The description is invalid.
    """
    table = load_toml(text)
    check_settings(table)
    plan = add_defaults(msgspec.convert(table, ClusterPlan))
    for host in plan.machines:
        address_of(host, plan.replica_port)
        _check_ports(plan, host)
        _check_machine(plan, host)
    if plan.archive_store and not any(each.archiver for each in plan.machines.values()):
        raise PlanError(
            "there is an archive_store but no archiver: set archiver = true on two machines",
            ("archive_store",),
        )
    _check_min_copies(plan)
    _check_mirrors(plan)
    _check_backup(plan)
    _check_logins(plan)
    _check_tls(plan)
    return plan


def _check_min_copies(plan: ClusterPlan) -> None:
    if plan.min_copies is not None and plan.min_copies > plan.copies:
        text = f"min_copies is {plan.min_copies}, but cannot exceed copies ({plan.copies})"
        raise PlanError(text, ("min_copies",))


def _check_logins(plan: ClusterPlan) -> None:
    plan.logins.check()
    if not plan.logins.is_enabled:
        return
    if plan.keys is False:
        raise PlanError("tokens and certificates map to keys: set keys = true", ("logins",))
    if not any(map(plan.hosts_with, LOGIN_ROLES)):
        text = "[logins] needs a gateway: set gateway = true or pulsar = true on a machine"
        raise PlanError(text, ("logins",))
    # Without `keys` and its folder's defaults, a file does not show whether it has TLS.
    if plan.logins.tls_login_ca and plan.keys:
        for role in filter(plan.hosts_with, LOGIN_ROLES):
            if not plan.has_tls(role):
                raise PlanError("tls_login_ca needs TLS: set tls = true", ("tls",))


def _check_tls(plan: ClusterPlan) -> None:
    """Refuse what contradicts `tls`. In an older deployment, a role may keep the TLS it has."""
    tls = bool(plan.keys) if plan.tls is None and not plan.is_older else plan.tls
    for name in OLDER_TLS_SETTINGS:
        role, own = name.removesuffix("_tls"), getattr(plan, name)
        if plan.is_older and tls is False:
            if own is None and plan.hosts_with(role) and plan.has_tls_by_default(role):
                raise PlanError(
                    f"tls = false would disconnect the TLS clients of {role}: add {name} = true "
                    f"to keep its TLS, or {name} = false to remove it",
                    ("tls",),
                )
        elif tls is not None and own not in (None, tls):
            text = f"tls applies to all gateways and consoles, and follows keys: remove {name}"
            raise PlanError(text, (name,))


def _check_backup(plan: ClusterPlan) -> None:
    hosts, store = plan.hosts_with("backup"), plan.backup_store
    if len(hosts) > 1:
        text = f"only one process may write to a backup: remove backup = true from {hosts[1]}"
        raise PlanError(text, ("machines", hosts[1], "backup"))
    if hosts and not store:
        text = f"{hosts[0]} runs the backup: set backup_store to a folder or an S3 URL, at the top"
        raise PlanError(text, ("machines", hosts[0], "backup"))
    if not hosts and (store or plan.backup_keep):
        text = "no machine runs the backup: set backup = true on one"
        raise PlanError(text, ("backup_store" if store else "backup_keep",))
    if store and store.rstrip("/") == (plan.archive_store or "").rstrip("/"):
        text = "backup_store is the same as archive_store: give the backup its own URL"
        raise PlanError(text, ("backup_store",))


def _check_mirrors(plan: ClusterPlan) -> None:
    for host, machine in plan.machines.items():
        if unknown := [name for name in machine.mirrors if name not in plan.mirrors]:
            raise PlanError(
                f"{host} runs the mirror {unknown[0]}, which is not defined: add a section "
                f"[mirrors.{unknown[0]}] with from and streams",
                ("machines", host, "mirrors"),
            )
    targets: dict[str, str] = {}
    for name, mirror in plan.mirrors.items():
        path = ("mirrors", name)
        if not plan.hosts_of(name):
            text = f'no machine runs the mirror {name}: add mirrors = ["{name}"] to a machine'
            raise PlanError(text, path)
        for stream in mirror.streams:
            own = (f"{name}." if mirror.prefix is None else mirror.prefix) + stream
            if (other := targets.setdefault(own, name)) != name:
                text = f"the mirrors {other} and {name} both write to {own}: change a prefix"
                raise PlanError(text, path)


def _check_ports(plan: ClusterPlan, host: str) -> None:
    machine = plan.machines[host]
    first, replica = machine.unit_port or plan.unit_port, machine.replica_port or plan.replica_port
    ports = range(first, first + machine.units)
    if ports and ports[-1] > PORT_MAX:
        raise PlanError(
            f"the {machine.units} units of {host} need ports {first} to {ports[-1]}: set "
            f"unit_port to {PORT_MAX + 1 - machine.units} or less",
            ("machines", host, "unit_port") if machine.unit_port else ("unit_port",),
        )
    if machine.replica and replica in ports:
        path: KeyPath = ("machines", host)
        if not (machine.replica_port or machine.unit_port):
            is_default = plan.replica_port == ClusterPlan({}).replica_port
            path = ("unit_port" if is_default else "replica_port",)
        raise PlanError(
            f"the replica and a unit of {host} would both use port {replica}, because its units "
            f"use {first} to {ports[-1]}: change replica_port or unit_port",
            path,
        )
    archiver = machine.archiver_port or plan.archiver_port
    if machine.archiver and (archiver in ports or (machine.replica and archiver == replica)):
        raise PlanError(
            f"the archiver and another server of {host} would both use port {archiver}: change "
            "archiver_port",
            ("machines", host, "archiver_port"),
        )
    _check_tcp_ports(plan, host)


def _check_tcp_ports(plan: ClusterPlan, host: str) -> None:
    machine, used = plan.machines[host], set()
    for name in _TCP_PORTS:
        if getattr(machine, name.partition("_")[0]):
            if (port := getattr(machine, name) or getattr(plan, name)) in used:
                who = "the console and a gateway" if "console" in name else "two gateway listeners"
                text = f"{who} of {host} would use port {port}: change {name}"
                raise PlanError(text, ("machines", host, name))
            used.add(port)


def _check_machine(plan: ClusterPlan, host: str) -> None:
    """Check the settings of a machine that depend on other settings."""
    machine, path = plan.machines[host], ("machines", host)
    if machine.unit_data is not None and len(machine.unit_data) != machine.units:
        raise PlanError(
            f"{host} has {counted(machine.units, 'unit')}, but unit_data lists "
            f"{counted(len(machine.unit_data), 'folder')}: list one folder for each unit",
            (*path, "unit_data"),
        )
    for name in (*_TCP_PORTS, "gateway_advertise", "archiver_port", "archiver_data"):
        role = name.partition("_")[0]
        if getattr(machine, name) and not getattr(machine, role):
            text = f"{host} has {name} but no {role}: add {role} = true, or remove {name}"
            raise PlanError(text, (*path, name))
    zoned = next((other for other, each in plan.machines.items() if each.zone), None)
    if zoned and not machine.zone and (machine.replica or machine.units):
        raise PlanError(
            f'{host} has no zone, but {zoned} has one: add zone = "NAME" to every machine with a '
            "replica or units",
            path,
        )


def place(plan: ClusterPlan) -> Placement:
    """Assign an id and an address to every server, and units to every chain.

    The units of a chain come from different machines and, as far as possible, different zones.

    Raises:
        PlanError: There are too few machines or units, or two gateways have the same address.
    """
    hosts = [host for host, machine in plan.machines.items() if machine.replica]
    if len(hosts) not in (1, 3, 5):
        raise PlanError(
            f"{counted(len(hosts), 'replica')} configured: set replica = true on 3 or 5 machines "
            "(1 for tests)",
            ("machines", *hosts[-1:]),
        )
    replicas = _addresses(plan, "replica")
    units: dict[int, Address] = {}
    for host, machine in plan.machines.items():
        for number in range(machine.units):
            units[len(units) + 1] = address_of(host, (machine.unit_port or plan.unit_port) + number)
    if len(units) < plan.chains * plan.copies:
        raise PlanError(
            f"too few units for {counted(plan.chains, 'chain')} of {counted(plan.copies, 'unit')}: "
            f"{plan.chains * plan.copies} needed, {len(units)} configured; add units, or lower "
            "chains or copies",
            ("chains",) if plan.chains > 1 else ("machines",),
        )
    zones = {
        address_of(host, 1).host: machine.zone
        for host, machine in plan.machines.items()
        if machine.zone
    }
    # Separate machines are required and separate zones only preferred, so try again without zones.
    chains = _chains(plan, units, zones) or _chains(plan, units, {})
    if chains is None:
        raise PlanError(
            f"a chain of {plan.copies} units needs {plan.copies} machines with unassigned units, "
            "so that a failure loses only one copy: add machines, or set together = true",
            ("machines",),
        )
    others = (_addresses(plan, role) for role in ("archiver", "kinesis", "pulsar"))
    return Placement(replicas, units, chains, _gateways(plan), zones, *others)


def _addresses(plan: ClusterPlan, role: str) -> dict[int, Address]:
    """Return the servers of a role of which a machine runs at most one, by id."""
    ports = [
        (host, getattr(machine, f"{role}_port") or getattr(plan, f"{role}_port"))
        for host, machine in plan.machines.items()
        if getattr(machine, role)
    ]
    return {id_: address_of(*each) for id_, each in enumerate(ports, 1)}


def _gateways(plan: ClusterPlan) -> dict[int, Address]:
    found: dict[int, Address] = {}
    for host, machine in plan.machines.items():
        if not machine.gateway:
            continue
        address = address_of(host, machine.gateway_port or plan.gateway_port)
        if machine.gateway_advertise:
            address = parse_reachable(machine.gateway_advertise)
        if address in found.values():
            raise PlanError(
                f"two gateways advertise {address}, but Kafka clients must reach each one "
                "separately: give each its own gateway_advertise",
                ("machines", host, "gateway_advertise"),
            )
        found[len(found) + 1] = address
    return found


def _chains(
    plan: ClusterPlan, units: Mapping[int, Address], zones: Mapping[str, str]
) -> tuple[tuple[int, ...], ...] | None:
    """Return the units of each chain, or None if a chain would need one machine twice."""
    left = {id_: address.host for id_, address in units.items()}
    chains: list[tuple[int, ...]] = []
    heads: Counter[str] = Counter()
    for _ in range(plan.chains):
        chain: list[int] = []
        for _ in range(plan.copies):
            taken = [units[id_].host for id_ in chain]
            # Spread the heads over machines: a head sends more than the other units.
            best = _best_unit(left, taken, zones, Counter() if chain else heads)
            if left.pop(best) in taken and not plan.together:
                return None
            chain.append(best)
        heads[units[chain[0]].host] += 1
        chains.append(tuple(chain))
    return tuple(chains)


def _best_unit(
    left: Mapping[int, str], taken: list[str], zones: Mapping[str, str], heads: Counter[str]
) -> int:
    """Choose the next unit of a chain that already has units on the hosts `taken`.

    Prefers another machine, then the zone with the fewest copies, the machine with the fewest
    heads, and the zone and machine with the most unassigned units.
    """
    copies = Counter(zones.get(host) for host in taken)
    free_in_zone = Counter(zones.get(host) for host in left.values())
    free = Counter(left.values())

    def rank(id_: int) -> tuple[int, ...]:
        host = left[id_]
        zone = zones.get(host)
        return (host in taken, copies[zone], heads[host], -free_in_zone[zone], -free[host], id_)

    return min(left, key=rank)


def zone_warnings(placement: Placement) -> list[str]:
    """Return a warning for each zone whose failure would stop a cluster that spans zones."""
    if len(set(placement.zones.values())) < 2:
        return []
    replicas = Counter(placement.zones[address.host] for address in placement.replicas.values())
    found = [
        f"appends stop if zone {zone} fails, because it has {count} of "
        f"{counted(replicas.total(), 'replica')}: spread the replicas over three zones"
        for zone, count in replicas.items()
        if 2 * count > replicas.total()
    ]
    for number, chain in enumerate(placement.chains):
        zone, *others = {placement.zones[placement.units[id_].host] for id_ in chain}
        if len(chain) > 1 and not others:
            found.append(f"all units of chain {number} are in zone {zone}: add units in others")
    return found


def archive_warnings(plan: ClusterPlan, placement: Placement) -> list[str]:
    """Return a warning if archived records would have fewer copies than those on the units."""
    count = len(placement.archivers)
    # With `together`, the copies of a chain may be on fewer machines.
    machines = len(plan.hosts_with("units"))
    if plan.archive_store or not 0 < count < min(plan.copies, machines):
        return []
    return [
        f"archived records will be on {counted(count, 'archiver')}, but new ones on {plan.copies} "
        "units: set archiver = true on more machines, or set archive_store"
    ]


def placement_lines(plan: ClusterPlan, placement: Placement) -> list[str]:
    """Return text lines that list the servers of each machine and the units of each chain."""
    servers: dict[str, list[str]] = {}
    roles = {
        "replica": placement.replicas,
        "unit": placement.units,
        "archiver": placement.archivers,
    }
    for role, places in roles.items():
        for id_, address in places.items():
            zone = placement.zones.get(address.host)
            machine = f"{address.host} (zone {zone})" if zone else address.host
            servers.setdefault(machine, []).append(f"{role} {id_}")
    found = [f"{host}: {', '.join(names)}" for host, names in servers.items()]
    found += [f"chain {n}: {'-'.join(map(str, chain))}" for n, chain in enumerate(placement.chains)]
    if placement.spares:
        found.append(f"spares: {', '.join(map(str, placement.spares))}")
    if placement.gateways:
        found.append(f"Kafka bootstrap.servers: {','.join(map(str, placement.gateways.values()))}")
    if placement.kinesis:
        scheme = "https" if plan.has_tls("kinesis") else "http"
        endpoints = dict.fromkeys(f"{scheme}://{each}" for each in placement.kinesis.values())
        found.append(f"Kinesis endpoints: {', '.join(endpoints)}")
    if placement.pulsar:
        scheme = "pulsar+ssl" if plan.has_tls("pulsar") else "pulsar"
        addresses = ",".join(map(str, placement.pulsar.values()))
        found.append(f"Pulsar service URL: {scheme}://{addresses}")
    return found
