"""Computes the replicated state after a forced recovery, from a survivor's and from the units.

No I/O. Rule `units-know-the-log`: only activated layouts are installed, and an append is
acknowledged only if each unit of its chain has the layout. The units therefore know the chains and
the marks at least as well as the survivor needs to.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from corfu.cluster.generations import generation_of
from corfu.cluster.goals import GoalStatus
from corfu.cluster.layout import Leader, Replica, Segment, join_ranges, with_skip
from corfu.cluster.skips import skip_end
from corfu.sequencer.state.closing import open_ranges, with_closed
from corfu.sequencer.state.membership import REMOVED_MAX
from corfu.sequencer.state.model import LeftUnit, ReplicaState, SealedFor, past_layouts
from corfu.types import NO_INCARNATION, OFFSET_MAX, Ballot, Epoch, Offset, Range

from .servers import ReachedUnit, RecoveryError, chain_offsets, ids_text


class ClusterView:
    """What a survivor and the reached units know together.

    Attributes:
        layout: The newest layout.
        members: The units of that layout that have answered, and have lost nothing.
        spares: The other units that take part.
        missing: The units of the layout that take no part.
        closed_until: The highest offset below which any chain is known to be closed.
    """

    def __init__(self, state: ReplicaState, reached: Sequence[ReachedUnit]) -> None:
        self._state = state
        layouts = [state.active, *filter(None, (unit.report.layout for unit in reached))]
        self.layout = max(layouts, key=lambda layout: layout.epoch)
        usable = [unit for unit in reached if self._is_usable(unit)]
        self.members = {u.id: each for u in self.layout.units for each in usable if each.is_unit(u)}
        self.spares = [each for each in usable if not any(map(each.is_unit, self.layout.units))]
        self.missing = [unit.id for unit in self.layout.units if unit.id not in self.members]
        self._reports = [unit.report for unit in usable]
        self.trim_mark = max([state.trim_mark, *(each.trim_mark for each in self._reports)])
        self.closed_until = max([state.closed_until, *(r.closed_until for r in self._reports)])

    def _is_usable(self, unit: ReachedUnit) -> bool:
        """Return False for a folder that may lack entries, or has missed an earlier recovery."""
        report, layout = unit.report, self.layout
        least = self._state.sealed_epoch(report.unit, report.incarnation)
        is_open = any(map(unit.is_unit, layout.chain_units(layout.first_offset)))
        if is_open and layout.epoch > self._state.active.epoch:
            least = layout.epoch
        has_missed = report.sealed and generation_of(report.sealed) < generation_of(layout.epoch)
        return not (report.is_waiting or has_missed or report.sealed < least)

    @property
    def may_be_outdated(self) -> bool:
        """Whether the missing units alone could have formed, or may still form, a later layout."""
        chains = self.layout.open_segment.chains
        return bool(self.missing) and not any(self.members.keys() >= {*each} for each in chains)

    def check_chains(self) -> None:
        """Raise RecoveryError unless every chain with untrimmed offsets has a unit."""
        for chain, _ in chain_offsets(self.layout, Range(self.trim_mark, OFFSET_MAX)):
            if self.members.keys().isdisjoint(chain):
                raise RecoveryError(
                    f"no unit of the chain {ids_text(chain)} serves: start one, or give its new "
                    "address with --unit. With keys, add --key cluster.key. If they are all lost, "
                    "or have lost power with --sync os, use corfu recover salvage"
                )

    def tail(self, margin: int) -> Offset:
        """Return the end of the known windows, and of `margin` further offsets.

        Those are for tokens whose reservation no unit has heard of.
        """
        state, layout = self._state, self.layout
        known = [state.reserved_until, layout.first_offset, *(r.window_end for r in self._reports)]
        return Offset(max(known) + (margin if layout.open_segment.chains else 0))

    def recovered(self, own: Replica, epoch: Epoch, margin: int, *, skips: bool) -> ReplicaState:
        """Return the state in which `own` is the only replica, and the members are sealed.

        The log continues at `tail(margin)`. With `skips`, it also skips the offsets that the
        missing units may have stored in later epochs.
        """
        state, layout, mark = self._state, self.layout, self.trim_mark
        tail = self.tail(margin)
        skipped = Range(tail, skip_end(tail, 0.0) if skips else tail)
        segments = with_skip([*map(self._without_missing, layout.segments)], skipped)
        units = tuple(u for u in layout.units if u.id in self.members)
        active = replace(
            layout,
            epoch=epoch,
            first_offset=skipped.end,
            leader=Leader(own.id, Ballot(0, own.id)),
            replicas=(own,),
            units=tuple(replace(u, address=self.members[u.id].address) for u in units),
            segments=segments,
        )
        lost = [*state.lost, *(each for report in self._reports for each in report.lost)]
        new = replace(
            state,
            replicas=(own,),
            removed=self._removed(own),
            registered=(),
            active=active,
            intent=None,
            last_epoch=epoch,
            reserved_until=skipped.end,
            trim_mark=mark,
            lost=join_ranges([Range(max(start, mark), end) for start, end in lost if end > mark]),
            sealed_for=tuple(SealedFor(unit.id, unit.incarnation, epoch) for unit in units),
            left=state.left + self._left(),
            rebuilt=(),
            wanted_chains=max(state.wanted_chains, len(layout.open_segment.chains)),
            # The survivor may have missed a change to more copies.
            wanted_replicas=max(
                state.wanted_replicas, layout.min_replicas, *map(len, layout.open_segment.chains)
            ),
            # A history with a gap would show units in chains for longer than they were.
            history=past_layouts(state) if layout.epoch == state.active.epoch else (),
            goals=tuple(each for each in state.goals if each.status is not GoalStatus.ACTIVE),
        )
        # A unit knows only how far its own chains are closed (rule `live-chains-close`).
        new = with_closed(new, mark, {each.unit: each.closed_until for each in self._reports})
        # All chains are closed up to the first offset at which any of them is open.
        new = with_closed(new, min([self.closed_until, *(each.start for each in open_ranges(new))]))
        # Replicas with different values here neither follow nor catch up from each other.
        return replace(new, formatted=new.digest())

    def _without_missing(self, segment: Segment) -> Segment:
        chains = (tuple(id_ for id_ in chain if id_ in self.members) for chain in segment.chains)
        return replace(segment, chains=tuple(chains))

    def _removed(self, own: Replica) -> tuple[Replica, ...]:
        """Return all former replicas, and the vacancies that bring the cluster back to its size."""
        state = self._state
        places = (*self.layout.replicas, *state.replicas, *state.vacancies)
        others = {each.id: each for each in places if each.id != own.id}
        size = len(state.replicas) + len(state.vacancies)
        if self.layout.epoch > state.active.epoch:
            # The survivor may have missed additions and removals. A layout lists no vacancies.
            size = max(len(self.layout.replicas), size if state.vacancies else 0)
        count = size - 1
        vacancies = [replace(each, incarnation=NO_INCARNATION) for each in others.values()][:count]
        former = dict.fromkeys((*state.removed, *places))
        gone = [
            each for each in former if each.incarnation not in (own.incarnation, NO_INCARNATION)
        ]
        return (*gone, *vacancies)[-REMOVED_MAX:]

    def _left(self) -> tuple[LeftUnit, ...]:
        """Return the units that are out of the layout, unknown to the survivor."""
        # Rule `unfenced-stay-out`: without a bound, a returning unit stops and keeps its folder.
        left = [LeftUnit(id_, self.layout.unit(id_).incarnation, None) for id_ in self.missing]
        for spare in self.spares:
            report, state = spare.report, self._state
            was_listed = report.layout is not None and any(map(spare.is_unit, report.layout.units))
            if was_listed and state.left_unit(report.unit, report.incarnation) is None:
                is_known = any(map(spare.is_unit, state.active.units))
                bound = state.closed_until_of(report.unit) if is_known else Offset(0)
                left.append(LeftUnit(report.unit, report.incarnation, bound))
        return tuple(left)
