"""`corfu deploy`: a cluster on several machines, from one file that describes it."""

from __future__ import annotations

import json
import os
import re
import secrets
import shlex
import shutil
import textwrap
import tomllib
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from importlib import resources
from importlib.resources.abc import Traversable
from pathlib import Path
from string import Template
from typing import NamedTuple

import click
import msgspec

from corfu.addresses import is_name, parse_address
from corfu.errors import UsageError
from corfu.runtime.key_files import write_key_file
from corfu.runtime.serving import formatting
from corfu.sequencer.process import format_replica
from corfu.sequencer.settings import SequencerSettings
from corfu.sequencer.state import Bootstrap, decode_bootstrap, encode_bootstrap
from corfu.storage_units.process import format_unit
from corfu.storage_units.settings import JOURNAL_MB, UnitSettings
from corfu.types import Address, Incarnation, ReplicaId, SyncMode, UnitId

from .connection import json_option, key_option, output_option, run, with_any_key
from .failure import CommandError, Status
from .local_cluster import (
    ADMIN_KEY_FILE,
    CLUSTER_KEY_FILE,
    format_folders,
    new_bootstrap,
    write_first_keys,
)
from .tables import counted

# What the file says, and which process is where.

REPLICA_PORT = 9700
UNIT_PORT = 9710
_UNITS_MAX = 100


class Machine(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What one machine is to run."""

    replica: bool = False
    units: int = 0


class Kubernetes(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What only Kubernetes has to know. `disk`: of each unit, as Kubernetes writes it."""

    namespace: str = "default"
    disk: str = "100Gi"
    storage_class: str | None = None


class Plan(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What the file says.

    `together`: units of one chain may share a machine. `image`: what containers are made of.
    `keys`: whether the cluster requires them; None: no, but nobody has decided that.
    """

    machines: dict[str, Machine]
    chains: int = 1
    copies: int = 3
    sync: SyncMode = SyncMode.ALWAYS
    journal_mb: int = 32
    together: bool = False
    keys: bool | None = None
    image: str = "corfu-log"
    kubernetes: Kubernetes = Kubernetes()


@dataclass(frozen=True, slots=True)
class Placed:
    """Which process is where, by its id, and the units of each chain, head first."""

    replicas: Mapping[int, Address]
    units: Mapping[int, Address]
    chains: tuple[tuple[int, ...], ...]

    @property
    def cluster(self) -> str:
        """What clients connect to."""
        return ",".join(str(each) for each in self.replicas.values())

    @property
    def spares(self) -> tuple[int, ...]:
        """The units that no chain needs."""
        used = {id_ for chain in self.chains for id_ in chain}
        return tuple(id_ for id_ in self.units if id_ not in used)


def plan_of(text: str) -> Plan:
    """Read a description.

    Raises:
        UsageError: It is none; the text names the place.
    """
    try:
        plan = msgspec.convert(tomllib.loads(text), Plan)
    except (tomllib.TOMLDecodeError, msgspec.ValidationError) as error:
        raise UsageError(str(error)) from error
    if plan.journal_mb not in JOURNAL_MB:
        raise UsageError(f"journal_mb must be one of {', '.join(map(str, JOURNAL_MB))}")
    if plan.chains < 1 or plan.copies < 1:
        raise UsageError("chains and copies must be 1 or more")
    for host, machine in plan.machines.items():
        parse_address(f"[{host}]:1" if ":" in host else f"{host}:1")
        if not 0 <= machine.units <= _UNITS_MAX:
            raise UsageError(f"machine {host}: units must be 0 to {_UNITS_MAX}")
    return plan


def place(plan: Plan) -> Placed:
    """Give every process an id and an address, and every chain its units.

    A chain takes its units from the machines that have most of them left, each from another one.

    Raises:
        UsageError: There are too few machines, or units.
    """
    hosts = [host for host, machine in plan.machines.items() if machine.replica]
    if len(hosts) not in (1, 3, 5):
        raise UsageError(f"{counted(len(hosts), 'replica')}: there have to be 3 or 5 (1 for tests)")
    replicas = {id_: Address(host, REPLICA_PORT) for id_, host in enumerate(hosts, 1)}
    units: dict[int, Address] = {}
    for host, machine in plan.machines.items():
        for number in range(machine.units):
            units[len(units) + 1] = Address(host, UNIT_PORT + number)
    if len(units) < plan.chains * plan.copies:
        raise UsageError(
            f"{counted(plan.chains, 'chain')} of {counted(plan.copies, 'unit')} need "
            f"{plan.chains * plan.copies} units, and there are {len(units)}"
        )
    left = dict(units)
    chains: list[tuple[int, ...]] = []
    heads: Counter[str] = Counter()
    for _ in range(plan.chains):
        chain: list[int] = []
        for _ in range(plan.copies):
            taken = {units[id_].host for id_ in chain}
            others = {id_: at for id_, at in left.items() if at.host not in taken}
            if not others and not plan.together:
                raise UsageError(
                    f"a chain of {plan.copies} units needs as many machines with units left: else "
                    "one that fails takes several copies (together = true allows that)"
                )
            # A head has more to send than the others.
            best = _best(others or left, left, Counter() if chain else heads)
            chain.append(best)
            del left[best]
        heads[units[chain[0]].host] += 1
        chains.append(tuple(chain))
    return Placed(replicas, units, tuple(chains))


def _best(choice: Mapping[int, Address], left: Mapping[int, Address], heads: Counter[str]) -> int:
    """Return the unit of the machine with the fewest heads, then with the most units left."""
    free = Counter(address.host for address in left.values())
    return min(choice, key=lambda id_: (heads[choice[id_].host], -free[choice[id_].host], id_))


def lines_of(placed: Placed) -> list[str]:
    """Say what each machine runs, and which units make which chain."""
    servers: dict[str, list[str]] = {}
    for role, places in (("replica", placed.replicas), ("unit", placed.units)):
        for id_, address in places.items():
            servers.setdefault(address.host, []).append(f"{role} {id_}")
    found = [f"{host}: {', '.join(names)}" for host, names in servers.items()]
    found += [f"chain {n}: {'-'.join(map(str, chain))}" for n, chain in enumerate(placed.chains)]
    if placed.spares:
        found.append(f"spares: {', '.join(map(str, placed.spares))}")
    return found


def _as_json(plan: Plan, placed: Placed, folder: Path | None) -> dict[str, object]:
    """Return the same for programs; `folder`: where it was written, None if it was not."""
    return {
        "cluster": placed.cluster,
        "folder": None if folder is None else str(folder),
        "key": str(folder / ADMIN_KEY_FILE) if folder and plan.keys else None,
        "replicas": [{"id": id_, "address": str(at)} for id_, at in placed.replicas.items()],
        "units": [{"id": id_, "address": str(at)} for id_, at in placed.units.items()],
        "chains": placed.chains,
        "spares": placed.spares,
    }


# On machines of one's own: a folder for each, with all that it needs.

_FILES = resources.files("corfu.deploy")


class _Server(NamedTuple):
    """One process: `options` are those of its `start`."""

    role: str
    name: str
    address: Address
    options: tuple[str, ...]

    @property
    def local(self) -> Address:
        """Where the machine itself finds it."""
        return Address("127.0.0.1", self.address.port) if is_name(self.address) else self.address


def write_for_systemd(plan: Plan, placed: Placed, folder: Path) -> None:
    """Make a folder for each machine: formatted data, options, services, and what installs them.

    Raises:
        OSError: It is there already, or cannot be written.
    """
    _format(plan, placed, folder)
    for server in _servers(plan, placed):
        machine = folder / server.address.host
        for part in ("etc", "services"):
            (machine / part).mkdir(exist_ok=True)
        options = f"CORFU_OPTIONS={' '.join(server.options)}\n"
        (machine / "etc" / f"{server.name}.env").write_text(options)
        _copy(_FILES / "systemd" / f"corfu-{server.role}@.service", machine / "services")
        _copy(_FILES / "sysctl.d" / "60-corfu.conf", machine / "services")
        _copy(_FILES / "install.sh", machine)


def write_for_compose(plan: Plan, placed: Placed, folder: Path) -> None:
    """Make a folder for each machine: formatted data, and a compose file that runs it.

    Raises:
        OSError: It is there already, or cannot be written.
    """
    _format(plan, placed, folder)
    words = {"image": plan.image, "cluster": placed.cluster}
    for host in {server.address.host for server in _servers(plan, placed)}:
        text = _template("compose/machine").substitute(words)
        (folder / host / "compose.yaml").write_text(text)
        # Compose knows no secret that may be missing.
        (folder / host / CLUSTER_KEY_FILE).touch(0o600)
        _copy(_FILES / "sysctl.d" / "60-corfu.conf", folder / host)
    for server in _servers(plan, placed):
        command = [f"corfu-{server.role}", "start", "/data", *server.options]
        service = _template("compose/server").substitute(
            server=server.name, command=json.dumps(command), probed=server.local
        )
        with (folder / server.address.host / "compose.yaml").open("a") as file:
            file.write(service)


def _template(name: str) -> Template:
    return Template((_FILES / f"{name}.yaml").read_text())


def _copy(source: Traversable, folder: Path) -> None:
    (folder / source.name).write_bytes(source.read_bytes())


def _format(plan: Plan, placed: Placed, folder: Path) -> None:
    """Format all data, each folder where its machine's part will be."""
    folder.mkdir(parents=True)
    formatted = folder / ".formatted"
    formatted.mkdir()
    key = write_first_keys(folder) if plan.keys else None
    format_folders(
        formatted,
        sequencers=placed.replicas,
        units=placed.units,
        chains=placed.chains,
        sync=plan.sync,
        journal_mb=plan.journal_mb,
        key=key,
    )
    for server in _servers(plan, placed):
        data = folder / server.address.host / "data"
        data.mkdir(parents=True, exist_ok=True)
        (formatted / server.name).rename(data / server.name)
    formatted.rmdir()
    if key is not None:
        for host in {server.address.host for server in _servers(plan, placed)}:
            write_key_file(folder / host / CLUSTER_KEY_FILE, key)


def _servers(plan: Plan, placed: Placed) -> Iterator[_Server]:
    units = ("--sequencers", placed.cluster, "--journal-mb", str(plan.journal_mb))
    for role, places, more in (
        ("sequencer", placed.replicas, ()),
        ("storage", placed.units, units),
    ):
        for id_, address in places.items():
            here: tuple[str, ...] = ("--listen", str(address))
            # A name may come to lead elsewhere: then the server listens there, too.
            if is_name(address):
                here = ("--listen", f"0.0.0.0:{address.port}", "--advertise", str(address))
            yield _Server(role, f"{role}-{id_}", address, (*here, *more))


# For Kubernetes: the manifests.

_PORTS = {"sequencer": REPLICA_PORT, "storage": UNIT_PORT}
_NAME = re.compile(r"[a-z]([a-z0-9-]{0,38}[a-z0-9])?")


@dataclass(frozen=True, slots=True)
class _Servers:
    """Pods that follow each other in number: the replicas, a chain, or the spares."""

    name: str
    role: str
    ids: range
    about: str


def pods(plan: Plan, name: str) -> Placed:
    """Return the servers of the cluster `name` as pods.

    Of the machines in the file only their numbers count: Kubernetes finds nodes by itself.

    Raises:
        UsageError: It is no name for Kubernetes.
    """
    if not _NAME.fullmatch(name):
        raise UsageError(f"{name!r} is no name for Kubernetes (a-z, 0-9 and -, up to 40): give -o")
    domain = _domain(plan, name)
    found: dict[str, dict[int, Address]] = {"sequencer": {}, "storage": {}}
    for group in _groups(plan, name):
        port = _PORTS[group.role]
        found[group.role] |= {
            id_: Address(f"{group.name}-{id_}.{domain}", port) for id_ in group.ids
        }
    chains = (range(1 + n * plan.copies, 1 + (n + 1) * plan.copies) for n in range(plan.chains))
    return Placed(found["sequencer"], found["storage"], tuple(map(tuple, chains)))


def write_for_kubernetes(plan: Plan, placed: Placed, folder: Path) -> None:
    """Write the manifests of the cluster that is called as the folder.

    Raises:
        OSError: It is there already, or cannot be written.
    """
    folder.mkdir(parents=True)
    key = write_first_keys(folder) if plan.keys else None
    bootstrap = new_bootstrap(
        sequencers=placed.replicas,
        units=placed.units,
        chains=placed.chains,
        sync=plan.sync,
        key=key,
    )
    words: dict[str, object] = {
        "name": folder.name,
        "namespace": plan.kubernetes.namespace,
        "image": plan.image,
        "cluster": placed.cluster,
        "replica_port": REPLICA_PORT,
        "unit_port": UNIT_PORT,
        "bootstrap": textwrap.indent(encode_bootstrap(bootstrap), " " * 4),
        "token": secrets.token_urlsafe(24),
        "is_open": json.dumps(not plan.keys),
        "keys_flag": "--require-keys, " if plan.keys else "",
    }
    text = _template("kubernetes/shared").substitute(words)
    for group in _groups(plan, folder.name):
        own = _words(plan, placed, group, _domain(plan, folder.name))
        text += _template("kubernetes/servers").substitute(words | own)
    (folder / "kubernetes.yaml").write_text(text)


def _groups(plan: Plan, name: str) -> Iterator[_Servers]:
    replicas = sum(machine.replica for machine in plan.machines.values())
    yield _Servers(
        f"{name}-sequencer", "sequencer", range(1, replicas + 1), "The sequencer replicas."
    )
    first = 1
    for number in range(plan.chains):
        ids = range(first, first + plan.copies)
        about = f"The storage units of chain {number}, as the cluster begins."
        yield _Servers(f"{name}-chain-{number}", "storage", ids, about)
        first = ids.stop
    ids = range(first, 1 + sum(machine.units for machine in plan.machines.values()))
    about = "Spares, which take a lost unit's place. More: kubectl scale --replicas"
    yield _Servers(f"{name}-spare", "storage", ids, about)


def _domain(plan: Plan, name: str) -> str:
    """Return where pods have their names; clients in other namespaces find them there, too."""
    return f"{name}.{plan.kubernetes.namespace}.svc"


def _words(plan: Plan, placed: Placed, group: _Servers, domain: str) -> dict[str, object]:
    """Return what differs between the StatefulSets."""
    of_unit = group.role == "storage"
    port = _PORTS[group.role]
    command = [f"corfu-{group.role}", "start", "/data/server", "--listen", f"0.0.0.0:{port}"]
    command += ["--advertise", f"$(POD).{domain}:{port}"]
    if of_unit:
        command += ["--sequencers", placed.cluster, "--journal-mb", str(plan.journal_mb)]
    storage_class = plan.kubernetes.storage_class
    return {
        "set": group.name,
        "role": group.role,
        "about": group.about,
        "count": len(group.ids),
        "first": group.ids.start,
        "port": port,
        "command": _listed(command, 12),
        # Nobody loses a copy by two spares on one node.
        "apart": "" if plan.together or group.name.endswith("-spare") else _apart(group.name),
        "cpu": "500m" if of_unit else "250m",
        "memory": "512Mi" if of_unit else "128Mi",
        "disk": plan.kubernetes.disk if of_unit else "2Gi",
        "storage_class": f"        storageClassName: {storage_class}\n" if storage_class else "",
    }


def _listed(words: list[str], indent: int) -> str:
    return "\n".join(f"{' ' * indent}- {json.dumps(word)}" for word in words)


def _apart(name: str) -> str:
    return f"""\
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: {{matchLabels: {{corfu-log/set: {name}}}}}
"""


# For Kubernetes: what a pod does before its server starts.

_SERVER = re.compile(r"(sequencer|storage)-([1-9][0-9]{0,8})")
_ASK_S = 2.0


@dataclass(frozen=True, slots=True)
class Formatted:
    """What was done to the folder of a server.

    Attributes:
        done: False: it was formatted already.
        spare: Whether it is a unit that no chain has yet; None: it is a replica, or was there.
        text: The same for people.
    """

    done: bool
    spare: bool | None
    text: str


def format_server(
    bootstrap: Bootstrap, server: str, folder: Path, *, required: bool = False
) -> Formatted:
    """Format the folder of `sequencer-N` or `storage-N`, unless it is; return what was done.

    A unit of the bootstrap gets the incarnation that stands there: so nobody has to tell the
    replicas. That is for its first disk. Where the cluster has begun, an empty disk is another one,
    and the unit a spare. If no replica answers, and it was, nothing is lost either: the replicas
    know for which epoch the unit was sealed (rule `old-folder-not-sealed`).

    Raises:
        CommandError: The folder is in use, or the bootstrap lists no such replica.
        OSError: It cannot be written.
    """
    found = _SERVER.fullmatch(server)
    if found is None:
        raise CommandError(f"{server!r} is neither sequencer-N nor storage-N", Status.USAGE)
    role, id_ = found[1], int(found[2])
    if (folder / "identity").exists():
        text = f"{folder} is formatted already: nothing was done"
        return Formatted(done=False, spare=None, text=text)
    if folder.exists():
        # What a format that was cut short left: the identity comes last, so nobody started it.
        shutil.rmtree(folder)
    in_use = CommandError(f"{folder} is in use by another process", Status.LOCAL)
    if role == "sequencer":
        known = {replica.id: replica.incarnation for replica in bootstrap.replicas}
        if (replica := known.get(ReplicaId(id_))) is None:
            raise CommandError(f"the bootstrap lists no replica {id_}", Status.USAGE)
        with formatting(folder, in_use) as disk:
            format_replica(
                disk,
                replica=ReplicaId(id_),
                incarnation=replica,
                bootstrap=bootstrap,
                settings=SequencerSettings(),
                required=required,
            )
        text = f"formatted {folder}: replica {id_} of cluster {bootstrap.cluster.hex()}"
        return Formatted(done=True, spare=None, text=text)
    incarnation = None if _has_begun(bootstrap) else _first_incarnation(bootstrap, UnitId(id_))
    with formatting(folder, in_use) as disk:
        format_unit(
            disk,
            cluster=bootstrap.cluster,
            unit=UnitId(id_),
            incarnation=incarnation or Incarnation(os.urandom(16)),
            sync=bootstrap.sync,
            settings=UnitSettings(),
            required=required,
        )
    kind = "a spare" if incarnation is None else "of the first chains"
    text = f"formatted {folder}: unit {id_} of cluster {bootstrap.cluster.hex()}, {kind}"
    return Formatted(done=True, spare=incarnation is None, text=text)


def _first_incarnation(bootstrap: Bootstrap, id_: UnitId) -> Incarnation | None:
    return next((unit.incarnation for unit in bootstrap.units if unit.id == id_), None)


def _has_begun(bootstrap: Bootstrap) -> bool:
    """Tell whether a replica knows of an epoch: all units of the bootstrap had a folder then."""
    replicas = tuple(each.address for each in bootstrap.replicas)
    answers = run(with_any_key(replicas, lambda asker: asker.statuses(replicas, _ASK_S)))
    return any(
        answer.layout.epoch > 0 for answer in answers if answer.layout.cluster == bootstrap.cluster
    )


# The commands.


@click.group(
    epilog="""\
\b
Example:
  corfu deploy init cluster.toml
"""
)
def deploy() -> None:
    """Set up a cluster on machines of your own."""


HOW = ("systemd", "compose", "kubernetes")


@deploy.command(
    epilog="""\
\b
Examples:
  corfu deploy init cluster.toml --dry-run            where everything would be
  corfu deploy init cluster.toml                      ./cluster, with a folder for each machine
  corfu deploy init cluster.toml --for compose        the same for Docker
  corfu deploy init cluster.toml --for kubernetes     ./cluster/kubernetes.yaml
  corfu deploy init cluster.toml --json               for programs: all addresses, chains, folder

\b
cluster.toml:
  chains = 2            # more chains: more appends a second, and more space
  copies = 3            # units of each chain, on as many machines: all but one may fail
  keys = true           # nobody gets in without a key; yours will be cluster/admin.key
  [machines]
  "10.0.0.1" = {replica = true, units = 3}
  "10.0.0.2" = {replica = true, units = 2}
  "10.0.0.3" = {replica = true, units = 2}

Units that no chain needs are spares. Also: sync = "os", journal_mb, together = true (units of a
chain may share a machine), image = "corfu-log" (of containers). Hosts are names or numbers under
which all others reach them; replicas get UDP port 9700, units 9710 and up.

\b
Then copy each folder to its machine, and run there:
  systemd     sh install.sh                 as root, with corfu-log installed in /opt/corfu
  compose     docker compose up --detach    with the image that deploy/Dockerfile builds
And for Kubernetes, which takes of the machines only how many there are:
  kubectl apply -f cluster/kubernetes.yaml
  [kubernetes]          # in the file, after [machines]
  namespace = "default"
  disk = "100Gi"        # of each unit; also: storage_class
"""
)
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path), metavar="FILE")
@click.option(
    "--for",
    "how",
    type=click.Choice(HOW),
    default=HOW[0],
    show_default=True,
    help="What starts the servers.",
)
@click.option(
    "-o",
    "--output",
    type=click.Path(file_okay=False, path_type=Path),
    metavar="DIR",
    help="A new folder.  [default: FILE without its ending]",
)
@click.option("--dry-run", is_flag=True, help="Only say where everything would be.")
@json_option
def init(file: Path, how: str, output: Path | None, dry_run: bool, as_json: bool) -> None:
    """Check the description of a cluster, and write what each machine needs."""
    folder = output or file.with_suffix("")
    try:
        plan = plan_of(file.read_text())
        placed = place(plan)
        if how == "kubernetes":
            placed = pods(plan, folder.name)
    except OSError as error:
        raise CommandError(f"{file}: {error.strerror}", Status.LOCAL) from error
    except (UsageError, UnicodeDecodeError) as error:
        raise CommandError(f"{file}: {error}", Status.USAGE) from error
    if plan.keys is None:
        click.echo(
            "warning: whoever reaches this cluster can read and delete it: write keys = true "
            f"at the top of {file}, or keys = false if you mean that",
            err=True,
        )
    if not as_json:
        for line in lines_of(placed):
            click.echo(line)
    if dry_run:
        if as_json:
            click.echo(json.dumps(_as_json(plan, placed, None)))
        return
    if folder.exists():
        raise CommandError(f"{folder} is there already: nothing was written", Status.LOCAL)
    try:
        _WRITERS[how](plan, placed, folder)
    except BaseException:
        shutil.rmtree(folder, ignore_errors=True)
        raise
    if as_json:
        click.echo(json.dumps(_as_json(plan, placed, folder)))
    else:
        _print_next(plan, placed, how, folder)


def _print_next(plan: Plan, placed: Placed, how: str, folder: Path) -> None:
    click.echo(f"written to {folder}: {_NEXT[how].format(folder)}")
    if plan.keys and how == "kubernetes":
        click.echo(
            f"its pods wait for: kubectl -n {plan.kubernetes.namespace} create secret generic "
            f"{folder.name}-key --from-file=corfu.key={shlex.quote(str(folder / CLUSTER_KEY_FILE))}"
        )
    if plan.keys:
        click.echo(f"export CORFU_KEY={shlex.quote(str(folder.absolute() / ADMIN_KEY_FILE))}")
    click.echo(f"export CORFU_CLUSTER={placed.cluster}")


_WRITERS = {
    "systemd": write_for_systemd,
    "compose": write_for_compose,
    "kubernetes": write_for_kubernetes,
}

_NEXT = {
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

The manifests for Kubernetes run it before each server; a second run changes nothing. Units that the
bootstrap does not list become spares, and so do all whose disk is empty once the cluster has begun.
""",
)
@click.argument("bootstrap", type=click.Path(dir_okay=False, path_type=Path), metavar="BOOTSTRAP")
@click.argument("server", metavar="ROLE-ID")
@click.argument("folder", type=click.Path(file_okay=False, path_type=Path), metavar="DIR")
@click.option("--require-keys", is_flag=True, help="The server serves nobody without a key.")
@key_option
@output_option
def format_(bootstrap: Path, server: str, folder: Path, require_keys: bool, output: str) -> None:
    """Format the folder of one server of a bootstrap, unless it is formatted."""
    found = format_server(
        decode_bootstrap(bootstrap.read_text()), server, folder, required=require_keys
    )
    if output == "json":
        told = {"server": server, "folder": str(folder)}
        click.echo(json.dumps({**told, "formatted": found.done, "spare": found.spare}))
    else:
        click.echo(found.text)
