"""Cluster health, derived from the status replies of the sequencer replicas. No I/O."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from statistics import median

from msgspec import structs

from corfu.cluster.lineages import outside_chains
from corfu.cluster.maintenance import RELEASED_COUNTER, detached_units
from corfu.cluster.placement import Chain, UnitLocation
from corfu.cluster.retirement import retired_units
from corfu.config import RECEIVE_BUFFER_BYTES_MIN, RECEIVE_BUFFER_COUNTER
from corfu.health.problems import Problem, Severity
from corfu.link.path_mtu import REDUCED_PATHS_COUNTER
from corfu.messages import (
    NO_FAULTS,
    REPLICA_LAG_COUNTER,
    VACANCY_COUNTER,
    ArchiverInfo,
    NetworkFaults,
    RebuildStatus,
    ReplicaRole,
    StatusIs,
    UnitStatus,
)
from corfu.text.display import duration_text, retention_text, size_text
from corfu.types import Address, Offset, Range, ReplicaId, SyncMode, UnitId

SILENT_MS = 2000
"""A server that is silent for longer counts as down. Probes are sent several times a second."""

REPLICA_LAG_MS_MAX = 5000
"""A replica that takes longer to apply a chosen slot is reported."""

FREE_BYTES_MIN = 256 << 20
"""Free space below which to warn. A unit refuses writes at one journal file (32 MiB) of space."""


@dataclass(frozen=True, slots=True)
class ReplicaHealth:
    """One sequencer replica and its status reply, which is None if it did not respond."""

    id: ReplicaId
    address: Address
    answer: StatusIs | None


@dataclass(frozen=True, slots=True)
class Health:
    """A snapshot of a cluster's health.

    Attributes:
        best: The status reply that the assessment is based on.
        leader: The reply of the replica that grants tokens, or None.
        replicas: All replicas in the layout.
        problems: Descriptions of everything that is degraded, including `lost`.
        remarks: Other things that the operator should know.
        lost: Descriptions of lost offsets. These problems last until the offsets are trimmed.
        overloaded: The servers that are alive but late; see `with_overload`.
        slow_disks: Those of `overloaded` that are late because of their disks.
        trim_holds: Descriptions of what holds back trims or retention. They are also remarks.
        locations: The machine and zone of each unit that reported its counters.
        misplaced: Descriptions of the chains that could be spread better. They are also problems.
        network_faults: The broken links and lossy servers. They are also problems.
        reached: The units that answered the caller, although `best` had not heard from them.
        unreachable_leader: The replica that leads others, but does not answer the caller.
    """

    best: StatusIs
    leader: StatusIs | None
    replicas: tuple[ReplicaHealth, ...]
    problems: tuple[str, ...]
    remarks: tuple[str, ...] = ()
    lost: tuple[str, ...] = ()
    overloaded: frozenset[Address] = frozenset()
    slow_disks: frozenset[Address] = frozenset()
    trim_holds: tuple[str, ...] = ()
    locations: Mapping[UnitId, UnitLocation] = field(default_factory=dict)
    misplaced: tuple[str, ...] = ()
    reached: frozenset[UnitId] = frozenset()
    unreachable_leader: ReplicaId | None = None
    network_faults: NetworkFaults = NO_FAULTS

    @property
    def missing(self) -> tuple[str, ...]:
        """The recoverable problems. While there are any, no other server should be stopped."""
        return tuple(problem for problem in self.problems if problem not in self.lost)

    @property
    def no_leader_text(self) -> str:
        """The reason why `leader` is None."""
        if self.unreachable_leader is None:
            return "no replica leads"
        return f"the leader, replica {self.unreachable_leader}, is unreachable from this machine"

    @property
    def leader_address(self) -> Address | None:
        """The address of the replica that grants tokens, or None if none does."""
        if self.leader is None:
            return None
        return next(each.address for each in self.replicas if each.answer is self.leader)

    def leader_counts(self, counts: Mapping[Address, Mapping[str, int]]) -> Mapping[str, int]:
        """Return the leader's counters; empty if there is no leader, or it has not sent them."""
        return {} if self.leader_address is None else counts.get(self.leader_address, {})


def with_problems(health: Health, found: Iterable[Problem]) -> Health:
    """Return `health` with the results of a check."""
    for each in found:
        if each.code.severity is Severity.NOTE:
            health = replace(health, remarks=(*health.remarks, str(each)))
        else:
            health = replace(health, problems=(*health.problems, str(each)))
    return health


def leader_of(answers: Sequence[StatusIs]) -> StatusIs | None:
    """Return the reply of the replica that grants tokens, preferring the newest epoch.

    Two replicas may claim to grant. A deposed leader that has not noticed yet is harmless, because
    its epoch is sealed.
    """
    granting = [answer for answer in answers if answer.granting]
    return max(granting, key=lambda answer: answer.layout.epoch, default=None)


def assess(
    asked: Sequence[Address],
    answers: Sequence[StatusIs],
    reached: frozenset[UnitId] = frozenset(),
    waited_ms: float = SILENT_MS,
) -> Health:
    """Assess a cluster from the status replies of its replicas. There must be at least one.

    `reached` has the units that are silent according to the replies, but have answered the caller.
    A silent leader runs if a follower has heard from it during the caller's wait of `waited_ms`.
    """
    # A replica may have been asked at several of its addresses.
    answers = list({(each.replica, each.incarnation): each for each in answers}.values())
    leader = leader_of(answers)
    best = leader or max(answers, key=lambda answer: (answer.applied, _leads(answer)))
    if reached and not _leads(best):
        # A follower rarely probes the units, so their silence means nothing.
        units = (structs.replace(u, heard_ms=0) if u.unit in reached else u for u in best.units)
        best = structs.replace(best, units=tuple(units))
        answers = [best if each.replica == best.replica else each for each in answers]
    unreachable = None if leader else _unreachable_leader(answers, min(waited_ms, SILENT_MS))
    replicas = _replicas(answers, best)
    has_leader = leader is not None or unreachable is not None
    problems = [
        *([] if has_leader else [_no_grants_problem(answers), *_lost_majority(replicas)]),
        *(_silent_replica(each, unreachable) for each in replicas if each.answer is None),
        *_nonvoting_replicas(replicas, leader),
        *(_unreachable_chains(best, reached, granting=leader is not None) if _leads(best) else ()),
        *(problem for unit in best.units for problem in _unit_problems(best, unit, reached)),
        *([] if best.pending_epoch is None else [f"epoch {best.pending_epoch} is being made"]),
        *([] if any(best.layout.open_segment.chains) else ["no chain takes appends"]),
        *_short_chains(best),
        *rebuild_problems(best),
    ]
    lost = lost_texts(best, best.trim_mark)
    remarks = _stale_addresses(asked, best) + even_size_remarks(len(replicas))
    return Health(
        best,
        leader,
        replicas,
        (*problems, *lost),
        remarks,
        lost,
        reached=reached,
        unreachable_leader=unreachable,
    )


def awaits_probe(health: Health) -> bool:
    """Return True if the leader's next probe of a running unit may clear a problem.

    The leader learns of a unit's start, and of its new epoch, only from a probe.
    """
    best = health.best
    listed = {each.id for each in best.layout.units}
    return _leads(best) and any(
        each.unit in health.reached
        or (is_up(each) and each.unit in listed and each.epoch < best.layout.epoch)
        for each in best.units
        if not (is_retired(best, each) or is_detached(best, each))
    )


def _leads(answer: StatusIs) -> bool:
    return answer.role is ReplicaRole.LEADS


def _unreachable_leader(answers: Sequence[StatusIs], within_ms: float) -> ReplicaId | None:
    """Return the leader from which a follower has just heard, if that leader has not answered."""
    answered = {each.replica for each in answers}
    for each in answers:
        is_recent = each.leader_heard_ms is not None and each.leader_heard_ms < within_ms
        is_listed = any(replica.id == each.leader for replica in each.layout.replicas)
        if is_recent and is_listed and each.leader not in answered:
            return each.leader
    return None


def _silent_replica(replica: ReplicaHealth, unreachable_leader: ReplicaId | None) -> str:
    name = f"replica {replica.id} at {replica.address}"
    if replica.id == unreachable_leader:
        return (
            f"the leader, {name}, is unreachable from this machine, so clients here cannot append "
            "and this report is incomplete: check the network, or run the command on a server"
        )
    return (
        f"{name} does not answer: start it again; if its disk is lost: "
        f"corfu sequencer replace {replica.id} NEW-ADDRESS"
    )


def _is_second_leader(answer: StatusIs, leader: StatusIs) -> bool:
    """Return True if a replica leads alone, although the leader has long had other members."""
    is_silent = any(
        each.replica == answer.replica and (each.heard_ms or 0) > SILENT_MS
        for each in leader.replicas
    )
    return is_silent and _leads(answer) and len(answer.replicas) == 1


def _nonvoting_replicas(
    replicas: Sequence[ReplicaHealth], leader: StatusIs | None
) -> Iterator[str]:
    """Describe each replica that answers the caller, but would not count towards a majority."""
    heard_ms = {} if leader is None else {each.replica: each.heard_ms for each in leader.replicas}
    for replica in replicas:
        name = f"replica {replica.id} at {replica.address}"
        if replica.answer is None:
            continue
        if not replica.answer.votes:
            yield f"{name} does not vote yet: its log says what it waits for"
        elif leader is not None and _is_second_leader(replica.answer, leader):
            yield (
                f"{name} acts as the only replica, so its folder was formatted again or restored: "
                f"stop it, and run corfu sequencer replace {replica.id} NEW-ADDRESS"
            )
        elif (silent_ms := heard_ms.get(replica.id) or 0) > SILENT_MS:
            yield (
                f"{name} runs, but has not answered the leader for "
                f"{duration_text(silent_ms / 1000)}: check its disk, and the network between them"
            )


def released_problems(leader_counters: Mapping[str, int]) -> list[str]:
    """Describe the units that are about to be spares again. The next restart needs them."""
    return [
        f"unit {name.removeprefix(RELEASED_COUNTER)} is a spare again in some seconds"
        for name in leader_counters
        if name.startswith(RELEASED_COUNTER)
    ]


def _rebuild_text(rebuild: RebuildStatus) -> str:
    span = f"offsets {rebuild.start} to {rebuild.end - 1}"
    if rebuild.reached >= rebuild.end:
        return f"unit {rebuild.unit} has copied {span}, and joins their chain in some seconds"
    done = percent(rebuild.reached - rebuild.start, rebuild.end - rebuild.start)
    return f"unit {rebuild.unit} is being rebuilt: {span}, {done} %"


def rebuild_problems(best: StatusIs) -> list[str]:
    """Describe each rebuild in progress, and how far it has advanced."""
    return [_rebuild_text(each) for each in best.rebuilds]


def _no_grants_problem(answers: Sequence[StatusIs]) -> str:
    for answer in answers:
        if _leads(answer):
            return (
                f"replica {answer.replica} leads, and has no epoch to grant in: nothing can be "
                "appended now. Its log says what it waits for"
            )
    return "no replica leads: nothing can be appended now"


def _lost_majority(replicas: Sequence[ReplicaHealth]) -> list[str]:
    voters = sum(each.answer is not None and each.answer.votes for each in replicas)
    text = "most replicas do not vote: if their folders are lost, see corfu recover replicas --help"
    return [text] if 2 * voters <= len(replicas) else []


def _best_counters(
    health: Health, counts: Mapping[Address, Mapping[str, int]]
) -> Mapping[str, int]:
    """Return the leader's counters, or without a leader those of the most up-to-date replica."""
    best = next((each.address for each in health.replicas if each.answer is health.best), None)
    return {} if best is None else counts.get(best, {})


def with_vacancies(health: Health, counts: Mapping[Address, Mapping[str, int]]) -> Health:
    """Add a problem for each replica that a recovery has removed, and that is not replaced."""
    names = _best_counters(health, counts)
    ids = (name.removeprefix(VACANCY_COUNTER) for name in names if name.startswith(VACANCY_COUNTER))
    found = (
        f"replica {id_} was removed by a recovery: corfu sequencer replace {id_} NEW-ADDRESS"
        for id_ in ids
    )
    return replace(health, problems=(*health.problems, *found))


def with_lagging_replicas(health: Health, counts: Mapping[Address, Mapping[str, int]]) -> Health:
    """Add a problem for each running replica whose applied slot stays behind the leader's."""
    counters = _best_counters(health, counts)
    problems = list(health.problems)
    for replica in health.replicas:
        lag_ms = counters.get(f"{REPLICA_LAG_COUNTER}{replica.id}", 0)
        if replica.answer is not None and lag_ms > REPLICA_LAG_MS_MAX:
            problems.append(
                f"replica {replica.id} at {replica.address} has been behind the leader for "
                f"{duration_text(lag_ms / 1000)}, with {replica.answer.applied:,} of "
                f"{health.best.applied:,} Paxos slots applied: upgrade it if it runs another "
                "version, or else check its log, disk and network"
            )
    return replace(health, problems=tuple(problems))


def with_refused(health: Health, refused: Mapping[Address, str]) -> Health:
    """Add a problem for each server that cannot create a journal file. Replicas cannot see this."""
    replicas = [(f"replica {each.id}", each.address, "stops voting") for each in health.replicas]
    units = [
        (f"storage unit {each.unit}", each.address, "takes no entries")
        for each in health.best.units
        if not is_retired(health.best, each) and not _is_full_and_read_only(health.best, each)
    ]
    found = [
        f"{name} at {address} cannot make a new journal file ({refused[address]}), and {stops} "
        "once its current files are full: fix the cause; no restart is needed"
        for name, address, stops in [*replicas, *units]
        if address in refused
    ]
    return replace(health, problems=(*health.problems, *found))


SLOW_S, SLOW_TIMES = 0.05, 5
"""A unit is slow if it takes over `SLOW_S`, and over `SLOW_TIMES` the median of the others."""

SLOW_DISK_S = 0.25
"""A disk is slow, whatever the others do, if its commits take longer on average."""


def with_slow(
    health: Health, answer_s: Mapping[Address, float], commit_s: Mapping[Address, float]
) -> Health:
    """Add a remark for each unit that responds or commits much more slowly than the others.

    Replicas detect only silent units. Only units in the open segment delay appends, so only those
    are reported. If several disks are slow, one remark names them, and advises no drain.
    """
    slow = {at: f"({took_s:.1f} s)" for at, took_s in commit_s.items() if took_s > SLOW_DISK_S}
    replicas = [f"replica {r.id} {slow[r.address]}" for r in health.replicas if r.address in slow]
    units = [f"unit {u.unit} {slow[u.address]}" for u in health.best.units if u.address in slow]
    # One replica and one unit may share a disk.
    if max(len(replicas), len(units)) > 1:
        times = ", ".join(replicas + units)
        remark = (
            f"the disks of {times} are slow, so appends and failovers are too: look for a cause "
            "that they share, such as throttled volumes or another program"
        )
        return replace(health, remarks=(*health.remarks, remark))
    waited_for = {id_ for chain in health.best.layout.open_segment.chains for id_ in chain}
    found = [
        f"storage unit {unit.unit} at {unit.address} {operation} in {took_s * 1000:.0f} ms, "
        f"others in {usual_s * 1000:.0f} ms, and appends to its chain wait for it: "
        f"see what its {busy} busy with, or do without it: corfu unit drain {unit.unit}"
        for times, operation, busy in (
            (answer_s, "answers", "machine and network are"),
            (commit_s, "writes to its disk", "disk is"),
        )
        for unit, took_s, usual_s in _slow(health.best.units, times)
        if unit.unit in waited_for
    ]
    return replace(health, remarks=(*health.remarks, *found))


def _slow(
    units: Sequence[UnitStatus], times: Mapping[Address, float]
) -> Iterator[tuple[UnitStatus, float, float]]:
    """Yield each slow unit, with its time and the median time of the others."""
    known = [(unit, times[unit.address]) for unit in units if unit.address in times]
    for unit, took_s in known:
        others = [other_s for other, other_s in known if other is not unit]
        usual_s = median(others) if others else math.inf
        if took_s > max(SLOW_S, SLOW_TIMES * usual_s):
            yield unit, took_s, usual_s


OVERLOAD_S = 0.5
"""A server is overloaded if its event loop, its reads or its probe replies are this late."""


def with_overload(
    health: Health, counts: Mapping[Address, Mapping[str, int]], commit_s: Mapping[Address, float]
) -> Health:
    """Report each server that is alive but late as overloaded, and no longer as silent.

    `counts` has the counters of each server that returned them. Probe replies wait for commits,
    so late ones alone do not show a lack of CPU.
    """
    leader = health.leader_counts(counts)
    silent = {unit.address: unit for unit in health.best.units if not is_up(unit)}
    servers = [(f"replica {each.id}", each.address, 0) for each in health.replicas] + [
        (f"storage unit {each.unit}", each.address, leader.get(f"late_reply_us_{each.unit}", 0))
        for each in health.best.units
    ]
    problems, remarks, overloaded = list(health.problems), list(health.remarks), set()
    slow_disks: set[Address] = set()
    for name, address, late_us in servers:
        own = counts.get(address, {})
        delays_us = {
            "its event loop runs up to {} late": own.get("loop_delay_us", 0),
            f"{own.get('reads_queued', 0):,} reads are queued for {{}}": own.get("read_wait_us", 0),
            "it answers probes up to {} late": late_us,
        }
        symptoms = [
            text.format(f"{us / 1e6:.1f} s")
            for text, us in delays_us.items()
            if us >= OVERLOAD_S * 1e6
        ]
        if not symptoms:
            continue
        overloaded.add(address)
        state, remedy = "is overloaded", "Give it more CPU"
        if own and own.get("loop_delay_us", 0) < OVERLOAD_S * 1e6:
            if commit_s.get(address, 0) > SLOW_DISK_S:
                slow_disks.add(address)
                state, remedy = "has a slow disk", "Check the disk"
            elif own.get("read_wait_us", 0) < OVERLOAD_S * 1e6:
                remedy = "Check its disk and network"
        text = (
            f"{name} at {address} {state}: {', '.join(symptoms)}. {remedy}, or "
            "reduce its load (corfu top shows it)"
        )
        if address in silent:
            as_silent = _unit_problems(health.best, silent[address], health.reached)
            problems = [text if each in as_silent else each for each in problems]
        else:
            remarks.append(text)
    running = {unit.unit for at, unit in silent.items() if at in overloaded and counts.get(at)}
    return replace(
        health,
        problems=_without_running_chains(health, problems, running),
        remarks=tuple(remarks),
        overloaded=frozenset(overloaded),
        slow_disks=frozenset(slow_disks),
    )


DISK_WARNING_PERCENT = 60
"""The disk usage from which to warn, while there is still time to set retention or add disks."""


def with_disk_usage(
    health: Health,
    counts: Mapping[Address, Mapping[str, int]],
    archivers: Sequence[ArchiverInfo] = (),
) -> Health:
    """Add a remark for each disk that is filling up.

    `counts` has the counters of each server, and `archivers` are those that use their folders.
    """
    # Units on one host that report the same disk size and usage probably share the disk.
    disks: dict[tuple[str, int, int], dict[UnitId, int]] = {}
    for unit in health.best.units:
        counters = counts.get(unit.address, {})
        total = counters.get("disk_bytes", 0)
        full = percent(total - counters.get("disk_free_bytes", total), total)
        if total and full >= DISK_WARNING_PERCENT and not is_retired(health.best, unit):
            disk = disks.setdefault((unit.address.host, total, full), {})
            disk[unit.unit] = counters.get("journal_bytes", 0)
    leader_counters = _best_counters(health, counts)
    retention = retention_text(
        leader_counters.get("retention_s", 0), leader_counters.get("retention_bytes", 0)
    )
    found = []
    for (host, total, full), units in disks.items():
        used = total * full // 100
        archived = sum(
            each.stored_bytes
            for each in archivers
            if each.address.host == host
            and counts.get(each.address, {}).get("disk_bytes", total) == total
        )
        own = min(sum(units.values()) + archived, used)
        remedy = "keep less (corfu retention set), or enlarge it"
        if 2 * own < used:
            remedy = "most of it is other files, so make space there"
        found.append(
            f"the disk of unit{'s' if len(units) > 1 else ''} {', '.join(map(str, units))} "
            f"at {host} is {full} % full; the log takes {size_text(own)} of its "
            f"{size_text(total)}, and keeps {retention}: {remedy}"
        )
    return replace(health, remarks=(*health.remarks, *found))


def with_socket_buffers(health: Health, counts: Mapping[Address, Mapping[str, int]]) -> Health:
    """Add a remark if servers have small receive buffers. `counts` has each server's counters."""
    sizes = {
        address: size
        for address, counters in counts.items()
        if (size := counters.get(RECEIVE_BUFFER_COUNTER, math.inf)) < RECEIVE_BUFFER_BYTES_MIN
    }
    if not sizes:
        return health
    hosts = ", ".join(sorted({address.host for address in sizes}))
    remark = (
        f"servers at {hosts} have socket buffers of only {size_text(int(min(sizes.values())))}, so "
        "bursts of datagrams are lost: on those machines, run sysctl -w net.core.rmem_max=8388608 "
        "net.core.wmem_max=8388608 (macOS: kern.ipc.maxsockbuf=8388608), keep the setting in "
        "/etc/sysctl.d, and restart the servers one at a time"
    )
    return replace(health, remarks=(*health.remarks, remark))


def with_reduced_paths(health: Health, counts: Mapping[Address, Mapping[str, int]]) -> Health:
    """Add a remark if servers have had to reduce the size of their datagrams to some peer."""
    servers = ", ".join(str(at) for at, each in counts.items() if each.get(REDUCED_PATHS_COUNTER))
    remark = (
        f"the network drops large datagrams from {servers}, so smaller ones are used, which is "
        "slower: check the MTU of the paths that these servers name in their logs"
    )
    return replace(health, remarks=(*health.remarks, remark)) if servers else health


def is_up(unit: UnitStatus) -> bool:
    """Return True if the unit has recently responded to the replica's probes."""
    return unit.heard_ms is not None and unit.heard_ms <= SILENT_MS


def silent_state(best: StatusIs) -> str:
    """Return the state of a unit that is not up. Only a leader can tell that it is down."""
    return "down" if _leads(best) else "unreachable"


def _replicas(answers: Sequence[StatusIs], best: StatusIs) -> tuple[ReplicaHealth, ...]:
    by_id = {answer.replica: answer for answer in answers}
    return tuple(
        ReplicaHealth(replica.id, replica.address, by_id.get(replica.id))
        for replica in best.layout.replicas
    )


def even_size_remarks(replicas: int) -> tuple[str, ...]:
    """Return a remark if the number of replicas is even."""
    if replicas % 2:
        return ()
    return (
        f"{replicas} replicas tolerate no more failures than {replicas - 1}: add or remove one",
    )


def _stale_addresses(asked: Sequence[Address], best: StatusIs) -> tuple[str, ...]:
    """Return a remark if the caller's cluster string has addresses that are no longer replicas."""
    members = [replica.address for replica in best.layout.replicas]
    old = [str(address) for address in asked if address not in members]
    if not old:
        return ()
    now = ",".join(map(str, members))
    return (f"no replica is at {', '.join(old)} any more: the cluster string is now {now}",)


def _spares(best: StatusIs) -> list[UnitStatus]:
    """Return the spares: responsive units that are neither in the layout nor drained."""
    listed = {unit.id for unit in best.layout.units}
    return [
        each
        for each in best.units
        if each.unit not in listed and each.unit not in best.drained and is_up(each)
    ]


def _is_reformatted(best: StatusIs, unit: UnitStatus) -> bool:
    """Return True if the layout lists the unit's id with another folder, whose entries it lacks."""
    return any(e.id == unit.unit and e.incarnation != unit.incarnation for e in best.layout.units)


def _up_ids(best: StatusIs) -> set[UnitId]:
    """Return the responsive units, without those that were formatted again while in the layout."""
    return {unit.unit for unit in best.units if is_up(unit) and not _is_reformatted(best, unit)}


def is_retired(best: StatusIs, unit: UnitStatus) -> bool:
    """Return True if the unit was drained and is in no chain, so that it may be shut down."""
    return unit.unit in best.drained and all(each.id != unit.unit for each in best.layout.units)


def is_detached(best: StatusIs, unit: UnitStatus) -> bool:
    """Return True if the unit has left its chains for maintenance."""
    if any(each.unit == unit.unit for each in best.rebuilds):
        return False  # it copies a read-only chain
    key = (unit.unit, unit.incarnation)
    return any((each.id, each.incarnation) == key for each in detached_units(best.layout))


def all_chains(best: StatusIs) -> tuple[Chain, ...]:
    """Return the open chains, followed by the newest chain of each other lineage."""
    retired = retired_units(best.goal_records)
    outside = outside_chains(best.layout, best.wanted_chains, best.drained, retired)
    return best.layout.open_segment.chains + outside


def read_only_chains(best: StatusIs) -> tuple[Chain, ...]:
    """Return the chains that are outside the open segment, although they have enough units."""
    up = _up_ids(best)
    outside = all_chains(best)[len(best.layout.open_segment.chains) :]
    return tuple(each for each in outside if len(up.intersection(each)) >= best.layout.min_replicas)


def _is_full_and_read_only(best: StatusIs, unit: UnitStatus) -> bool:
    is_full = unit.free_bytes < FREE_BYTES_MIN
    return is_full and any(unit.unit in chain for chain in read_only_chains(best))


def _unit_problems(best: StatusIs, unit: UnitStatus, reached: frozenset[UnitId]) -> list[str]:
    if is_retired(best, unit):
        return []
    name = f"storage unit {unit.unit} at {unit.address}"
    if is_detached(best, unit):
        remedy = f"run corfu maintenance end {unit.unit}" if is_up(unit) else "start it again"
        return [f"{name} is in maintenance (see corfu maintenance ls): when that is done, {remedy}"]
    if unit.unit in reached:
        # The replica's other information about this unit is outdated.
        remedy = "check its log and disk, and the network between them"
        return [f"{name} runs, but does not answer the leader: {remedy}"] if _leads(best) else []
    if not (is_up(unit) or _leads(best)):
        return [f"{name} is unreachable from this machine: check the network, and that it runs"]
    if unit.heard_ms is None:
        # A running unit is also silent if it belongs to another cluster or has another folder.
        return [
            f"{name} has not answered since replica {best.replica} started: start it; if it runs,"
            f" the log of replica {best.replica} says what is wrong with it"
        ]
    if not is_up(unit):
        return [f"{name} has been silent for {duration_text(unit.heard_ms / 1000)}: start it again"]
    # A spare has no epoch until it joins a chain, and its restart causes no new epoch.
    listed = any(e.id == unit.unit for e in best.layout.units) and not _is_reformatted(best, unit)
    conditions = {
        "has restarted and waits for a new epoch": unit.restarted and listed,
        "holds records in doubt": unit.doubt,
        "takes no writes: it saw a conflict": unit.frozen,
        f"is still in epoch {unit.epoch}": unit.epoch < best.layout.epoch and listed,
        f"has only {unit.free_bytes >> 20} MiB of free disk: make space there, or delete "
        "records (corfu stream drop, corfu retention set)": (
            unit.free_bytes < FREE_BYTES_MIN and not _is_full_and_read_only(best, unit)
        ),
    }
    return [f"{name} {what}" for what, holds in conditions.items() if holds]


def down_chains(best: StatusIs) -> set[tuple[UnitId, ...]]:
    """Return the chains with offsets that are not closed, in which no unit responds."""
    up = _up_ids(best)
    return {c for c in best.layout.chains_from(best.closed_until) if c and up.isdisjoint(c)}


def _merge_overlapping(chains: Sequence[Chain]) -> list[Chain]:
    """Merge the chains that share units. The abandonment of one would wait for the others."""
    merged: list[Chain] = []
    for chain in chains:
        overlapping = [each for each in merged if not {*each}.isdisjoint(chain)]
        units = dict.fromkeys(id_ for each in (chain, *overlapping) for id_ in each)
        merged = [*(each for each in merged if each not in overlapping), tuple(units)]
    return merged


def _unreachable_chains(best: StatusIs, reached: frozenset[UnitId], *, granting: bool) -> list[str]:
    """Describe each chain in which no unit responds, with the consequences and the remedy.

    Closed offsets need no seal, so the cluster continues without a chain that holds only those.
    """
    layout = best.layout
    up = reached | _up_ids(best)
    silent = [c for each in layout.segments for c in each.chains if c and up.isdisjoint(c)]
    unclosed = down_chains(best).intersection(silent)
    others = any(not up.isdisjoint(chain) for chain in layout.open_segment.chains)
    found: list[str] = []
    for chain in (merged := _merge_overlapping(silent)):
        if len(chain) == 1:
            gone, consequence = f"unit {chain[0]}, a whole chain, does not answer", "what it holds"
            remedy = "Start it again; if its disk is permanently lost"
        else:
            names = ", ".join(map(str, chain))
            gone, consequence = (
                f"none of the units {names}, a whole chain, answers",
                "what they hold",
            )
            remedy = "Start them again; if their disks are permanently lost"
        consequence += " cannot be read"
        if any(each[0] in chain for each in unclosed):
            append_outcome = (
                "go to the other chains only" if granting and others else "are not taken"
            )
            consequence += f", trims wait, and appends {append_outcome}"
        abandon = f"corfu chain abandon {' '.join(map(str, chain))}"
        if len(merged) > 1:
            abandon += " (add the units of any other lost chain to the same command)"
        if best.layout.sync is SyncMode.OS:
            remedy = f"After a power loss, run corfu recover chains. {remedy}"
        found.append(f"{gone}: {consequence}. {remedy}: {abandon}")
    return found


def _without_running_chains(
    health: Health, problems: Sequence[str], running: Collection[UnitId]
) -> tuple[str, ...]:
    """Remove the advice to abandon a chain if one of its units is only late."""
    best, granting = health.best, health.leader is not None
    if not running or not _leads(best):
        return tuple(problems)
    reported = _unreachable_chains(best, health.reached, granting=granting)
    remaining = _unreachable_chains(best, health.reached.union(running), granting=granting)
    return (*remaining, *(each for each in problems if each not in reported))


def with_excluded_units(health: Health, units: Collection[UnitId], remedy: str) -> Health:
    """Correct the advice about running units that the leader keeps out of the chains."""
    best = health.best
    excluded = {*units}.difference(*best.layout.open_segment.chains)
    if not excluded:
        return health
    misleading = {
        problem
        for unit in best.units
        if unit.unit in excluded and (is_detached(best, unit) or not is_up(unit))
        for problem in _unit_problems(best, unit, health.reached)
    }
    corrected = dict(zip(_short_chains(best), _short_chains(best, remedy), strict=True))
    problems = (corrected.get(each, each) for each in health.problems if each not in misleading)
    return replace(health, problems=tuple(problems))


def _short_chains(best: StatusIs, remedy: str | None = None) -> list[str]:
    """Describe what the open and the read-only chains lack for full redundancy."""
    chains = best.layout.open_segment.chains + read_only_chains(best)
    wanted = best.wanted_replicas
    lacking_units = best.wanted_chains * wanted - sum(map(len, chains))
    if remedy is None and len(_spares(best)) >= lacking_units:
        remedy = "spares join in some seconds"
    remedy = remedy or "start the units that left again, or add spares"
    found = [
        f"chain {number} has {len(chain)} units instead of {wanted}: {remedy}"
        for number, chain in enumerate(chains)
        if len(chain) < wanted
    ]
    if 0 < len(chains) < best.wanted_chains:
        lacking = best.wanted_chains - len(chains)
        what = "1 chain takes" if lacking == 1 else f"{lacking} chains take"
        if down_chains(best):
            remedy = "no spare can replace a chain that is down"
        found.append(f"{what} no appends, for lack of units: {remedy}")
    return found


def percent(done: int, all_: int) -> int:
    """Return a percentage, rounded down so that it is 100 only when everything is done."""
    return 100 * done // all_ if all_ else 100


def lost_texts(best: StatusIs, start: Offset) -> tuple[str, ...]:
    """Describe the offsets from `start` on that the units have lost."""
    ranges = (Range(max(each.start, start), each.end) for each in best.lost if each.end > start)
    return *(f"lost: {_range_text(each)}" for each in ranges), *_abandoned(best, start)


def _abandoned(best: StatusIs, start: Offset) -> list[str]:
    """Describe the offsets from `start` on that were lost when chains were abandoned."""
    return [
        f"lost: {_range_text(Range(max(segment.start, start), segment.end))}, "
        f"those of chain {number} of {len(segment.chains)}, which was abandoned"
        for segment in best.layout.segments
        if segment.end is not None and segment.end > start
        for number, chain in enumerate(segment.chains)
        if not chain
    ]


def _range_text(offsets: Range) -> str:
    start, last = offsets.start, offsets.end - 1
    return f"offset {start}" if start == last else f"offsets {start} to {last}"
