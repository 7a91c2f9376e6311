"""`corfu deploy apply`: change a running cluster to match its edited cluster file."""

from __future__ import annotations

import contextlib
import json
import shlex
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path

import click
import msgspec

from corfu.errors import UsageError
from corfu.keys import Role
from corfu.runtime.serving import locked
from corfu.tools.cli.common.arguments import wait_option
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.options import key_option, output_option, require_role, warn
from corfu.tools.cli.common.runner import exit_on_sigterm
from corfu.tools.cli.common.tables import numbered_steps

from .apply_inventory import INVENTORY_VERSION, Inventory
from .apply_kubernetes import MANIFESTS_FILE, KubernetesDeployment
from .apply_machines import ComposeDeployment, SystemdDeployment
from .apply_plan import Step
from .apply_runner import Applier, Deployment
from .deploy_archive import read_defaults, with_defaults
from .deploy_file import load_cluster_file, platform_option
from .deploy_format import write_atomically
from .deploy_plan import ClusterPlan, archive_warnings, zone_warnings
from .restart import ignore_option, rolling_restart, ssh_option, sudo_option
from .restart_kubernetes import KubernetesPlatform
from .restart_machines import ComposePlatform, SystemdPlatform

INVENTORY_FILE = "servers.json"
_PLATFORM_FILES = {
    "systemd": "*/install.env",
    "compose": "*/compose.yaml",
    "kubernetes": MANIFESTS_FILE,
}


@click.command(
    epilog="""\
\b
Examples:
  corfu deploy apply clicks.toml --dry-run     print the plan
  corfu deploy apply clicks.toml               print the plan, and carry it out
  corfu deploy apply clicks.toml --ssh 'ssh -l ada' --sudo

FILE is the edited cluster file. The command starts the new servers, changes the replicas, chains
and copies, and then stops the servers that are no longer needed. It deletes no data folder.
Existing servers keep their ids, ports and folders.

systemd and Compose need ssh access to the machines, the package or the image on new machines, and
an admin key if the cluster has keys. Kubernetes needs only kubectl, with the cluster's context
selected.

After Ctrl-C or a failure, the same command continues. Exit status: 0 done (for a dry run: planned),
1 a step has failed, 2 the file is invalid or has a change that cannot be applied, 3 no leader
responds.
"""
)
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path), metavar="FILE")
@platform_option(default=None, help="Require this platform.  [default: that of the folder]")
@click.option(
    "--folder",
    type=click.Path(file_okay=False, path_type=Path),
    metavar="DIR",
    help="Update this folder, which deploy init wrote.  [default: FILE without its extension]",
)
@ssh_option
@sudo_option
@wait_option(
    "30m", "Stop after waiting this long without progress for a server, a leader or a rebuild."
)
@ignore_option
@click.option("--dry-run", is_flag=True, help="Print the plan, and change nothing.")
@key_option
@output_option
def apply(
    file: Path,
    how: str | None,
    folder: Path | None,
    ssh: list[str],
    sudo: bool,
    wait_s: int,
    ignore: tuple[str, ...],
    dry_run: bool,
    output: str,
) -> None:
    """Change a running cluster to match its edited cluster file."""
    folder = (folder or file.with_suffix("")).absolute()
    how = _platform_of(folder, how)
    add_defaults = partial(with_defaults, defaults=read_defaults(folder))
    plan, placement = load_cluster_file(file, how, folder.name, add_defaults)
    for text in zone_warnings(placement) + archive_warnings(plan, placement):
        warn(text)
    in_use = CommandError(f"another corfu deploy apply is using {folder}", Status.LOCAL)
    with exit_on_sigterm(), contextlib.nullcontext() if dry_run else locked(folder, in_use):
        try:
            deployment = _open_deployment(plan, how, folder, ssh, wait_s, sudo=sudo)
            inventory = _load_inventory(folder) or deployment.first_inventory()
            rolling = rolling_restart(deployment.platform, wait_s, ignore)
            applier = Applier(
                plan, deployment, inventory, rolling, partial(_save_inventory, folder)
            )
            steps = applier.steps()
        except UsageError as error:
            raise CommandError(f"{file}: {error}. Nothing was changed", Status.USAGE) from error
        notes = list(_notes(plan, applier))
        if steps:
            click.echo(f"plan:\n{numbered_steps(tuple(map(str, steps)))}", err=output == "json")
        if not dry_run:
            try:
                steps = applier.run()
            except BaseException:
                click.echo("the plan is not complete: the same command continues it", err=True)
                raise
    result = _as_json(applier.inventory, steps) | {"applied": not dry_run, "notes": notes}
    if output == "json":
        click.echo(json.dumps(result))
        return
    for note in notes:
        click.echo(f"note: {note}")
    if not (dry_run and steps):
        click.echo(f"the cluster matches {file}")
        click.echo(f"export CORFU_CLUSTER={shlex.quote(str(result['cluster']))}")


def _platform_of(folder: Path, required: str | None) -> str:
    for how, pattern in _PLATFORM_FILES.items():
        if required in (None, how) and any(folder.glob(pattern)):
            return how
    raise CommandError(
        f"{folder} has no files for {required or 'any platform'}: give the folder that corfu "
        "deploy init wrote with --folder",
        Status.USAGE,
    )


def _open_deployment(
    plan: ClusterPlan, how: str, folder: Path, ssh: Sequence[str], wait_s: int, *, sudo: bool
) -> Deployment:
    if how == "kubernetes":
        platform = KubernetesPlatform(folder, plan.kubernetes.namespace, wait_s)
        return KubernetesDeployment(plan, folder, platform)
    require_role(Role.ADMIN, "changing a cluster")
    hosts = plan.hosts_with("is_used")
    if how == "systemd":
        return SystemdDeployment(plan, folder, SystemdPlatform(hosts, "", ssh, wait_s, sudo=sudo))
    return ComposeDeployment(plan, folder, ComposePlatform(hosts, "", ssh, wait_s, sudo=sudo))


def _load_inventory(folder: Path) -> Inventory | None:
    if not (file := folder / INVENTORY_FILE).exists():
        return None
    try:
        inventory = msgspec.json.decode(file.read_bytes(), type=Inventory)
    except msgspec.DecodeError as error:
        raise CommandError(f"{file} is damaged: {error}", Status.LOCAL) from error
    if inventory.version > INVENTORY_VERSION:
        raise CommandError(f"a newer release has written {file}: use that release", Status.LOCAL)
    return inventory


def _save_inventory(folder: Path, inventory: Inventory) -> None:
    text = json.dumps(msgspec.to_builtins(inventory), indent=2)
    write_atomically(folder / INVENTORY_FILE, f"{text}\n")


def _notes(plan: ClusterPlan, applier: Applier) -> Iterator[str]:
    """Yield what is left to the operator."""
    servers = applier.inventory.servers
    drained = {f"storage-{id_}" for id_ in applier.status.drained}
    for each in servers:
        if each.is_leaving and each.folder:
            yield f"{each.host} keeps the folder {each.folder}"
        elif each.name in drained and not (each.is_leaving or each.is_drained_by_step):
            yield f"{each} stays drained: to use it, run corfu unit drain {each.id} --undo"
    needs_command = applier.status.idle_archive is None or plan.archive_store
    if plan.hosts_with("archiver") and applier.status.archive is None and needs_command:
        store = f" --store {plan.archive_store}" if plan.archive_store else ""
        yield f"to turn on the archive, which cannot be undone, run corfu archive on{store}"
    if plan.archive_store and applier.status.archive and not applier.status.archive.store:
        yield (
            "the archive is still in the archivers' folders: give the archivers credentials for "
            f"S3, and run corfu archive on --store {plan.archive_store}"
        )
    if not plan.hosts_with("gateway") and any(each.role == "gateway" for each in servers):
        yield "without a Kafka gateway or an archiver, trims wait for corfu gateway release"


def _as_json(inventory: Inventory, steps: Sequence[Step]) -> dict[str, object]:
    staying = sorted(
        (e for e in inventory.servers if not e.is_leaving), key=lambda e: (e.role, e.id)
    )
    return {
        "cluster": ",".join(each.address for each in staying if each.role == "sequencer"),
        "steps": [
            {
                "action": each.action,
                "text": each.text,
                "servers": [server.name for server in each.servers],
                "command": each.command or None,
            }
            for each in steps
        ],
        "servers": [
            {
                "name": each.name,
                "host": each.host,
                "address": each.address or None,
                "folder": each.folder or None,
            }
            for each in staying
        ],
    }
