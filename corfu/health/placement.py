"""Check that the copies of each chain are spread over machines and zones. No I/O."""

from __future__ import annotations

from collections.abc import Iterator

from msgspec import structs

from corfu.cluster.placement import REPAIR_COUNTER, Move, Placement, improving_moves
from corfu.text.display import size_text

from .problems import CLUSTER, Problem, ProblemCode
from .status import ClusterStatus


def placement_problems(status: ClusterStatus) -> Iterator[Problem]:
    """Report units without a zone, and each chain that could be spread better.

    Such a chain is a problem if the cluster repairs it automatically. It is only a remark if an
    operator has placed its units, or if a replica does not repair placement: a rolling upgrade
    waits until there are no problems.
    """
    best, locations, manual = status.best, status.locations, ProblemCode.PLACEMENT_MANUAL
    used, chains = locations.keys() - {*best.drained}, best.layout.open_segment.chains
    without = [str(id_) for id_ in sorted(used) if locations[id_].zone is None]
    if 0 < len(without) < len(used):
        text = "only some units have a zone, so chains may share one unnoticed"
        remedy = f"start unit{'s' if len(without) > 1 else ''} {', '.join(without)} with --zone"
        yield Problem(manual, CLUSTER, text, remedy)
    # Nothing moves while a chain is short, or the leader or a unit is silent.
    if not status.leader_counts or any(
        len({*e} & locations.keys()) < best.wanted_replicas for e in chains
    ):
        return
    spares = tuple(sorted(used - {unit.id for unit in best.layout.units}))
    placement = Placement(chains, spares, locations, frozenset(status.leader_findings.pinned))
    moves = _best_moves(placement)
    for chain, move in _best_moves(structs.replace(placement, pinned=frozenset())).items():
        if chain not in moves:
            text = (
                f"{_shared_text(placement, move)}, and stays so because an operator chose "
                "its units or those of another chain"
            )
            yield Problem(manual, f"chain {chain}", text, "change it with corfu unit replace")
    disabled = next((e.name for e in status.servers if e.count(REPAIR_COUNTER) == 0), None)
    for chain, move in moves.items():
        text = _shared_text(placement, move)
        if disabled is None:
            yield Problem(
                ProblemCode.CHAIN_MISPLACED, f"chain {chain}", text, _automatic_remedy(status)
            )
        else:
            text += f", and {disabled} runs with repair_placement=false"
            yield Problem(
                manual, f"chain {chain}", text, f"remove that setting{_manual_remedy(move)}"
            )


def _best_moves(placement: Placement) -> dict[int, Move]:
    """Return the best move of each chain that has one."""
    found: dict[int, Move] = {}
    for move in improving_moves(placement):
        found.setdefault(move[0].chain, move)
    return dict(sorted(found.items()))


def _shared_text(placement: Placement, move: Move) -> str:
    """Describe the machine or zone that the outgoing unit of a move shares with its chain."""
    number, outgoing, _ = move[0]
    chain, locations = placement.chains[number], placement.locations
    own = locations[outgoing]
    units = [id_ for id_ in chain if locations[id_].machine == own.machine]
    where = f"on one machine, {own.machine}"
    if len(units) == 1:
        units = [id_ for id_ in chain if locations[id_].shares_zone(own)]
        where = f"in one zone, {own.zone}"
    return f"chain {number} has units {', '.join(map(str, units[:-1]))} and {units[-1]} {where}"


def _manual_remedy(move: Move) -> str:
    if len(move) > 1:
        return ""
    _, outgoing, incoming = move[0]
    return (
        f", or run corfu unit replace {outgoing} {incoming}; then "
        f"corfu unit drain {outgoing} --undo, to have a spare again"
    )


def _automatic_remedy(status: ClusterStatus) -> str:
    needed = status.leader_findings.placement_bytes_needed
    if needs := [f"unit {id_} has {size_text(size)} of free disk" for id_, size in needed]:
        return f"no copy can move until {' and '.join(needs)}: make space, or add a spare"
    return "the cluster moves a copy automatically once all servers have been up for a while"
