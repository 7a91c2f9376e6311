"""The platform systemd, which reads a server's options again at each start."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path, PurePosixPath
from string import Template

from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.options import warn

from .apply_inventory import MEMBER_ROLES, Inventory, Phase, Server
from .deploy_machines import Process, packaged, source_key_file
from .deploy_plan import ClusterPlan
from .deploy_restore import RestoreSource
from .deploy_toml import KeyPath, PlanError
from .older_files import OVERWRITTEN, machine_server, refuse_edits, variables_of
from .platform_machines import REMOTE_FOLDER, Machines
from .programs import Access
from .rolling_restart import ROLES, Service

_HEADER = f"# {OVERWRITTEN}, so put your changes into a drop-in (systemctl edit).\n"
_HIDDEN = ("/home", "/root", "/run/user", "/tmp", "/var/tmp", "/dev")  # noqa: S108
"""Folders that the sandbox of the service files hides from the servers."""
_UNIT = re.compile(rf"corfu-({'|'.join(ROLES)})@(\S+)\.service +loaded +\S+ +(\S+)")
_WITHOUT_READY_LINE = ("mirror", "backup", "console")
_DISABLE = """[ -e "/etc/systemd/system/${0%@*}@.service" ] || exit 0
systemctl disable --now "$0"
! systemctl is-failed --quiet "$0" || systemctl reset-failed "$0"
for file in "$1" "/etc/systemd/system/$0.service.d/data.conf"; do
    [ ! -e "$file" ] || mv "$file" "$file.removed"
done
"""
"""Stops the service `$0` with the options in `$1`. A removed replica has exited as failed."""
_INSTALL = r"""found=$(cat /etc/systemd/system/corfu-*@.service 2> /dev/null |
    sed -n 's|^ExecStart=\(/.*\)/bin/corfu.*|\1|p' | head -n 1)
[ -z "$found" ] || export CORFU="$found"
exec sh "$0/install.sh" --only "$@"
"""
"""Runs install.sh with the installation that the machine's services already use."""


class Systemd(Machines):
    """The services that install.sh has set up, and those added later."""

    name, marker = "systemd", "*/install.env"
    restarted_roles = ()
    _DATA, _SECRETS = "/var/lib/corfu", "/etc/corfu"

    def __init__(self, plan: ClusterPlan, folder: Path, access: Access) -> None:
        """See `Deployment`."""
        _check_folders(plan)
        super().__init__(plan, folder, access)

    def _render(
        self, host: str, processes: Sequence[Process], cluster: str, source: RestoreSource | None
    ) -> dict[str, str]:
        plan = self.plan
        files = {"install.sh": packaged("install.sh")}
        files["services/60-corfu.conf"] = packaged("sysctl.d/60-corfu.conf")
        for each in processes:
            unit = f"corfu-{each.role}@"
            files[f"services/{unit}.service"] = packaged(f"systemd/{unit}.service")
            variable = "" if each.role in MEMBER_ROLES else f"CORFU_CLUSTER={cluster}\n"
            options = " ".join(each.all_options(plan, self._SECRETS))
            files[f"etc/{each.name}.env"] = f"{_HEADER}{variable}CORFU_OPTIONS={options}\n"
            if each.data:
                drop_in = Template(packaged("systemd/data.conf"))
                text = drop_in.substitute(command=" ".join(each.command), folder=each.folder(""))
                files[f"services/{unit}{each.name}.service.d/data.conf"] = text
        servers = (f"{e.name}:{e.folder(self._DATA) if e.has_folder else ''}" for e in processes)
        mirrors = filter(plan.needs_source_key, plan.machines[host].mirrors)
        lines = [
            f"# Read by install.sh. SERVERS lists NAME:DATA-FOLDER. {OVERWRITTEN}.",
            f"SERVERS='{' '.join(servers)}'",
            f"CLUSTER='{cluster}'",
            f"JOURNAL_MB={plan.journal_mb}",
            f"KEYS={json.dumps(bool(plan.keys))}",
            f"S3={json.dumps(any(each.uses_s3(plan) for each in processes))}",
            f"SOURCE_KEYS='{' '.join(map(source_key_file, mirrors))}'",
            f"LOGIN_FILES='{' '.join(plan.logins.files)}'",
            *(f"{each.role.upper()}_TLS=true" for each in processes if each.tls_file(plan)),
            *(["RESTORE_S3=true"] if source and source.is_from_s3 else []),
        ]
        return files | {"install.env": "".join(f"{line}\n" for line in lines)}

    def _older_servers(self) -> Iterator[Server]:
        for file in sorted(self._folder.glob(self.marker)):
            for each in variables_of(file.read_text())["SERVERS"]:
                name, _, folder = each.partition(":")
                variables = variables_of((file.parent / "etc" / f"{name}.env").read_text())
                yield machine_server(name, file.parent.name, folder, variables["CORFU_OPTIONS"])

    def check_older_files(self, inventory: Inventory) -> None:
        """See `Deployment`."""
        found, generated = {}, {}
        for server in inventory.servers:
            path = f"{self._SECRETS}/{server.name}.env"
            if server.options and not server.is_leaving and (text := self._read(server.host, path)):
                files = self._files_of(server.host, inventory, "CLUSTER")
                found[f"{server.host}:{path}"] = variables_of(text)
                generated[f"{server.host}:{path}"] = variables_of(files[f"etc/{server.name}.env"])
        refuse_edits(found, generated, "drop-ins (systemctl edit)")

    def images(self) -> set[str]:
        """See `Deployment`."""
        return set()

    def _secrets_folder(self, host: str) -> str:
        return self._SECRETS

    def _deliver_files(
        self, host: str, inventory: Inventory, servers: Sequence[Server], cluster: str
    ) -> dict[str, str]:
        files = super()._deliver_files(host, inventory, servers, cluster)
        # install.sh installs the options of a new server, and keeps those that exist.
        paths = {
            f"etc/{each.name}.env" for each in inventory.servers if each.phase is not Phase.NEW
        }
        options = {path.removeprefix("etc/"): files[path] for path in sorted(paths & files.keys())}
        self._upload(host, self._SECRETS, options)
        return files

    def _start(self, host: str, files: Mapping[str, str], servers: Sequence[Server]) -> None:
        # A server that stays after all may have been stopped by an interrupted step.
        if names := [each.name for each in servers if each.new_options or not each.cluster]:
            self._run(host, "run install.sh", "sh", "-c", _INSTALL, REMOTE_FOLDER, *names)

    def _remove(self, server: Server) -> None:
        arguments = f"corfu-{server.role}@{server.name}", f"{self._SECRETS}/{server.name}.env"
        self._run(server.host, f"stop {server.name}", "sh", "-ec", _DISABLE, *arguments)

    def services(self) -> list[Service]:
        """Return the active and the failed services, but not those that an operator stopped."""
        listing = "systemctl", "list-units", "--plain", "--full", "--no-legend", "corfu-*.service"
        return [
            Service(role, name, host, state == "running")
            for host in self._hosts
            for role, name, state in _UNIT.findall(self._run(host, "list the services", *listing))
        ]

    def install(self, release: str) -> None:
        """Install a wheel and its service files on every machine."""
        wheel, extras = parse_wheel(release)
        script = packaged("upgrade.sh")
        command = "sh", "-c", script, "upgrade.sh", wheel.name, extras
        for host in self._hosts:
            warnings = self._run(host, "install the wheel", *command, stdin=wheel.read_bytes())
            for line in warnings.splitlines():
                warn(f"{host}: {line}")

    def restart(self, service: Service) -> None:
        """Restart a service."""
        command = "systemctl", "restart", f"corfu-{service.role}@{service.name}"
        self._run(service.location, f"restart {service.name}", *command)

    def process(self, service: Service) -> str | None:
        """Return the service's invocation id, once it has printed its ready line."""
        host, unit = service.location, f"corfu-{service.role}@{service.name}"
        shown = self._run(
            host, f"query {unit}", "systemctl", "show", "-pSubState,InvocationID", unit
        )
        found = re.search(r"InvocationID=(\w+)", shown)
        if found is None or "SubState=running" not in shown:
            return None
        if service.role in _WITHOUT_READY_LINE:
            return found[1]
        command = "journalctl", "--output=cat", f"_SYSTEMD_INVOCATION_ID={found[1]}"
        log = self._run(host, f"read the log of {unit}", *command)
        return found[1] if re.search("^ready", log, re.MULTILINE) else None


def parse_wheel(text: str) -> tuple[Path, str]:
    """Split `WHEEL[kafka]` into the file and its extras. Raises CommandError if it is no wheel."""
    found = re.fullmatch(r"(.*\.whl)(\[[a-z0-9,]+\])?", text)
    if found is None or not Path(found[1]).name.startswith("corfu_log-"):
        raise CommandError(f"{text} is not a wheel of corfu-log: see make wheel", Status.USAGE)
    if not Path(found[1]).is_file():
        raise CommandError(f"{found[1]} does not exist", Status.LOCAL)
    return Path(found[1]), found[2] or ""


def _check_folders(plan: ClusterPlan) -> None:
    """Raise PlanError for a data folder that the services could not access."""
    folders: list[tuple[KeyPath, str | None]] = [(("data",), plan.data)]
    folders.append((("backup_store",), plan.backup_folder))
    for host, machine in plan.machines.items():
        folders.append((("machines", host, "data"), machine.data))
        folders.append((("machines", host, "archiver_data"), machine.archiver_data))
        folders += [(("machines", host, "unit_data"), each) for each in machine.unit_data or ()]
    for path, folder in folders:
        for hidden in _HIDDEN:
            if folder and PurePosixPath(folder).is_relative_to(hidden):
                raise PlanError(
                    f"systemd hides {hidden} from the servers, so they cannot use {folder}: "
                    "choose a folder under /var/lib, /srv or /mnt",
                    path,
                )
