"""The processes of a machine, and the files that they need."""

from __future__ import annotations

from collections.abc import Sequence
from importlib import resources
from typing import NamedTuple

from corfu.cluster.addresses import is_name, parse_reachable
from corfu.tools.cli.local.formatting import CLUSTER_KEY_FILE
from corfu.types import Address

from .deploy_hosts import address_of
from .deploy_plan import LOGIN_ROLES, ClusterPlan
from .rolling_restart import SERVERS

GATEWAY_KEY_FILE = "gateway.key"
S3_ENVIRONMENT_FILE = "s3.env"
"""Holds the credentials for S3. The operator writes it; no generated file has them."""
CONSOLE_TOKEN_FILE = "console-token.env"  # noqa: S105 - a file name
FIRST_START_FOLDER = "first-start"
"""Holds an empty file for each server that has not been formatted. Formatting deletes the file."""

GATEWAY_COMMANDS = {"gateway": "kafka", "kinesis": "kinesis", "pulsar": "pulsar"}
"""The subcommand of `corfu gateway` for each role."""
_COMMANDS = {
    "sequencer": ("corfu-sequencer", "start"),
    "storage": ("corfu-storage", "start"),
    "archiver": ("corfu", "archive", "start", "--data"),
    "mirror": ("corfu", "mirror", "start"),
    "backup": ("corfu", "backup", "create"),
    "console": ("corfu", "console"),
}


class Process(NamedTuple):
    """One process on a machine.

    Attributes:
        options: The options of the command that starts it.
        local: The address at which its own machine reaches it. None for a mirror or a backup.
        data: The parent of its data folder. None for the platform's default, or if it has none.
            For a backup, the folder itself.
    """

    role: str
    name: str
    options: tuple[str, ...]
    local: Address | None
    data: str | None = None

    @property
    def has_folder(self) -> bool:
        """Whether it has a data folder. Gateways and mirrors keep their state in the log."""
        return self.role in SERVERS or self.data is not None

    @property
    def command(self) -> tuple[str, ...]:
        """The command that starts it, up to the path of its data folder or its options."""
        if self.role in GATEWAY_COMMANDS:
            return "corfu", "gateway", GATEWAY_COMMANDS[self.role]
        return _COMMANDS[self.role]

    @property
    def key_file(self) -> str:
        """The name of the file with its key."""
        if self.role in SERVERS:
            return CLUSTER_KEY_FILE
        return GATEWAY_KEY_FILE if self.role in GATEWAY_COMMANDS else f"{self.role}.key"

    def uses_s3(self, plan: ClusterPlan) -> bool:
        """Return True if it needs credentials for S3."""
        if self.role == "archiver":
            return bool(plan.archive_store)
        return self.role == "backup" and not self.data

    def secret_files(self, plan: ClusterPlan) -> list[str]:
        """Return the names of all files with its keys, certificates and credentials."""
        names = self.files(plan) + ([self.key_file] if plan.keys else [])
        mirror = self.name.removeprefix("mirror-")
        if self.role == "mirror" and plan.needs_source_key(mirror):
            names.append(source_key_file(mirror))
        if self.role == "console":
            names.append(CONSOLE_TOKEN_FILE)
        return [*names, S3_ENVIRONMENT_FILE] if self.uses_s3(plan) else names

    def tls_file(self, plan: ClusterPlan) -> str | None:
        """Return the name of the file with its certificate and private key, if it uses TLS."""
        return f"{self.role}.pem" if plan.has_tls(self.role) else None

    def files(self, plan: ClusterPlan) -> list[str]:
        """Return the names of the files for TLS and logins that the operator must provide."""
        logins = plan.logins.files if self.role in LOGIN_ROLES else ()
        return [name for name in (self.tls_file(plan), *logins) if name]

    def all_options(self, plan: ClusterPlan, folder: str) -> tuple[str, ...]:
        """Return its options, given the folder in which the platform puts its `files`."""
        tls = ("--tls-cert", f"{folder}/{file}") if (file := self.tls_file(plan)) else ()
        logins = plan.login_options(self.role, folder)
        return *self.options, *tls, *logins, *plan.consent_options(self.role)

    def folder(self, default: str) -> str:
        """Return the path of its data folder."""
        if self.role == "backup" and self.data:
            return self.data
        return f"{(self.data or default).rstrip('/')}/{self.name}"


def source_key_file(mirror: str) -> str:
    """Return the name of the file with a mirror's reader key for its source."""
    return f"mirror-{mirror}.key"


def packaged(path: str) -> str:
    """Return a script or a service file of the package."""
    return resources.files("corfu.deploy").joinpath(path).read_text()


def tcp_probe(address: Address) -> str:
    """Return a Python program that succeeds if a TCP server, with or without TLS, is running.

    The kernel accepts connections even for a hung process, so it waits for the server to close one.
    """
    connect = f"socket.create_connection(('{address.host}', {address.port}), 5)"
    return f"import socket; s = {connect}; s.shutdown(1); s.recv(1)"


def setting_of(role: str) -> str:
    """Return the name of a role in the cluster file."""
    return {"sequencer": "replica", "storage": "unit"}.get(role, role)


def role_address(plan: ClusterPlan, host: str, role: str) -> Address:
    """Return the address of a machine's server with this role, or that of its first unit."""
    setting = f"{setting_of(role)}_port"
    return address_of(host, getattr(plan.machines[host], setting) or getattr(plan, setting))


def unit_parents(plan: ClusterPlan, host: str) -> Sequence[str | None]:
    """Return the parent of each unit's data folder. None is the platform's default."""
    machine = plan.machines[host]
    return machine.unit_data or [machine.data or plan.data] * machine.units


def unit_process(
    plan: ClusterPlan, cluster: str, host: str, id_: int, port: int, data: str | None
) -> Process:
    """Return the process of a storage unit."""
    address = address_of(host, port)
    options, local = _listen(plan, address, address)
    options += ("--cluster", cluster, "--journal-mb", str(plan.journal_mb))
    if zone := plan.machines[host].zone:
        options += ("--zone", zone)
    return Process("storage", f"storage-{id_}", options, local, data)


def process_of(plan: ClusterPlan, host: str, name: str) -> Process:
    """Return the process with a name such as `gateway-2`. It must not be a storage unit."""
    machine = plan.machines[host]
    role, _, suffix = name.partition("-")
    assert role != "storage"
    if role == "mirror":
        return Process(role, name, plan.mirrors[suffix].arguments(suffix), None)
    if role == "backup":
        assert plan.backup_store
        url = () if plan.backup_folder else (plan.backup_store,)
        return Process(role, name, (*url, *plan.backup_options), None, plan.backup_folder)
    address = advertised = role_address(plan, host, role)
    if role == "gateway" and machine.gateway_advertise:
        advertised = parse_reachable(machine.gateway_advertise)
    options, local = _listen(plan, address, advertised)
    data = None
    if role == "sequencer":
        data = machine.data or plan.data
        options += plan.replica_options
    elif role == "archiver":
        data = machine.archiver_data or machine.data or plan.data
        if machine.zone and (plan.defaults or plan.archive):
            options += ("--zone", machine.zone)
    elif role == "console":
        options = options[:2]
    elif role == "pulsar":
        http = role_address(plan, host, "pulsar_http")
        (_, http_listen, *_), _ = _listen(plan, http, http)
        options += ("--http-listen", http_listen)
    return Process(role, name, options, local, data)


def _listen(
    plan: ClusterPlan, address: Address, advertised: Address
) -> tuple[tuple[str, ...], Address]:
    """Return a server's address options, and the address at which its own machine reaches it."""
    if not is_name(address) and advertised == address:
        return ("--listen", str(address)), address
    # A name may later resolve to another address, and an advertised address may belong to another
    # interface, so listen on all addresses of the cluster's IP version.
    wildcard, loopback = ("::", "::1") if plan.is_ipv6 else ("0.0.0.0", "127.0.0.1")  # noqa: S104
    options = ("--listen", str(Address(wildcard, address.port)), "--advertise", str(advertised))
    return options, Address(loopback, address.port)
