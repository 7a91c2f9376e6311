"""The steps that turn a running cluster into the one that its cluster file describes. No I/O.

The next step depends only on the inventory and the cluster's status, so an interrupted run needs no
record of its steps. The printed plan comes from running the same function on predicted statuses.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import product

from msgspec.structs import replace

from corfu.cluster.placement import Chain, Replacement, UnitLocation, after_move, overlap_of
from corfu.errors import UsageError
from corfu.tools.cli.common.tables import counted
from corfu.types import UnitId
from corfu.version import is_previous_release, is_too_old

from .apply_chains import fill_chains, freeing_replacement, shortened
from .apply_inventory import MEMBER_ROLES, Phase, Server, was_removed, with_joined
from .apply_status import (
    Archive,
    ArchiveMember,
    ArchivePlacement,
    Archiver,
    ClusterStatus,
    IdleArchive,
    Member,
    Segment,
    Wanted,
)
from .deploy_plan import TLS_ROLES, ClusterPlan

_STEPS_PER_SERVER_MAX = 20


class Action(enum.StrEnum):
    """The kind of a step."""

    INSTALL = "install"
    """Write the files of servers, and start the new ones."""
    COMMAND = "command"
    WAIT = "wait"
    RESTART = "restart"
    STOP = "stop"


@dataclass(frozen=True, slots=True)
class Step:
    """One step of a plan.

    Attributes:
        predicted: The expected status after the step.
        servers: The servers that it installs, restarts, stops, drains or returns to use.
        command: The arguments of `corfu`.
        cluster: The cluster string that it installs.
    """

    action: Action
    text: str
    predicted: ClusterStatus
    servers: tuple[Server, ...] = ()
    command: tuple[str, ...] = ()
    cluster: str = ""

    @property
    def drains(self) -> bool:
        """Whether it drains its servers."""
        return self.action is Action.COMMAND and "--undo" not in self.command

    def __str__(self) -> str:
        """Return its description, with its command."""
        return f"{self.text} (corfu {' '.join(self.command)})" if self.command else self.text


def check_fixed_settings(plan: ClusterPlan, status: ClusterStatus) -> None:
    """Raise UsageError for a setting that differs from the cluster's, and that no step changes."""
    if plan.sync != status.sync:
        raise UsageError(f'sync cannot be changed: set sync = "{status.sync}"')
    has_keys = status.keys is not None and status.keys.required
    if bool(plan.keys) != has_keys:
        raise UsageError(
            f"keys cannot be changed by this command: set keys = {str(has_keys).lower()}, or first "
            "follow corfu key --help"
        )


def check_access(plan: ClusterPlan, servers: Sequence[Server], status: ClusterStatus) -> None:
    """Raise UsageError if an older deployment has not chosen its keys and TLS, or cannot yet."""
    if plan.keys is None:
        raise UsageError(
            "the cluster has no keys, so anyone who can reach it can read and delete its data: "
            "set keys = false if that is intended, or first follow corfu key --help"
        )
    roles = dict.fromkeys(e.role for e in servers if e.role in TLS_ROLES and not e.is_leaving)
    if plan.keys and (
        bare := [e for e in roles if not (plan.has_tls(e) or plan.consent_options(e))]
    ):
        raise UsageError(
            f"these services have keys but no TLS: {_listed(bare)}. Set tls = true, or tls = false "
            "if the network itself is encrypted"
        )
    versions = {name: each.version or None for name, each in status.members.items()}
    if old := [name for name, v in versions.items() if is_previous_release(v) or is_too_old(v)]:
        raise UsageError(
            f"{old[0]} runs release 0.6 or an older one, which lacks the generated options: first "
            "upgrade with corfu deploy restart"
        )


def check_archive(plan: ClusterPlan, servers: Sequence[Server], status: ClusterStatus) -> None:
    """Raise UsageError for a change that an archive does not allow once it is on."""
    archivers = [each for each in servers if each.role == "archiver"]
    if status.archive is None or not archivers:
        return
    if not (count := sum(not each.is_leaving for each in archivers)):
        raise UsageError("the archive cannot be turned off: keep archiver = true on a machine")
    store = status.archive.store
    if store and store.rstrip("/") != (plan.archive_store or "").rstrip("/"):
        raise UsageError(f'the archive is in {store}: set archive_store = "{store}"')
    # Without a placement, the number is set by `corfu archive on`, which would resume retention.
    if (
        status.archive.paused
        and not status.archive.placement
        and count != status.archive.copies_wanted
    ):
        raise UsageError(
            "the number of archivers cannot be changed while a restore has paused retention: "
            "first resume it with corfu archive on"
        )


def plan_steps(
    plan: ClusterPlan, servers: Sequence[Server], status: ClusterStatus, restarted: Sequence[str]
) -> list[Step]:
    """Return the predicted steps. See `servers_after` for `restarted`.

    Raises:
        UsageError: Too few units are usable.
    """
    steps: list[Step] = []
    steps_max = _STEPS_PER_SERVER_MAX * len(servers)
    while (step := next_step(plan, servers, status)) is not None:
        steps.append(step)
        assert len(steps) <= steps_max, f"the plan does not end: {step}"
        status = step.predicted
        servers = with_joined(servers_after(step, servers, restarted), status)
    return steps


def servers_after(
    step: Step, servers: Sequence[Server], restarted: Sequence[str]
) -> tuple[Server, ...]:
    """Return the inventory's servers after a step.

    `restarted` has the roles whose processes must be restarted for a new cluster string.
    """

    def changed(server: Server) -> Server:
        if step.action is Action.RESTART:
            return replace(server, needs_restart=False)
        if step.action is Action.COMMAND:
            return replace(server, is_drained_by_step=step.drains)
        is_new = server.phase is Phase.NEW
        is_outdated = server.new_options is not None or bool(
            server.options and server.role in restarted
        )
        return replace(
            server,
            options=server.new_options or server.options,
            new_options=None,
            cluster=step.cluster,
            phase=Phase.STARTED if is_new else server.phase,
            needs_restart=server.needs_restart or (is_outdated and not is_new),
        )

    named = set(step.servers)
    if step.action is Action.STOP:
        return tuple(each for each in servers if each not in named)
    return tuple(changed(each) if each in named else each for each in servers)


def next_step(plan: ClusterPlan, servers: Sequence[Server], status: ClusterStatus) -> Step | None:
    """Return the next step, or None if the cluster matches the file. See `plan_steps`."""
    if not status.is_complete:
        return Step(Action.WAIT, "wait for a leader", replace(status, leader=0, has_archive=False))
    staying = [each for each in servers if not each.is_leaving]
    leaving = [each for each in servers if each.is_leaving]
    return (
        _stop([each for each in leaving if _stops_first(each, staying, status)], status)
        or _install(staying, status)
        or _wait_until_stable(staying, status)
        or _change_replicas(staying, status)
        or _ChainPlanner(plan, servers, status).next_step()
        or _wait_for_idle_archivers(staying, status)
        or _change_archive(servers, status)
        or _retire_departed_archivers(leaving, status)
        or _stop(leaving, status)
        or _restart(staying, status)
    )


def _listed(servers: Iterable[object]) -> str:
    return ", ".join(map(str, servers))


def _command(text: str, words: str, predicted: ClusterStatus, *units: Server) -> Step:
    return Step(Action.COMMAND, text, predicted, units, tuple(words.split()))


def _stops_first(server: Server, staying: Sequence[Server], status: ClusterStatus) -> bool:
    """Return True if a leaving server is unused, and must not run beside its successor."""
    if server.role == "sequencer":
        is_taken = any(each.address == server.address for each in staying)
        return is_taken and server.name not in status.members and not status.goals
    return server.role in ("backup", "mirror")


def _stop(servers: Sequence[Server], status: ClusterStatus) -> Step | None:
    if not servers:
        return None
    for each in servers:
        assert each.role != "sequencer" or each.name not in status.members
        assert each.role != "storage" or each.id not in status.used
    return Step(Action.STOP, f"stop {_listed(servers)}; no data is deleted", status, tuple(servers))


def _restart(staying: Sequence[Server], status: ClusterStatus) -> Step | None:
    if not (servers := tuple(each for each in staying if each.needs_restart)):
        return None
    return Step(Action.RESTART, f"restart one at a time: {_listed(servers)}", status, servers)


def _install(staying: Sequence[Server], status: ClusterStatus) -> Step | None:
    """Start new servers and update files. During a change, those list old and new replicas."""
    wanted = {each.id: each.address for each in staying if each.role == "sequencer"}
    replicas = {each.id: each.address for each in status.replicas} | wanted
    addresses = dict.fromkeys(replicas[id_] for id_ in sorted(replicas))

    def is_outdated(server: Server) -> bool:
        listed = {*server.cluster.split(",")}
        return listed != {*addresses} if replicas == wanted else not listed >= {*addresses}

    new = [each for each in staying if each.phase is Phase.NEW]
    old = [each for each in staying if each.phase is not Phase.NEW]
    changed = [each for each in old if each.new_options is not None]
    outdated = list(filter(is_outdated, old))
    cluster = ",".join(addresses)
    parts = [f"start {_listed(new)}"] if new else []
    parts += [f"change the options of {_listed(changed)}"] if changed else []
    if outdated:
        parts.append(f"set the cluster string of {counted(len(outdated), 'server')} to {cluster}")
    if not parts:
        return None
    predicted = _with_responding(status, [each for each in new if each.role == "storage"])
    if (idle := status.idle_archive) is not None:
        started = (each.address for each in new if each.role == "archiver")
        predicted = replace(predicted, idle_archive=IdleArchive((*idle.archivers, *started)))
    servers = tuple(dict.fromkeys((*new, *changed, *outdated)))
    return Step(Action.INSTALL, "; ".join(parts), predicted, servers, cluster=cluster)


def _with_responding(status: ClusterStatus, servers: Sequence[Server]) -> ClusterStatus:
    members = status.members | {each.name: Member(each.id, each.address) for each in servers}
    replicas, units = (
        tuple(member for name, member in members.items() if name.startswith(role))
        for role in MEMBER_ROLES
    )
    return replace(status, replicas=replicas, units=units)


def _wait_until_stable(staying: Sequence[Server], status: ClusterStatus) -> Step | None:
    """Wait until no other change is in progress, and all servers that stay respond."""
    if status.goals or status.rebuilds:
        kinds = (
            _listed(dict.fromkeys(f"the goal {each.kind}" for each in status.goals)) or "a rebuild"
        )
        predicted = replace(status, goals=(), rebuilds=(), segments=(Segment(status.chains),))
        return Step(Action.WAIT, f"wait for {kinds}", predicted)
    members = status.members

    def is_silent(server: Server) -> bool:
        if (
            server.role == "storage"
            and server.id in status.drained
            and not server.is_drained_by_step
        ):
            return False
        member = members.get(server.name)
        return server.role == "storage" if member is None else not member.up

    if silent := list(filter(is_silent, staying)):
        text = f"wait for a response from {_listed(silent)}"
        return Step(Action.WAIT, text, _with_responding(status, silent))
    return None


def _change_replicas(staying: Sequence[Server], status: ClusterStatus) -> Step | None:
    """Replace replicas, those that are down first and the leader last. Then add or remove some."""
    wanted = {each.id: each for each in staying if each.role == "sequencer"}
    if removed := [each for each in wanted.values() if was_removed(each, status)]:
        raise UsageError(f"{removed[0]} has been removed meanwhile: run the command again")
    new = [Member(e.id, e.address) for e in wanted.values() if e.name not in status.members]
    old = [each for each in status.replicas if each.id not in wanted]
    old.sort(key=lambda each: (each.up, each.id == status.leader))
    if new and old:
        del new[1:], old[1:]
        text = f"replace replica {old[0].id} with replica {new[0].id}"
        words = f"replace {old[0].id} {new[0].address}"
    elif new:
        text = f"add {counted(len(new), 'replica')}"
        words = f"add {' '.join(each.address for each in new)}"
    elif old:
        text = f"remove {counted(len(old), 'replica')}"
        words = f"rm {' '.join(str(each.id) for each in old)}"
    else:
        return None
    replicas = (*(each for each in status.replicas if each not in old), *new)
    return _command(text, f"sequencer {words}", replace(status, replicas=replicas))


def _change_archive(servers: Sequence[Server], status: ClusterStatus) -> Step | None:
    """Set the number of archivers. None stops until those that stay have every file."""
    archivers = [each for each in servers if each.role == "archiver"]
    staying = [each for each in archivers if not each.is_leaving]
    archive = status.archive
    if archive is not None and archive.placement is not None:
        return _retire_archivers(archivers, status, archive, archive.placement)
    if archive is None or not archivers or len(archivers) == len(staying) == archive.copies_wanted:
        return None
    complete = {each.address for each in archive.archivers if each.complete}
    if copying := [each for each in staying if each.address not in complete]:
        archive = replace(archive, archivers=tuple(Archiver(e.address, True) for e in staying))
        text = f"wait until the whole archive is on {_listed(copying)}"
        return Step(Action.WAIT, text, replace(status, archive=archive))
    if archive.copies_wanted == len(staying):
        return None
    predicted = replace(status, archive=replace(archive, copies_wanted=len(staying)))
    text = f"expect {counted(len(staying), 'archiver')}"
    return _command(text, f"archive on --copies {len(staying)} --yes", predicted)


def _wait_for_idle_archivers(staying: Sequence[Server], status: ClusterStatus) -> Step | None:
    """Wait until the archivers of an idle archive respond. They have no files to move."""
    if (idle := status.idle_archive) is None:
        return None
    archivers = [each for each in staying if each.role == "archiver"]
    if not (silent := [each for each in archivers if each.address not in idle.archivers]):
        return None
    predicted = replace(status, idle_archive=IdleArchive(tuple(e.address for e in archivers)))
    return Step(Action.WAIT, f"wait for a response from {_listed(silent)}", predicted)


def _retire_archivers(
    archivers: Sequence[Server], status: ClusterStatus, archive: Archive, old: ArchivePlacement
) -> Step | None:
    """Move the files of the leaving archivers. A new archiver takes its share by itself."""
    members = {each.address: each for each in old.members}
    staying = [each for each in archivers if not each.is_leaving]
    if not (leaving := [each for each in archivers if each.is_leaving and each.address in members]):
        return None

    def predicted(servers: Sequence[Server], *, retiring: bool) -> ClusterStatus:
        new = members | {each.address: ArchiveMember(each.address, retiring) for each in servers}
        placement = replace(old, members=tuple(new.values()))
        return replace(status, archive=replace(archive, placement=placement, archivers=()))

    if joining := [each for each in staying if each.address not in members]:
        text = f"wait until files are placed on {_listed(joining)}"
        return Step(Action.WAIT, text, predicted(joining, retiring=False))
    if not all(members[each.address].retiring for each in leaving):
        text = f"move the archive's files off {_listed(leaving)}"
        command = f"archive retire {' '.join(each.address for each in leaving)} --yes"
        if len(staying) < old.copies:
            text += f", which leaves {len(staying)} of their {old.copies} copies"
            command += " --force"
        return _command(text, command, predicted(leaving, retiring=True))
    done = {e.address for e in archive.archivers if e.complete and e.surplus_files == 0}
    if done >= {each.address for each in staying} | {each.address for each in archive.archivers}:
        return None
    left = sum(each.missing_files + (each.surplus_files or 0) for each in archive.archivers)
    text = "wait until the archive's files have moved" + (f" ({left:,} left)" if left else "")
    archive = replace(archive, archivers=tuple(Archiver(each.address, True) for each in staying))
    return Step(Action.WAIT, text, replace(status, archive=archive))


def _retire_departed_archivers(leaving: Sequence[Server], status: ClusterStatus) -> Step | None:
    """Retire the leaving archivers that have left the placement, or they could rejoin it."""
    addresses = status.departed_archivers
    departed = [each for each in leaving if each.role == "archiver" and each.address in addresses]
    if not departed:
        return None
    retired = [each.address for each in departed]
    return _command(
        f"stop using the failed {_listed(departed)}",
        f"archive retire {' '.join(retired)} --yes",
        replace(status, departed_archivers=addresses.difference(retired)),
    )


class _ChainPlanner:
    """Chooses the next change of the chains, while no other change is in progress."""

    def __init__(self, plan: ClusterPlan, servers: Sequence[Server], status: ClusterStatus) -> None:
        self._plan = plan
        self._status = status
        self._chain_count = status.wanted.chains - len(status.retired)
        self._units = {UnitId(each.id): each for each in servers if each.role == "storage"}
        self._leaving = {id_ for id_, each in self._units.items() if each.is_leaving}
        self._spares = sorted(self._units.keys() - self._leaving - status.used - status.drained)
        self._locations = _locations(self._units, status)
        if unknown := sorted(status.used - self._units.keys()):
            raise UsageError(f"unit {unknown[0]} has joined meanwhile: run the command again")

    def next_step(self) -> Step | None:
        """Return the next step. Those that free units come before those that need spares."""
        self._check_usable()
        return (
            self._wait_for_spares()
            or self._reuse_unit()
            or self._drain_unused()
            or self._retire_chains()
            or self._lower_copies()
            or self._wait_for_repair()
            or self._fill_vacancy()
        )

    def _check_usable(self) -> None:
        status = self._status
        staying = self._units.keys() - self._leaving
        unusable = {
            id_: f"drained: add a unit, or run corfu unit drain {id_} --undo"
            for id_ in staying & status.drained
            if not self._units[id_].is_drained_by_step
        }
        for chain in filter(self._leaving.isdisjoint, status.retired):
            if not any(self._units[id_].is_drained_by_step for id_ in chain):
                unusable |= dict.fromkeys(chain, "in a retired chain: add units, or lower chains")
        if len(staying) - len(unusable) < self._plan.chains * self._plan.copies:
            id_, reason = min(unusable.items())
            raise UsageError(f"too few units for chains and copies, because unit {id_} is {reason}")

    def _with_chains(
        self, chains: Sequence[Chain], drained: Iterable[UnitId] = (), /, **wanted: int
    ) -> ClusterStatus:
        return replace(
            self._status,
            chains=tuple(chains),
            segments=(Segment(tuple(chains)),),
            drained=self._status.drained.union(drained),
            wanted=replace(self._status.wanted, **wanted),
        )

    def _wait_for_spares(self) -> Step | None:
        """Wait for released units, because a leaving one can be drained only once it registers."""
        status = self._status
        ids = sorted((status.released & self._units.keys()) - status.drained)
        if not (units := [self._units[id_] for id_ in ids]):
            return None
        predicted = replace(_with_responding(status, units), released=frozenset())
        return Step(Action.WAIT, f"wait for the registration of {_listed(units)}", predicted)

    def _reuse_unit(self) -> Step | None:
        status = self._status
        for id_ in sorted((status.drained & self._units.keys()) - self._leaving - status.used):
            if (unit := self._units[id_]).is_drained_by_step:
                predicted = replace(status, drained=status.drained - {id_})
                text = f"use unit {id_} as a spare"
                return _command(text, f"unit drain {id_} --undo", predicted, unit)
        return None

    def _drain_unused(self) -> Step | None:
        """Drain a leaving spare or departed unit, so that the leader never chooses it again."""
        status = self._status
        registered = {each.id for each in status.units}
        known = registered | status.departed_units
        for id_ in sorted((self._leaving & known) - status.used - status.drained):
            predicted = replace(status, drained=status.drained | {id_})
            text = f"stop using the {'spare' if id_ in registered else 'failed unit'} {id_}"
            return _command(text, f"unit drain {id_}", predicted, self._units[id_])
        return None

    def _retire_chains(self) -> Step | None:
        """Move the entries of surplus chains, and of retired ones with a leaving unit, at once."""
        status = self._status

        def rank(chain: Chain) -> tuple[int, tuple[int, int]]:
            return -len({*chain} - self._leaving), overlap_of([chain], self._locations)

        chains = sorted(status.chains, key=rank)[self._plan.chains :]
        chains += [
            chain
            for chain in status.retired
            if any(id_ in self._leaving or self._units[id_].is_drained_by_step for id_ in chain)
        ]
        if not chains:
            return None
        ids = [id_ for chain in chains for id_ in chain]
        others = [each for each in status.chains if each not in chains]
        predicted = self._with_chains(others, ids, chains=status.wanted.chains - len(chains))
        retired = tuple(each for each in status.retired_chains if {*ids}.isdisjoint(each.units))
        return _command(
            f"move the entries of {counted(len(chains), 'chain')} to the others",
            f"chain retire {' '.join(map(str, ids))} --move",
            replace(predicted, retired_chains=retired),
            *(self._units[id_] for id_ in ids),
        )

    def _lower_copies(self) -> Step | None:
        plan = self._plan
        wanted = self._status.wanted
        unchanged = Wanted(wanted.chains, plan.copies, plan.chain_units_min)
        if plan.copies > wanted.replicas or wanted == unchanged:
            return None
        chains = [shortened(each, plan.copies, self._locations) for each in self._status.chains]
        return self._set_copies(chains)

    def _set_copies(self, chains: Sequence[Chain]) -> Step:
        copies = self._plan.copies
        least = self._plan.chain_units_min
        return _command(
            f"store each entry on {counted(copies, 'unit')}",
            f"chain copies {copies} --min-copies {least}",
            self._with_chains(chains, replicas=copies, min_replicas=least),
        )

    def _wait_for_repair(self) -> Step | None:
        """Wait while the leader fills short chains, or releases units that have left a chain."""
        status = self._status
        copies = status.wanted.replicas
        chains = [tuple(e for e in chain if e not in status.drained) for chain in status.chains]
        chains += [()] * (self._chain_count - len(chains))
        members = {id_ for chain in chains for id_ in chain}.union(*status.retired)
        if all(len(each) >= copies for each in chains) and status.used <= members:
            return None
        filled = fill_chains(chains, self._spares, copies, self._locations)
        text = "wait until the leader has repaired the chains"
        return Step(Action.WAIT, text, self._with_chains(filled))

    def _fill_vacancy(self) -> Step | None:
        """Replace a leaving unit, or else raise the number of copies, or else add a chain."""
        plan = self._plan
        chains = self._status.chains
        kept = [tuple(id_ for id_ in chain if id_ not in self._leaving) for chain in chains]
        kept += [()] * (plan.chains - len(chains))
        filled = fill_chains(kept, self._spares, plan.copies, self._locations)
        freeing = freeing_replacement(kept, self._spares, plan.copies, self._locations)
        replacements = [] if freeing is None else [freeing]
        for number, chain in enumerate(chains):
            outgoing = sorted(self._leaving.intersection(chain))
            incoming = filled[number][len(kept[number]) :]
            replacements += [Replacement(number, *each) for each in product(outgoing, incoming)]
        if replacements:
            # A leaving unit counts until it is replaced, so the order of replacements matters.
            current = overlap_of(chains, self._locations)
            overlaps = {
                each: max(current, overlap_of(after_move(chains, (each,)), self._locations))
                for each in replacements
            }
            return self._replace(min(replacements, key=overlaps.__getitem__))
        if plan.copies > self._status.wanted.replicas:
            return self._set_copies(filled[: len(chains)])
        if len(chains) >= plan.chains:
            return None
        # A head sends more than the other units, so the heads are spread over the machines.
        heads = [self._locations[chain[0]] for chain in chains]
        new = tuple(sorted(filled[len(chains)], key=lambda id_: heads.count(self._locations[id_])))
        predicted = self._with_chains([*chains, new], chains=self._status.wanted.chains + 1)
        return _command("add a chain", f"chain add {' '.join(map(str, new))}", predicted)

    def _replace(self, change: Replacement) -> Step:
        return _command(
            f"copy the entries of unit {change.outgoing} to unit {change.incoming}",
            f"unit replace {change.outgoing} {change.incoming}",
            self._with_chains(after_move(self._status.chains, (change,)), [change.outgoing]),
            self._units[change.outgoing],
        )


def _locations(units: dict[UnitId, Server], status: ClusterStatus) -> dict[UnitId, UnitLocation]:
    """Return each unit's location. The machine that a unit reports stands for its whole host."""

    def host_of(unit: Server) -> str:
        return unit.address.rpartition(":")[0]

    reported = {each.id: each.machine for each in status.units if each.machine}
    machines = {host_of(unit): reported[id_] for id_, unit in units.items() if id_ in reported}
    return {
        id_: UnitLocation(machines.get(host_of(unit), host_of(unit)), unit.zone)
        for id_, unit in units.items()
    }
