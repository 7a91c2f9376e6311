"""The archivers and the keys that a deployment gets without naming them in its cluster file.

`corfu deploy init` stores its choices in the deployment's inventory. Neither a later edit of the
cluster file nor a newer release then changes what the file leaves out.
"""

from __future__ import annotations

import re
from decimal import Decimal

from msgspec.structs import replace

from .deploy_plan import ArchiveDefaults, ClusterPlan, Machine


def with_new_defaults(plan: ClusterPlan) -> ClusterPlan:
    """Return the plan of a new cluster. A file that lists archivers gets only those."""
    is_listed = bool(plan.hosts_with("archiver"))
    defaults = ArchiveDefaults(
        places_archivers=not is_listed if plan.archive is None else plan.archive,
        # With a store, the archive must not activate itself in the archivers' folders first.
        activates_itself=plan.archive is not False and not plan.archive_store,
        is_closed=True,
    )
    if count := len(with_defaults(plan, defaults).hosts_with("archiver")):
        # The archivers must be able to take everything that the chains can hold.
        factor = -(-plan.chains * min(plan.copies, count) // count)
        defaults = replace(defaults, archiver_disk=_multiplied(plan.kubernetes.disk, factor))
    return with_defaults(plan, defaults)


def with_defaults(plan: ClusterPlan, defaults: ArchiveDefaults | None) -> ClusterPlan:
    """Return the plan with all its archivers. `defaults` is None for an older deployment."""
    plan = replace(plan, defaults=defaults)
    if plan.keys is None and not plan.is_older:
        plan = replace(plan, keys=True)
    if not plan.places_archivers:
        return plan
    machines = {host: _with_archiver(plan, each) for host, each in plan.machines.items()}
    return replace(plan, machines=machines)


def _with_archiver(plan: ClusterPlan, machine: Machine) -> Machine:
    if machine.archiver is not None or not machine.units:
        return machine
    machine = replace(machine, archiver=True)
    if machine.unit_data and not (machine.archiver_data or machine.data or plan.data):
        # The platform's default folder is then probably on the small system disk.
        machine = replace(machine, archiver_data=machine.unit_data[0])
    first = machine.unit_port or plan.unit_port
    taken = {*range(first, first + machine.units), machine.replica_port or plan.replica_port}
    if not machine.archiver_port and plan.archiver_port in taken:
        # A lower port stays free when units are added.
        free = (port for port in range(plan.archiver_port, 0, -1) if port not in taken)
        machine = replace(machine, archiver_port=next(free, None))
    return machine


def _multiplied(quantity: str, factor: int) -> str:
    """Return a multiple of a Kubernetes quantity, such as "100Gi"."""
    return re.sub(r"^[\d.]+", lambda number: f"{Decimal(number[0]) * factor:f}", quantity)
