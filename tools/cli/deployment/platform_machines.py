"""What the platforms systemd and Compose share: a folder for each machine, and ssh."""

from __future__ import annotations

import abc
import io
import shlex
import sys
import tarfile
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import ClassVar

from msgspec.structs import replace

from corfu.errors import UsageError
from corfu.runtime.private_files import write_private
from corfu.sequencer.state.model import decode_bootstrap
from corfu.tools.cli.common.options import warn
from corfu.tools.cli.local.formatting import CLUSTER_KEY_FILE

from .apply_assignment import MachineAssigner
from .apply_inventory import MEMBER_ROLES, Inventory, Phase, Request, Server
from .apply_status import ClusterStatus
from .deploy_hosts import check_hosts
from .deploy_machines import (
    CONSOLE_TOKEN_FILE,
    FIRST_START_FOLDER,
    S3_ENVIRONMENT_FILE,
    Process,
    role_address,
)
from .deploy_plan import ClusterPlan, place
from .deploy_restore import RestoreSource
from .programs import Access, checked, run_program
from .rolling_restart import ROLES, SERVERS, Output, Service

REMOTE_FOLDER = "corfu"
"""A machine's folder, in the home folder of the ssh user."""
_BOOTSTRAP_FILE = "bootstrap.json"
_PARALLEL_HOSTS = 8

_READ = '[ ! -e "$0" ] || cat "$0"'
_UNPACK = """mkdir -p "$0"; cd "$0"; work=$(mktemp -d .new-XXXXXX); trap 'rm -r "$work"' EXIT
tar -xpmof - -C "$work"; (cd "$work"; sync "$@")
for file; do mkdir -p "$(dirname "$file")"; mv "$work/$file" "$file"; done; sync ."""
"""Unpacks the files `$@` into the folder `$0`. An interruption leaves no partial file."""

_KEY_COMMANDS = {
    "gateway.key": "corfu key create writer gateway --file {} && corfu key gateway add gateway",
    "console.key": "corfu key create reader console --file {}",
    "backup.key": "corfu key create admin backup --file {}",
}


class Machines(abc.ABC):
    """Hosts that are reached through ssh, and whose cluster is reachable from this machine.

    The local folder has a copy of each machine's files. An empty file stands for a secret.
    """

    _DATA: ClassVar[str]
    """The default parent of data folders."""
    _SECRETS: ClassVar[str]
    """The folder in which a server finds its certificates."""

    def __init__(self, plan: ClusterPlan, folder: Path, access: Access) -> None:
        """See `Deployment`."""
        self._hosts = plan.hosts_with("is_used")
        check_hosts(self._hosts, ipv6=plan.ipv6)
        self.plan, self.placement = plan, place(plan)
        # CORFU_CLUSTER is not used, because it may name another cluster than these machines'.
        self.cluster = self.placement.cluster
        self._folder, self._access = folder, access
        self._assigner = MachineAssigner(plan, self._DATA, self._SECRETS)
        self._secrets: dict[str, dict[str, str]] = {}
        """The keys and certificates that each host lacks. They are held only in memory."""
        self._unreachable: set[str] = set()
        self.applied: Inventory | None = None

    @abc.abstractmethod
    def services(self) -> list[Service]:
        """See `Platform`."""

    @abc.abstractmethod
    def _render(
        self, host: str, processes: Sequence[Process], cluster: str, source: RestoreSource | None
    ) -> dict[str, str]:
        """Return the files that start a machine's processes, by relative path."""

    @abc.abstractmethod
    def _older_servers(self) -> Iterator[Server]:
        """Yield the servers that an earlier release has written into the local folder."""

    @abc.abstractmethod
    def _start(self, host: str, files: Mapping[str, str], servers: Sequence[Server]) -> None:
        """Put a machine's delivered files into effect for some servers, and start the new ones."""

    @abc.abstractmethod
    def _remove(self, server: Server) -> None:
        """Stop a server, if it runs, so that a reboot does not start it."""

    def _machine_folder(self, host: str) -> str:
        return REMOTE_FOLDER

    def _secrets_folder(self, host: str) -> str:
        return self._machine_folder(host)

    def fixed_settings(self) -> dict[str, object]:
        """See `Deployment`. The inventory has the address and the folder of each server."""
        return {}

    def with_first_servers(self, inventory: Inventory) -> Inventory:
        """See `Deployment`."""
        return self._assigner.with_first_servers(inventory, self.placement)

    def create(self, inventory: Inventory, source: RestoreSource | None) -> None:
        """See `Deployment`."""
        formatted = SERVERS if source and source.fills_archivers else MEMBER_ROLES
        for host in self._hosts:
            own = [each for each in inventory.servers if each.host == host]
            files = self._files_of(host, inventory, self.cluster, source)
            if markers := [f"{FIRST_START_FOLDER}/{e.name}" for e in own if e.role in formatted]:
                files |= {_BOOTSTRAP_FILE: inventory.bootstrap} | dict.fromkeys(markers, "")
            machine = self._write_local(host, files)
            if self.plan.machines[host].console:
                write_private(machine / CONSOLE_TOKEN_FILE, _token_text(inventory))
            # A machine with only clients of the log does not get the cluster key.
            if self.plan.keys and any(each.role in SERVERS for each in own):
                key = (self._folder / CLUSTER_KEY_FILE).read_text()
                write_private(machine / CLUSTER_KEY_FILE, key)

    def write(self, inventory: Inventory, cluster: str) -> None:
        """See `Deployment`."""
        for host in dict.fromkeys(each.host for each in inventory.servers if each.options):
            self._deliver_files(host, inventory, (), cluster)

    def _files_of(
        self, host: str, inventory: Inventory, cluster: str, source: RestoreSource | None = None
    ) -> dict[str, str]:
        """Return the files of the generated servers that stay on a machine."""
        own = [e for e in inventory.servers if e.host == host and e.options and not e.is_leaving]
        own.sort(key=lambda each: (ROLES.index(each.role), each.id))
        processes = [self._assigner.process(each, cluster) for each in own]
        files = self._render(host, processes, cluster, source)
        if any(each.role in MEMBER_ROLES for each in own):
            files[_BOOTSTRAP_FILE] = inventory.bootstrap
        return files

    def _write_local(self, host: str, files: Mapping[str, str]) -> Path:
        for name, text in files.items():
            (path := self._folder / host / name).parent.mkdir(parents=True, exist_ok=True)
            if text:
                path.write_text(text)
            elif not path.exists():
                write_private(path, "")
        return self._folder / host

    def import_older(self, stored: Inventory | None) -> Inventory:
        """See `Deployment`."""
        if stored is not None:
            return stored
        if (file := min(self._folder.glob(f"*/{_BOOTSTRAP_FILE}"), default=None)) is None:
            raise UsageError(f"{self._folder} has no {_BOOTSTRAP_FILE}: copy a machine's back")
        bootstrap = file.read_text()
        cluster = ",".join(str(each.address) for each in decode_bootstrap(bootstrap).replicas)
        servers = (replace(each, cluster=cluster) for each in self._older_servers())
        return Inventory(bootstrap, ()).with_added(*servers)

    def assign(self, inventory: Inventory, status: ClusterStatus) -> Inventory:
        """See `Deployment`."""
        hosts = self._hosts
        removed = sorted({each.host for each in inventory.servers} - {*hosts})
        self._unreachable = {host for host in removed if not self._is_reachable(host)}
        self._hosts = [*hosts, *(e for e in removed if e not in self._unreachable)]
        services = self.services()
        self._hosts = hosts
        inventory = self._assigner.assign(self._with_services(inventory, services), status)
        known = {(each.name, each.host) for each in inventory.servers if each.phase is Phase.JOINED}
        for each in services:
            if each.name in status.members and (each.name, each.location) not in known:
                self._check_host_name(each, inventory)
        for server in inventory.servers:
            if server.needs_files:
                self._check(server, inventory)
        return inventory

    def _check_host_name(self, service: Service, inventory: Inventory) -> None:
        for server in inventory.servers:
            if server.name == service.name and server.host != service.location:
                raise UsageError(
                    f"{service.location} runs {service.name}, which the cluster has on "
                    f"{server.host}: a host cannot be renamed, or belong to two clusters"
                )

    def _with_services(self, inventory: Inventory, services: Sequence[Service]) -> Inventory:
        """Add the gateways and other services that an operator has set up, if the file has them."""
        requests = set(self._assigner.requests())
        for service in services:
            server = Server(service.name, service.location)
            neighbours = [each for each in inventory.servers if each.host == server.host]
            if service.role in MEMBER_ROLES or any(each.name == server.name for each in neighbours):
                continue
            is_first = all(each.kind != server.kind for each in neighbours)
            if is_first and Request(server.kind, server.host) in requests:
                if server.role == "archiver":
                    address = role_address(self.plan, server.host, server.role)
                    server = replace(server, address=str(address))
                inventory = inventory.with_added(server)
            else:
                warn(f"{server} was set up by hand and is not in the file: it is left as it is")
        return inventory

    def _check(self, server: Server, inventory: Inventory) -> None:
        """Check that a new or changed server can be installed, and collect its secrets."""
        path = f"{self._machine_folder(server.host)}/{_BOOTSTRAP_FILE}"
        text = self._read(server.host, path) or inventory.bootstrap
        if decode_bootstrap(text).cluster != decode_bootstrap(inventory.bootstrap).cluster:
            raise UsageError(f"{path} on {server.host} is another cluster's: move its folder away")
        for name in self._assigner.process(server).secret_files(self.plan):
            secrets = self._secrets.setdefault(server.host, {})
            is_present = name in secrets or self._read_secret(server.host, name)
            if not is_present and (secret := self._find_secret(name, server, inventory)):
                secrets[name] = secret

    def _find_secret(self, name: str, server: Server, inventory: Inventory) -> str:
        """Return a secret from another machine, whose keys are current, or the local folder."""
        is_certificate = name == f"{server.role}.pem"
        hosts = {each.host for each in inventory.servers if each.phase is not Phase.NEW}
        for host in () if is_certificate else sorted(hosts - self._unreachable):
            if text := self._read_secret(host, name):
                return text
        own, shared = self._folder / server.host / name, self._folder / name
        for file in (own, shared):
            if file.exists() and (text := file.read_text()):
                return text
        if name == CONSOLE_TOKEN_FILE:
            return _token_text(inventory)
        if name == S3_ENVIRONMENT_FILE:
            warn(f"{server} gets no credentials for S3: if it needs some, write them to {shared}")
            return ""
        remedy = f"run {_KEY_COMMANDS[name]}" if name in _KEY_COMMANDS else "copy it to {}"
        raise UsageError(
            f"{server} needs {name}: {remedy.format(own if is_certificate else shared)}"
        )

    def deliver(self, inventory: Inventory, servers: Sequence[Server], cluster: str) -> None:
        """See `Deployment`."""
        for server in servers:
            if server.options is None:
                warn(f"{server} was set up by hand: give it the cluster string {cluster}")

        def deliver_to(host: str) -> None:
            own = [each for each in servers if each.host == host and each.options]
            self._start(host, self._deliver_files(host, inventory, own, cluster), own)

        with ThreadPoolExecutor(_PARALLEL_HOSTS) as pool:
            list(pool.map(deliver_to, dict.fromkeys(e.host for e in servers if e.options)))

    def _deliver_files(
        self, host: str, inventory: Inventory, servers: Sequence[Server], cluster: str
    ) -> dict[str, str]:
        files = self._files_of(host, inventory, cluster)
        self._write_local(host, files)
        # A new server is not in the bootstrap, so each format gives it a new incarnation. Writing
        # its marker again after an interruption is therefore safe.
        new = (e.name for e in servers if e.phase is Phase.NEW and e.role in MEMBER_ROLES)
        markers = {f"{FIRST_START_FOLDER}/{name}": "" for name in new}
        public = {name: text for name, text in files.items() if text}
        self._upload(host, self._machine_folder(host), public | markers)
        self._upload(host, self._machine_folder(host), self._secrets.pop(host, {}), 0o600)
        return files

    def stop(self, inventory: Inventory, servers: Sequence[Server]) -> None:
        """See `Deployment`. A machine that is not in the file may have failed permanently."""
        for host in dict.fromkeys(each.host for each in servers):
            stopped = [each for each in servers if each.host == host]
            if host not in self._hosts and not self._is_reachable(host):
                names = ", ".join(each.name for each in stopped)
                warn(f"{host} cannot be reached: if it returns, stop {names} there")
                continue
            for server in stopped:
                self._remove(server)

    def service_of(self, server: Server) -> Service:
        """See `Deployment`."""
        return Service(server.role, server.name, server.host, is_running=True)

    def corfu(self, *arguments: str) -> Output:
        """See `Platform`."""
        argv = sys.executable, "-Pm", "corfu.tools", *arguments, "--cluster", self.cluster
        return run_program(argv, self._access.limit_s)

    def _run(self, host: str, action: str, *command: str, stdin: bytes = b"") -> str:
        """Run a command on a machine, and return its stdout. `action` describes it in an error."""
        limit_s, ssh, sudo = self._access
        argv = *ssh, host, shlex.join(("sudo", "-n", *command) if sudo else command)
        return checked(run_program(argv, limit_s, stdin), f"{action} on {host}")

    def _is_reachable(self, host: str) -> bool:
        return not run_program((*self._access.ssh, host, "true"), self._access.limit_s).status

    def _upload(self, host: str, folder: str, files: Mapping[str, str], mode: int = 0o644) -> None:
        if not files:
            return
        packed = io.BytesIO()
        with tarfile.open(fileobj=packed, mode="w") as archive:
            for name, text in files.items():
                member = tarfile.TarInfo(name)
                member.size = len(text.encode())
                member.mode = mode
                archive.addfile(member, io.BytesIO(text.encode()))
        command = "sh", "-ec", _UNPACK, folder, *files
        self._run(host, f"write to {folder}", *command, stdin=packed.getvalue())

    def _read(self, host: str, path: str) -> str:
        """Return a machine's file, or an empty text if it does not exist."""
        return self._run(host, f"read {path}", "sh", "-c", _READ, path)

    def _read_secret(self, host: str, name: str) -> str:
        return self._read(host, f"{self._secrets_folder(host)}/{name}")


def _token_text(inventory: Inventory) -> str:
    return f"CORFU_CONSOLE_TOKEN={inventory.console_token}\n"
