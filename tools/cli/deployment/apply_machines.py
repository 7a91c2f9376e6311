"""Deployments with systemd or Compose, as `corfu deploy apply` changes them through ssh."""

from __future__ import annotations

import abc
import io
import posixpath
import re
import tarfile
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from secrets import token_urlsafe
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
from .apply_text import (
    command_words,
    compose_services,
    find,
    merged_compose,
    option_value,
    options_text,
    with_cluster,
)
from .deploy_machines import (
    CONSOLE_TOKEN_FILE,
    FIRST_START_FOLDER,
    S3_ENVIRONMENT_FILE,
    SYSTEMD_DATA,
    Process,
    image_in,
    role_address,
    source_key_file,
    write_compose_machine,
    write_systemd_machine,
)
from .deploy_plan import ClusterPlan
from .restart_machines import ComposePlatform, SystemdPlatform
from .rolling_restart import ROLES, SERVERS, Service

_REMOTE_FOLDER = "corfu"
"""A machine's folder, in the home folder of the ssh user."""
_BOOTSTRAP_FILE = "bootstrap.json"
_COMPOSE_FILE = "compose.yaml"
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


class _MachineDeployment(abc.ABC):
    """The logic that systemd and Compose share. See `Deployment`."""

    platform: SystemdPlatform | ComposePlatform
    _DATA: ClassVar[str]
    _SECRETS: ClassVar[str]

    def __init__(
        self, plan: ClusterPlan, folder: Path, platform: SystemdPlatform | ComposePlatform
    ) -> None:
        self.platform = platform
        self._plan = plan
        self._folder = folder
        self._assigner = MachineAssigner(plan, self._DATA, self._SECRETS)
        self._secrets: dict[str, dict[str, str]] = {}
        """The keys and certificates that each host lacks. They are held only in memory."""
        self._unreachable: set[str] = set()
        self._token = token_urlsafe(24)

    @abc.abstractmethod
    def _generated_servers(self) -> Iterator[Server]:
        """Yield the name, host, folder and options of each server in the local folder."""

    @abc.abstractmethod
    def _installed_options(self, server: Server) -> str | None:
        """Return the options in a server's file on its machine; None if there is no such file."""

    @abc.abstractmethod
    def _secrets_folder(self, host: str) -> str:
        """Return the folder with a machine's keys."""

    @abc.abstractmethod
    def _install_on(
        self, host: str, inventory: Inventory, servers: Sequence[Server], cluster: str
    ) -> None:
        """Write the files of some servers of one machine, and start the new ones."""

    @abc.abstractmethod
    def _write(self, cluster: str, machine: Path, processes: Sequence[Process]) -> None:
        """Generate a machine's files in an empty folder."""

    def first_inventory(self) -> Inventory:
        """See `Deployment`."""
        if (file := min(self._folder.glob(f"*/{_BOOTSTRAP_FILE}"), default=None)) is None:
            raise UsageError(f"{self._folder} has no {_BOOTSTRAP_FILE}: copy a machine's back")
        inventory = Inventory(file.read_text(), ())
        cluster = ",".join(str(e.address) for e in decode_bootstrap(inventory.bootstrap).replicas)
        for server in self._generated_servers():
            options = server.options or ""
            address = option_value(options, "--advertise") or option_value(options, "--listen")
            address = address if server.role in SERVERS else ""
            zone = option_value(options, "--zone") or None
            inventory = inventory.with_added(
                replace(server, address=address, zone=zone, cluster=cluster)
            )
        return inventory

    def assign(self, inventory: Inventory, status: ClusterStatus) -> Inventory:
        """See `Deployment`."""
        hosts = self._plan.hosts_with("is_used")
        removed = sorted({each.host for each in inventory.servers} - {*hosts})
        self._unreachable = {host for host in removed if not self.platform.is_reachable(host)}
        self.platform.hosts = [*hosts, *(e for e in removed if e not in self._unreachable)]
        services = self.platform.services()
        self.platform.hosts = hosts
        inventory = self._assigner.assign(self._with_services(inventory, services), status)
        known = {(each.name, each.host) for each in inventory.servers if each.phase is Phase.JOINED}
        for each in services:
            if each.name in status.members and (each.name, each.location) not in known:
                self._check_host_name(each, inventory)
        for server in inventory.servers:
            if not server.is_leaving and (server.phase is Phase.NEW or server.new_options):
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
                    address = role_address(self._plan, server.host, server.role)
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
        if self._installed_options(server) not in (None, server.options, server.new_options):
            raise UsageError(
                f"the options of {server} were edited on its machine, and would be overwritten: "
                f"set them back to {server.options}"
            )
        for name in self._secret_names(server):
            secrets = self._secrets.setdefault(server.host, {})
            is_present = name in secrets or self._read_secret(server.host, name)
            if not is_present and (secret := self._find_secret(name, server, inventory)):
                secrets[name] = secret

    def _secret_names(self, server: Server) -> list[str]:
        plan = self._plan
        names = self._assigner.process(server).files(plan)
        if plan.keys and server.role in SERVERS:
            names.append(CLUSTER_KEY_FILE)
        elif plan.keys:
            names.append(
                f"{'gateway' if server.role in ('kinesis', 'pulsar') else server.role}.key"
            )
        mirror = server.name.removeprefix("mirror-")
        if server.role == "mirror" and plan.needs_source_key(mirror):
            names.append(source_key_file(mirror))
        if server.role == "console":
            names.append(CONSOLE_TOKEN_FILE)
        uses_s3 = {"archiver": plan.archive_store, "backup": not plan.backup_folder}
        return [*names, S3_ENVIRONMENT_FILE] if uses_s3.get(server.role) else names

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
            return f"CORFU_CONSOLE_TOKEN={self._token}\n"
        if name == S3_ENVIRONMENT_FILE:
            warn(f"{server} gets no credentials for S3: if it needs some, write them to {shared}")
            return ""
        remedy = f"run {_KEY_COMMANDS[name]}" if name in _KEY_COMMANDS else "copy it to {}"
        raise UsageError(
            f"{server} needs {name}: {remedy.format(own if is_certificate else shared)}"
        )

    def install(self, inventory: Inventory, servers: Sequence[Server], cluster: str) -> None:
        """See `Deployment`."""

        def install_on(host: str) -> None:
            self._install_on(host, inventory, [e for e in servers if e.host == host], cluster)

        with ThreadPoolExecutor(_PARALLEL_HOSTS) as pool:
            list(pool.map(install_on, dict.fromkeys(each.host for each in servers)))

    def stop(self, inventory: Inventory, servers: Sequence[Server]) -> None:
        """See `Deployment`. A machine that is not in the file may have failed permanently."""
        for host in dict.fromkeys(each.host for each in servers):
            stopped = [each for each in servers if each.host == host]
            if host not in self.platform.hosts and not self.platform.is_reachable(host):
                names = ", ".join(each.name for each in stopped)
                warn(f"{host} cannot be reached: if it returns, stop {names} there")
                continue
            for server in stopped:
                self.platform.remove(self.service_of(server))
            clusters = [e.cluster for e in inventory.servers if e.host == host and e.cluster]
            if clusters:
                self._install_on(host, inventory, (), clusters[0])

    def service_of(self, server: Server) -> Service:
        """See `Deployment`."""
        return Service(server.role, server.name, server.host, is_running=True)

    def _machine_folder(self, host: str) -> str:
        return _REMOTE_FOLDER

    def _generate(self, host: str, inventory: Inventory, cluster: str) -> dict[str, str]:
        """Return the files of the generated servers that stay on a machine, by relative path."""
        servers = [
            e for e in inventory.servers if e.host == host and e.options and not e.is_leaving
        ]
        servers.sort(key=lambda each: (ROLES.index(each.role), each.id))
        with tempfile.TemporaryDirectory() as temporary:
            (machine := Path(temporary) / host).mkdir()
            self._write(
                cluster, machine, [self._assigner.process(each, cluster) for each in servers]
            )
            paths = filter(Path.is_file, machine.rglob("*"))
            files = {each.relative_to(machine).as_posix(): each.read_text() for each in paths}
        if any(each.role in MEMBER_ROLES for each in servers):
            files[_BOOTSTRAP_FILE] = inventory.bootstrap
        return files

    def _deliver(self, host: str, files: Mapping[str, str], new: Sequence[Server]) -> None:
        """Write files to a machine and to its local folder. Empty ones are only placeholders."""
        for name, text in files.items():
            (path := self._folder / host / name).parent.mkdir(parents=True, exist_ok=True)
            if text:
                path.write_text(text)
            elif not path.exists():
                write_private(path, "")
        # A new server is not in the bootstrap, so each format gives it a new incarnation. Writing
        # its marker again after an interruption is therefore safe.
        markers = {f"{FIRST_START_FOLDER}/{e.name}": "" for e in new if e.role in MEMBER_ROLES}
        public = {name: text for name, text in files.items() if text}
        self._upload(host, self._machine_folder(host), public | markers, 0o644)

    def _upload(self, host: str, folder: str, files: Mapping[str, str], mode: int) -> None:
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
        self.platform.run(host, f"write to {folder}", *command, stdin=packed.getvalue())

    def _deliver_secrets(self, host: str) -> None:
        self._upload(host, self._machine_folder(host), self._secrets.pop(host, {}), 0o600)

    def _read(self, host: str, path: str) -> str:
        """Return a machine's file, or an empty text if it does not exist."""
        return self.platform.run(host, f"read {path}", "sh", "-c", _READ, path)

    def _read_secret(self, host: str, name: str) -> str:
        return self._read(host, f"{self._secrets_folder(host)}/{name}")


_INSTALL = r"""found=$(cat /etc/systemd/system/corfu-*@.service 2> /dev/null |
    sed -n 's|^ExecStart=\(/.*\)/bin/corfu.*|\1|p' | head -n 1)
[ -z "$found" ] || export CORFU="$found"
exec sh "$0/install.sh" --only "$@"
"""
"""Runs install.sh with the installation that the machine's services already use."""


class SystemdDeployment(_MachineDeployment):
    """Machines with systemd, which reads a server's options again at each start."""

    restarted_roles = ()
    _DATA = SYSTEMD_DATA
    _SECRETS = "/etc/corfu"

    def _generated_servers(self) -> Iterator[Server]:
        for file in sorted(self._folder.glob("*/install.env")):
            for each in find(r"^SERVERS='(.*)'", file.read_text(), f"SERVERS in {file}").split():
                name, _, folder = each.partition(":")
                options = _systemd_options((file.parent / "etc" / f"{name}.env").read_text(), name)
                yield Server(name, file.parent.name, folder=folder, options=options)

    def _installed_options(self, server: Server) -> str | None:
        text = self._read(server.host, f"{self._SECRETS}/{server.name}.env")
        return _systemd_options(text, server.name) if text else None

    def _secrets_folder(self, host: str) -> str:
        return self._SECRETS

    def _write(self, cluster: str, machine: Path, processes: Sequence[Process]) -> None:
        write_systemd_machine(self._plan, cluster, machine, processes)

    def _install_on(
        self, host: str, inventory: Inventory, servers: Sequence[Server], cluster: str
    ) -> None:
        files = self._generate(host, inventory, cluster)
        new = [each for each in servers if each.phase is Phase.NEW]
        self._deliver(host, files, new)
        for server in servers:
            path = f"{self._SECRETS}/{server.name}.env"
            text = current = self._read(host, path)
            if server.new_options and current:
                generated = files[f"etc/{server.name}.env"]
                old, changed = (find("^(CORFU_OPTIONS=.*)", e, path) for e in (current, generated))
                text = current.replace(old, changed)
            if (text := with_cluster(text, cluster)) != current:
                self.platform.rewrite(host, path, text)
        # A server that stays after all may have been stopped by an interrupted step.
        names = [e.name for e in servers if e.options and (e.new_options or not e.cluster)]
        if names:
            self._deliver_secrets(host)
            self.platform.run(host, "run install.sh", "sh", "-c", _INSTALL, _REMOTE_FOLDER, *names)


def _systemd_options(text: str, name: str) -> str:
    return options_text(find("^CORFU_OPTIONS=(.*)", text, f"CORFU_OPTIONS in {name}.env").split())


class ComposeDeployment(_MachineDeployment):
    """Machines with Compose, whose containers keep their options until they are replaced."""

    platform: ComposePlatform
    restarted_roles = tuple(role for role in ROLES if role != "sequencer")
    _DATA = "./data"
    _SECRETS = "/run/secrets"

    def assign(self, inventory: Inventory, status: ClusterStatus) -> Inventory:
        """See `Deployment`. New servers must get the image that the others run."""
        inventory = super().assign(inventory, status)
        for host in self.platform.hosts:
            text = self._read(host, self._files(host)[0])
            if text and (image := image_in(text)) != self._plan.image:
                raise UsageError(
                    f'image cannot be changed by this command: set image = "{image}", which {host} '
                    "has, or first run corfu deploy restart --image"
                )
        return inventory

    def _generated_servers(self) -> Iterator[Server]:
        for file in sorted(self._folder.glob(f"*/{_COMPOSE_FILE}")):
            for name, text in compose_services(file.read_text())[1].items():
                if name.partition("-")[0] in ROLES:
                    volume = re.search(r'"([^"]+):/data"', text)
                    folder = volume[1] if volume else ""
                    options = _compose_options(text, name)
                    yield Server(name, file.parent.name, folder=folder, options=options)

    def _installed_options(self, server: Server) -> str | None:
        text = self._read(server.host, self._files(server.host)[0])
        service = text and compose_services(text)[1].get(server.name)
        return _compose_options(service, server.name) if service else None

    def _files(self, host: str) -> list[str]:
        return self.platform.files.get(host, [f"{_REMOTE_FOLDER}/{_COMPOSE_FILE}"])

    def _machine_folder(self, host: str) -> str:
        return posixpath.dirname(self._files(host)[0])

    def _secrets_folder(self, host: str) -> str:
        return self._machine_folder(host)

    def _write(self, cluster: str, machine: Path, processes: Sequence[Process]) -> None:
        write_compose_machine(self._plan, cluster, machine, processes)

    def _install_on(
        self, host: str, inventory: Inventory, servers: Sequence[Server], cluster: str
    ) -> None:
        files = self._generate(host, inventory, cluster)
        path = self._files(host)[0]
        own = [each for each in inventory.servers if each.host == host]
        # A machine that returns to the cluster still has the file of its former servers.
        if any(each.phase is not Phase.NEW for each in own) and (current := self._read(host, path)):
            replaced = [each.name for each in servers if each.new_options]
            removed = [each.name for each in own if each.is_leaving]
            merged = merged_compose(current, files.pop(_COMPOSE_FILE), replaced, removed)
            files[posixpath.basename(path)] = merged
        self._deliver(host, files, [each for each in servers if each.phase is Phase.NEW])
        placeholders = [name for name, text in files.items() if not text]
        touch = "sh", "-ec", 'cd "$0"; umask 077; touch "$@"', self._machine_folder(host)
        self.platform.run(host, "create the key files", *touch, *placeholders)
        compose = "docker", "compose", *(f"--file={each}" for each in self._files(host))
        new = [each.name for each in servers if each.phase is Phase.NEW]
        if new or any(each.new_options for each in servers):
            self._deliver_secrets(host)
            # The service `owner`, on which all servers depend, makes new secrets readable.
            self.platform.run(host, "start the servers", *compose, "up", "--detach", "owner", *new)
        # A server that stays after all may have been stopped by an interrupted step.
        if kept := [e.name for e in servers if e.options and not e.cluster and e.name not in new]:
            up = "up", "--detach", "--no-deps", "--no-recreate"
            self.platform.run(host, "start the servers", *compose, *up, *kept)


def _compose_options(service: str, name: str) -> str:
    words = command_words(service, name)
    if "/data" in words:
        return options_text(words[words.index("/data") + 1 :])
    return options_text(words[2 if name.startswith("console") else 3 :])
