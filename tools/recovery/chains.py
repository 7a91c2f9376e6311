"""Recovery of the chains all of whose units have lost power with `--sync os`.

Each unit first gets the intact values that only others have. The offsets that none has are then
declared LOST, and only after that do the units serve again (rule `equal-before-resuming`). The
recovery can therefore be interrupted at any point, and the units may return in any order.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field

from corfu.errors import UnavailableError
from corfu.messages import (
    ChainLoss,
    DeclareLoss,
    GetLogBounds,
    GetStatus,
    LogBounds,
    OffsetRun,
    RecoverUnit,
    RecoveryStep,
    Rejected,
    StatusIs,
    UnitReport,
)
from corfu.sequencer.state.chain_loss import TOO_SCATTERED, record_loss
from corfu.types import OFFSET_MAX, Address, Epoch, Offset, Range, UnitId

from .servers import (
    Progress,
    ReachedUnit,
    RecoveryError,
    Servers,
    chain_offsets,
    check_missing,
    ids_text,
    run_of,
)

_POLL_S = 0.2


@dataclass
class ChainPlan:
    """What a recovery of chains does. There is nothing to recover if no unit is `resuming`.

    Attributes:
        epoch: The epoch of the layout that was examined.
        serving: The units that have lost nothing.
        resuming: The units that serve again.
        missing: The units of their chains that do not answer, or cannot read their journal.
        kept: The number of offsets that have an intact value.
        copies: Offsets to copy, each with their source and their target.
        lost: The offsets that may have been acknowledged, and of which no unit has a value.
        holders: The units outside those chains that store values at `lost` offsets.
    """

    epoch: Epoch
    serving: tuple[UnitId, ...]
    resuming: dict[UnitId, ReachedUnit] = field(default_factory=dict)
    missing: set[UnitId] = field(default_factory=set)
    kept: int = 0
    copies: list[tuple[range, ReachedUnit, ReachedUnit]] = field(default_factory=list)
    lost: list[OffsetRun] = field(default_factory=list)
    holders: set[UnitId] = field(default_factory=set)

    @property
    def loss(self) -> ChainLoss:
        """What the sequencer is to record."""
        return ChainLoss(self.epoch, tuple(self.lost), tuple(self.resuming), self.serving)

    def add_lost(self, offsets: range) -> None:
        """Add offsets to `lost`, extending its last run if they follow that."""
        last = self.lost[-1].offsets if self.lost else None
        if last and (last[-1] + last.step, last.step) == (offsets.start, offsets.step):
            offsets = range(self.lost.pop().start, offsets.stop, offsets.step)
        self.lost.append(run_of(offsets))


class ChainRecovery:
    """Plans and carries out the recovery. Calls raise RecoveryError and UnavailableError."""

    def __init__(self, servers: Servers, replicas: Sequence[Address], progress: Progress) -> None:
        self._servers = servers
        self._replicas = list(replicas)
        self._progress = progress

    async def plan(self, addresses: Iterable[Address] = ()) -> ChainPlan:
        """Examine the units, also at further `addresses`. Nothing is changed."""
        self._progress("waiting for the units to read their journals")
        layout = (await self._find_leader())[1].layout
        reached = await self._servers.survey([*(unit.address for unit in layout.units), *addresses])
        # Only now is it known that the waiting units acknowledge nothing above the bounds.
        _, bounds = await self._find_leader()
        layout = bounds.layout
        units = {u.id: each for u in layout.units for each in reached if each.is_unit(u)}
        serving = tuple(id_ for id_, unit in units.items() if not unit.report.is_waiting)
        plan = ChainPlan(layout.epoch, serving)
        for chain, offsets in chain_offsets(layout, Range(Offset(0), OFFSET_MAX)):
            waiting = {id_: units[id_] for id_ in chain if id_ in units}
            if waiting and waiting.keys().isdisjoint(serving):
                plan.resuming |= waiting
                plan.missing |= {*chain} - waiting.keys()
                await self._examine(plan, list(waiting.values()), offsets, bounds)
        if record_loss(layout, bounds.lost, plan.loss) is None:
            raise RecoveryError(f"{TOO_SCATTERED}: keep the folders, and use corfu recover salvage")
        if plan.lost:
            await self._find_holders(plan, reached)
        return plan

    async def _find_holders(self, plan: ChainPlan, reached: list[ReachedUnit]) -> None:
        """Find the detached units and the spares that still have some of the lost offsets."""
        statuses = await self._servers.ask_each(self._replicas, GetStatus, StatusIs)
        spares = [
            unit.address
            for status in statuses.values()
            for unit in status.units
            if all(unit.unit != listed.id for listed in status.layout.units)
        ]
        for unit in (*reached, *await self._servers.survey(spares)):
            id_ = unit.report.unit
            for run in () if id_ in plan.resuming else plan.lost:
                offsets = run.offsets
                while offsets and id_ not in plan.holders:
                    reply = await self._servers.read(unit, offsets, with_values=False)
                    if any(reply.held):
                        plan.holders.add(id_)
                    offsets = offsets[reply.count :]

    async def _find_leader(self) -> tuple[Address, LogBounds]:
        servers = self._servers
        deadline = servers.endpoint.now() + servers.timeout_s
        while servers.endpoint.now() < deadline:
            running = await servers.ask_each(self._replicas, GetStatus, StatusIs)
            members = (each.address for status in running.values() for each in status.replicas)
            if unknown := [to for to in members if to not in self._replicas]:
                self._replicas += unknown
                continue
            found = await servers.ask_each(running, GetLogBounds, LogBounds)
            if old := [str(to) for to in running if to not in found]:
                raise RecoveryError(
                    f"the replicas at {', '.join(old)} do not support recovery: upgrade them first"
                )
            if leaders := [(to, bounds) for to, bounds in found.items() if bounds.leads]:
                return max(leaders, key=lambda leader: leader[1].layout.epoch)
            await servers.endpoint.sleep(_POLL_S)
        raise UnavailableError("no replica leads: start a majority of the replicas first")

    async def _examine(
        self, plan: ChainPlan, units: list[ReachedUnit], offsets: range, bounds: LogBounds
    ) -> None:
        """Add the offsets of one chain in one segment to the plan."""
        end = offsets.stop
        if end == OFFSET_MAX:
            # Readers' fills may have put junk above the last grant, which must be copied too.
            end = bounds.granted_until[offsets.start % offsets.step]
            held_until = max(end, *(unit.report.window_end for unit in units))
            offsets = offsets[: _count_below(offsets, held_until)]
        trim_mark = max(bounds.trim_mark, *(unit.report.trim_mark for unit in units))
        offsets = offsets[_count_below(offsets, trim_mark) :]
        while offsets:
            self._progress(f"comparing the units: offset {offsets.start:,} of {offsets.stop:,}")
            replies = [await self._servers.read(u, offsets, with_values=False) for u in units]
            count = min(reply.count for reply in replies)
            wanted = (1 << count) - 1 & ~_bits_of(offsets[:count], bounds.lost)
            held = [int.from_bytes(reply.held, "little") & wanted for reply in replies]
            intact = 0
            for source, own in zip(units, held, strict=True):
                for target, other in zip(units, held, strict=True):
                    runs = _runs(offsets, own & ~intact & ~other)
                    plan.copies += [(run, source, target) for run in runs]
                intact |= own
            plan.kept += intact.bit_count()
            # Rule `doubt-becomes-lost`.
            granted = (1 << _count_below(offsets[:count], end)) - 1
            granted &= ~_bits_of(offsets[:count], bounds.ungranted)
            for run in _runs(offsets, wanted & granted & ~intact):
                plan.add_lost(run)
            offsets = offsets[count:]

    async def carry_out(self, plan: ChainPlan, without: Iterable[int] = ()) -> None:
        """Recover the chains. `without` must name the plan's missing units and holders."""
        accepted = set(without)
        check_missing(sorted(plan.missing), accepted, "may hold entries that would become LOST")
        if holders := sorted(plan.holders - accepted):
            options = " ".join(f"--without {id_}" for id_ in holders)
            raise RecoveryError(
                f"units {ids_text(holders)} have left the chain, but store offsets that would "
                f"become LOST: save them with corfu recover salvage. To give them up, add {options}"
            )
        for offsets, source, target in plan.copies:
            await self._copy(offsets, source, target)
        self._progress("recording the loss")
        epoch = await self._declare(plan.loss)
        self._progress("waiting for the units to restart")
        await asyncio.gather(*(self._resume(unit, epoch) for unit in plan.resuming.values()))

    async def _copy(self, offsets: range, source: ReachedUnit, target: ReachedUnit) -> None:
        while offsets:
            self._progress(f"copying to unit {target.report.unit}: offset {offsets.start:,}")
            read = await self._servers.read(source, offsets, with_values=True)
            if len(read.values) < read.count:
                raise RecoveryError(
                    f"unit {source.report.unit} has found more damage: run this command again"
                )
            await self._servers.take_step(target, RecoveryStep.STORE, values=read.values)
            offsets = offsets[read.count :]

    async def _declare(self, loss: ChainLoss) -> Epoch:
        endpoint = self._servers.endpoint
        deadline = endpoint.now() + self._servers.timeout_s
        while endpoint.now() < deadline:
            leader, _ = await self._find_leader()
            reply = await self._servers.ask(leader, DeclareLoss(endpoint.new_request(), loss))
            if isinstance(reply, LogBounds):
                return reply.layout.epoch
            if isinstance(reply, Rejected):
                raise RecoveryError(f"{reply.detail}: run this command again")
            await endpoint.sleep(_POLL_S)
        raise RecoveryError("the leader has not confirmed the loss: run this command again")

    async def _resume(self, unit: ReachedUnit, epoch: Epoch) -> None:
        """Return once the unit has restarted. The reply to the step may be lost in that restart."""
        servers, endpoint = self._servers, self._servers.endpoint
        deadline = endpoint.now() + servers.timeout_s
        step = RecoveryStep.RESUME, unit.report.session, epoch, ()
        while endpoint.now() < deadline:
            await servers.ask(unit.address, RecoverUnit(endpoint.new_request(), *step))
            report = await servers.report(unit.address)
            if isinstance(report, UnitReport) and not report.is_waiting:
                return
            await endpoint.sleep(_POLL_S)
        raise RecoveryError(
            f"unit {unit.report.unit} does not serve yet: see its log. If it still waits, run this "
            "command again"
        )


def _count_below(offsets: range, end: int) -> int:
    return len(range(offsets.start, min(offsets.stop, end), offsets.step))


def _bits_of(offsets: range, ranges: Iterable[Range]) -> int:
    """Return a bitmap of those offsets that lie in the disjoint ranges."""
    return sum(
        (1 << _count_below(offsets, end)) - (1 << _count_below(offsets, start))
        for start, end in ranges
        if start < offsets.stop and offsets.start < end
    )


def _runs(offsets: range, bits: int) -> Iterator[range]:
    """Return the runs of those offsets whose bit is set."""
    return (offsets[run.start() : run.end()] for run in re.finditer("1+", f"{bits:b}"[::-1]))
