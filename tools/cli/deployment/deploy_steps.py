"""The instructions that `corfu deploy init` prints after it has written the files."""

from __future__ import annotations

import shlex
from collections.abc import Iterable
from pathlib import Path

from corfu.text.commands import command_text
from corfu.tools.cli.local.formatting import ADMIN_KEY_FILE, CLUSTER_KEY_FILE

from .deploy_kubernetes import FIRST_START_HOURS
from .deploy_machines import (
    CONSOLE_TOKEN_FILE,
    FIRST_START_FOLDER,
    GATEWAY_KEY_FILE,
    MIRROR_KEY_FILE,
    S3_ENVIRONMENT_FILE,
    role_address,
    source_key_file,
)
from .deploy_plan import ClusterPlan, Placement
from .deploy_restore import RestoreSource, restore_steps

_START = {"systemd": "sh install.sh", "compose": "docker compose up --detach"}
_PROTOCOLS = {"gateway": "Kafka", "kinesis": "Kinesis", "pulsar": "Pulsar"}
_KEY_ROLES = {"console": "reader", "backup": "admin"}
_FORBID_FIRST_START = "once all servers run, make sure that none is formatted as new again:"


def next_steps(
    plan: ClusterPlan,
    placement: Placement,
    how: str,
    folder: Path,
    source: RestoreSource | None = None,
) -> list[str]:
    """Return the lines that tell the operator how to start the cluster and what to delete."""
    if how == "kubernetes":
        lines = _kubernetes_steps(plan, placement, folder)
    else:
        lines = _machine_steps(plan, placement, how, folder)
    if plan.keys:
        lines.append(f"keep {folder / ADMIN_KEY_FILE}: it is your key, and no server needs it")
        lines.append(f"export CORFU_KEY={shlex.quote(str(folder.absolute() / ADMIN_KEY_FILE))}")
    archive = []
    if plan.archive_store:
        archive += _s3_steps(plan, how, folder.name, "archivers", plan.hosts_with("archiver"))
    # Scripts for files that list their archivers run the printed command. A restored archive is on.
    has_command = plan.replica_options or not plan.places_archivers
    if placement.archivers and has_command and not (source and source.archivers):
        archive += _archive_steps(plan, placement, how, folder)
    if source is not None:
        archive += restore_steps(source, how, folder, plan.kubernetes.namespace)
    mirrors = _mirror_steps(plan, placement, how, folder.name)
    lines += [*archive, *mirrors, *_console_steps(plan, placement, how, folder)]
    lines += _backup_steps(plan, placement, how, folder.name)
    return [*lines, f"export CORFU_CLUSTER={shlex.quote(placement.cluster)}"]


def _console_steps(plan: ClusterPlan, placement: Placement, how: str, folder: Path) -> list[str]:
    hosts, name = plan.hosts_with("console"), f"{folder.name}-console"
    if how == "kubernetes":
        lines = [f"the console and /metrics are at the service {name}; its secret has the token"]
        tls = f"kubectl -n {plan.kubernetes.namespace} create secret tls {name}-tls"
        tls += " --cert=FILE --key=FILE"
    elif hosts:
        scheme = "https" if plan.has_tls("console") else "http"
        urls = ", ".join(f"{scheme}://{role_address(plan, host, 'console')}" for host in hosts)
        token = folder / hosts[0] / CONSOLE_TOKEN_FILE
        lines = [f"the console and /metrics are at {urls}; the token is in {token}"]
        tls = f"copy both, as console.pem, into its folder, and run {_START[how]} again"
    else:
        return []
    if plan.has_tls("console"):
        lines += ["the console needs a TLS certificate and its private key:", f"  {tls}"]
    return lines + _service_key_steps(plan, placement, how, folder.name, "console")


def _backup_steps(plan: ClusterPlan, placement: Placement, how: str, cluster: str) -> list[str]:
    if not plan.backup_store:
        return []
    lines = _service_key_steps(plan, placement, how, cluster, "backup")
    if plan.backup_folder:
        return lines
    if how == "kubernetes" and plan.archive_store:
        return [*lines, f"the credentials in {cluster}-s3 must also cover {plan.backup_store}"]
    return lines + _s3_steps(plan, how, cluster, "backup", plan.hosts_with("backup"))


def _service_key_steps(
    plan: ClusterPlan, placement: Placement, how: str, cluster: str, name: str
) -> list[str]:
    if not plan.keys:
        return []
    file, secret = f"{name}.key", f"{cluster}-{name}-key"
    return [
        f"once the cluster runs, give the {name} a key:",
        _create_key(plan, placement, how, name, file, _KEY_ROLES[name]),
        _deliver_key(plan, how, file, plan.hosts_with(name), secret, "corfu.key"),
    ]


def _deliver_key(
    plan: ClusterPlan, how: str, file: str, hosts: Iterable[str], secret: str, credential: str
) -> str:
    if how == "kubernetes":
        create = f"kubectl -n {plan.kubernetes.namespace} create secret generic {secret}"
        return f"  {create} --from-file={credential}={file} && rm {file}"
    where = ", ".join(hosts)
    return f"  copy it into the folder on {where}, run {_START[how]} again, and delete your copy"


def _s3_steps(plan: ClusterPlan, how: str, cluster: str, user: str, hosts: list[str]) -> list[str]:
    file = S3_ENVIRONMENT_FILE
    deliver = f"copy it into the folder on {', '.join(hosts)} before you run {_START.get(how)}"
    if how == "kubernetes":
        create = f"kubectl -n {plan.kubernetes.namespace} create secret generic {cluster}-s3"
        deliver = f"{create} --from-env-file={file} && rm {file}"
    return [
        f"give the {user} credentials for S3, in a file {file} that only you can read:",
        "  write AWS_ACCESS_KEY_ID=..., AWS_SECRET_ACCESS_KEY=... and AWS_REGION=... on "
        "separate lines, and AWS_ENDPOINT_URL=... unless the store is Amazon's",
        f"  {deliver}",
    ]


def _mirror_steps(plan: ClusterPlan, placement: Placement, how: str, cluster: str) -> list[str]:
    lines = []

    def deliver(file: str, mirrors: Iterable[str], secret: str, credential: str) -> str:
        hosts = dict.fromkeys(host for each in mirrors for host in plan.hosts_of(each))
        return _deliver_key(plan, how, file, hosts, f"{cluster}-{secret}", credential)

    if plan.keys and plan.mirrors:
        lines += [
            "once the cluster runs, give the mirrors a key:",
            _create_key(plan, placement, how, "mirror", MIRROR_KEY_FILE, "admin"),
            deliver(MIRROR_KEY_FILE, plan.mirrors, "mirror-key", "corfu.key"),
        ]
    for name in filter(plan.needs_source_key, plan.mirrors):
        file, source = source_key_file(name), shlex.quote(plan.mirrors[name].source)
        lines += [
            f"give the mirror {name} a key for its source, with that cluster's admin key:",
            f"  corfu key create reader mirror-{name} --file {file} --cluster {source} --key FILE",
            deliver(file, [name], f"mirror-{name}-source", "source.key"),
        ]
    return lines


def _create_key(
    plan: ClusterPlan, placement: Placement, how: str, name: str, file: str, role: str = "writer"
) -> str:
    """Return the command that writes a new access key to a file."""
    command = _as_admin(plan, placement, how, f"corfu key create {role} {name}")
    if how != "kubernetes":
        return f"  {command} --file {file}"
    return f"  (umask 077; set -C; {command} > {file})"


def _as_admin(plan: ClusterPlan, placement: Placement, how: str, command: str) -> str:
    """Return a command as the operator runs it. In Kubernetes, it uses a replica's cluster key."""
    if how != "kubernetes":
        return command
    pod = placement.replicas[1].host.split(".")[0]
    return f"kubectl -n {plan.kubernetes.namespace} exec {pod} -c server -- {command}"


def _gateway_key_steps(plan: ClusterPlan, placement: Placement, how: str) -> list[str]:
    return [
        "once the cluster runs, give the gateways a key:",
        _create_key(plan, placement, how, "gateway", GATEWAY_KEY_FILE),
        f"  {_as_admin(plan, placement, how, 'corfu key gateway add gateway')}",
    ]


def _archive_steps(plan: ClusterPlan, placement: Placement, how: str, folder: Path) -> list[str]:
    kubectl = f"kubectl -n {plan.kubernetes.namespace}"
    count = len(placement.archivers)
    command = (
        f"corfu archive on --copies {count if plan.archive_store else min(count, plan.copies)}"
    )
    if plan.archive_store:
        command += f" --store {plan.archive_store}"
    if how == "kubernetes":
        command = f"{kubectl} exec {folder.name}-archiver-1 -c server -- {command} --yes"
    return [
        "once the cluster runs, turn on the archive, which cannot be undone:"
        if plan.replica_options
        else "the archive becomes active when it is needed, or earlier with:",
        f"  {command}",
    ]


def files_to_delete(folder: Path) -> list[Path]:
    """Return the copies of the cluster key, and the first-start folders, among the new files."""
    keys = [*folder.glob(CLUSTER_KEY_FILE), *sorted(folder.glob(f"*/{CLUSTER_KEY_FILE}"))]
    markers = sorted(folder.glob(f"*/{FIRST_START_FOLDER}"))
    # An empty key file is a placeholder that Compose needs.
    return [*(key for key in keys if key.stat().st_size), *markers]


def _machine_steps(plan: ClusterPlan, placement: Placement, how: str, folder: Path) -> list[str]:
    lines = [f"written to {folder}: copy each folder to its machine, and run {_START[how]} there"]
    if plan.keys and placement.has_gateways:
        hosts = ", ".join(host for host, e in plan.machines.items() if e.has_gateway)
        lines += [
            *_gateway_key_steps(plan, placement, how),
            f"  copy it into the folder on {hosts}, run {_START[how]} again, and delete your copy",
        ]
    for role, protocol in _PROTOCOLS.items():
        if plan.hosts_with(role) and plan.has_tls(role):
            lines.append(
                f"each {protocol} gateway needs its host's TLS certificate and private key: copy "
                f"both, as {role}.pem, into its folder, and run {_START[how]} again"
            )
    if files := ", ".join(plan.logins.files):
        lines.append(
            f"each Kafka or Pulsar gateway needs files for its logins: copy {files} into its "
            f"folder, and run {_START[how]} again"
        )
    if plan.keys:
        keys = [str(each) for each in files_to_delete(folder) if each.name == CLUSTER_KEY_FILE]
        unless = " (except in a folder where Compose runs)" if how == "compose" else ""
        lines += [
            f"once corfu status exits with 0, delete your copies of the cluster key{unless}:",
            f"  {command_text('rm', *keys)}",
        ]
    return [
        *lines,
        _FORBID_FIRST_START,
        f"  {command_text('rm -r', str(folder))}/*/{FIRST_START_FOLDER}",
        f"keep the rest of {folder}: you need it to replace a machine",
    ]


def _kubernetes_steps(plan: ClusterPlan, placement: Placement, folder: Path) -> list[str]:
    kubectl, name = f"kubectl -n {plan.kubernetes.namespace}", folder.name
    key = shlex.quote(str(folder / CLUSTER_KEY_FILE))
    manifests = shlex.quote(str(folder / "kubernetes.yaml"))
    lines = [
        f"written to {folder}: kubectl apply -f {manifests}",
        f"it can start a new cluster for {FIRST_START_HOURS} hours; after that, generate it again",
    ]
    secret = f"{kubectl} create secret generic"
    if plan.keys:
        lines.append(f"its pods wait for: {secret} {name}-key --from-file=corfu.key={key}")
    if plan.keys and placement.has_gateways:
        lines += [
            *_gateway_key_steps(plan, placement, "kubernetes"),
            f"  {secret} {name}-gateway-key --from-file=corfu.key={GATEWAY_KEY_FILE} "
            f"&& rm {GATEWAY_KEY_FILE}",
        ]
    for role, protocol in _PROTOCOLS.items():
        if plan.hosts_with(role) and plan.has_tls(role):
            domain = f"{name}-{role}.{plan.kubernetes.namespace}.svc"
            names = domain if role == "kinesis" else f"{domain} and *.{domain}"
            lines += [
                f"the {protocol} gateways wait for a certificate for {names}:",
                f"  {kubectl} create secret tls {name}-{role}-tls --cert=FILE --key=FILE",
            ]
    if files := " ".join(f"--from-file={each}" for each in plan.logins.files):
        kind = "secret generic" if plan.logins.has_secret_files else "configmap"
        lines += [
            "the Kafka and Pulsar gateways wait for the files of their logins:",
            f"  {kubectl} create {kind} {name}-logins {files}",
        ]
    if plan.keys:
        lines += ["once the secret exists, delete your copy of the cluster key:", f"  rm {key}"]
    return [*lines, _FORBID_FIRST_START, f"  {kubectl} delete configmap {name}-first-start"]
