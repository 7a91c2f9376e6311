"""The state of a deployment: its cluster file, and the inventory in its folder."""

from __future__ import annotations

import json
from functools import partial
from hashlib import sha256
from pathlib import Path
from secrets import token_urlsafe
from typing import TypeVar

import click
import msgspec
from msgspec.structs import replace

from corfu.errors import UsageError
from corfu.runtime.small_files import read_small_file
from corfu.sequencer.state.model import encode_bootstrap
from corfu.tools.cli.common.failure import CommandError, Status
from corfu.tools.cli.local.formatting import new_bootstrap, write_first_keys
from corfu.types import ClusterId

from .apply_inventory import INVENTORY_VERSION, Inventory
from .apply_runner import Deployment
from .apply_services import service_of
from .deploy_archive import with_defaults, with_new_defaults
from .deploy_format import write_atomically
from .deploy_plan import ArchiveDefaults, parse_plan
from .deploy_restore import RestoreSource, with_restore
from .deploy_toml import FILE_BYTES_MAX, PlanError, decode_text, line_of, load_toml
from .older_files import OVERWRITTEN
from .platform_compose import Compose
from .platform_kubernetes import Kubernetes
from .platform_systemd import Systemd
from .programs import Access

INVENTORY_FILE = "servers.json"
PLATFORMS: dict[str, type[Systemd | Compose | Kubernetes]] = {
    "systemd": Systemd,
    "compose": Compose,
    "kubernetes": Kubernetes,
}

platform_option = partial(
    click.option,
    "--platform",
    "how",
    type=click.Choice(list(PLATFORMS)),
    default="systemd",
    show_default=True,
)
"""Decorator for `--platform`. The command receives it as `how`."""

T = TypeVar("T")


def open_deployment(file: Path, how: str, folder: Path, access: Access | None) -> Deployment:
    """Read the cluster file of a folder. `access` is None if the deployment is a new one.

    Raises:
        CommandError: The file is invalid. The message names the line.
    """
    text = ""
    defaults = access and partial(with_defaults, defaults=read_defaults(folder))
    try:
        text = decode_text(read_small_file(file, FILE_BYTES_MAX))
        plan = parse_plan(text, defaults or with_new_defaults)
        settings = json.dumps(load_toml(text) | {"image": ""}, sort_keys=True)
        plan = replace(plan, digest=sha256(settings.encode()).hexdigest()[:16])
        return PLATFORMS[how](plan, folder, access or Access())
    except OSError as error:
        raise CommandError(f"{file}: {error.strerror}", Status.LOCAL) from error
    except PlanError as error:
        line = error.line or line_of(text, error.path)
        where = f"{file}, line {line}" if line else file
        raise CommandError(f"{where}: {error}", Status.USAGE) from error
    except UsageError as error:
        raise CommandError(f"{file}: {error}", Status.USAGE) from error


def create_deployment(
    deployment: Deployment, folder: Path, source: RestoreSource | None = None
) -> ClusterId:
    """Create a new cluster's folder, with its keys, files and inventory. Return its id."""
    plan, placement = deployment.plan, deployment.placement
    folder.mkdir(parents=True)
    bootstrap = new_bootstrap(
        sequencers=placement.replicas,
        units=placement.units,
        chains=placement.chains,
        sync=plan.sync,
        key=write_first_keys(folder) if plan.keys else None,
    )
    bootstrap = replace(
        bootstrap,
        min_replicas=plan.chain_units_min,
        is_open=plan.keys is False,
        keys=bool(plan.keys),
    )
    bootstrap.check()
    inventory = Inventory(
        bootstrap="",
        servers=(),
        platform=deployment.name,
        defaults=plan.defaults,
        fixed=deployment.fixed_settings(),
        console_token=token_urlsafe(24),
        plan_digest=plan.digest,
    )
    inventory = deployment.with_first_servers(inventory)
    services = dict.fromkeys(filter(None, (service_of(plan, each) for each in inventory.servers)))
    text = encode_bootstrap(replace(bootstrap, services=tuple(services)))
    inventory = replace(inventory, bootstrap=with_restore(text, source) + "\n")
    deployment.create(inventory, source)
    save_inventory(folder, inventory)
    return bootstrap.cluster


def platform_of(folder: Path, required: str | None) -> str:
    """Return the platform of a folder. Raises CommandError if it has none, or another one."""
    stored = read_inventory(folder)
    for how, platform in PLATFORMS.items():
        is_own = (
            stored.platform == how
            if stored and stored.platform
            else any(folder.glob(platform.marker))
        )
        if is_own and required in (None, how):
            return how
    raise CommandError(
        f"{folder} has no files for {required or 'any platform'}: give the folder that corfu "
        "deploy init wrote with --folder",
        Status.USAGE,
    )


def load_inventory(deployment: Deployment, folder: Path) -> Inventory:
    """Return a folder's inventory. One that is imported from older files has version 1."""
    stored = read_inventory(folder)
    if stored is not None and stored.version == INVENTORY_VERSION:
        return stored
    if any(OVERWRITTEN in e.read_text() for e in folder.glob(PLATFORMS[deployment.name].marker)):
        raise UsageError(
            f"{folder / INVENTORY_FILE} is missing or outdated: restore it from a copy"
        )
    try:
        older = deployment.import_older(stored)
    except (LookupError, ValueError, TypeError, AttributeError) as error:
        text = f"the files in {folder} cannot be imported ({error!r}): undo your edits in them"
        raise UsageError(text) from error
    token, defaults = older.console_token or token_urlsafe(24), deployment.plan.defaults
    return replace(
        older, platform=deployment.name, defaults=defaults, console_token=token, version=1
    )


def read_inventory(folder: Path) -> Inventory | None:
    """Return the stored inventory. Up to release 0.6, only `corfu deploy apply` wrote one."""
    inventory = _read_json(file := folder / INVENTORY_FILE, Inventory)
    if inventory is not None and inventory.version > INVENTORY_VERSION:
        raise CommandError(f"a newer release has written {file}: use that release", Status.LOCAL)
    return inventory


def read_defaults(folder: Path) -> ArchiveDefaults | None:
    """Return a deployment's defaults, which releases 0.5 and 0.6 kept in a file of their own."""
    stored = read_inventory(folder)
    return (stored and stored.defaults) or _read_json(folder / "defaults.json", ArchiveDefaults)


def save_inventory(folder: Path, inventory: Inventory) -> None:
    """Store an inventory durably."""
    text = json.dumps(msgspec.to_builtins(inventory), indent=2)
    write_atomically(folder / INVENTORY_FILE, f"{text}\n")


def _read_json(file: Path, kind: type[T]) -> T | None:
    try:
        return msgspec.json.decode(file.read_bytes(), type=kind) if file.exists() else None
    except msgspec.DecodeError as error:
        raise CommandError(f"{file} is damaged: {error}", Status.LOCAL) from error
