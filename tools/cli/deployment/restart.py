"""`corfu deploy restart`: a rolling restart or upgrade of a whole cluster."""

from __future__ import annotations

import json
import re
import shlex
import time
from dataclasses import asdict
from pathlib import Path

import click

from corfu.errors import UsageError
from corfu.keys import Role
from corfu.tools.cli.common.arguments import ParsedType, wait_option
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.options import key_option, output_option, require_role, warn
from corfu.tools.cli.common.runner import exit_on_sigterm
from corfu.tools.cli.common.tables import counted

from .apply_inventory import INVENTORY_VERSION
from .apply_status import ClusterStatus
from .deploy_file import PLATFORMS, open_deployment, platform_option, read_inventory
from .deploy_settings import IMAGE_PATTERN
from .platform_systemd import parse_wheel
from .programs import Access
from .rolling_restart import Platform, RollingRestart


def _parse_command(text: str) -> list[str]:
    if not (words := shlex.split(text)):
        raise ValueError("the command is empty: use a value like 'ssh -l root'")
    return words


def _checked_ignore(
    _context: click.Context, _option: click.Parameter, ignore: tuple[str, ...]
) -> tuple[str, ...]:
    if not all(map(str.strip, ignore)):
        raise click.UsageError("--ignore needs a part of a problem that corfu status prints")
    return ignore


ssh_option = click.option(
    "--ssh",
    type=ParsedType("command", _parse_command),
    default="ssh -l root",
    show_default=True,
    help="Reach a machine with this command, followed by the host and a shell command.",
)
sudo_option = click.option(
    "--sudo", is_flag=True, help="Run the commands on the machines with sudo."
)
ignore_option = click.option(
    "--ignore",
    multiple=True,
    metavar="TEXT",
    callback=_checked_ignore,
    help="Continue despite the problems that contain this text; may be repeated.",
)


def rolling_restart(platform: Platform, wait_s: int, ignore: tuple[str, ...]) -> RollingRestart:
    """Return a rolling restart that uses the real clock, and reports to stderr."""
    return RollingRestart(
        platform=platform,
        wait_s=wait_s,
        ignored=ignore,
        now=time.monotonic,
        sleep=time.sleep,
        report=lambda line: click.echo(f"{time.strftime('%H:%M:%S')} {line}", err=True),
    )


@click.command(
    epilog="""\
\b
Examples:
  corfu deploy restart clicks.toml --dry-run                 print the order of the restarts
  corfu deploy restart clicks.toml                           restart all systemd services
  corfu deploy restart clicks.toml --wheel 'WHEEL[kafka]'    upgrade them
  corfu deploy restart clicks.toml --ssh 'ssh -l ada' --sudo
  corfu deploy restart clicks.toml --platform compose --image corfu-log:2
  corfu deploy restart clicks.toml --platform kubernetes --image corfu-log:2

FILE is the cluster file. The replicas are restarted first, then the units, the archivers, the
gateways and the other services. Each step waits until corfu status reports no problem, except of
mirrors, backups and gateways that were absent before. A unit is in maintenance while it restarts,
so it copies only the entries that it has missed. The services keep their options: corfu deploy
apply changes those.

systemd and Compose need ssh access to the machines in FILE, and an admin key if the cluster has
keys. Kubernetes needs only kubectl, with the cluster's context selected.

If a step fails, the command stops. Running it again is safe, and first starts the servers that have
failed. To roll back, give it the previous wheel or image. Run only one at a time for a cluster.
"""
)
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path), metavar="FILE")
@platform_option(help="Restart the services of this platform.")
# A comment in the Kubernetes manifests of release 0.6 tells the operator to use --for.
@click.option("--for", "how", type=click.Choice(list(PLATFORMS)), default="systemd", hidden=True)
@click.option("--wheel", metavar="FILE[EXTRAS]", help="Install this wheel first (systemd).")
@click.option("--image", metavar="IMAGE", help="Change to this image (Compose and Kubernetes).")
@ssh_option
@sudo_option
@click.option(
    "--folder",
    type=click.Path(file_okay=False, path_type=Path),
    metavar="DIR",
    help="Use the deployment that deploy init wrote into this folder.  "
    "[default: FILE without its extension]",
)
@wait_option("30m", "Stop if a server or the cluster takes longer than this to recover.")
@click.option(
    "--skip", multiple=True, metavar="NAME", help="Leave out this service; may be repeated."
)
@ignore_option
@click.option("--dry-run", is_flag=True, help="Print the services in order, and change nothing.")
@key_option
@output_option
def restart(
    file: Path,
    how: str,
    wheel: str | None,
    image: str | None,
    ssh: list[str],
    sudo: bool,
    folder: Path | None,
    wait_s: int,
    skip: tuple[str, ...],
    ignore: tuple[str, ...],
    dry_run: bool,
    output: str,
) -> None:
    """Restart or upgrade a cluster, one server at a time."""
    _check_options(how, wheel, image)
    folder = (folder or file.with_suffix("")).absolute()
    platform = open_deployment(file, how, folder, Access(wait_s, ssh, sudo))
    if how != "kubernetes":
        require_role(Role.ADMIN, "a rolling restart")
    rolling = rolling_restart(platform, wait_s, ignore)
    with exit_on_sigterm():
        services = rolling.plan(skip, wheel or image)
        stored = read_inventory(folder) if image else None
        if stored is not None and stored.version == INVENTORY_VERSION:
            stored.check_cluster(rolling.query(ClusterStatus, "status"))
            if stored.plan_digest != platform.plan.digest:
                raise UsageError(
                    f"{file} has changes that are not applied, and --image generates the files "
                    "again: first run corfu deploy apply, or undo those changes"
                )
            platform.applied = stored
        if not dry_run:
            rolling.run(services, wheel or image)
            for problem in rolling.exposures():
                if platform.plan.tls:
                    text = f"the services were restarted with their old options, and {problem}"
                    raise CommandError(text, Status.NO)
                warn(f"the cluster is degraded: {problem}")
    if output == "json":
        click.echo(json.dumps({"restarted": not dry_run, "services": list(map(asdict, services))}))
    elif dry_run:
        click.echo("\n".join(f"plan: restart {each}" for each in services))
    else:
        click.echo(f"restarted {counted(len(services), 'service')}")


def _check_options(how: str, wheel: str | None, image: str | None) -> None:
    if (image if how == "systemd" else wheel) is not None:
        raise click.UsageError("use --wheel with systemd, and --image with the other platforms")
    if wheel is not None:
        parse_wheel(wheel)
    if image is not None and not re.fullmatch(IMAGE_PATTERN, image):
        raise click.UsageError(f"{image!r} is not the name of an image, such as corfu-log:2")
