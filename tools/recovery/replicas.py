"""Forced recovery of the sequencer from one surviving replica, which becomes its only member.

The units are fenced first, so that nothing changes any more. The new state is then computed from
their replies, and replaces the survivor's in one rename.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from corfu.archiver.files.manifest import Manifest
from corfu.archiver.stores.store import ArchiveStore, BadFileError
from corfu.cluster.features import ClusterFeature
from corfu.cluster.generations import generation_of, next_generation_epoch
from corfu.cluster.goals import GoalStatus
from corfu.cluster.layout import Replica
from corfu.cluster.trim_holds import POINTER_CELL
from corfu.gateway.kafka.broker.checkpoints import CheckpointPointer
from corfu.journal.execute import execute_all
from corfu.journal.planner import replace_file
from corfu.messages import CHECKPOINTS_STREAM, GetStatus, RecoveryStep, StatusIs
from corfu.ports import Disk
from corfu.sequencer.paxos.storage import forced_snapshot_operations
from corfu.sequencer.settings import SequencerSettings
from corfu.sequencer.state.archive import progress_of
from corfu.sequencer.state.directory import Directory
from corfu.sequencer.state.gateways import cell_of
from corfu.sequencer.state.marks import LOG_START, mark_of
from corfu.sequencer.state.model import ReplicaState, encode_image
from corfu.types import Address, Epoch, Offset, Range, Slot

from .archive import FoundArchive, find_archive, unexplained_trim
from .contents import LogContents
from .directory import DirectoryHints, DirectoryUpdate, FoundStream
from .forced_state import ClusterView
from .servers import (
    Progress,
    ReachedUnit,
    RecoveryError,
    Servers,
    chain_offsets,
    check_missing,
    ids_text,
)
from .survivor import Survivor

_SLOTS_SKIPPED = 1 << 20
"""More than `SLOTS_AHEAD_MAX`, so that the new snapshot covers every vote of the survivor."""
_SCAN_OFFSETS = 256


@dataclass(frozen=True)
class ReplicaPlan:
    """The result of a recovery, and what the operator must know about it."""

    view: ClusterView
    state: ReplicaState
    directory: Directory
    streams: list[FoundStream]
    notes: list[str]


@dataclass(frozen=True)
class ReplicaRecovery:
    """Plans and carries out the recovery. Calls raise RecoveryError and StoreError.

    Attributes:
        archives: The archive's object store, or the folders of its archivers.
    """

    servers: Servers
    survivor: Survivor
    archives: Sequence[ArchiveStore]
    hints: DirectoryHints
    settings: SequencerSettings
    progress: Progress

    async def plan(self, addresses: Iterable[Address] = ()) -> ReplicaPlan:
        """Examine the cluster, with units also at further `addresses`. Nothing is changed."""
        self.progress("asking the units")
        state, reached = self.survivor.state, await self._find_units(addresses)
        view = ClusterView(state, reached)
        self.progress("asking the other replicas")
        await self._check_replicas([*state.replicas, *view.layout.replicas])
        highest = max([state.last_epoch, *(unit.report.sealed for unit in reached)])
        return await self._plan(view, next_generation_epoch(highest))

    async def carry_out(self, plan: ReplicaPlan, disk: Disk, without: Iterable[int]) -> ReplicaPlan:
        """Recover into the survivor's `disk`. `without` must name the plan's missing units."""
        survivor, epoch = self.survivor, plan.state.last_epoch
        check_missing(plan.view.missing, without, "cannot return with their data afterwards")
        self.progress("fencing the units")
        units = [*plan.view.members.values(), *plan.view.spares]
        steps = (self.servers.take_step(unit, RecoveryStep.FENCE, epoch) for unit in units)
        view = ClusterView(survivor.state, await asyncio.gather(*steps))
        if view.layout.epoch > plan.view.layout.epoch:
            raise RecoveryError("the layout has changed meanwhile: run this command again")
        plan = await self._plan(view, epoch)
        before = encode_image(survivor.slot, survivor.state, survivor.directory)
        execute_all(disk, replace_file(f"before-recovery-{generation_of(epoch)}", before))
        new = self._slot, plan.state, plan.directory
        execute_all(disk, forced_snapshot_operations(survivor.identity, *new))
        return plan

    @property
    def _slot(self) -> Slot:
        return Slot(self.survivor.slot + _SLOTS_SKIPPED)

    async def _find_units(self, addresses: Iterable[Address]) -> list[ReachedUnit]:
        """Ask all units that the survivor knows, and then those that these units know."""
        state = self.survivor.state
        layouts = [state.active, *state.history, *([state.intent.layout] if state.intent else [])]
        wanted = [*addresses, *(unit.address for unit in state.registered)]
        asked: set[Address] = set()
        reached: dict[bytes, ReachedUnit] = {}
        while True:
            wanted += [unit.address for layout in layouts for unit in layout.units]
            if not (new := [to for to in wanted if to not in asked]):
                return list(reached.values())
            asked.update(new)
            for unit in await self.servers.survey(new):
                # A given address may work only from this machine, so the layout's is preferred.
                listed = unit.report.layout.units if unit.report.layout else ()
                if unit.report.session not in reached or any(
                    u.address == unit.address for u in listed
                ):
                    reached[unit.report.session] = unit
            layouts = [each.report.layout for each in reached.values() if each.report.layout]

    async def _check_replicas(self, replicas: list[Replica]) -> None:
        """Refuse if the cluster can go on without a recovery, or has a better survivor."""
        survivor = self.survivor
        own = survivor.identity.incarnation
        others = (each.address for each in replicas if each.incarnation != own)
        answers = (await self.servers.ask_each(others, GetStatus, StatusIs)).values()
        # Replicas that were formatted again never get an epoch.
        intact = [each for each in answers if each.votes and each.layout.epoch]
        ids = {survivor.identity.replica, *(each.replica for each in intact)}
        if any(2 * sum(m.replica in ids for m in e.replicas) > len(e.replicas) for e in intact):
            raise RecoveryError(
                f"the cluster has a majority among the replicas {ids_text(ids)}, and needs no "
                "recovery: start them, and replace the others with corfu sequencer replace"
            )
        if ahead := [each.replica for each in intact if each.applied > survivor.slot]:
            raise RecoveryError(f"replica {ahead[0]} knows more: stop it, and recover from it")

    async def _plan(self, view: ClusterView, epoch: Epoch) -> ReplicaPlan:
        view.check_chains()
        survivor, old = self.survivor, self.survivor.state
        known = (*old.replicas, *view.layout.replicas, *old.removed)
        own = next((e for e in known if e.incarnation == survivor.identity.incarnation), None)
        if own is None:
            raise RecoveryError("this replica has never joined: use corfu recover salvage")
        skips = view.may_be_outdated and survivor.directory.is_enabled(ClusterFeature.RELEASE_0_7)
        margin = 2 * self.settings.window_offsets_steady
        state = view.recovered(own, epoch, margin, skips=skips)
        directory = Directory.unpack(survivor.directory.pack())
        archive = await self._find_archive(view)
        stored = Range(state.trim_mark, view.tail(margin))
        if archive is not None and archive.manifest.end > stored.end:
            raise RecoveryError(
                f"the archive reaches offset {archive.manifest.end:,}, beyond all that these units "
                "know: start the missing units, or use corfu recover salvage"
            )
        log = Range(state.trim_mark, state.reserved_until)
        update = DirectoryUpdate(directory, self._slot, log, self.hints)
        generations = generation_of(epoch) - generation_of(old.last_epoch)
        update.run(await self._scan(view, stored, archive), archive, generations)
        update.name_revived(archive, has_old_units=view.may_be_outdated)
        notes = [*_loss_notes(old, view, state), *update.notes]
        return ReplicaPlan(view, state, directory, update.streams, notes)

    async def _find_archive(self, view: ClusterView) -> FoundArchive | None:
        survivor = self.survivor
        is_on = survivor.directory.has_archive
        is_on |= any(unit.report.uses_archive for unit in view.members.values())
        committed = progress_of(survivor.directory).number

        def suffices(manifest: Manifest) -> bool:
            end = max(manifest.end, mark_of(survivor.directory, LOG_START))
            return is_on and manifest.number >= committed and end >= view.trim_mark

        if self.archives:
            archive = await find_archive(self.archives, survivor.state.cluster, suffices, committed)
            if is_on or archive.file is not None:
                return archive
        if is_on:
            raise RecoveryError(
                "the archive is on, and the survivor may not know its newest files: add --archive "
                "with its URL, or with an archiver's folder"
            )
        # Turning the archive on takes an epoch, and a restarted unit does not remember it.
        old = survivor.state
        is_unexplained = view.layout.epoch > old.active.epoch and view.trim_mark > old.trim_mark
        if is_unexplained and not self.hints.is_trimmed:
            raise unexplained_trim(view.trim_mark)
        return None

    async def _scan(
        self, view: ClusterView, log: Range, archive: FoundArchive | None
    ) -> LogContents:
        """Examine the entries that may be newer than the survivor's directory or checkpoint."""
        directory, start = self.survivor.directory, self.survivor.state.closed_until
        contents = LogContents(directory.stream_id(CHECKPOINTS_STREAM))
        if archive is not None:
            for file in archive.manifest.files:
                try:
                    streams = await archive.streams_of(file) if file.end > start else ()
                    contents.entries.update(dict.fromkeys(streams, 0))
                except BadFileError as error:
                    contents.bad_files.append(f"{error}: streams that only it has get no name")
        if (cell := cell_of(directory, POINTER_CELL)) is not None:
            start = min(start, Offset(CheckpointPointer.of_cell(cell).at))
        parts = view.layout.unskipped(max(start, log.start), log.end)
        for first in (at for each in parts for at in range(*each, _SCAN_OFFSETS)):
            self.progress(f"looking for new streams: offset {first:,} of {log.end:,}")
            part = Range(Offset(first), Offset(first + _SCAN_OFFSETS))
            entries: dict[Offset, bytes] = {}
            for chain, offsets in chain_offsets(view.layout, part):
                units = [view.members[id_] for id_ in chain if id_ in view.members]
                entries |= await self._read(units, offsets)
            for offset, entry in sorted(entries.items()):
                if entry:
                    contents.add(offset, entry)
        return contents

    async def _read(self, units: list[ReachedUnit], offsets: range) -> dict[Offset, bytes]:
        entries: dict[Offset, bytes] = {}
        for unit in units:
            rest = offsets
            while rest and len(entries) < len(offsets):
                read = await self.servers.read(unit, rest, with_values=True)
                entries |= {value.offset: value.entry for value in read.values}
                rest = rest[read.count :]
        return entries


def _loss_notes(old: ReplicaState, view: ClusterView, new: ReplicaState) -> list[str]:
    is_behind = view.layout.epoch > old.active.epoch or view.closed_until > old.closed_until
    notes = [
        f"the survivor {'is' if is_behind else 'may be'} behind. Changes of streams, groups, "
        f"policies, keys and rights since about offset {old.closed_until:,} may be lost: groups "
        "may get records again, and deleted records may reappear. Revoked keys stay revoked"
    ]
    if view.may_be_outdated:
        notes.append(
            f"if the cluster has gone on with only the missing units, the entries from offset "
            f"{view.closed_until:,} on may be lost. Those units and the old replicas could also "
            "serve clients again while they reach no recovered server: keep them off"
        )
    else:
        notes.append("no acknowledged entry is lost, and the old replicas can never serve again")
    if any(len(chain) < new.active.min_replicas for chain in new.active.open_segment.chains):
        notes.append(f"a chain needs {new.active.min_replicas} units for appends: add spares")
    if any(record.status is GoalStatus.ACTIVE for record in old.goals):
        notes.append("unfinished changes of units, chains and replicas must be requested again")
    return notes
