"""Checks each change of a simulated archive at the moment when Paxos chooses it.

The auditor decodes every committed file, and so knows exactly which records each commit removes.
It compares that with the policies in force. Its history then tells `model.py` which records
a reader may have missed.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Callable, Hashable
from operator import itemgetter
from typing import NamedTuple

from msgspec.structs import replace

from corfu.archiver.files.manifest import (
    DataFile,
    Manifest,
    PartitionCutoff,
    PartitionKey,
    is_placeholder,
)
from corfu.formats.generations import stream_of
from corfu.formats.labels import NO_STREAM
from corfu.messages import UNKNOWN_STREAM, PolicyOwner, Retention, StoredFile, StreamState
from corfu.sequencer.state.archive import config_of, progress_of
from corfu.sequencer.state.archive_placement import placement_of
from corfu.sequencer.state.directory import STREAMS_REVISION, Directory, Kind
from corfu.sequencer.state.idle_archive import was_activated
from corfu.sequencer.state.marks import ARCHIVED, log_start_of, mark_of
from corfu.sequencer.state.policies import state_of, states_after
from corfu.sequencer.state.retention import retention_of
from corfu.tools.lab.sim.checks.invariants import RuleBroken
from corfu.tools.lab.sim.checks.watchdog import Remaining
from corfu.tools.lab.sim.world import World
from corfu.types import Offset, Position, Slot, StreamId

from .counts import check_counts
from .erasures import ErasureAuditor
from .files import ArchiveFiles, FileContents, StoredRecord

FILE_REMOVING_FAULTS = "file_missing", "file_abandoned", "manifest_lost"
_COPY_DESTROYING_FAULTS = "archiver_wiped", "file_damaged", *FILE_REMOVING_FAULTS

RETENTION_BYTES = 1000
"""The only `retention.bytes` that simulated topics get."""

_TOMBSTONE_SLACK_S = 1.0
"""How much the cluster clock may differ between two leaders, given frequent samples."""

Permit = Callable[[StreamId, int], bool]
"""Returns True if a user has asked to delete a stream's records below an offset."""


class Loss(NamedTuple):
    """An abandoned file: its first and last offset, its streams, and when it was replaced."""

    first: int
    last: int
    streams: frozenset[StreamId]
    at: float


class Timeline:
    """The history of an offset that only rises."""

    def __init__(self) -> None:
        self._steps: list[tuple[float, int]] = [(-math.inf, 0)]

    @property
    def last(self) -> int:
        """The current value."""
        return self._steps[-1][1]

    def raise_to(self, now: float, offset: int) -> None:
        """Record that the value is at least `offset` from now on."""
        if offset > self.last:
            self._steps.append((now, offset))

    def at(self, time: float) -> int:
        """Return the value at a time."""
        return self._steps[bisect_right(self._steps, time, key=itemgetter(0)) - 1][1]

    def passed_at(self, offset: int) -> float:
        """Return when the value rose above `offset`; infinity if it has not."""
        index = bisect_right(self._steps, offset, key=itemgetter(1))
        return self._steps[index][0] if index < len(self._steps) else math.inf


class ArchiveAuditor:
    """Follows the chosen commands, and fails the run when one violates a rule.

    Attributes:
        is_on: Whether the archive is on.
        permits: The deletions that users have asked for.
        partition_permits: The same for single partitions, whose number is the last argument.
        record_permits: The same for single records, which a rewrite removes.
        audited: The streams whose starts are checked.
        states: The current state of each stream that has one.
        files: The current manifest's own file, and those that it lists, except placeholders.
        placeholders: The files that stand for offsets which must be cut again.
        records: The records in all those files, including those below their stream's start.
        ever_stored: The records of all manifests so far.
        compacted_at: When compaction or an erasure removed each record.
        maybe_compacted_at: Removal times of records that both deletion and compaction explain.
        losses: The abandoned files.
        lost: The records that they had.
    """

    def __init__(self, world: World, files: ArchiveFiles) -> None:
        self._world = world
        self._files = files
        self._earlier_hook = world.on_chosen
        world.on_chosen = self._on_chosen
        self.erasures = ErasureAuditor(world)
        self.before_removal: Callable[[], None] = lambda: None
        """Is called before a fault or a commit removes a copy."""
        self.after_command: Callable[[Directory, int], None] = lambda _directory, _copies: None
        """Gets the directory after each audited command, and the chains' number of copies."""
        self.permits: list[Permit] = []
        self.partition_permits: list[Callable[[StreamId, int, int], bool]] = []
        self.record_permits: list[Callable[[StoredRecord], bool]] = []
        self.audited: set[StreamId] = {NO_STREAM}
        self.states: dict[StreamId, StreamState] = {}
        self.files: list[StoredFile] = []
        self.placeholders: list[DataFile] = []
        self.records: dict[Position, StoredRecord] = {}
        self.ever_stored: dict[StoredRecord, None] = {}
        self.compacted_at: dict[StoredRecord, float] = {}
        self.maybe_compacted_at: dict[StoredRecord, float] = {}
        self.log_start, self.trim_mark = Timeline(), Timeline()
        self.losses: list[Loss] = []
        self.lost: dict[Position, Loss] = {}
        self.number = 0
        self.is_on = False
        self._has_gateways = False
        self._idle_states: tuple[StreamState, ...] = ()
        self._data_files: tuple[DataFile, ...] = ()
        self._abandoned: tuple[str, ...] = ()
        self._starts: defaultdict[StreamId, Timeline] = defaultdict(Timeline)
        self._closed_until = Timeline()
        self._revision = self._manifest_end = 0
        self._copies_min = 1
        self._contents: dict[str, FileContents] = {}
        self._sizes: dict[tuple[StreamId, int], int] = {}
        """The largest stored size that each stream has had at each offset."""
        self._partition_sizes = Counter[tuple[PartitionKey, int]]()
        self._cutoffs: defaultdict[PartitionKey | None, Timeline] = defaultdict(Timeline)

    def is_deleted(self, record: StoredRecord, time: float = math.inf) -> bool:
        """Return True if a record was below its stream's start or its partition's cutoff."""
        cutoff = self._cutoffs[record.partition].at(time)
        return record.position.offset < max(cutoff, self.start_of(record.stream, time))

    def purge_measures(self) -> Remaining:
        """Return measures that fall whenever a record closed by now is archived or removed."""
        until = self._closed_until.last

        def measures() -> tuple[int, int]:
            archived = sum(each.position.offset < until for each in self.ever_stored)
            kept = sum(position.offset < until for position in self.records)
            return -archived, kept - archived

        return measures

    def start_of(self, stream: StreamId, time: float = math.inf) -> int:
        """Return the offset below which a stream's records were deleted at a time."""
        return max(self.log_start.at(time), self._starts[stream].at(time))

    def state_of(self, stream: StreamId) -> StreamState:
        """Return a stream's current state."""
        return self.states.get(stream) or StreamState(stream)

    @property
    def may_lack_copies(self) -> bool:
        """Whether a fault has destroyed copies of files."""
        faults = self._world.faults.keys()
        return self._files.has_lost_disk or not faults.isdisjoint(_COPY_DESTROYING_FAULTS)

    def check_copies(self) -> None:
        """Raise RuleBroken unless each file of the current manifest has its copies."""
        files, is_reduced = self._files, self.may_lack_copies
        for file in self.files:
            if files.store is not None or is_reduced:
                count, needed = int(files.read(file) is not None), 1
            else:
                count, needed = len(files.holders(file)), self._copies_min
            if count < needed:
                raise RuleBroken(f"stored: {file.name} has {count} of {needed} durable copies")

    def _on_chosen(self, slot: Slot, value: bytes, directory: Directory) -> None:
        if self._earlier_hook is not None:
            self._earlier_hook(slot, value, directory)
        try:
            self._audit(directory)
        except RuleBroken as error:
            self._world.fail(error)

    def _audit_activation(self, directory: Directory) -> None:
        """Check that the leader's activation keeps the stored policies, and an operator's none."""
        self.is_on = directory.has_archive
        if directory.has_idle_archive:
            self._idle_states = states_after(directory, 0, len(directory.entries(Kind.POLICY)))
        for old in self._idle_states if self.is_on else ():
            new = state_of(directory, old.stream)
            deletes = new.start or new.owner in (PolicyOwner.TOPIC, PolicyOwner.GATEWAY)
            if new != old if was_activated(directory) else deletes:
                raise RuleBroken(f"deletion: turning the archive on has made {old} into {new}")

    def _audit(self, directory: Directory) -> None:
        now, states = self._world.loop.now, self._world.states()
        for state in states:
            self.trim_mark.raise_to(now, state.trim_mark)
            self._closed_until.raise_to(now, state.closed_until)
        self.log_start.raise_to(now, log_start_of(directory, Offset(self.trim_mark.last)))
        if not self.is_on:
            self._audit_activation(directory)
        if (config := config_of(directory)) is None or not states:
            return
        self._files.store = self._files.object_store if config.store else None
        self._files.on_placement(placement_of(directory))
        self._copies_min = min(config.copies, states[0].active.min_replicas)
        if (revision := directory.number(Kind.ARCHIVE, STREAMS_REVISION)) != self._revision:
            for new in states_after(directory, self._revision, revision):
                self._on_state(new, retention_of(directory))
            self._revision = revision
        progress, self._has_gateways = progress_of(directory), directory.has_gateways
        if progress.manifest is not None and [progress.manifest] != self.files[:1]:
            self.before_removal()
            self._on_commit(progress.number, progress.manifest, retention_of(directory))
        self._abandoned = progress.abandoned
        self.erasures.follow(directory, self.records.values(), self.trim_mark.last)
        archived = min(mark_of(directory, ARCHIVED), max(self._manifest_end, self.log_start.last))
        if self.trim_mark.last > archived:
            raise RuleBroken(f"evicted: the trim mark has passed the archive's end at {archived}")
        for file in self._files.destroyed:
            is_evicted = max(file.start, self.log_start.last) < min(file.end, self.trim_mark.last)
            if is_evicted and file.stored in self.files and not self._files.places(file.stored):
                raise RuleBroken(f"evicted: {file.name} has no intact copy")
        self.after_command(directory, min(each.wanted_replicas for each in states))

    # Starts.

    def _on_state(self, new: StreamState, retention: Retention) -> None:
        stream, old_start = new.stream, self._starts[new.stream].last
        self.states[stream] = new
        if new.start < old_start:
            raise RuleBroken(f"deletion: the start of stream {stream} fell to {new.start}")
        if new.start > old_start:
            self._world.note("archive", f"stream {stream} starts at {new.start}")
            self._check_start(new, retention)
            self._starts[stream].raise_to(self._world.loop.now, new.start)

    def _check_start(self, new: StreamState, retention: Retention) -> None:
        is_permitted = any(permit(new.stream, new.start) for permit in self.permits)
        if new.stream in self.audited and not is_permitted:
            self._check_retention(new, retention)

    def _check_retention(self, new: StreamState, retention: Retention) -> None:
        policy, what = new.policy, f"stream {new.stream} was deleted below {new.start}"
        if new.start > self.trim_mark.last:
            raise RuleBroken(f"deletion: {what}, which nobody asked for and the units still have")
        streams = {stream for stream, _ in self._sizes} - {UNKNOWN_STREAM}
        by_log = self._exceeds(streams, new.start, retention.time_s, retention.size_bytes)
        is_allowed = by_log
        if not policy.inherits:
            is_allowed = self._exceeds({new.stream}, new.start, policy.time_s, policy.size_bytes)
        if policy.size_bytes and new.owner in (PolicyOwner.TOPIC, PolicyOwner.UNADOPTED):
            going = (r for r in self.records.values() if r.position.offset < new.start)
            kept = (r for r in going if r.stream == new.stream and not self.is_deleted(r))
            keys = {record.partition for record in kept if record.partition is not None}
            is_allowed = all(self._is_partition_full(key, new.start) for key in keys)
        if not is_allowed or (new.owner is PolicyOwner.UNADOPTED and not by_log):
            raise RuleBroken(f"deletion: {what}, under {new.owner.name} {policy} and {retention}")
        if (new.stream, new.start - 1) not in self._sizes:
            raise RuleBroken(f"start: {what}, but has no record just below that")
        self._world.count("deletions by retention")

    def _is_partition_full(self, key: PartitionKey, start: int) -> bool:
        """Return True if a partition has the simulated `retention.bytes` from `start` on."""
        sizes = self._partition_sizes.items()
        return sum(n for (each, at), n in sizes if each == key and at >= start) >= RETENTION_BYTES

    def _on_cutoff(self, key: PartitionKey, cutoff: PartitionCutoff, retention: Retention) -> None:
        state, offset = self.state_of(stream_of(key[0])), cutoff.offset
        is_full = state.policy.size_bytes and self._is_partition_full(key, offset)
        permits = (permit(state.stream, offset, key[1]) for permit in self.partition_permits)
        is_allowed = is_full or any(permits)
        if (cutoff.revision and not is_allowed) or offset > self.trim_mark.last:
            raise RuleBroken(f"deletion: partition {key} was deleted below {offset}, under {state}")
        if not cutoff.revision:
            self._check_no_native_record(key, offset)
        if is_allowed:
            self._world.count(
                "deletions by partition size" if is_full else "deletions by partition start"
            )
        else:
            self._check_start(replace(state, start=offset), retention)
        self._cutoffs[key].raise_to(self._world.loop.now, offset)

    def _check_no_native_record(self, key: PartitionKey, end: int) -> None:
        """Check that a cutoff which gives native readers no error deletes none of their records."""
        for record in self.records.values():
            is_covered = record.partition == key and record.position.offset < end
            if is_covered and record.stream in record.views and not self.is_deleted(record):
                raise RuleBroken(f"deletion: {record} was deleted by a cutoff of revision 0")

    def _exceeds(self, streams: set[StreamId], start: int, time_s: int, size_bytes: int) -> bool:
        """Return True if a limit allows the deletion of these streams' records below `start`."""
        if time_s and self._age_s(start - 1) >= time_s:
            return True
        sizes = self._sizes.items()
        return 0 < size_bytes <= sum(n for (s, at), n in sizes if s in streams and at >= start)

    def _age_s(self, offset: int) -> float:
        """Return for how long an offset has been closed, by the fastest clock of any replica."""
        world = self._world
        return (world.loop.now - self._closed_until.passed_at(offset)) * world.fastest_replica_clock

    # Manifests.

    def _check_whole(self, root: StoredFile, pages: list[StoredFile]) -> None:
        """Check that enough archivers each have all of a manifest (rule `manifest-is-whole`)."""
        world, files = self._world, self._files
        world.count("manifests with pages")
        if files.store is None and world.faults.keys().isdisjoint(_COPY_DESTROYING_FAULTS):
            holders = set.intersection(
                *({h.name for h in files.holders(f)} for f in (root, *pages))
            )
            if len(holders) < self._copies_min:
                raise RuleBroken(f"stored: only {len(holders)} archivers have all of {root.name}")

    def _on_commit(self, number: int, own: StoredFile, retention: Retention) -> None:
        world = self._world
        world.note("archive", f"manifest {number}")
        world.count("manifests")
        if number != self.number + 1:
            raise RuleBroken(f"manifest: number {number} replaces number {self.number}")
        self.number, self.files = number, [own]
        manifest = Manifest.decode(own, self._read(own), self._read)
        written = [file for file in manifest.files if not is_placeholder(file.stored)]
        self.files += [*manifest.pages(), *(file.stored for file in written)]
        self.check_copies()
        if pages := manifest.files.pages():
            self._check_whole(own, pages)
        abandoned = [f for f in self._data_files if f.name in self._abandoned] + self.placeholders
        before, self._data_files = self._contents, tuple(written)
        self._contents = {
            file.name: self._contents.get(file.name)
            or self._files.decode(file, self._read(file.stored))
            for file in written
        }
        self._on_placeholders([file for file in manifest.files if is_placeholder(file.stored)])
        listed = [record for each in self._contents.values() for record in each.records]
        old, self.records = self.records, {record.position: record for record in listed}
        if len(self.records) < len(listed):
            raise RuleBroken(f"manifest: number {number} has a position twice")
        for contents in (
            each for name, each in self._contents.items() if each is not before.get(name)
        ):
            for place, size in contents.sizes.items():
                self._sizes[place] = max(size, self._sizes.get(place, 0))
            self._partition_sizes |= contents.partition_sizes
        for key, cutoff in manifest.partition_cutoffs.items():
            if cutoff.offset > self._cutoffs[key].last:
                self._on_cutoff(key, cutoff, retention)
        self._check_unchanged(old)
        if manifest.partition_ends:
            check_counts(manifest, listed, self._manifest_end)
        self._manifest_end = manifest.end
        self.ever_stored |= dict.fromkeys(listed)
        for file in abandoned:
            if file.name not in self._contents:
                self._on_abandoned(file, before[file.name])
        gone = old.keys() - self.records.keys() - self.lost.keys()
        self._check_removed([record for at, record in old.items() if at in gone])

    def _check_unchanged(self, old: dict[Position, StoredRecord]) -> None:
        """Check that a commit has neither changed nor added a record below the archive's end."""
        for position, record in self.records.items():
            before = old.get(position)
            if before is not None and not self._has_gateways:
                # No consumer has seen it, and `check_counts` checks the order.
                before = before._replace(kafka_offset=record.kafka_offset)
            if position.offset < self._manifest_end and before != record:
                raise RuleBroken(f"manifest: {before} has become {record}")

    def _on_placeholders(self, placeholders: list[DataFile]) -> None:
        """Give each placeholder the records that a new cut must restore unchanged."""
        stored = {record.position for each in self._contents.values() for record in each.records}
        awaited = {at: record for at, record in self.records.items() if at not in stored}
        for file in placeholders:
            own = [at for at in awaited if file.start <= at.offset < file.end]
            records = [awaited.pop(at) for at in own]
            sizes = {(record.stream, int(record.position.offset)): 0 for record in records}
            self._contents[file.name] = FileContents(records, sizes, set(), Counter())
            self._world.count("placeholders")
        self.placeholders = placeholders

    def _on_abandoned(self, file: DataFile, contents: FileContents) -> None:
        losses = (loss for each in self._contents.values() for loss in each.losses)
        lasts = [last for first, last in losses if first == file.start and last < file.end]
        if not lasts:
            # Another step has replaced the file, and is checked like any other.
            return
        if (last := max(lasts)) >= self.trim_mark.last:
            raise RuleBroken(f"derived: the units have offset {last}, which is recorded as lost")
        streams = {stream for stream, _ in contents.sizes}
        loss = Loss(file.start, last, frozenset(streams), self._world.loop.now)
        gone = (each.position for each in contents.records if each.position not in self.records)
        self.lost |= {position: loss for position in gone if position.offset <= last}
        self.losses.append(loss)
        self._world.count("files abandoned")

    def data_files_from(self, offset: int) -> list[tuple[DataFile, list[StoredRecord]]]:
        """Return the data files that end above an offset, each with its records."""
        return [(f, self._contents[f.name].records) for f in self._data_files if f.end > offset]

    def files_with_only(self, streams: set[StreamId]) -> list[StoredFile]:
        """Return the data files that have records of no other streams, and no record of a loss."""
        return [
            file.stored
            for file in self._data_files
            if not (contents := self._contents[file.name]).losses
            and contents.sizes
            and all(stream in streams for stream, _ in contents.sizes)
        ]

    def _read(self, file: StoredFile) -> bytes:
        if (data := self._files.read(file)) is None:
            raise RuleBroken(f"stored: {file.name} is committed without a durable copy")
        return data

    def _check_removed(self, removed: list[StoredRecord]) -> None:
        """Check that compaction explains each removed record that is not below its start."""
        if not (removed := [record for record in removed if record.views]):
            return
        staying, going = self.by_key(list(self.records.values())), self.by_key(removed)
        for record in removed:
            if self.erasures.covers(record.stream, record.key, record.position.offset):
                self.compacted_at[record] = self._world.loop.now
                self._world.count("records erased")
                continue
            state = self.state_of(record.stream)
            is_allowed = state.policy.compacts and state.owner is not PolicyOwner.UNADOPTED
            if self.is_deleted(record):
                # A compaction may have begun before the start rose.
                is_replaced = all(staying[view, record.key] for view in record.views)
                if is_allowed and (is_replaced or record.data is None):
                    self.maybe_compacted_at[record] = self._world.loop.now
                continue
            if any(permit(record) for permit in self.record_permits):
                self.compacted_at[record] = self._world.loop.now
                self._world.count("single records removed on request")
                continue
            if not is_allowed or record.key is None:
                raise RuleBroken(f"deletion: {record} was removed under {state}")
            for view in record.views:
                self._check_view(record, staying[view, record.key], going[view, record.key])
            self.compacted_at[record] = self._world.loop.now
            self._world.count("records compacted")

    def _check_view(
        self, record: StoredRecord, staying: list[Position], going: list[Position]
    ) -> None:
        """Check a removal against the other records of its key in one view."""
        if any(record.position < each and each.offset < self.trim_mark.last for each in staying):
            return
        if record.data is not None:
            raise RuleBroken(f"compaction: {record} was the last of its key for some readers")
        if min(staying + going) < record.position:
            raise RuleBroken(f"tombstone: {record} did not outlive an earlier record of its key")
        kept_s = self.state_of(record.stream).policy.tombstones_s
        if self._age_s(record.position.offset) < kept_s - _TOMBSTONE_SLACK_S:
            raise RuleBroken(f"tombstone: {record} was not kept for {kept_s} s")
        self._world.count("tombstones dropped")

    def by_key(
        self, records: list[StoredRecord]
    ) -> defaultdict[tuple[Hashable, bytes | None], list[Position]]:
        """Return the positions of the records that are not below their start, by view and key."""
        found: defaultdict[tuple[Hashable, bytes | None], list[Position]] = defaultdict(list)
        for record in records:
            if record.key is not None and not self.is_deleted(record):
                for view in record.views:
                    found[view, record.key].append(record.position)
        return found
