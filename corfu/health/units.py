"""Checks of the storage units and their chains. No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from corfu.cluster.placement import Chain
from corfu.messages import StatusIs, UnitStatus
from corfu.text.display import duration_text
from corfu.types import SyncMode, UnitId

from .load import overloads
from .network import affected_units
from .problems import CLUSTER, Problem, ProblemCode
from .status import ClusterStatus
from .summary import (
    FREE_BYTES_MIN,
    down_chains,
    is_detached,
    is_full_and_read_only,
    is_retired,
    is_up,
    leads,
    percent,
    read_only_chains,
    up_ids,
)


def unit_problems(status: ClusterStatus) -> Iterator[Problem]:
    """Report each unit that is absent or cannot take writes, unless another check has the cause."""
    best, late, excluded = status.best, overloads(status), _excluded_units(status)
    for unit in best.units:
        is_absent = is_detached(best, unit) or not is_up(unit)
        if is_retired(best, unit) or (is_absent and unit.unit in excluded):
            continue
        if not is_up(unit) and unit.address in late:
            continue
        subject = f"unit {unit.unit}"
        found = (
            _absence(status, unit)
            if is_absent or unit.unit in status.reached
            else _faults(best, unit)
        )
        for code, symptom, remedy in found:
            yield Problem(code, subject, f"storage {subject} at {unit.address} {symptom}", remedy)


def _excluded_units(status: ClusterStatus) -> set[UnitId]:
    """Return the running units that the leader keeps out of the chains for a network fault."""
    return affected_units(status).difference(*status.best.layout.open_segment.chains)


def _absence(status: ClusterStatus, unit: UnitStatus) -> Iterator[tuple[ProblemCode, str, str]]:
    best = status.best
    if is_detached(best, unit):
        step = f"run corfu maintenance end {unit.unit}" if is_up(unit) else "start it again"
        text = "is in maintenance (see corfu maintenance ls)"
        yield ProblemCode.UNIT_IN_MAINTENANCE, text, f"when that is done, {step}"
    elif not leads(best):
        # A follower rarely probes the units, so only the caller's own request counts.
        if unit.unit not in status.reached:
            remedy = "check the network, and that it runs"
            yield ProblemCode.SERVER_UNREACHABLE, "is unreachable from this machine", remedy
    elif unit.unit in status.reached:
        remedy = "check its log and disk, and the network between them"
        yield ProblemCode.UNIT_DOWN, "runs, but does not answer the leader", remedy
    elif unit.heard_ms is None:
        # A running unit is also silent if it belongs to another cluster or has another folder.
        remedy = (
            f"start it; if it runs, the log of replica {best.replica} says what is wrong with it"
        )
        yield (
            ProblemCode.UNIT_DOWN,
            f"has not answered since replica {best.replica} started",
            remedy,
        )
    else:
        text = f"has been silent for {duration_text(unit.heard_ms / 1000)}"
        yield ProblemCode.UNIT_DOWN, text, "start it again"


def _faults(best: StatusIs, unit: UnitStatus) -> Iterator[tuple[ProblemCode, str, str]]:
    # A spare has no epoch until it joins a chain, and its restart causes no new epoch.
    listed = any((e.id, e.incarnation) == (unit.unit, unit.incarnation) for e in best.layout.units)
    conditions = {
        "has restarted and waits for a new epoch": unit.restarted and listed,
        "holds records in doubt": unit.doubt,
        "takes no writes: it saw a conflict": unit.frozen,
        f"is still in epoch {unit.epoch}": unit.epoch < best.layout.epoch and listed,
    }
    yield from (
        (ProblemCode.UNIT_NOT_READY, text, "") for text, holds in conditions.items() if holds
    )
    if unit.free_bytes < FREE_BYTES_MIN and not is_full_and_read_only(best, unit):
        remedy = "make space there, or delete records (corfu stream drop, corfu retention set)"
        yield ProblemCode.DISK_FULL, f"has only {unit.free_bytes >> 20} MiB of free disk", remedy


def rebuild_problems(best: StatusIs, released: Iterable[UnitId]) -> Iterator[Problem]:
    """Report the rebuilds, and the units that are about to be spares. A restart needs them."""
    for each in best.rebuilds:
        subject, span = f"unit {each.unit}", f"offsets {each.start} to {each.end - 1}"
        done = percent(each.reached - each.start, each.end - each.start)
        text = f"is being rebuilt: {span}, {done} %"
        if each.reached >= each.end:
            text = f"has copied {span}, and joins their chain in some seconds"
        yield Problem(ProblemCode.UNIT_REBUILDING, subject, f"{subject} {text}")
    for id_ in released:
        text = f"unit {id_} is a spare again in some seconds"
        yield Problem(ProblemCode.UNIT_NOT_READY, f"unit {id_}", text)


def down_chain_problems(status: ClusterStatus) -> Iterator[Problem]:
    """Report each chain in which no unit responds, with the consequences and the remedy.

    Closed offsets need no seal, so the cluster continues without a chain that holds only those.
    """
    best, layout = status.best, status.best.layout
    if not leads(best):
        return
    # A unit that is only late must not be abandoned.
    late = overloads(status).keys() & status.counts.keys()
    up = (
        status.reached
        | up_ids(best)
        | {e.unit for e in best.units if e.address in late and not is_up(e)}
    )
    silent = [c for each in layout.segments for c in each.chains if c and up.isdisjoint(c)]
    unclosed = down_chains(best).intersection(silent)
    others = status.leader and any(not up.isdisjoint(each) for each in layout.open_segment.chains)
    for chain in (merged := _merge_overlapping(silent)):
        code, names = ProblemCode.CHAIN_DOWN, ", ".join(map(str, chain))
        text = f"none of the units {names}, a whole chain, answers: what they hold cannot be read"
        remedy = "Start them again; if their disks are permanently lost"
        if len(chain) == 1:
            text = f"unit {names}, a whole chain, does not answer: what it holds cannot be read"
            remedy = "Start it again; if its disk is permanently lost"
        if any(each[0] in chain for each in unclosed):
            code = code if others else ProblemCode.ALL_CHAINS_DOWN
            outcome = "go to the other chains only" if others else "are not taken"
            text += f", trims wait, and appends {outcome}"
        remedy += f": corfu chain abandon {' '.join(map(str, chain))}"
        if len(merged) > 1:
            remedy += " (add the units of any other lost chain to the same command)"
        if layout.sync is SyncMode.OS:
            remedy = f"After a power loss, run corfu recover chains. {remedy}"
        yield Problem(code, f"units {names}", text, remedy)


def _merge_overlapping(chains: Sequence[Chain]) -> list[Chain]:
    """Merge the chains that share units. The abandonment of one would wait for the others."""
    merged: list[Chain] = []
    for chain in chains:
        overlapping = [each for each in merged if not {*each}.isdisjoint(chain)]
        units = dict.fromkeys(id_ for each in (chain, *overlapping) for id_ in each)
        merged = [*(each for each in merged if each not in overlapping), tuple(units)]
    return merged


def layout_problems(status: ClusterStatus) -> Iterator[Problem]:
    """Report a reconfiguration, and what the open and read-only chains lack for full redundancy."""
    best, wanted = status.best, status.best.wanted_replicas
    if best.pending_epoch is not None:
        yield Problem(
            ProblemCode.EPOCH_PENDING, CLUSTER, f"epoch {best.pending_epoch} is being made"
        )
    if not any(best.layout.open_segment.chains):
        yield Problem(ProblemCode.NO_WRITABLE_CHAIN, CLUSTER, "no chain takes appends")
    chains = best.layout.open_segment.chains + read_only_chains(best)
    spares = up_ids(best) - {unit.id for unit in best.layout.units} - {*best.drained}
    remedy = "start the units that left again, or add spares"
    if _excluded_units(status):
        remedy = "repair the network, or add spares"
    elif len(spares) >= best.wanted_chains * wanted - sum(map(len, chains)):
        remedy = "spares join in some seconds"
    for number, chain in enumerate(chains):
        if len(chain) < wanted:
            text = f"chain {number} has {len(chain)} units instead of {wanted}"
            yield Problem(ProblemCode.CHAIN_SHORT, f"chain {number}", text, remedy)
    if chains and (lacking := best.wanted_chains - len(chains)) > 0:
        what = "1 chain takes" if lacking == 1 else f"{lacking} chains take"
        if down_chains(best):
            remedy = "no spare can replace a chain that is down"
        text = f"{what} no appends, for lack of units"
        yield Problem(ProblemCode.CHAIN_SHORT, CLUSTER, text, remedy)
    yield from rebuild_problems(best, status.leader_findings.released)
