"""The leader keeps the archive's placement in line with the archivers' heartbeats."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Container, Iterable, Sequence

from msgspec.structs import replace

from corfu.cluster.placement import UnitLocation
from corfu.cluster.stopped_archivers import is_repair_failing
from corfu.messages import ARCHIVERS_MAX, ArchiveMember, ArchivePlacement
from corfu.sequencer.handlers.archive import ARCHIVER_DEAD_S
from corfu.sequencer.state.archive import config_of, progress_of
from corfu.sequencer.state.archive_move import move_of
from corfu.sequencer.state.archive_placement import ReplacePlacement, placement_of
from corfu.sequencer.state.departures import departed_archivers
from corfu.sequencer.state.wiped_servers import ForgetServers
from corfu.types import OFFSET_MAX, Incarnation, Offset

from .context import TermContext
from .eviction_limits import intact_until, replicated_until


def next_members(
    placement: ArchivePlacement, live: Sequence[ArchiveMember], expired: Container[Incarnation]
) -> tuple[ArchiveMember, ...]:
    """Return the members with the `live` archivers, whose seeds are ignored, and without `expired`.

    An expired member stays while too few others run, so that an outage never lowers the number of
    copies that a commit needs. A new one that `is_retiring` takes nobody's place.
    """
    members, running = {each.id: each for each in placement.members}, {each.id for each in live}
    for new in live:
        if (old := members.get(new.id)) is not None:
            members[new.id] = replace(new, seed=old.seed, is_retiring=old.is_retiring)
    for new in [each for each in live if each.id not in members]:
        down = [each for each in members.values() if each.id not in running]
        replaced = [each for each in down if each.address == new.address]
        replaced += [each for each in down if each.id in expired or len(members) >= ARCHIVERS_MAX]
        is_free = all(each.address != new.address for each in members.values())
        if replaced and not new.is_retiring:
            members[new.id] = replace(new, seed=members.pop(replaced[0].id).seed)
        elif is_free and len(members) < ARCHIVERS_MAX:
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
            await self._forget_empty_folders()
            return
        context, now = self._context, self._context.now()
        handler, config = context.core.archive_handler, config_of(context.core.directory)
        assert config is not None
        # An archiver that names no zone is in that of the units on its machine, as in Kubernetes.
        zones = {each.machine: each.zone for each in old.members}
        zones |= {each.machine: each.zone for each in self.unit_locations() if each.zone}
        # Rule `gone-stays-gone`: a retired archiver returns only to hand over its files.
        retired = {e.id for e in departed_archivers(context.core.directory) if e.is_retiring}
        live = [
            ArchiveMember(
                e.id, 0, e.address, at.zone or zones.get(at.machine, ""), at.machine,
                e.id in retired,
            )
            for e in handler.archivers(now)
            if (at := handler.reports.get(e.id)) is not None
        ]  # fmt: skip
        self._seen_at = {each.id: self._seen_at.get(each.id, now) for each in old.members}
        self._seen_at |= {each.id: now for each in live}
        if is_repair_failing(handler.archivers(now), progress_of(context.core.directory).number):
            # A retiring member may have the only copy, so the status must still be able to name it.
            self._seen_at |= {each.id: now for each in old.members if each.is_retiring}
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

    async def _forget_empty_folders(self) -> None:
        """After a move to an object store, record the archivers that have deleted their files."""
        context, handler = self._context, self._context.core.archive_handler
        if (move := move_of(context.core.directory)) is None or not move.number:
            return
        finished = [
            each
            for each in handler.archivers(context.now())
            if each.manifest >= move.number
            if (report := handler.reports.get(each.id)) is not None and not report.surplus_files
        ]
        # A new folder at the same address has replaced the old one.
        empty = tuple(
            gone.id
            for gone in departed_archivers(context.core.directory)
            if not gone.is_retiring
            if any(gone.id == each.id or gone.address == each.address for each in finished)
        )
        if empty:
            await context.decide(ForgetServers((), empty))

    def on_fewer_expected(self) -> None:
        """Record that an operator has lowered `ArchiveConfig.copies`, in order to stop archivers.

        For one grace period, members that are down are then removed at once, down to that number.
        """
        self._shrinks_until = self._context.now() + self._context.settings.archiver_grace_s

    def replicated_until(self) -> Offset:
        """Return the limit of an eviction that nothing waits for."""
        context, handler = self._context, self._context.core.archive_handler
        config, now = config_of(context.core.directory), context.now()
        assert config is not None
        if config.store:
            return OFFSET_MAX
        archivers, number = handler.archivers(now), progress_of(context.core.directory).number
        return replicated_until(handler.membership(now), archivers, number, handler.required_copies)

    def intact_until(self) -> Offset:
        """Return the limit of every eviction."""
        context, handler = self._context, self._context.core.archive_handler
        config, now = config_of(context.core.directory), context.now()
        assert config is not None
        number = progress_of(context.core.directory).number
        return intact_until(
            handler.membership(now), handler.archivers(now), number, is_shared=bool(config.store)
        )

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
