"""The leader's decision to create an epoch without sealing the chains that are down."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from msgspec.structs import replace

from corfu.cluster.layout import Unit
from corfu.sequencer.state.machine import abandoned_units
from corfu.sequencer.state.unsealed import units_of_down_chains, unsealed_units
from corfu.sequencer.units.planner import UnitSurvey, plan
from corfu.types import UnitId

from .context import TermContext


def with_down_chains(
    context: TermContext, survey: UnitSurvey, is_unusable: Callable[[Unit], bool]
) -> UnitSurvey:
    """Return the survey with the units of the chains that the next epoch may leave unsealed."""
    state = context.state
    # A restarted leader need not wait for its own timeouts on a chain that is already unsealed.
    suspects = survey.dead | unsealed_units(state)
    if not (suspects and state.active.epoch):
        return survey
    lost = (unit.id for unit in state.active.units if is_unusable(unit))
    unavailable = (suspects - survey.answering).union(
        lost, abandoned_units(state, survey.answering)
    )

    def with_down(*, includes_open: bool) -> UnitSurvey:
        down = units_of_down_chains(state, unavailable, includes_open=includes_open)
        return replace(survey, dead=survey.dead | down, down=down)

    if _controls_all_grants(context):
        found = with_down(includes_open=True)
        if not found.down:
            return found
        # Removing the last open chain gains nothing, unless an abandonment needs the epoch.
        proposal = plan(state, found, state.active.leader)
        if proposal.open_chains or (proposal.abandoned and found.down - {*proposal.abandoned}):
            return found
    return with_down(includes_open=False)


def _controls_all_grants(context: TermContext) -> bool:
    """Return True if no token of the active epoch can be granted after the next activation.

    Rule `unsealed-gets-no-tokens`. An unsealed chain would accept such a token, and place an append
    before others that had returned when it began. This term stops granting when it applies its
    intent, and any other term when its replica promises a higher ballot.
    """
    return context.core.paxos.has_promise_of(context.state.active.leader.replica)


def why_chains_need_seals(context: TermContext, survey: UnitSurvey) -> str | None:
    """Return why the live chains wait for one that is down; None if they do not."""
    state = context.state
    down = units_of_down_chains(state, survey.dead - survey.answering, includes_open=True)
    has_live_chain = not all(map(down.issuperset, state.active.open_segment.chains))
    if down <= survey.down or not (has_live_chain and state.active.epoch):
        return None
    if not _controls_all_grants(context):
        return (
            f"replica {state.active.leader.replica} may still grant offsets of the units "
            f"{sorted(down - survey.down)}: start that replica, or one unit of each chain"
        )
    return None


def other_chain_refusal(
    context: TermContext, survey: UnitSurvey, abandoned: Sequence[UnitId]
) -> str | None:
    """Return a refusal if an abandonment would wait for the seal of a chain that is down.

    It would block the abandonment of that chain, because only one can be active.
    """
    layout = context.state.active
    silent = (c for c in layout.open_segment.chains if survey.answering.isdisjoint(c))
    others = sorted(id_ for chain in silent for id_ in chain if id_ not in abandoned)
    if not others or _controls_all_grants(context):
        return None
    ids = " ".join(map(str, sorted((*abandoned, *others))))
    return (
        f"the units {others} do not answer either, and replica {layout.leader.replica} may still "
        "grant their offsets: start that replica, or one unit of each of their chains. If their "
        f"disks are permanently lost too: corfu chain abandon {ids}"
    )
