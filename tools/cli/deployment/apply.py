"""`corfu deploy apply`: change a running cluster to match its edited cluster file."""

from __future__ import annotations

import contextlib
import json
import shlex
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path

import click

from corfu.errors import UsageError
from corfu.keys import Role
from corfu.runtime.serving import locked
from corfu.tools.cli.common.arguments import wait_option
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.options import key_option, output_option, require_role, warn
from corfu.tools.cli.common.runner import exit_on_sigterm
from corfu.tools.cli.common.tables import numbered_steps

from .apply_inventory import Inventory
from .apply_plan import Step
from .apply_runner import Applier
from .deploy_file import (
    load_inventory,
    open_deployment,
    platform_of,
    platform_option,
    save_inventory,
)
from .deploy_plan import ClusterPlan, archive_warnings, zone_warnings
from .programs import Access
from .restart import ignore_option, rolling_restart, ssh_option, sudo_option


@click.command(
    epilog="""\
\b
Examples:
  corfu deploy apply clicks.toml --dry-run     print the plan
  corfu deploy apply clicks.toml               print the plan, and carry it out
  corfu deploy apply clicks.toml --ssh 'ssh -l ada' --sudo

FILE is the edited cluster file. The command starts the new servers, changes the replicas, chains
and copies, and then stops the servers that are no longer needed. It deletes no data folder.
Existing servers keep their ids, ports and folders. The generated files are overwritten, so keep
your own changes in systemd drop-ins, compose.override.yaml or kustomization.yaml.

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
    how = platform_of(folder, how)
    deployment = open_deployment(file, how, folder, Access(wait_s, ssh, sudo))
    plan, placement = deployment.plan, deployment.placement
    if how != "kubernetes":
        require_role(Role.ADMIN, "changing a cluster")
    for text in zone_warnings(placement) + archive_warnings(plan, placement):
        warn(text)
    in_use = CommandError(f"another corfu deploy apply is using {folder}", Status.LOCAL)
    with exit_on_sigterm(), contextlib.nullcontext() if dry_run else locked(folder, in_use):
        try:
            inventory = load_inventory(deployment, folder)
            rolling = rolling_restart(deployment, wait_s, ignore)
            applier = Applier(deployment, inventory, rolling, partial(save_inventory, folder))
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
