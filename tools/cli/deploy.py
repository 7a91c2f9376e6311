"""`corfu deploy`: generate the files for a multi-machine cluster from one description."""

from __future__ import annotations

import json
import shlex
import shutil
from pathlib import Path

import click

from corfu.errors import UsageError
from corfu.sequencer.state.model import decode_bootstrap

from .deploy_format import format_server
from .deploy_kubernetes import pods, write_for_kubernetes
from .deploy_machines import write_for_compose, write_for_systemd
from .deploy_plan import ClusterPlan, Placement, parse_plan, place, placement_lines
from .failure import CommandError, Status
from .formatting import ADMIN_KEY_FILE, CLUSTER_KEY_FILE
from .options import json_option, key_option, output_option


def _as_json(plan: ClusterPlan, placement: Placement, folder: Path | None) -> dict[str, object]:
    """Return the placement as JSON values. `folder` is None if nothing was written."""
    return {
        "cluster": placement.cluster,
        "folder": None if folder is None else str(folder),
        "key": str(folder / ADMIN_KEY_FILE) if folder and plan.keys else None,
        "replicas": [{"id": id_, "address": str(at)} for id_, at in placement.replicas.items()],
        "units": [{"id": id_, "address": str(at)} for id_, at in placement.units.items()],
        "chains": placement.chains,
        "spares": placement.spares,
    }


@click.group(
    epilog="""\
\b
Example:
  corfu deploy init cluster.toml
"""
)
def deploy() -> None:
    """Set up a cluster on your own machines."""


PLATFORMS = ("systemd", "compose", "kubernetes")


@deploy.command(
    epilog="""\
\b
Examples:
  corfu deploy init cluster.toml --dry-run            show the placement only
  corfu deploy init cluster.toml                      ./cluster, with a folder for each machine
  corfu deploy init cluster.toml --for compose        the same for Docker Compose
  corfu deploy init cluster.toml --for kubernetes     ./cluster/kubernetes.yaml
  corfu deploy init cluster.toml --json               print addresses, chains and folder as JSON

\b
cluster.toml:
  chains = 2            # more chains give more throughput and more space
  copies = 3            # units per chain, on separate machines; all but one may fail
  keys = true           # require access keys; yours will be cluster/admin.key
  [machines]
  "10.0.0.1" = {replica = true, units = 3}
  "10.0.0.2" = {replica = true, units = 2}
  "10.0.0.3" = {replica = true, units = 2}

Units that are in no chain are spares. Other settings: sync = "os", journal_mb, together = true
(units of a chain may share a machine), image = "corfu-log" (the container image). Hosts are names
or IP addresses that all other machines can reach. Replicas use UDP port 9700, and units 9710 and
up.

\b
Then copy each folder to its machine, and run there:
  systemd     sh install.sh                 as root, with corfu-log installed in /opt/corfu
  compose     docker compose up --detach    with the image that deploy/Dockerfile builds
For Kubernetes, only the numbers of replicas and units in [machines] matter:
  kubectl apply -f cluster/kubernetes.yaml
  [kubernetes]          # in the file, after [machines]
  namespace = "default"
  disk = "100Gi"        # per unit; you can also set storage_class
"""
)
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path), metavar="FILE")
@click.option(
    "--for",
    "how",
    type=click.Choice(PLATFORMS),
    default=PLATFORMS[0],
    show_default=True,
    help="Generate the files for this platform.",
)
@click.option(
    "-o",
    "--output",
    type=click.Path(file_okay=False, path_type=Path),
    metavar="DIR",
    help="Write into this new folder.  [default: FILE without its extension]",
)
@click.option("--dry-run", is_flag=True, help="Print the placement without writing files.")
@json_option
def init(file: Path, how: str, output: Path | None, dry_run: bool, as_json: bool) -> None:
    """Validate a cluster description and write the files that each machine needs."""
    folder = output or file.with_suffix("")
    try:
        plan = parse_plan(file.read_text())
        placement = place(plan)
        if how == "kubernetes":
            placement = pods(plan, folder.name)
    except OSError as error:
        raise CommandError(f"{file}: {error.strerror}", Status.LOCAL) from error
    except (UsageError, UnicodeDecodeError) as error:
        raise CommandError(f"{file}: {error}", Status.USAGE) from error
    if plan.keys is None:
        click.echo(
            "warning: anyone who can reach this cluster can read and delete its data: write "
            f"keys = true at the top of {file}, or keys = false if that is intended",
            err=True,
        )
    if not as_json:
        for line in placement_lines(placement):
            click.echo(line)
    if dry_run:
        if as_json:
            click.echo(json.dumps(_as_json(plan, placement, None)))
        return
    if folder.exists():
        raise CommandError(f"{folder} already exists: nothing was written", Status.LOCAL)
    try:
        _WRITERS[how](plan, placement, folder)
    except BaseException:
        shutil.rmtree(folder, ignore_errors=True)
        raise
    if as_json:
        click.echo(json.dumps(_as_json(plan, placement, folder)))
    else:
        _print_next(plan, placement, how, folder)


def _print_next(plan: ClusterPlan, placement: Placement, how: str, folder: Path) -> None:
    click.echo(f"written to {folder}: {_NEXT_STEPS[how].format(folder)}")
    if plan.keys and how == "kubernetes":
        click.echo(
            f"its pods wait for: kubectl -n {plan.kubernetes.namespace} create secret generic "
            f"{folder.name}-key --from-file=corfu.key={shlex.quote(str(folder / CLUSTER_KEY_FILE))}"
        )
    if plan.keys:
        click.echo(f"export CORFU_KEY={shlex.quote(str(folder.absolute() / ADMIN_KEY_FILE))}")
    click.echo(f"export CORFU_CLUSTER={placement.cluster}")


_WRITERS = {
    "systemd": write_for_systemd,
    "compose": write_for_compose,
    "kubernetes": write_for_kubernetes,
}

_NEXT_STEPS = {
    "systemd": "copy each folder to its machine, and run sh install.sh there",
    "compose": "copy each folder to its machine, and run docker compose up --detach there",
    "kubernetes": "kubectl apply -f {}/kubernetes.yaml",
}


@deploy.command(
    "format",
    epilog="""\
\b
Examples:
  corfu deploy format bootstrap.json storage-3 /data/server
  corfu deploy format bootstrap.json sequencer-1 /data/server
  corfu deploy format -o json bootstrap.json storage-3 /data/server

The Kubernetes manifests run this before each server starts. A second run changes nothing. Units
that the bootstrap does not list become spares, as do units whose disk is empty after the cluster
has started.
""",
)
@click.argument("bootstrap", type=click.Path(dir_okay=False, path_type=Path), metavar="BOOTSTRAP")
@click.argument("server", metavar="ROLE-ID")
@click.argument("folder", type=click.Path(file_okay=False, path_type=Path), metavar="DIR")
@click.option("--require-keys", is_flag=True, help="Make the server reject requests without a key.")
@key_option
@output_option
def format_(bootstrap: Path, server: str, folder: Path, require_keys: bool, output: str) -> None:
    """Format the data folder of one server from a bootstrap, unless already formatted."""
    found = format_server(
        decode_bootstrap(bootstrap.read_text()), server, folder, required=require_keys
    )
    if output == "json":
        report = {"server": server, "folder": str(folder)}
        click.echo(json.dumps({**report, "formatted": found.done, "spare": found.spare}))
    else:
        click.echo(found.text)
