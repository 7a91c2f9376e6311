"""The platforms systemd and Compose of a rolling restart, which are operated through ssh."""

from __future__ import annotations

import json
import re
import shlex
import sys
from collections.abc import Sequence
from importlib import resources
from pathlib import Path

from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.options import warn

from .deploy_machines import with_image
from .programs import checked, run_program
from .rolling_restart import ROLES, Output, Service

_UNIT = re.compile(rf"corfu-({'|'.join(ROLES)})@(\S+)\.service +loaded +\S+ +(\S+)")
_WITHOUT_READY_LINE = ("mirror", "backup", "console")
_LABEL = "com.docker.compose"
_REWRITE = """cp -p "$0" "$0.new"; cat > "$0.new"; [ "$(wc -c < "$0.new")" -eq "$1" ]
sync "$0.new"; mv "$0.new" "$0"
"""
"""Replaces the file `$0` with stdin, unless a broken connection has sent fewer than `$1` bytes."""
_DISABLE = """[ -e "/etc/systemd/system/${0%@*}@.service" ] || exit 0
systemctl disable --now "$0"
! systemctl is-failed --quiet "$0" || systemctl reset-failed "$0"
for file in "$1" "/etc/systemd/system/$0.service.d/data.conf"; do
    [ ! -e "$file" ] || mv "$file" "$file.removed"
done
"""
"""Stops the service `$0` with the options in `$1`. A removed replica has exited as failed."""


def parse_wheel(text: str) -> tuple[Path, str]:
    """Split `WHEEL[kafka]` into the file and its extras. Raises CommandError if it is no wheel."""
    found = re.fullmatch(r"(.*\.whl)(\[[a-z0-9,]+\])?", text)
    if found is None or not Path(found[1]).name.startswith("corfu_log-"):
        raise CommandError(f"{text} is not a wheel of corfu-log: see make wheel", Status.USAGE)
    if not Path(found[1]).is_file():
        raise CommandError(f"{found[1]} does not exist", Status.LOCAL)
    return Path(found[1]), found[2] or ""


class _Machines:
    """Hosts that are reached through ssh, and whose cluster is reachable from this machine."""

    def __init__(
        self, hosts: Sequence[str], cluster: str, ssh: Sequence[str], limit_s: int, *, sudo: bool
    ) -> None:
        self.hosts, self.cluster, self._ssh, self._limit_s = hosts, cluster, ssh, limit_s
        self._prefix = ("sudo", "-n") if sudo else ()

    def corfu(self, *arguments: str) -> Output:
        """See `Platform`."""
        argv = sys.executable, "-Pm", "corfu.tools", *arguments, "--cluster", self.cluster
        return run_program(argv, self._limit_s)

    def run(self, host: str, action: str, *command: str, stdin: bytes = b"") -> str:
        """Run a command on a machine, and return its stdout. `action` describes it in an error."""
        argv = *self._ssh, host, shlex.join((*self._prefix, *command))
        return checked(run_program(argv, self._limit_s, stdin), f"{action} on {host}")

    def is_reachable(self, host: str) -> bool:
        """Return True if ssh can run a command on a machine."""
        return not run_program((*self._ssh, host, "true"), self._limit_s).status

    def rewrite(self, host: str, file: str, text: str) -> None:
        """Replace the text of a machine's file atomically, and keep its owner and mode."""
        self.run(
            host,
            f"write {file}",
            "sh",
            "-ec",
            _REWRITE,
            file,
            str(len(text.encode())),
            stdin=text.encode(),
        )


class SystemdPlatform(_Machines):
    """The services that install.sh has set up, and those added later. See `Platform`."""

    def services(self) -> list[Service]:
        """Return the active and the failed services, but not those that an operator stopped."""
        listing = "systemctl", "list-units", "--plain", "--full", "--no-legend", "corfu-*.service"
        return [
            Service(role, name, host, state == "running")
            for host in self.hosts
            for role, name, state in _UNIT.findall(self.run(host, "list the services", *listing))
        ]

    def install(self, release: str) -> None:
        """Install a wheel and its service files on every machine."""
        wheel, extras = parse_wheel(release)
        script = (resources.files("corfu.deploy") / "upgrade.sh").read_text()
        command = "sh", "-c", script, "upgrade.sh", wheel.name, extras
        for host in self.hosts:
            warnings = self.run(host, "install the wheel", *command, stdin=wheel.read_bytes())
            for line in warnings.splitlines():
                warn(f"{host}: {line}")

    def restart(self, service: Service) -> None:
        """Restart a service."""
        command = "systemctl", "restart", f"corfu-{service.role}@{service.name}"
        self.run(service.location, f"restart {service.name}", *command)

    def remove(self, service: Service) -> None:
        """Stop a service, if it exists, so that a reboot does not start it."""
        arguments = f"corfu-{service.role}@{service.name}", f"/etc/corfu/{service.name}.env"
        self.run(service.location, f"stop {service.name}", "sh", "-ec", _DISABLE, *arguments)

    def process(self, service: Service) -> str | None:
        """Return the service's invocation id, once it has printed its ready line."""
        host, unit = service.location, f"corfu-{service.role}@{service.name}"
        shown = self.run(
            host, f"query {unit}", "systemctl", "show", "-pSubState,InvocationID", unit
        )
        found = re.search(r"InvocationID=(\w+)", shown)
        if found is None or "SubState=running" not in shown:
            return None
        if service.role in _WITHOUT_READY_LINE:
            return found[1]
        command = "journalctl", "--output=cat", f"_SYSTEMD_INVOCATION_ID={found[1]}"
        log = self.run(host, f"read the log of {unit}", *command)
        return found[1] if re.search("^ready", log, re.MULTILINE) else None


class ComposePlatform(_Machines):
    """The containers of each machine's Compose project `corfu`. See `Platform`."""

    def services(self) -> list[Service]:
        """Return the running and the restarting services, but not the stopped ones."""
        found = []
        self.files: dict[str, list[str]] = {}
        for host in self.hosts:
            for name, (_, state, files) in self._containers(host).items():
                if (role := name.partition("-")[0]) in ROLES:
                    found.append(Service(role, name, host, state == "running"))
                    self.files[host] = files.split(",")
        return found

    def install(self, release: str) -> None:
        """Check that every machine has an image, and then name it in their Compose files."""
        fetch = 'docker image inspect "$0" > /dev/null 2>&1 || docker pull --quiet "$0"'
        for host in self.files:
            self.run(host, f"get the image {release}", "sh", "-c", fetch, release)
        for host, (file, *_) in self.files.items():
            text = with_image(self.run(host, f"read {file}", "cat", file), release)
            self.rewrite(host, file, text)

    def restart(self, service: Service) -> None:
        """Replace a container, which also applies the changes to its Compose file."""
        files = (f"--file={each}" for each in self.files[service.location])
        up = "up", "--detach", "--no-deps", "--force-recreate", service.name
        self.run(service.location, f"restart {service.name}", "docker", "compose", *files, *up)

    def remove(self, service: Service) -> None:
        """Stop and remove a service's container, if it runs. Its data stays on the host."""
        if (container := self._containers(service.location).get(service.name)) is not None:
            for verb in ("stop", "rm"):
                self.run(service.location, f"stop {service.name}", "docker", verb, container[0])

    def process(self, service: Service) -> str | None:
        """Return the container's start time, once it runs and passes its health check, if any."""
        if (container := self._containers(service.location).get(service.name)) is None:
            return None
        command = "docker", "inspect", container[0]
        (found,) = json.loads(self.run(service.location, f"query {service.name}", *command))
        state = found["State"]
        is_healthy = not state.get("Health") or state["Health"]["Status"] == "healthy"
        return str(state["StartedAt"]) if state["Status"] == "running" and is_healthy else None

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
        text = self.run(host, "list the containers", "docker", "ps", *filters, "--format", columns)
        return {name: rest for name, *rest in (line.split(" ", 3) for line in text.splitlines())}
