"""Exclusion of units with network faults from the chains (rule `links-before-joining`). No I/O."""

from __future__ import annotations

from collections.abc import Set

from msgspec.structs import replace

from corfu.messages import ServerLink
from corfu.sequencer.state.model import ReplicaState
from corfu.types import UnitId

from .detached import held_chains
from .planner import UnitSurvey, plan


def without_faulty_units(
    state: ReplicaState, survey: UnitSurvey, broken: tuple[ServerLink, ...], lossy: Set[UnitId]
) -> UnitSurvey:
    """Return the survey without the spares and returning units that should not join a chain.

    These are the lossy ones, and those with a broken link to a live unit of an open chain. They
    are admitted in this order if a chain could otherwise take no appends.
    """
    if not (broken or lossy):
        return survey
    members = {id_ for chain in state.active.open_segment.chains for id_ in chain} - survey.dead
    disconnected = {
        UnitId(one.id)
        for link in broken
        for one, other in ((link.first, link.second), (link.second, link.first))
        if not (one.is_replica or other.is_replica) and other.id in members
    }
    strictest = _without(state, survey, disconnected | lossy)
    if strictest == survey:
        return survey
    return max(
        (strictest, _without(state, survey, disconnected), survey),
        key=lambda each: len(plan(state, each, state.active.leader).open_chains),
    )


def _without(state: ReplicaState, survey: UnitSurvey, excluded: Set[UnitId]) -> UnitSurvey:
    """Return the survey without these units, except those that may have an entry's last copy."""
    chains = (chain for segment in state.active.segments for chain in segment.chains)
    if any(chain and survey.dead.issuperset(chain) for chain in chains):
        spares = survey.spares
    else:
        spares = tuple(unit for unit in survey.spares if unit.id not in excluded)
    returning = frozenset(
        id_
        for id_ in survey.returning
        if id_ not in excluded
        or any(map(survey.dead.issuperset, held_chains(state, state.active.unit(id_))))
    )
    return replace(survey, spares=spares, returning=returning)
