"""Deployment files for systemd and Docker Compose: one folder per machine."""

from __future__ import annotations

import json
from collections.abc import Iterator
from importlib import resources
from importlib.resources.abc import Traversable
from pathlib import Path
from string import Template
from typing import NamedTuple

from corfu.addresses import is_name
from corfu.runtime.key_files import write_key_file
from corfu.types import Address

from .deploy_plan import ClusterPlan, Placement
from .formatting import CLUSTER_KEY_FILE, format_folders, write_first_keys

_FILES = resources.files("corfu.deploy")


class _Server(NamedTuple):
    """One server process. `options` are the options of its `start` command."""

    role: str
    name: str
    address: Address
    options: tuple[str, ...]

    @property
    def local(self) -> Address:
        """The address at which its own machine reaches the server."""
        return Address("127.0.0.1", self.address.port) if is_name(self.address) else self.address


def write_for_systemd(plan: ClusterPlan, placement: Placement, folder: Path) -> None:
    """Write a folder per machine: formatted data, options, systemd units and an install script.

    Raises:
        OSError: `folder` already exists or cannot be written.
    """
    _format(plan, placement, folder)
    for server in _servers(plan, placement):
        machine = folder / server.address.host
        for part in ("etc", "services"):
            (machine / part).mkdir(exist_ok=True)
        options = f"CORFU_OPTIONS={' '.join(server.options)}\n"
        (machine / "etc" / f"{server.name}.env").write_text(options)
        _copy(_FILES / "systemd" / f"corfu-{server.role}@.service", machine / "services")
        _copy(_FILES / "sysctl.d" / "60-corfu.conf", machine / "services")
        _copy(_FILES / "install.sh", machine)


def write_for_compose(plan: ClusterPlan, placement: Placement, folder: Path) -> None:
    """Write a folder per machine: formatted data and a Compose file.

    Raises:
        OSError: `folder` already exists or cannot be written.
    """
    _format(plan, placement, folder)
    values = {"image": plan.image, "cluster": placement.cluster}
    for host in {server.address.host for server in _servers(plan, placement)}:
        text = template("compose/machine").substitute(values)
        (folder / host / "compose.yaml").write_text(text)
        # Compose has no optional secrets, so the file must exist even without keys.
        (folder / host / CLUSTER_KEY_FILE).touch(0o600)
        _copy(_FILES / "sysctl.d" / "60-corfu.conf", folder / host)
    for server in _servers(plan, placement):
        command = [f"corfu-{server.role}", "start", "/data", *server.options]
        service = template("compose/server").substitute(
            server=server.name, command=json.dumps(command), probed=server.local
        )
        with (folder / server.address.host / "compose.yaml").open("a") as file:
            file.write(service)


def template(name: str) -> Template:
    """Load a YAML template from the deploy package."""
    return Template((_FILES / f"{name}.yaml").read_text())


def _copy(source: Traversable, folder: Path) -> None:
    (folder / source.name).write_bytes(source.read_bytes())


def _format(plan: ClusterPlan, placement: Placement, folder: Path) -> None:
    """Format all data folders and move each into the folder of its machine."""
    folder.mkdir(parents=True)
    formatted = folder / ".formatted"
    formatted.mkdir()
    key = write_first_keys(folder) if plan.keys else None
    format_folders(
        formatted,
        sequencers=placement.replicas,
        units=placement.units,
        chains=placement.chains,
        sync=plan.sync,
        journal_mb=plan.journal_mb,
        key=key,
    )
    for server in _servers(plan, placement):
        data = folder / server.address.host / "data"
        data.mkdir(parents=True, exist_ok=True)
        (formatted / server.name).rename(data / server.name)
    formatted.rmdir()
    if key is not None:
        for host in {server.address.host for server in _servers(plan, placement)}:
            write_key_file(folder / host / CLUSTER_KEY_FILE, key)


def _servers(plan: ClusterPlan, placement: Placement) -> Iterator[_Server]:
    units = ("--sequencers", placement.cluster, "--journal-mb", str(plan.journal_mb))
    for role, places, role_options in (
        ("sequencer", placement.replicas, ()),
        ("storage", placement.units, units),
    ):
        for id_, address in places.items():
            address_options: tuple[str, ...] = ("--listen", str(address))
            # A host name may later resolve to another address, so listen on all of them.
            if is_name(address):
                address_options = (
                    "--listen",
                    f"0.0.0.0:{address.port}",
                    "--advertise",
                    str(address),
                )
            yield _Server(role, f"{role}-{id_}", address, (*address_options, *role_options))
