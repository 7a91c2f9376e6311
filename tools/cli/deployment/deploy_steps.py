"""The instructions that `corfu deploy init` prints after it has written the files."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from pathlib import Path

from corfu.text.commands import command_text
from corfu.tools.cli.local.formatting import ADMIN_KEY_FILE, CLUSTER_KEY_FILE
from corfu.tools.cli.local.restoring import PAUSED_TEXT

from .deploy_kubernetes import FIRST_START_HOURS, domain_of
from .deploy_machines import CONSOLE_TOKEN_FILE, FIRST_START_FOLDER, role_address, source_key_file
from .deploy_plan import ClusterPlan, Placement
from .deploy_restore import RestoreSource

_START = {"systemd": "sh install.sh", "compose": "docker compose up --detach"}
_PROTOCOLS = {"gateway": "Kafka", "kinesis": "Kinesis", "pulsar": "Pulsar"}
_FORBID_FIRST_START = "once all servers run, make sure that none is formatted as new again:"


def files_to_delete(folder: Path) -> list[Path]:
    """Return the copies of the cluster key, and the first-start folders, among the new files."""
    keys = [*folder.glob(CLUSTER_KEY_FILE), *sorted(folder.glob(f"*/{CLUSTER_KEY_FILE}"))]
    markers = sorted(folder.glob(f"*/{FIRST_START_FOLDER}"))
    # An empty key file is a placeholder that Compose needs.
    return [*(key for key in keys if key.stat().st_size), *markers]


class Instructions:
    """Tells the operator how to start a new cluster, and what to delete."""

    def __init__(self, plan: ClusterPlan, placement: Placement, how: str, folder: Path) -> None:
        self._plan, self._placement, self._how, self._folder = plan, placement, how, folder
        self._name, self._has_pods = folder.name, how == "kubernetes"
        self._kubectl = f"kubectl -n {plan.kubernetes.namespace}"
        self._secret = f"{self._kubectl} create secret generic {folder.name}"

    def lines(self, source: RestoreSource | None) -> Iterator[str]:
        """Yield the instructions. `source` is the backup that the cluster is restored from."""
        plan, key = self._plan, self._folder / ADMIN_KEY_FILE
        yield from self._start_pods() if self._has_pods else self._start_machines()
        if plan.keys:
            yield f"keep {key}: it is your key, and no server needs it"
            yield f"export CORFU_KEY={shlex.quote(str(key.absolute()))}"
        if plan.archive_store:
            yield from self._s3("archivers", plan.hosts_with("archiver"))
        # Scripts for files that list archivers run the printed command. A restored archive is on.
        has_command = plan.replica_options or not plan.places_archivers
        if self._placement.archivers and has_command and not (source and source.archivers):
            yield from self._archive()
        if source is not None:
            yield from self._restore(source)
        yield from (*self._mirrors(), *self._console(), *self._backup())
        yield f"export CORFU_CLUSTER={shlex.quote(self._placement.cluster)}"

    def _start_machines(self) -> Iterator[str]:
        plan, folder, start = self._plan, self._folder, _START[self._how]
        yield f"written to {folder}: copy each folder to its machine, and run {start} there"
        yield from self._key("gateways", "gateway", "writer", plan.hosts_with("has_gateway"))
        again = f"into its folder, and run {start} again"
        for role in filter(plan.has_tls, filter(plan.hosts_with, _PROTOCOLS)):
            needs = f"each {_PROTOCOLS[role]} gateway needs its host's TLS certificate"
            yield f"{needs} and private key: copy both, as {role}.pem, {again}"
        if files := ", ".join(plan.logins.files):
            yield f"each Kafka or Pulsar gateway needs files for its logins: copy {files} {again}"
        if plan.keys:
            keys = [str(each) for each in files_to_delete(folder) if each.name == CLUSTER_KEY_FILE]
            unless = " (except in a folder where Compose runs)" if self._how == "compose" else ""
            yield f"once corfu status exits with 0, delete your copies of the cluster key{unless}:"
            yield f"  {command_text('rm', *keys)}"
        yield _FORBID_FIRST_START
        yield f"  {command_text('rm -r', str(folder))}/*/{FIRST_START_FOLDER}"
        yield f"keep the rest of {folder}: you need it to replace a machine"

    def _start_pods(self) -> Iterator[str]:
        plan, folder, name, kubectl = self._plan, self._folder, self._name, self._kubectl
        key, file = (shlex.quote(str(folder / e)) for e in (CLUSTER_KEY_FILE, "kubernetes.yaml"))
        yield f"written to {folder}: kubectl apply -f {file}"
        hours = FIRST_START_HOURS
        yield f"it can start a new cluster for {hours} hours; after that, generate it again"
        if plan.keys:
            yield f"its pods wait for: {self._secret}-key --from-file=corfu.key={key}"
        yield from self._key("gateways", "gateway", "writer", plan.hosts_with("has_gateway"))
        for role in filter(plan.has_tls, filter(plan.hosts_with, _PROTOCOLS)):
            domain = domain_of(plan, f"{name}-{role}")
            names = domain if role == "kinesis" else f"{domain} and *.{domain}"
            yield f"the {_PROTOCOLS[role]} gateways wait for a certificate for {names}:"
            yield f"  {kubectl} create secret tls {name}-{role}-tls --cert=FILE --key=FILE"
        if files := " ".join(f"--from-file={each}" for each in plan.logins.files):
            kind = "secret generic" if plan.logins.has_secret_files else "configmap"
            yield "the Kafka and Pulsar gateways wait for the files of their logins:"
            yield f"  {kubectl} create {kind} {name}-logins {files}"
        if plan.keys:
            yield from (
                "once the secret exists, delete your copy of the cluster key:",
                f"  rm {key}",
            )
        yield from (_FORBID_FIRST_START, f"  {kubectl} delete configmap {name}-first-start")

    def _key(self, user: str, name: str, role: str, hosts: list[str]) -> Iterator[str]:
        """Yield the commands that create a service's key. A pod runs them with the cluster key."""
        if not (self._plan.keys and hosts):
            return
        pod, file = self._placement.replicas[1].host.split(".")[0], f"{name}.key"
        corfu = f"{self._kubectl} exec {pod} -c server -- corfu" if self._has_pods else "corfu"
        create = f"{corfu} key create {role} {name}"
        yield f"once the cluster runs, give the {user} a key:"
        yield (
            f"  (umask 077; set -C; {create} > {file})"
            if self._has_pods
            else f"  {create} --file {file}"
        )
        if name == "gateway":
            yield f"  {corfu} key gateway add gateway"
        yield self._deliver(file, hosts, f"{name}-key --from-file=corfu.key")

    def _deliver(self, file: str, hosts: list[str], secret: str) -> str:
        if self._has_pods:
            return f"  {self._secret}-{secret}={file} && rm {file}"
        where, start = ", ".join(hosts), _START[self._how]
        return f"  copy it into the folder on {where}, run {start} again, and delete your copy"

    def _s3(self, user: str, hosts: list[str]) -> Iterator[str]:
        yield f"give the {user} credentials for S3, in a file s3.env that only you can read:"
        yield (
            "  write AWS_ACCESS_KEY_ID=..., AWS_SECRET_ACCESS_KEY=... and AWS_REGION=... on "
            "separate lines, and AWS_ENDPOINT_URL=... unless the store is Amazon's"
        )
        if self._has_pods:
            yield self._deliver("s3.env", hosts, "s3 --from-env-file")
        else:
            where = ", ".join(hosts)
            yield f"  copy it into the folder on {where} before you run {_START[self._how]}"

    def _archive(self) -> Iterator[str]:
        plan, count = self._plan, len(self._placement.archivers)
        command = f"corfu archive on --copies {min(count, plan.copies)}"
        if plan.archive_store:
            command = f"corfu archive on --copies {count} --store {plan.archive_store}"
        if self._has_pods:
            command = f"{self._kubectl} exec {self._name}-archiver-1 -c server -- {command} --yes"
        if plan.replica_options:
            yield "once the cluster runs, turn on the archive, which cannot be undone:"
        else:
            yield "the archive becomes active when it is needed, or earlier with:"
        yield f"  {command}"

    def _restore(self, source: RestoreSource) -> Iterator[str]:
        yield f"each server restores its share of {source.url} when it is first formatted"
        if not source.is_from_s3:
            yield "  mount or copy that folder to the same path on every machine"
        elif self._has_pods:
            create = f"{self._secret}-s3 --from-env-file=s3.env"
            yield f"  write the AWS_* variables into s3.env: {create}"
        else:
            yield "  write the AWS_* variables into s3.env in the folder of every machine"
        if source.archivers:
            yield PAUSED_TEXT

    def _mirrors(self) -> Iterator[str]:
        plan = self._plan
        yield from self._key("mirrors", "mirror", "admin", plan.hosts_with("mirrors"))
        for name in filter(plan.needs_source_key, plan.mirrors):
            file, source = source_key_file(name), shlex.quote(plan.mirrors[name].source)
            yield f"give the mirror {name} a key for its source, with that cluster's admin key:"
            create = f"corfu key create reader mirror-{name} --file {file}"
            yield f"  {create} --cluster {source} --key FILE"
            secret = f"mirror-{name}-source --from-file=source.key"
            yield self._deliver(file, plan.hosts_of(name), secret)

    def _console(self) -> Iterator[str]:
        plan, name = self._plan, f"{self._name}-console"
        if self._has_pods:
            hosts = [name]
            yield f"the console and /metrics are at the service {name}; its secret has the token"
            tls = f"{self._kubectl} create secret tls {name}-tls --cert=FILE --key=FILE"
        elif hosts := plan.hosts_with("console"):
            scheme = "https" if plan.has_tls("console") else "http"
            urls = ", ".join(f"{scheme}://{role_address(plan, host, 'console')}" for host in hosts)
            token = self._folder / hosts[0] / CONSOLE_TOKEN_FILE
            yield f"the console and /metrics are at {urls}; the token is in {token}"
            tls = f"copy both, as console.pem, into its folder, and run {_START[self._how]} again"
        else:
            return
        if plan.has_tls("console"):
            yield from ("the console needs a TLS certificate and its private key:", f"  {tls}")
        yield from self._key("console", "console", "reader", hosts)

    def _backup(self) -> Iterator[str]:
        plan, hosts = self._plan, self._plan.hosts_with("backup")
        yield from self._key("backup", "backup", "admin", hosts)
        if hosts and self._has_pods and plan.archive_store:
            yield f"the credentials in {self._name}-s3 must also cover {plan.backup_store}"
        elif hosts and not plan.backup_folder:
            yield from self._s3("backup", hosts)
