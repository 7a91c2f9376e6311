"""The cluster description file, and the placement of servers on machines."""

from __future__ import annotations

import tomllib
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass

import msgspec

from corfu.addresses import parse_address
from corfu.errors import UsageError
from corfu.storage_units.settings import JOURNAL_MB
from corfu.types import Address, SyncMode

from .tables import counted

REPLICA_PORT = 9700
UNIT_PORT = 9710
_UNITS_MAX = 100


class Machine(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The servers to run on one machine."""

    replica: bool = False
    units: int = 0


class Kubernetes(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Kubernetes settings. `disk` is the volume size per unit, as a Kubernetes quantity."""

    namespace: str = "default"
    disk: str = "100Gi"
    storage_class: str | None = None


class ClusterPlan(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Contents of the cluster description file.

    Attributes:
        together: Whether units of one chain may share a machine.
        image: The container image.
        keys: Whether the cluster requires keys. None means no, and causes a warning.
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
class Placement:
    """Address of each server by id, and the units of each chain, head first."""

    replicas: Mapping[int, Address]
    units: Mapping[int, Address]
    chains: tuple[tuple[int, ...], ...]

    @property
    def cluster(self) -> str:
        """The cluster string that clients connect to."""
        return ",".join(str(each) for each in self.replicas.values())

    @property
    def spares(self) -> tuple[int, ...]:
        """The units that are in no chain."""
        used = {id_ for chain in self.chains for id_ in chain}
        return tuple(id_ for id_ in self.units if id_ not in used)


def parse_plan(text: str) -> ClusterPlan:
    """Parse and validate a cluster description.

    Raises:
        UsageError: The description is invalid. The message says where.
    """
    try:
        plan = msgspec.convert(tomllib.loads(text), ClusterPlan)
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


def place(plan: ClusterPlan) -> Placement:
    """Assign an id and an address to every server, and units to every chain.

    Each unit of a chain comes from a different machine, preferring those with the most unassigned
    units.

    Raises:
        UsageError: There are too few machines or units.
    """
    hosts = [host for host, machine in plan.machines.items() if machine.replica]
    if len(hosts) not in (1, 3, 5):
        raise UsageError(
            f"{counted(len(hosts), 'replica')} configured: set replica = true on 3 or 5 machines "
            "(1 for tests)"
        )
    replicas = {id_: Address(host, REPLICA_PORT) for id_, host in enumerate(hosts, 1)}
    units: dict[int, Address] = {}
    for host, machine in plan.machines.items():
        for number in range(machine.units):
            units[len(units) + 1] = Address(host, UNIT_PORT + number)
    if len(units) < plan.chains * plan.copies:
        raise UsageError(
            f"too few units for {counted(plan.chains, 'chain')} of {counted(plan.copies, 'unit')}: "
            f"{plan.chains * plan.copies} needed, {len(units)} configured"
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
                    f"a chain of {plan.copies} units needs {plan.copies} machines with unassigned "
                    "units, so that a failure loses only one copy: add machines, or set "
                    "together = true"
                )
            # Spread the heads over machines: a head sends more than the other units.
            best = _best_unit(others or left, left, Counter() if chain else heads)
            chain.append(best)
            del left[best]
        heads[units[chain[0]].host] += 1
        chains.append(tuple(chain))
    return Placement(replicas, units, tuple(chains))


def _best_unit(
    choice: Mapping[int, Address], left: Mapping[int, Address], heads: Counter[str]
) -> int:
    """Return a unit on the machine with the fewest heads, then the most unassigned units."""
    free = Counter(address.host for address in left.values())
    return min(choice, key=lambda id_: (heads[choice[id_].host], -free[choice[id_].host], id_))


def placement_lines(placement: Placement) -> list[str]:
    """Return text lines that list the servers of each machine and the units of each chain."""
    servers: dict[str, list[str]] = {}
    for role, places in (("replica", placement.replicas), ("unit", placement.units)):
        for id_, address in places.items():
            servers.setdefault(address.host, []).append(f"{role} {id_}")
    found = [f"{host}: {', '.join(names)}" for host, names in servers.items()]
    found += [f"chain {n}: {'-'.join(map(str, chain))}" for n, chain in enumerate(placement.chains)]
    if placement.spares:
        found.append(f"spares: {', '.join(map(str, placement.spares))}")
    return found
