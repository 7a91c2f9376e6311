"""The platform Docker Compose, whose containers keep their options until they are replaced."""

from __future__ import annotations

import json
import posixpath
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from msgspec.structs import replace

from corfu.errors import UsageError
from corfu.tools.cli.local.formatting import CLUSTER_KEY_FILE

from .apply_inventory import MEMBER_ROLES, Inventory, Phase, Server
from .deploy_machines import (
    CONSOLE_TOKEN_FILE,
    S3_ENVIRONMENT_FILE,
    Process,
    packaged,
    source_key_file,
    tcp_probe,
)
from .deploy_plan import ClusterPlan
from .deploy_restore import RestoreSource
from .older_files import OVERWRITTEN, compose_servers, inventory_for, refuse_edits, with_image
from .platform_machines import REMOTE_FOLDER, Machines
from .programs import Access
from .rolling_restart import ROLES, SERVERS, Service
from .yaml_files import Document, load_documents, yaml_text

_FILE, _OVERRIDE_FILE = "compose.yaml", "compose.override.yaml"
_HEADER = f"""\
# For Compose 2.30 or newer. {OVERWRITTEN}, so put your changes into
# {_OVERRIDE_FILE} (docs/operate/deploy.md).
#
# Put 60-corfu.conf into /etc/sysctl.d, and run sysctl --system. Then:
#
#   docker compose up --detach
#   docker compose run --rm client status
"""
_LABEL = "com.docker.compose"
_COMPLETED = {"condition": "service_completed_successfully"}
_SERVICE = {
    "depends_on": {"owner": _COMPLETED},
    "restart": "unless-stopped",
    "stop_signal": "SIGTERM",
    "stop_grace_period": "30s",
    # Docker's default never rotates the log.
    "logging": {"driver": "json-file", "options": {"max-size": "20m", "max-file": "5"}},
    "ulimits": {"nofile": 65536},
    "read_only": True,
    "cap_drop": ["ALL"],
    "security_opt": ["no-new-privileges:true"],
}
_SETUP = {"user": "0:0", "restart": "no"}
_HEALTH = {"interval": "20s", "timeout": "10s", "retries": 3, "start_period": "60s"}
_S3 = {"env_file": [{"path": f"./{S3_ENVIRONMENT_FILE}", "format": "raw"}]}
"""In any other format, Compose would expand a `$` in a secret."""
_INTERPRETED = re.compile(r"""^(export |\w+=(["']|.*(\$[${]|[ \t]#)))""", re.MULTILINE)
"""A line that has another meaning in that format than in the default one."""


class Compose(Machines):
    """The containers of each machine's Compose project `corfu`."""

    name, marker = "compose", f"*/{_FILE}"
    restarted_roles = tuple(role for role in ROLES if role != "sequencer")
    _DATA, _SECRETS = "./data", "/run/secrets"

    def __init__(self, plan: ClusterPlan, folder: Path, access: Access) -> None:
        """See `Deployment`."""
        super().__init__(plan, folder, access)
        self._projects: dict[str, list[str]] = {}
        """The Compose files with which each host's containers were started."""

    def _render(
        self, host: str, processes: Sequence[Process], cluster: str, source: RestoreSource | None
    ) -> dict[str, str]:
        common: Document = {
            "image": self.plan.image,
            "network_mode": "host",
            "secrets": ["corfu.key"],
            "environment": {"CORFU_CLUSTER": cluster, "CREDENTIALS_DIRECTORY": self._SECRETS},
        }
        services: Document = {
            each.name: common | _SERVICE | self._service(each) for each in processes
        }
        formats = {
            f"format-{each.name}": common | _SETUP | self._format(each) | (_S3 if source else {})
            for each in processes
            if each.role in MEMBER_ROLES
        }
        # Compose has no optional secrets, so the files must exist even without keys.
        used = (each for service in services.values() for each in service["secrets"])
        names = (each if isinstance(each, str) else each["source"] for each in used)
        secrets = {name: name for name in names} | {"corfu.key": CLUSTER_KEY_FILE}
        owned = [f"./{file}:/owned/{file}" for file in secrets.values()]
        owned += [f"{e.folder(self._DATA)}:/owned/{e.name}" for e in processes if e.has_folder]
        # This gives the folders and the keys to the user that the servers run as.
        owner = {
            "image": self.plan.image,
            "command": ["chown", "-R", "10001:10001", "/owned"],
            "network_mode": "none",
            "depends_on": dict.fromkeys(formats, _COMPLETED),
            "volumes": owned,
        }
        client = common | {"profiles": ["client"], "entrypoint": ["corfu"]}
        project = {
            "name": "corfu",
            "secrets": {name: {"file": f"./{file}"} for name, file in secrets.items()},
            "services": {"owner": owner | _SETUP, "client": client} | formats | services,
        }
        files = dict.fromkeys(secrets.values(), "")
        if source or any(each.role in ("archiver", "backup") for each in processes):
            files[S3_ENVIRONMENT_FILE] = ""
        files["60-corfu.conf"] = packaged("sysctl.d/60-corfu.conf")
        return files | {self._file_name(host): yaml_text(_HEADER, [project])}

    def _service(self, process: Process) -> Document:
        role, data = process.role, ["/data"] if process.has_folder else []
        options = process.all_options(self.plan, self._SECRETS)
        service: Document = {"command": [*process.command, *data, *options]}
        if role not in SERVERS:
            keys = {process.key_file: "corfu.key"}
            if role == "mirror":
                keys[source_key_file(process.name.removeprefix("mirror-"))] = "source.key"
            mounted = [{"source": file, "target": target} for file, target in keys.items()]
            service["secrets"] = [*mounted, *process.files(self.plan)]
        if data:
            service["volumes"] = [f"{process.folder(self._DATA)}:/data"]
        if role in ("archiver", "backup"):
            service |= _S3
        elif role == "console":
            service["env_file"] = [f"./{CONSOLE_TOKEN_FILE}"]
        if process.local is not None:
            test = ["corfu", "alive", str(process.local)]
            if role not in SERVERS:
                test = ["python", "-c", tcp_probe(process.local)]
            service["healthcheck"] = {"test": ["CMD", *test]} | _HEALTH
        return service

    def _format(self, process: Process) -> Document:
        """Return the service that formats a folder once, and later checks that it is there."""
        name = process.name
        command = "corfu", "deploy", "format", "/bootstrap.json", name, f"/data/{name}"
        options = "--first-start", f"/first-start/{name}", "--journal-mb", str(self.plan.journal_mb)
        mounts = "./bootstrap.json:/bootstrap.json:ro", "./first-start:/first-start"
        data = f"{process.data or self._DATA}:/data"
        return {"entrypoint": [*command, *options], "volumes": [*mounts, data]}

    def _older_servers(self) -> Iterator[Server]:
        for file in sorted(self._folder.glob(self.marker)):
            project, *_ = load_documents(file.read_text(), str(file))
            yield from compose_servers(file.parent.name, project)

    def check_older_files(self, inventory: Inventory) -> None:
        """See `Deployment`."""
        found, generated = {}, {}
        for host in sorted(_generated_hosts(inventory).intersection(self._hosts)):
            path = self._files(host)[0]
            self._check_upgrade(host)
            old, *_ = load_documents(self._read(host, path), f"{path} on {host}")
            new, *_ = load_documents(
                self._files_of(host, inventory, "CLUSTER")[self._file_name(host)], path
            )
            changing = [e.name for e in inventory.servers if e.is_leaving or e.phase is Phase.NEW]
            for project in (old, new):
                for name in ("owner", *changing, *(f"format-{each}" for each in changing)):
                    project["services"].pop(name, None)
                project["secrets"] = {
                    name: each
                    for name, each in project["secrets"].items()
                    if each.get("file") != f"./{name}"
                }
            found[f"{host}:{path}"] = {key: old[key] for key in old if not key.startswith("x-")}
            generated[f"{host}:{path}"] = new
        refuse_edits(found, generated, _OVERRIDE_FILE)

    def _check_upgrade(self, host: str) -> None:
        """Raise UsageError if a machine could not use the format `raw` for its credentials."""
        if _INTERPRETED.search(self._read_secret(host, S3_ENVIRONMENT_FILE)):
            raise UsageError(
                f"the values of {S3_ENVIRONMENT_FILE} on {host} will be used as they are written: "
                "remove export, quotes, ${...} and comments after a value, and write $ for $$"
            )
        version = self._run(host, "query Compose", "docker", "compose", "version", "--short")
        if tuple(map(int, re.findall(r"\d+", version)[:2])) < (2, 30):
            raise UsageError(f"{host} has Compose {version.strip()}: install 2.30 or later")

    def images(self) -> set[str]:
        """See `Deployment`."""
        return {
            each["Config"]["Image"]
            for host in filter(self._projects.__contains__, self._hosts)
            for each in self._inspect(host, *(id_ for id_, *_ in self._containers(host).values()))
        }

    def _check(self, server: Server, inventory: Inventory) -> None:
        super()._check(server, inventory)
        host, path = server.host, self._files(server.host)[0]
        is_in_use = host in self._projects and host not in _generated_hosts(inventory)
        if is_in_use and (text := self._read(host, path)) and OVERWRITTEN not in text:
            raise UsageError(f"{path} on {host} was not generated: rename it to {_OVERRIDE_FILE}")

    def _files(self, host: str) -> list[str]:
        """Return the paths of a machine's Compose files, beginning with the generated one."""
        files = [e for e in self._projects.get(host, ()) if not e.endswith(f"/{_OVERRIDE_FILE}")]
        return files or [f"{REMOTE_FOLDER}/{_FILE}"]

    def _file_name(self, host: str) -> str:
        return posixpath.basename(self._files(host)[0])

    def _machine_folder(self, host: str) -> str:
        return posixpath.dirname(self._files(host)[0])

    def _up(self, host: str, action: str, *arguments: str) -> None:
        """Run `docker compose up` with the generated file, and with the operator's overrides."""
        override = f"{self._machine_folder(host)}/{_OVERRIDE_FILE}"
        files = self._files(host) + ([override] if self._read(host, override) else [])
        compose = "docker", "compose", *(f"--file={each}" for each in files)
        self._run(host, action, *compose, "up", "--detach", *arguments)

    def _start(self, host: str, files: Mapping[str, str], servers: Sequence[Server]) -> None:
        touch = "sh", "-ec", 'cd "$0"; umask 077; touch "$@"', self._machine_folder(host)
        self._run(host, "create the key files", *touch, *(e for e in files if not files[e]))
        new = [each.name for each in servers if each.phase is Phase.NEW]
        if any(each.needs_files for each in servers):
            # The service `owner`, on which all servers depend, makes new secrets readable.
            self._up(host, "start the servers", "owner", *new)
        # A server that stays after all may have been stopped by an interrupted step.
        if kept := [each.name for each in servers if not each.cluster and each.name not in new]:
            self._up(host, "start the servers", "--no-deps", "--no-recreate", *kept)

    def _remove(self, server: Server) -> None:
        if (container := self._containers(server.host).get(server.name)) is not None:
            for verb in ("stop", "rm"):
                self._run(server.host, f"stop {server.name}", "docker", verb, container[0])

    def services(self) -> list[Service]:
        """Return the running and the restarting services, but not the stopped ones."""
        found = []
        for host in self._hosts:
            for name, (_, state, files) in self._containers(host).items():
                if (role := name.partition("-")[0]) in ROLES:
                    found.append(Service(role, name, host, state == "running"))
                    self._projects[host] = files.split(",")
        return found

    def install(self, release: str) -> None:
        """Check that every machine has an image, and then name it in their Compose files."""
        fetch = 'docker image inspect "$0" > /dev/null 2>&1 || docker pull --quiet "$0"'
        for host in self._projects:
            self._run(host, f"get the image {release}", "sh", "-c", fetch, release)
        self.plan, files = replace(self.plan, image=release), {}
        for host in self._projects:
            path, own = self._files(host)[0], self._file_name(host)
            text, name = self._read(host, path), f"{path} on {host}"
            if inventory := inventory_for(text, name, self.applied):
                files[host] = {own: self._files_of(host, inventory, inventory.cluster)[own]}
                self._write_local(host, files[host])
            else:
                files[host] = {own: with_image(text, release, name)}
        for host, each in files.items():
            self._upload(host, self._machine_folder(host), each)

    def restart(self, service: Service) -> None:
        """Replace a container, which also applies the changes to its Compose files."""
        options = "--no-deps", "--force-recreate", service.name
        self._up(service.location, f"restart {service.name}", *options)

    def process(self, service: Service) -> str | None:
        """Return the container's start time, once it runs and passes its health check, if any."""
        if (container := self._containers(service.location).get(service.name)) is None:
            return None
        state = self._inspect(service.location, container[0])[0]["State"]
        is_healthy = not state.get("Health") or state["Health"]["Status"] == "healthy"
        return str(state["StartedAt"]) if state["Status"] == "running" and is_healthy else None

    def _inspect(self, host: str, *ids: str) -> list[Document]:
        return list(json.loads(self._run(host, "query the containers", "docker", "inspect", *ids)))

    def _containers(self, host: str) -> dict[str, list[str]]:
        """Return the id, the state and the Compose files of each service's container."""
        fields = (
            f'.Label "{_LABEL}.service"',
            ".ID",
            ".State",
            f'.Label "{_LABEL}.project.config_files"',
        )
        filters = (f"--filter=label={_LABEL}.{e}" for e in ("project=corfu", "oneoff=False"))
        columns = " ".join("{{" + each + "}}" for each in fields)
        text = self._run(host, "list the containers", "docker", "ps", *filters, "--format", columns)
        return {name: rest for name, *rest in (line.split(" ", 3) for line in text.splitlines())}


def _generated_hosts(inventory: Inventory) -> set[str]:
    """Return the hosts that already have a generated Compose file."""
    return {each.host for each in inventory.servers if each.options and each.phase is not Phase.NEW}
