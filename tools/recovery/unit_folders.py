"""Reads the log from the folders of stopped units, without changing them."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Sequence

from corfu.client.journal_usage import JournalUsage
from corfu.cluster.capacity import JOURNAL_USED_COUNTER
from corfu.cluster.generations import generation_of
from corfu.storage_units.settings import UnitSettings
from corfu.storage_units.storage.index import INDEX_BLOCK_OFFSETS
from corfu.storage_units.storage.offline import OfflineStore
from corfu.tools.backup.files import EntryRow
from corfu.types import OFFSET_MAX, Offset, Range, State, UnitId

from .servers import RecoveryError, chain_offsets, ids_text


class UnitFolders:
    """The log that some folders hold together.

    Attributes:
        layout: The newest layout that any of them knows.
        requires_keys: Whether any of them refuses clients without a key.
        offsets: From the trim mark to the end of what any of them holds.
    """

    def __init__(self, folders: Sequence[OfflineStore]) -> None:
        """Raises RecoveryError unless the folders are of one cluster, which has run."""
        states = [folder.store.unit_state for folder in folders]
        if len(clusters := {state.cluster.hex() for state in states}) > 1:
            raise RecoveryError(f"the folders belong to the clusters {', '.join(sorted(clusters))}")
        if not (layouts := [state.layout for state in states if state.layout is not None]):
            raise RecoveryError("no folder is that of a unit that has been in a chain")
        layout = self.layout = max(layouts, key=lambda each: each.epoch)
        self._first_offsets = {each.epoch: each.first_offset for each in layouts}
        generation = generation_of(layout.epoch)
        if old := [s.unit for s in states if s.sealed and generation_of(s.sealed) < generation]:
            raise RecoveryError(
                f"units {ids_text(old)} have missed a recovery, so their log may differ from that "
                "of the others: salvage them separately"
            )
        self.requires_keys = any(folder.requires_keys for folder in folders)
        self._folders = folders
        self._blocks = sorted({at for each in folders for at in each.store.index.numbers()})
        """The numbers of the index blocks in which any folder has a value."""
        self._members: dict[UnitId, list[OfflineStore]] = {}
        listed = {(unit.id, unit.incarnation) for unit in layout.units}
        for folder, state in zip(folders, states, strict=True):
            if (state.unit, state.incarnation) in listed:
                self._members.setdefault(state.unit, []).append(folder)
        self._with_losses = [state for state in states if state.lost]
        self._closed_until = max(state.closed_until for state in states)
        self._unproven: dict[tuple[UnitId, ...], Offset] = {}
        """The first empty offset of each chain that is LOST for lack of proof."""
        end = max(folder.store.horizon(is_head=False) for folder in folders)
        end = max([end, *(each.end for each in layout.skipped)])
        self.offsets = Range(max(state.trim_mark for state in states), end)

    @property
    def log_bytes(self) -> int:
        """The approximate size of one copy of the entries, with the journal's overhead."""
        counters = {
            self.layout.unit(id_).address: {JOURNAL_USED_COUNTER: _journal_bytes(folders[0])}
            for id_, folders in self._members.items()
        }
        return JournalUsage(counters, self.layout).log_bytes

    def missing_units(self) -> set[UnitId]:
        """Return the units of the layout whose folders were not given."""
        return {unit.id for unit in self.layout.units} - self._members.keys()

    def missing_chains(self) -> list[tuple[UnitId, ...]]:
        """Return the chains with untrimmed offsets of which no folder was given."""
        found = chain_offsets(self.layout, Range(self.offsets.start, OFFSET_MAX))
        return sorted({chain for chain, _ in found if self._members.keys().isdisjoint(chain)})

    def notes(self) -> list[str]:
        """Describe why further entries may have existed. Call this after reading the rows."""
        notes, end = [], self.offsets.end
        if missing := self.missing_units():
            notes.append(
                f"the folders of units {ids_text(missing)} were not given. If the cluster has gone "
                f"on with only those, the entries from offset {end:,} on are missing"
            )
        notes += [
            f"the folders of units {ids_text(chain)} may be old copies, so their empty offsets "
            f"from {offset:,} on are LOST. If these are the folders with which the units last "
            "ran, those offsets were never acknowledged: add --skip-lost"
            for chain, offset in sorted(self._unproven.items())
        ]
        return notes + [
            f"units {ids_text(chain)} were not stopped cleanly with --sync os, so entries from "
            f"offset {end:,} on may be missing"
            for chain in self.layout.open_segment.chains
            if (own := self._folders_of(chain)) and all(each.has_lost_power for each in own)
        ]

    def _folders_of(self, chain: tuple[UnitId, ...]) -> list[OfflineStore]:
        return [folder for id_ in chain for folder in self._members.get(id_, ())]

    def rows(self, start: Offset) -> Iterator[EntryRow]:
        """Yield the entries and the LOST offsets from `start` on, in log order."""
        for part in self.layout.unskipped(start, self.offsets.end):
            offset, end = part
            while offset < end:
                entry = self.entry_at(offset)
                length = min(end, self._lost_until(offset)) - offset if entry is None else 1
                offset = Offset(offset + length)
                if entry != b"":
                    yield EntryRow(Offset(offset - 1), entry, length)

    def _lost_until(self, offset: Offset) -> Offset:
        """Return the end of a range from a LOST offset on, in which no folder can have a value."""
        segment, ends = self.layout.segment_of(offset), [Offset(offset + 1)]
        ends += [state.lost_until(offset) for state in self._with_losses]
        if not any(map(self._folders_of, segment.chains)):
            end, own = segment.end or OFFSET_MAX, offset // INDEX_BLOCK_OFFSETS
            # A unit that has left these chains may still have some of their values.
            blocks = self._blocks if any(segment.chains) else []
            if (at := bisect_left(blocks, own)) < len(blocks):
                end = min(end, Offset(blocks[at] * INDEX_BLOCK_OFFSETS))
            ends.append(end)
        return max(ends)

    def entry_at(self, offset: Offset) -> bytes | None:
        """Return an offset's entry, no bytes for junk, or None if it is LOST."""
        chain = self.layout.segment_of(offset).chain_of(offset)
        if not chain or any(state.is_lost(offset) for state in self._with_losses):
            return None
        members = self._folders_of(chain)
        # Rule `head-decides`. A unit outside the chain may hold a value that lost, unless the
        # offset was final while it was a member.
        others = (each for each in self._folders if offset < each.final_until)
        for folders in (members, others):
            for folder in folders:
                if (value := folder.read(offset)) is not None:
                    return value.entry
        complete = [folder for folder in members if _is_complete(folder)]
        # Rule `new-head-holds`.
        for folder in complete:
            if (value := folder.read(offset, tentative=True)) is not None:
                return value.entry
        # An acknowledged entry is at every unit of its chain (rules `bad-never-empty` and
        # `torn-everywhere-empty`).
        empty = [
            each
            for each in complete
            if each.store.state(offset) is State.EMPTY or offset in each.store.damage.doubtful
        ]
        # A closed offset has an entry or a fill, so a folder without either is outdated.
        if offset >= self._closed_until and any(self._is_final(each, offset) for each in empty):
            return b""
        if empty:
            self._unproven[chain] = min(offset, self._unproven.get(chain, offset))
        return None

    def _is_final(self, folder: OfflineStore, offset: Offset) -> bool:
        """Return True if a folder has any entry that was acknowledged at an offset of its chain.

        Rule `junk-needs-proof`: the folder may be a copy from before that entry's write.
        """
        state = folder.store.unit_state
        own, sealed = state.layout, state.sealed
        if own is None or state.unit not in own.segment_of(offset).chain_of(offset):
            return False
        # A sealed unit refuses the tokens of all earlier epochs.
        if sealed > self.layout.epoch:
            return True
        if any(epoch <= sealed and offset < first for epoch, first in self._first_offsets.items()):
            return True
        if sealed < self.layout.epoch:
            return False
        later = chain_offsets(self.layout, Range(folder.store.local_tail, self.offsets.end))
        lacking = [offsets[0] for chain, offsets in later if state.unit in chain]
        # Rule `restart-waits-for-epoch`: a stopped unit has taken no further write in this epoch.
        # An old copy may have been started and stopped too, but it lacks closed offsets.
        return not lacking or (
            folder.store.was_stopped_cleanly and lacking[0] >= self._closed_until
        )


def _journal_bytes(folder: OfflineStore) -> int:
    journal = folder.store.journal
    return (journal.file_count - 1) * UnitSettings().journal_file_bytes + journal.tail.end


def _is_complete(folder: OfflineStore) -> bool:
    """Return True if a folder shows a record, intact or not, for all that it has acknowledged."""
    damage = folder.store.damage
    return not (folder.has_lost_power or damage.serials or damage.missing)
