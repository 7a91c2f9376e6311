"""The leader keeps the archive's placement in line with the archivers' heartbeats."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Container, Iterable, Sequence

from msgspec.structs import replace

from corfu.cluster.placement import UnitLocation
from corfu.messages import ARCHIVERS_MAX, ArchiveMember, ArchivePlacement
from corfu.sequencer.handlers.archive import ARCHIVER_DEAD_S
from corfu.sequencer.state.archive import config_of
from corfu.sequencer.state.archive_placement import ReplacePlacement, placement_of
from corfu.types import OFFSET_MAX, Incarnation, Offset

from .context import TermContext


def next_members(
    placement: ArchivePlacement, live: Sequence[ArchiveMember], expired: Container[Incarnation]
) -> tuple[ArchiveMember, ...]:
    """Return the members with the `live` archivers, whose seeds are ignored, and without `expired`.

    An expired member stays while too few others run, so that an outage never lowers the number of
    copies that a commit needs.
    """
    members, running = {each.id: each for each in placement.members}, {each.id for each in live}
    for new in live:
        if (old := members.get(new.id)) is not None:
            members[new.id] = replace(new, seed=old.seed, is_retiring=old.is_retiring)
    for new in [each for each in live if each.id not in members]:
        down = [each for each in members.values() if each.id not in running]
        replaced = [each for each in down if each.address == new.address]
        replaced += [each for each in down if each.id in expired or len(members) >= ARCHIVERS_MAX]
        if replaced:
            members[new.id] = replace(new, seed=members.pop(replaced[0].id).seed)
        elif all(each.address != new.address for each in members.values()):
            used = {each.seed for each in members.values()}
            members[new.id] = replace(new, seed=next(n for n in itertools.count() if n not in used))
    serving = sum(each.id in running and not each.is_retiring for each in members.values())
    return tuple(
        each
        for each in members.values()
        if each.id not in expired or (serving < placement.copies and not each.is_retiring)
    )


class ArchiveMembers:
    """Adds and removes members, and limits eviction while copies are missing, for one term."""

    def __init__(self, context: TermContext) -> None:
        self._context = context
        self.unit_locations: Callable[[], Iterable[UnitLocation]] = tuple
        self._seen_at: dict[Incarnation, float] = {}
        self._shrinks_until = -math.inf
        self._warned = ""

    async def update(self) -> None:
        """Update the placement. Call this about once a second."""
        if (old := placement_of(self._context.core.directory)) is None:
            return
        context, now = self._context, self._context.now()
        handler, config = context.core.archive_handler, config_of(context.core.directory)
        assert config is not None
        # An archiver that names no zone is in that of the units on its machine, as in Kubernetes.
        zones = {each.machine: each.zone for each in old.members}
        zones |= {each.machine: each.zone for each in self.unit_locations() if each.zone}
        live = [
            ArchiveMember(e.id, 0, e.address, at.zone or zones.get(at.machine, ""), at.machine)
            for e in handler.archivers(now)
            if (at := handler.reports.get(e.id)) is not None
        ]
        self._seen_at = {each.id: self._seen_at.get(each.id, now) for each in old.members}
        self._seen_at |= {each.id: now for each in live}
        grace_s = max(ARCHIVER_DEAD_S, context.settings.archiver_grace_s)
        expired = {id_ for id_, at in self._seen_at.items() if now - at > grace_s}
        new = replace(old, copies=max(config.copies, context.state.wanted_replicas))
        new = replace(new, members=next_members(new, live, expired))
        running = replace(new, members=tuple(e for e in new.members if e.id in handler.reports))
        if now < self._shrinks_until and len(running.active) >= config.copies:
            new = running
        if new != old and (live or old.members):
            command = ReplacePlacement(replace(new, revision=old.revision + 1))
            if (await context.decide(command)).accepted:
                addresses = ", ".join(str(each.address) for each in new.active)
                context.log(f"each archive file is placed on {new.owner_count} of: {addresses}")

    def on_fewer_expected(self) -> None:
        """Record that an operator has lowered `ArchiveConfig.copies`, in order to stop archivers.

        For one grace period, members that are down are then removed at once, down to that number.
        """
        self._shrinks_until = self._context.now() + self._context.settings.archiver_grace_s

    def replicated_until(self) -> Offset:
        """Return the offset up to which all owners are known to have the units' entries."""
        core = self._context.core
        if (placement := placement_of(core.directory)) is None:
            return OFFSET_MAX
        membership = core.archive_handler.membership(self._context.now())
        reports = [membership.report_of(each.id) for each in placement.active]
        marks = (e.complete_until if e and e.revision == placement.revision else 0 for e in reports)
        return Offset(min(marks, default=OFFSET_MAX))

    def on_eviction(self) -> None:
        """Log a warning, once, if the evicted entries may have fewer copies than the chains had."""
        context, text = self._context, ""
        if (placement := placement_of(context.core.directory)) is None:
            return
        live = context.core.archive_handler.archivers(context.now())
        complete = {each.id for each in live if not each.missing_files}
        if lacking := [str(each.address) for each in placement.active if each.id not in complete]:
            text = f"these archivers are down or lack files: {', '.join(lacking)}"
        elif (wanted := placement.copies) > len(live):
            text = f"{wanted} copies need as many archivers, and the cluster has {len(live)}"
        if text and text != self._warned:
            context.log(f"WARNING: the units evict entries that may lack archived copies: {text}")
        self._warned = text
