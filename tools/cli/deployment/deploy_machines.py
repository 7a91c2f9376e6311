"""Deployment files for systemd and Docker Compose: one folder per machine."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from importlib import resources
from importlib.resources.abc import Traversable
from pathlib import Path, PurePosixPath
from secrets import token_urlsafe
from string import Template
from typing import NamedTuple

from msgspec import structs

from corfu.cluster.addresses import is_name, parse_reachable
from corfu.errors import UsageError
from corfu.keys import ClusterKey
from corfu.runtime.key_files import write_key_file
from corfu.runtime.private_files import write_private
from corfu.sequencer.state.model import Bootstrap, encode_bootstrap
from corfu.tools.cli.local.formatting import CLUSTER_KEY_FILE, new_bootstrap, write_first_keys
from corfu.types import Address, ClusterId

from .deploy_hosts import address_of
from .deploy_plan import LOGIN_ROLES, ClusterPlan, Placement
from .deploy_restore import RestoreSource, with_restore
from .deploy_toml import KeyPath, PlanError

GATEWAY_KEY_FILE = "gateway.key"
MIRROR_KEY_FILE = "mirror.key"
"""The admin key of a machine's mirrors. `source_key_file` names the reader keys."""
S3_ENVIRONMENT_FILE = "s3.env"
"""Holds the credentials for S3. The operator writes it; no generated file has them."""
CONSOLE_TOKEN_FILE = "console-token.env"  # noqa: S105 - a file name
FIRST_START_FOLDER = "first-start"
"""Holds an empty file for each server that has not been formatted. Formatting deletes the file."""

_GATEWAY_COMMANDS = {"gateway": "kafka", "kinesis": "kinesis", "pulsar": "pulsar"}
"""The subcommand of `corfu gateway` for each role."""

_ROLES = ("sequencer", "storage", "archiver", *_GATEWAY_COMMANDS, "mirror", "console", "backup")

_FILES = resources.files("corfu.deploy")
SYSTEMD_DATA = "/var/lib/corfu"
_HIDDEN_BY_SYSTEMD = ("/home", "/root", "/run/user", "/tmp", "/var/tmp", "/dev")  # noqa: S108
"""Folders that the sandbox of the service files hides from the servers."""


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
        return self.role in ("sequencer", "storage", "archiver") or self.data is not None

    @property
    def command(self) -> tuple[str, ...]:
        """The command that starts a server with a data folder, up to the path of that folder."""
        if self.role == "backup":
            return "corfu", "backup", "create"
        if self.role == "archiver":
            return "corfu", "archive", "start", "--data"
        return f"corfu-{self.role}", "start"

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


def check_for_systemd(plan: ClusterPlan) -> None:
    """Raise PlanError for a data folder that the services could not access."""
    folders: list[tuple[KeyPath, str | None]] = [(("data",), plan.data)]
    folders.append((("backup_store",), plan.backup_folder))
    for host, machine in plan.machines.items():
        folders.append((("machines", host, "data"), machine.data))
        folders.append((("machines", host, "archiver_data"), machine.archiver_data))
        folders += [(("machines", host, "unit_data"), each) for each in machine.unit_data or ()]
    for path, folder in folders:
        for hidden in _HIDDEN_BY_SYSTEMD:
            if folder and PurePosixPath(folder).is_relative_to(hidden):
                raise PlanError(
                    f"systemd hides {hidden} from the servers, so they cannot use {folder}: "
                    "choose a folder under /var/lib, /srv or /mnt",
                    path,
                )


def write_systemd_machine(
    plan: ClusterPlan,
    cluster: str,
    machine: Path,
    servers: Sequence[Process],
    source: RestoreSource | None = None,
) -> None:
    """Write the systemd files into `machine`, a folder that is named after its host."""
    services = machine / "services"
    services.mkdir()
    (machine / "etc").mkdir()
    _copy(_FILES / "install.sh", machine)
    _copy(_FILES / "sysctl.d" / "60-corfu.conf", services)
    lines = []
    for server in servers:
        _copy(_FILES / "systemd" / f"corfu-{server.role}@.service", services)
        options = f"CORFU_OPTIONS={' '.join(server.all_options(plan, '/etc/corfu'))}\n"
        if server.role not in ("sequencer", "storage"):
            options = f"CORFU_CLUSTER={cluster}\n{options}"
        (machine / "etc" / f"{server.name}.env").write_text(options)
        data = server.folder(SYSTEMD_DATA) if server.has_folder else ""
        lines.append(f"{server.name}:{data}")
        if server.data:
            drop_in = services / f"corfu-{server.role}@{server.name}.service.d"
            drop_in.mkdir()
            text = Template((_FILES / "systemd" / "data.conf").read_text())
            command = " ".join(server.command)
            (drop_in / "data.conf").write_text(text.substitute(command=command, folder=data))
    uses_s3 = bool(plan.archive_store) and any(each.role == "archiver" for each in servers)
    uses_s3 |= any(each.role == "backup" and not each.data for each in servers)
    source_keys = [
        source_key_file(name)
        for name in plan.machines[machine.name].mirrors
        if plan.needs_source_key(name)
    ]
    login_files = " ".join(plan.logins.files)
    (machine / "install.env").write_text(
        "# Read by install.sh. SERVERS lists NAME:DATA-FOLDER.\n"
        f"SERVERS='{' '.join(lines)}'\n"
        f"CLUSTER='{cluster}'\n"
        f"JOURNAL_MB={plan.journal_mb}\n"
        f"KEYS={json.dumps(bool(plan.keys))}\n"
        f"S3={json.dumps(uses_s3)}\n"
        + (f"SOURCE_KEYS='{' '.join(source_keys)}'\n" if source_keys else "")
        + "".join(f"{each.role.upper()}_TLS=true\n" for each in servers if each.tls_file(plan))
        + (f"LOGIN_FILES='{login_files}'\n" if login_files else "")
        + ("RESTORE_S3=true\n" if source and source.is_from_s3 else "")
    )


def write_compose_machine(
    plan: ClusterPlan,
    cluster: str,
    machine: Path,
    servers: Sequence[Process],
    source: RestoreSource | None = None,
) -> None:
    """Write the Compose files into `machine`, a folder that is named after its host."""
    _copy(_FILES / "sysctl.d" / "60-corfu.conf", machine)
    # Compose has no optional secrets, so the files must exist even without keys.
    secrets = {"corfu.key": CLUSTER_KEY_FILE}
    if any(server.role in _GATEWAY_COMMANDS for server in servers):
        secrets[GATEWAY_KEY_FILE] = GATEWAY_KEY_FILE
    for server in servers:
        key = f"{server.role}.key" if server.role in ("console", "backup") else None
        secrets |= {name: name for name in (key, *server.files(plan)) if name}
    for mirror in plan.machines[machine.name].mirrors:
        secrets |= {name: name for name in (MIRROR_KEY_FILE, source_key_file(mirror))}
    for name in secrets.values():
        if not (machine / name).exists():
            write_private(machine / name, "")
    if source or any(server.role in ("archiver", "backup") for server in servers):
        write_private(machine / S3_ENVIRONMENT_FILE, "")
    stateful = [server for server in servers if server.has_folder]
    owned = [f"./{name}:/owned/{name}" for name in secrets.values()]
    owned += [f"{server.folder('./data')}:/owned/{server.name}" for server in stateful]
    formatted = {"condition": "service_completed_successfully"}
    formats = [
        f"format-{server.name}" for server in stateful if server.role in ("sequencer", "storage")
    ]
    text = template("compose/machine").substitute(
        image=plan.image,
        cluster=cluster,
        secrets=json.dumps({name: {"file": f"./{file}"} for name, file in secrets.items()}),
        formats=json.dumps(dict.fromkeys(formats, formatted)),
        owned=json.dumps(owned),
        restore_env=f"  env_file: [./{S3_ENVIRONMENT_FILE}]\n" if source else "",
    )
    text += "".join(_compose_service(plan, server) for server in servers)
    (machine / "compose.yaml").write_text(text)


def template(name: str) -> Template:
    """Load a YAML template from the deploy package."""
    return Template((_FILES / f"{name}.yaml").read_text())


def with_image(text: str, image: str) -> str:
    """Return generated YAML with another image. Those of added containers are kept."""
    return re.sub(f' image: "?{re.escape(image_in(text))}"?\n', f' image: "{image}"\n', text)


def image_in(text: str) -> str:
    """Return the image of the servers in generated YAML."""
    names: list[str] = re.findall(r'^ +image: "?([^\s"]+)"?$', text, re.MULTILINE)
    if not names:
        raise UsageError("the deployment file has no line 'image: NAME': change the image yourself")
    return max(names, key=names.count)


def tcp_probe(address: Address) -> str:
    """Return a Python program that succeeds if a TCP server, with or without TLS, is running.

    The kernel accepts connections even for a hung process, so it waits for the server to close one.
    """
    connect = f"socket.create_connection(('{address.host}', {address.port}), 5)"
    return f"import socket; s = {connect}; s.shutdown(1); s.recv(1)"


def _compose_service(plan: ClusterPlan, server: Process) -> str:
    if server.role == "backup":
        folder = ["/data"] if server.data else []
        return template("compose/backup").substitute(
            server=server.name,
            command=json.dumps([*server.command, *folder, *server.options]),
            volumes=json.dumps([f"{server.data}:{each}" for each in folder]),
        )
    if server.local is None:
        command = json.dumps(["corfu", "mirror", "start", *server.options])
        return template("compose/mirror").substitute(server=server.name, command=command)
    if not server.has_folder:
        kind, words = "console", []
        if server.role in _GATEWAY_COMMANDS:
            kind, words = "gateway", [_GATEWAY_COMMANDS[server.role]]
        words += server.all_options(plan, "/run/secrets")
        return template(f"compose/{kind}").substitute(
            server=server.name,
            command=json.dumps(["corfu", kind, *words]),
            more_secrets="".join(f", {file}" for file in server.files(plan)),
            probe=tcp_probe(server.local),
        )
    return template(
        "compose/archiver" if server.role == "archiver" else "compose/server"
    ).substitute(
        server=server.name,
        command=json.dumps([*server.command, "/data", *server.all_options(plan, "/run/secrets")]),
        probed=server.local,
        data=server.data or "./data",
        folder=server.folder("./data"),
        journal_mb=plan.journal_mb,
    )


def _copy(source: Traversable, folder: Path) -> None:
    (folder / source.name).write_bytes(source.read_bytes())


def create_cluster(
    plan: ClusterPlan, placement: Placement, folder: Path
) -> tuple[ClusterKey | None, Bootstrap]:
    """Create `folder` and the first keys in it. Return the cluster key and the bootstrap."""
    folder.mkdir(parents=True)
    key = write_first_keys(folder) if plan.keys else None
    bootstrap = new_bootstrap(
        sequencers=placement.replicas,
        units=placement.units,
        chains=placement.chains,
        sync=plan.sync,
        key=key,
    )
    bootstrap = structs.replace(
        bootstrap, min_replicas=plan.chain_units_min, is_open=plan.keys is False
    )
    bootstrap.check()
    return key, bootstrap


def _write_machines(
    write_machine: Callable[[ClusterPlan, str, Path, list[Process], RestoreSource | None], None],
    plan: ClusterPlan,
    placement: Placement,
    folder: Path,
    source: RestoreSource | None = None,
) -> ClusterId:
    """Write a folder per machine: its keys, what formatting needs, and its services.

    Returns the new cluster's id. `source` is the backup that the cluster is restored from.

    Raises:
        OSError: `folder` already exists or cannot be written.
    """
    key, bootstrap = create_cluster(plan, placement, folder)
    text = with_restore(encode_bootstrap(structs.replace(bootstrap, keys=key is not None)), source)
    token = token_urlsafe(24)
    for host in plan.machines:
        machine = folder / host
        servers = list(_first_processes(plan, placement, host))
        stateful = [each for each in servers if each.role in ("sequencer", "storage")]
        archivers = [each for each in servers if each.role == "archiver"]
        if not servers:
            continue
        machine.mkdir()
        if plan.machines[host].console:
            write_private(machine / CONSOLE_TOKEN_FILE, f"CORFU_CONSOLE_TOKEN={token}\n")
        # A machine with only clients of the log gets neither the bootstrap nor the cluster key.
        if formatted := stateful + (archivers if source and source.fills_archivers else []):
            (machine / "bootstrap.json").write_text(f"{text}\n")
            (machine / FIRST_START_FOLDER).mkdir()
            for server in formatted:
                (machine / FIRST_START_FOLDER / server.name).touch()
        if key is not None and (stateful or archivers):
            write_key_file(machine / CLUSTER_KEY_FILE, key)
        write_machine(plan, placement.cluster, machine, servers, source)
    return bootstrap.cluster


write_for_systemd = partial(_write_machines, write_systemd_machine)
write_for_compose = partial(_write_machines, write_compose_machine)


def _first_processes(plan: ClusterPlan, placement: Placement, host: str) -> Iterator[Process]:
    """Return a machine's processes in a new cluster, whose ids follow the order of the file."""
    own = address_of(host, 1).host
    units = [(id_, address) for id_, address in placement.units.items() if address.host == own]
    for role in _ROLES:
        if role == "storage":
            for (id_, address), data in zip(units, unit_parents(plan, host), strict=True):
                yield unit_process(plan, placement.cluster, host, id_, address.port, data)
        elif role == "mirror":
            for name in dict.fromkeys(plan.machines[host].mirrors):
                yield process_of(plan, host, f"mirror-{name}")
        elif host in (hosts := plan.hosts_with(setting_of(role))):
            yield process_of(plan, host, f"{role}-{hosts.index(host) + 1}")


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
