"""`corfu deploy`: generate the files for a multi-machine cluster from one description."""

from __future__ import annotations

import json
import shutil
import time
from pathlib import Path

import click

from corfu.cluster.addresses import parse_addresses
from corfu.runtime.small_files import read_small_file
from corfu.sequencer.state.model import decode_bootstrap
from corfu.storage_units.settings import JOURNAL_MB, JOURNAL_MB_DEFAULT
from corfu.tools.cli.common.arguments import POINT_IN_TIME
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.common.options import json_option, key_option, output_option, warn
from corfu.tools.cli.common.runner import run
from corfu.tools.cli.local.formatting import ADMIN_KEY_FILE
from corfu.tools.cli.local.restoring import RestoreEnd, requested_end, restore_options

from .apply import apply
from .deploy_file import create_deployment, open_deployment, platform_option
from .deploy_format import EmptyFolder, format_server, remove_durably
from .deploy_kubernetes import FIRST_START_HOURS, kubernetes_warnings
from .deploy_plan import (
    ClusterPlan,
    Placement,
    archive_warnings,
    placement_lines,
    zone_warnings,
)
from .deploy_restore import choose_restore, restore_in, restore_store
from .deploy_steps import Instructions, files_to_delete
from .reserve import reserve
from .restart import restart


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
        "gateways": [{"id": id_, "address": str(at)} for id_, at in placement.gateways.items()],
        "kinesis": [{"id": id_, "address": str(at)} for id_, at in placement.kinesis.items()],
        "pulsar": [{"id": id_, "address": str(at)} for id_, at in placement.pulsar.items()],
        "archivers": [{"id": id_, "address": str(at)} for id_, at in placement.archivers.items()],
        "mirrors": [{"name": name, "hosts": plan.hosts_of(name)} for name in plan.mirrors],
        "consoles": plan.hosts_with("console"),
        "backup": plan.backup_store,
        "zones": placement.zones,
        "delete": [str(each) for each in files_to_delete(folder)] if folder else [],
    }


@click.group(
    epilog="""\
\b
Examples:
  corfu deploy init cluster.toml
  corfu deploy apply cluster.toml
  corfu deploy restart cluster.toml
"""
)
def deploy() -> None:
    """Set up, change, restart or upgrade a cluster on your own machines."""


deploy.add_command(apply)
deploy.add_command(reserve)
deploy.add_command(restart)


@deploy.command(
    epilog="""\
\b
Examples:
  corfu deploy init cluster.toml --dry-run              show the placement only
  corfu deploy init cluster.toml                        ./cluster, with a folder for each machine
  corfu deploy init cluster.toml --platform compose     the same for Docker Compose
  corfu deploy init cluster.toml --platform kubernetes  ./cluster/kubernetes.yaml
  corfu deploy init cluster.toml --restore URL          a new cluster with the data of a backup
  corfu deploy init cluster.toml --json                 print addresses, chains and folder as JSON

\b
cluster.toml:
  chains = 2            # more chains give more throughput and more space
  copies = 3            # units per chain, on separate machines; all but one may fail
  [machines]
  "10.0.0.1" = {replica = true, units = 3, zone = "a", gateway = true}
  "10.0.0.2" = {replica = true, units = 2, zone = "b", gateway = true}
  "10.0.0.3" = {replica = true, units = 2, zone = "c"}

The cluster requires access keys, and yours will be cluster/admin.key. Gateways and consoles then
need TLS certificates.

Hosts are names or IP addresses that all other machines can reach. Units that are in no chain are
spares. Zones, Kafka gateways, Kinesis gateways (kinesis = true), Pulsar gateways (pulsar = true),
consoles (console = true) and a backup (backup = true) are optional. Every machine with units runs
an archiver, unless you choose the machines with archiver = true or archiver = false.

\b
Common settings, above [machines]; docs/reference/cluster-file.md has all:
  keys = false          # anyone who can reach the cluster can read and delete its data
  tls = false           # gateways and consoles send records and credentials unencrypted
  data = "/srv/corfu"   # holds a data folder for each server
  image = "corfu-log"   # the container image
  archive_store = "s3://bucket/prefix"         # in place of the archivers' folders
  backup_store = "s3://bucket/backup"          # or a folder

\b
Then copy each folder to its machine. These commands format its data folders and start it:
  systemd     sh install.sh                 as root, with corfu-log installed in /opt/corfu
  compose     docker compose up --detach    with the image that deploy/Dockerfile builds
For Kubernetes, only the numbers of servers and the zones in [machines] matter:
  kubectl apply -f cluster/kubernetes.yaml
"""
)
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path), metavar="FILE")
@platform_option(help="Generate the files for this platform.")
@click.option(
    "--folder",
    "output",
    type=click.Path(file_okay=False, path_type=Path),
    metavar="DIR",
    help="Write into this new folder.  [default: FILE without its extension]",
)
@click.option("--dry-run", is_flag=True, help="Print the placement without writing files.")
@restore_options
@json_option
def init(
    file: Path,
    how: str,
    output: Path | None,
    dry_run: bool,
    restore_url: str | None,
    restore_end: RestoreEnd | None,
    skip_lost: bool,
    as_json: bool,
) -> None:
    """Validate a cluster file and write the files that each machine needs."""
    end = requested_end(restore_url, restore_end, skip_lost=skip_lost)
    folder = output or file.with_suffix("")
    deployment = open_deployment(file, how, folder, None)
    plan, placement = deployment.plan, deployment.placement
    for text in (
        zone_warnings(placement)
        + archive_warnings(plan, placement)
        + (kubernetes_warnings(plan) if how == "kubernetes" else [])
    ):
        warn(text)
    if restore_url is not None and restore_url.rstrip("/") == (plan.backup_store or "").rstrip("/"):
        text = f"{file}: the restored cluster has a new id, so it needs another backup_store"
        raise CommandError(text, Status.USAGE)
    source = None
    if restore_url is not None:
        source = run(choose_restore(restore_url, end, plan, placement, how))
    if not as_json:
        click.echo("\n".join(placement_lines(plan, placement) + _mirror_lines(plan, how)))
    if dry_run:
        if as_json:
            click.echo(json.dumps(_as_json(plan, placement, None)))
        return
    if folder.exists():
        raise CommandError(f"{folder} already exists: nothing was written", Status.LOCAL)
    try:
        cluster = create_deployment(deployment, folder, source)
        if source is not None:
            restore_store(source, cluster)
    except BaseException:
        shutil.rmtree(folder, ignore_errors=True)
        raise
    if as_json:
        click.echo(json.dumps(_as_json(plan, placement, folder)))
    else:
        click.echo("\n".join(Instructions(plan, placement, how, folder).lines(source)))


def _mirror_lines(plan: ClusterPlan, how: str) -> list[str]:
    lines = []
    for name, mirror in plan.mirrors.items():
        hosts = "" if how == "kubernetes" else f" on {', '.join(plan.hosts_of(name))}"
        lines.append(f"mirror {name}{hosts}: {mirror.subject} from {mirror.source}")
    return lines


@deploy.command(
    "format",
    epilog="""\
\b
Examples:
  corfu deploy format bootstrap.json storage-3 /data/server
  corfu deploy format bootstrap.json sequencer-1 /data/server
  corfu deploy format -o json bootstrap.json storage-3 /data/server
  corfu deploy format --replace bootstrap.json storage-3 /data/server    after its disk was lost

install.sh, the Compose files and the Kubernetes manifests run this before they start a server. A
second run changes nothing. Units that the bootstrap does not list become spares. If the bootstrap
was made with --restore, a server's first start restores its share of the backup.

With --replace, or if a replica reports that the cluster has started, a unit gets a new incarnation
and becomes a spare, and a replica is formatted only while a majority of the others run.
""",
)
@click.argument("bootstrap", type=click.Path(dir_okay=False, path_type=Path), metavar="BOOTSTRAP")
@click.argument("server", metavar="ROLE-ID")
@click.argument("folder", type=click.Path(file_okay=False, path_type=Path), metavar="DIR")
@click.option("--require-keys", is_flag=True, help="Make the server reject requests without a key.")
@click.option(
    "--first-start",
    type=click.Path(dir_okay=False, path_type=Path),
    metavar="FILE",
    help="Format only if this file exists, or with --replace; then delete the file.",
)
@click.option("--replace", is_flag=True, help="Treat an empty folder as a lost disk.")
@click.option(
    "--first-start-until",
    type=POINT_IN_TIME,
    envvar="CORFU_FIRST_START_UNTIL",
    show_envvar=True,
    help="Ignore --replace until this time, so that a new cluster can start.",
)
@click.option(
    "--journal-mb",
    type=click.Choice(JOURNAL_MB),
    default=JOURNAL_MB_DEFAULT,
    show_default=True,
    help="Set the size of a unit's first journal file, in MiB.",
)
@click.option(
    "--cluster",
    metavar="HOST:PORT,...",
    envvar="CORFU_CLUSTER",
    show_envvar=True,
    help="Also ask these replicas. A replica that the bootstrap does not list joins them.",
)
@key_option
@output_option
def format_(
    bootstrap: Path,
    server: str,
    folder: Path,
    require_keys: bool,
    first_start: Path | None,
    replace: bool,
    first_start_until: float | None,
    journal_mb: int,
    cluster: str | None,
    output: str,
) -> None:
    """Format the data folder of one server from a bootstrap, unless already formatted."""
    if replace and not _is_first_start(first_start_until):
        empty = EmptyFolder.LOST_DISK
    elif first_start is None or first_start.exists():
        empty = EmptyFolder.FIRST_START
    else:
        empty = EmptyFolder.UNEXPECTED
    text = read_small_file(bootstrap).decode(errors="replace")
    found = format_server(
        decode_bootstrap(text),
        server,
        folder,
        required=require_keys,
        empty=empty,
        journal_mb=journal_mb,
        source=restore_in(text),
        replicas=parse_addresses(cluster) if cluster else (),
        # Manifests of earlier releases pass neither option, and must keep starting their pods.
        check_identity=replace or first_start is not None,
    )
    if first_start is not None:
        remove_durably(first_start)
    if output == "json":
        report = {"server": server, "folder": str(folder)}
        click.echo(json.dumps({**report, "formatted": found.done, "spare": found.spare}))
    else:
        click.echo(found.text)


def _is_first_start(until: float | None) -> bool:
    """Return True within the first-start window, or for a clock that is less than a day behind it.

    A machine whose clock was reset by a power failure must not format a lost disk as a new one.
    """
    return until is not None and 0 < until - time.time() < 2 * FIRST_START_HOURS * 3600
