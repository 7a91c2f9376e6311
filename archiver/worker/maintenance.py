"""The worker's upkeep of the archive: retention, rewrites, erasures, compaction and merges."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from functools import partial

from corfu.archiver.files.ages import older_than
from corfu.archiver.files.data_file import Contents
from corfu.archiver.files.follower import StateFollower, request_deadline
from corfu.archiver.files.key_indexes import KeyIndexReader
from corfu.archiver.files.manifest import DataFile, Fingerprint, PartitionCutoff, PartitionKey
from corfu.archiver.files.stream_index import Indexer
from corfu.archiver.files.tail_samples import TailSamples
from corfu.archiver.files.view import ArchiveView
from corfu.archiver.stores.settings import REQUEST_TIMEOUT_S, ArchiverSettings
from corfu.archiver.stores.store import FileError
from corfu.client.directory.holds import limit_retention
from corfu.client.log_client import LogClient
from corfu.cluster.archive_room import fitting_file_bytes
from corfu.formats.compression import EntryCodec
from corfu.gateway.kafka.state.topics import Topic
from corfu.messages import (
    STATES_PER_MESSAGE_MAX,
    AgesAre,
    ArchiveRun,
    ArchiveStatus,
    PolicyOwner,
    PolicyVersions,
    StreamUpdates,
)
from corfu.types import Offset, StreamId

from .compaction import due_streams
from .consumers import find_subscriptions, read_finished
from .deleted_records import DeletedRecords
from .deleted_remainders import DeletedRemainders, with_remainders
from .deletion_planner import DeletionPlanner
from .eraser import Eraser
from .eviction import eviction_target
from .inventory import Cutoffs, Inventory
from .kafka_offsets import CheckpointReader
from .maintenance_tasks import MaintenanceTasks
from .merges import MergePlanner
from .publisher import ManifestEdit, OutdatedError, Publisher
from .reader_progress import ProgressReader
from .rewriter import Rewriter
from .uncompacted_streams import UncompactedStreams

_DEAD_SHARE, _DEAD_SHARE_IF_FULL = 0.5, 0.1
"""A file is rewritten when this share of it is dead. At a half, no more is written than freed."""

_REVISIONS_IN_FLIGHT_MAX = 64

_DELETED_AGE_S_MIN = 300
"""The worker evicts deleted records of this age, if no request has waited for their eviction."""


def pending_run(status: ArchiveStatus) -> ArchiveRun | None:
    """Return the operator's request that is not yet carried out, once its offsets are ready."""
    run = status.run
    reached = status.trim_mark if run.purges else status.archived
    return run if run.number > status.finished_run and reached >= run.until else None


class Maintenance:
    """Applies the policies. Every call may raise OutdatedError, StoreError and UnavailableError.

    A pass skips the work that needs an unreadable file, and raises that file's error at its end.
    """

    def __init__(
        self,
        log: LogClient,
        codec: EntryCodec,
        follower: StateFollower,
        indexer: Indexer,
        publisher: Publisher,
        checkpoints: CheckpointReader,
        settings: ArchiverSettings,
        *,
        key_indexes: KeyIndexReader,
        tasks: MaintenanceTasks,
        warn: Callable[[str], None],
        is_disk_full: Callable[[], bool],
    ) -> None:
        self._log = log
        self._codec = codec
        self._follower = follower
        self._indexer = indexer
        self._catalog = indexer.catalog
        self._publisher = publisher
        self._checkpoints = checkpoints
        self._readers = ProgressReader(log, self._checkpoints)
        self._tasks = tasks
        self._warn = warn
        self._is_disk_full = is_disk_full
        self._rewriter = Rewriter(indexer.catalog, codec, settings)
        self._eraser = Eraser(
            log, codec, follower, indexer.catalog, key_indexes, publisher, settings, warn=warn
        )
        self._merges = MergePlanner(settings.file_bytes, settings.merge_files)
        self._deleted = DeletedRecords()
        self._planner = DeletionPlanner()
        self._uncompacted = UncompactedStreams(indexer.catalog.known_outline)
        self._samples = TailSamples()
        self._failures: dict[DataFile, FileError] = {}
        """The files that this pass has needed and could not read."""
        self._forced = 0, set[StreamId]()
        """The number of a run, and the streams that were compacted for it."""
        self._empty_count = 0
        """The fewest deleted topics without records that there were since the last report."""
        self._to_forget: tuple[Offset, set[StreamId]] | None = None
        """A tail, and the deleted topics to report if they have no records once it is archived."""

    async def run_once(self) -> int:
        """Do all work that is due. Return the size of the inventory, which planning visits."""
        view = await self._follower.current()
        self._failures = {}
        if view.status.abandoned:
            edit, on_units = await self._rewriter.abandon(view, view.status.abandoned)
            view = await self._publisher.publish(edit, placeholders=on_units)
        if view.manifest.repeats_after is not None:
            # The other work may read records, which no archiver serves until then.
            if not await self._eraser.repeat(view, self._on_failure):
                if self._failures:
                    raise next(iter(self._failures.values()))
                return 0
            view = await self._follower.current()
        run, is_paused = pending_run(view.status), view.status.config.is_paused
        ages = await self._ages()
        await find_subscriptions(self._log, self._warn)
        if not is_paused:
            await self._raise_starts(await self._inventory(), ages)
        await self._assign_revisions()
        if run is not None and not is_paused:
            await self._remove_remainders(run)
        await self._remove_deleted(run, ages)
        await self._eraser.run_once(self._on_failure)
        if not is_paused:
            # A run for DeleteRecords must not wait for a compaction of all streams.
            await self._compact(run if run and (run.purges or run.stream is None) else None)
        inventory = await self._inventory()
        # A merge applies no policy, so its failure does not hold back a run.
        is_finished = run is not None and inventory.failure_of(run.stream) is None
        await self._store_outlines(inventory.view)
        await self._merge()
        await self._update_names(inventory)
        if run is not None and is_finished:
            await self._publisher.publish(ManifestEdit(finished_run=run.number))
        if (failure := inventory.failure_of(None)) is not None:
            raise failure
        return inventory.planning_size

    async def _ages(self) -> AgesAre:
        return self._samples.refine(await self._log.archive.ages(request_deadline(self._log)))

    async def _inventory(self) -> Inventory:
        view = await self._follower.current()
        return await Inventory.of(self._indexer, self._codec, view, self._failures)

    def _on_failure(self, view: ArchiveView, error: FileError) -> DataFile:
        """Record the failure of a data file, and return the file. Raise that of any other file."""
        if (file := next((f for f in view.manifest.files if f.name == error.name), None)) is None:
            raise error
        self._failures[file] = error
        return file

    async def _store_outlines(self, view: ArchiveView) -> None:
        """Add outlines and a fingerprint, if an earlier version or a restore has left them out."""
        files, known = view.manifest.files, self._catalog.known_outline
        outlines = {f.name: each for f in files.without_outline() if (each := known(f))}
        if outlines or (view.status.manifest and Fingerprint.of(view.status.manifest) is None):
            await self._publisher.publish(ManifestEdit(outlines=outlines))

    # Retention only raises starts. Rewrites then remove what is below them.

    async def _evicted_cutoffs(
        self, inventory: Inventory, ages: AgesAre, finished: Mapping[StreamId, Offset]
    ) -> Cutoffs:
        """Return the cutoffs up to the trim mark, and have the other due records evicted."""
        status = inventory.view.status
        due = await inventory.cutoffs(ages, status.archived, self._checkpoints, finished)
        if (target := await eviction_target(inventory, due, ages)) <= status.trim_mark:
            streams = {stream: min(at, status.trim_mark) for stream, at in due.streams.items()}
            return Cutoffs(streams, due.partitions)
        await self._log.archive.request_eviction(target, request_deadline(self._log))
        return await inventory.cutoffs(ages, status.trim_mark, self._checkpoints, finished)

    async def _deleted_cutoffs(self, inventory: Inventory, ages: AgesAre) -> Cutoffs:
        """Like `_evicted_cutoffs`, for the records that Kafka's DeleteRecords has deleted."""
        status, topics = inventory.view.status, await self._topics_with_deleted_records(inventory)
        limit = max(status.trim_mark, min(status.archived, older_than(ages, _DELETED_AGE_S_MIN)))
        due = await self._deleted.cutoffs(inventory, topics, limit)
        target = max((max(own.values()) for own in due.partitions.values()), default=Offset(0))
        if target <= status.trim_mark:
            streams = {stream: min(at, status.trim_mark) for stream, at in due.streams.items()}
            return Cutoffs(streams, due.partitions)
        await self._log.archive.request_eviction(target, request_deadline(self._log))
        return await self._deleted.cutoffs(inventory, topics, status.trim_mark)

    async def _raise_starts(self, inventory: Inventory, ages: AgesAre) -> None:
        view = inventory.view
        deleted = await self._deleted_cutoffs(inventory, ages)
        finished = await read_finished(self._log, view, ages, self._readers)
        cutoffs, partitions = await self._evicted_cutoffs(inventory, ages, finished)
        cutoffs |= {s: max(at, cutoffs.get(s, at)) for s, at in deleted.streams.items()}
        for stream, new in deleted.partitions.items():
            own = partitions.setdefault(stream, {})
            for key, at in new.items():
                own[key] = max(at, own.get(key, at))
        self._planner.begin_pass()
        raised = await self._delete_below(inventory, ages.retention.revision, cutoffs)
        for stream, own in (await self._limit_cutoffs(view, partitions)).items():
            if above_start := {key: at for key, at in own.items() if at > cutoffs[stream]}:
                planned = await self._planner.cutoffs(inventory, stream, above_start)
                merged = raised.setdefault(stream, {})
                for key, cutoff in planned.items():
                    if key not in merged or cutoff.offset > merged[key].offset:
                        merged[key] = cutoff
        await self._raise_cutoffs(view, ages.retention.revision, raised)

    async def _delete_below(
        self, inventory: Inventory, retention: int, cutoffs: Mapping[StreamId, Offset]
    ) -> dict[StreamId, dict[PartitionKey, PartitionCutoff]]:
        """Raise the starts of streams. Return the cutoffs for the due rows above those starts."""
        view = inventory.view
        ends = {
            stream: end
            for stream, cutoff in cutoffs.items()
            if cutoff > inventory.ranges[stream].first
            and (end := await inventory.start_for(stream, cutoff)) > view.start_of(stream)
        }
        starts = {s: await self._planner.start(inventory, s, end) for s, end in ends.items()}
        new = [(stream, at) for stream, at in starts.items() if at > view.start_of(stream)]
        for first in range(0, len(new), STATES_PER_MESSAGE_MAX):
            part = tuple(new[first : first + STATES_PER_MESSAGE_MAX])
            versions = tuple((stream, view.state_of(stream).version) for stream, _ in part)
            based_on = PolicyVersions(retention, versions)
            await self._publisher.update_streams(StreamUpdates(based_on, part))
        if starts == ends:
            return {}
        # The leader may have kept a start below a hold.
        view = await self._follower.current()
        rest = {
            stream: dict.fromkeys(sorted(inventory.partitions_of(stream)), end)
            for stream, end in ends.items()
            if view.start_of(stream) >= starts[stream]
        }
        return {
            stream: {key: PartitionCutoff(at, revision=0) for key, at in own.items()}
            for stream, own in (await self._limit_cutoffs(view, rest)).items()
        }

    async def _limit_cutoffs(
        self, view: ArchiveView, wanted: Mapping[StreamId, Mapping[PartitionKey, Offset]]
    ) -> dict[StreamId, dict[PartitionKey, Offset]]:
        """Return the cutoffs that can rise, lowered to their streams' holds.

        They are in the manifest, where the leader cannot limit them.
        """
        ends = {
            stream: max(rising)
            for stream, own in wanted.items()
            if (rising := [at for key, at in own.items() if at > view.cutoff_of(key)])
        }
        allowed = await limit_retention(self._log, ends, request_deadline(self._log))
        return {
            stream: {
                key: min(at, limit)
                for key, at in wanted[stream].items()
                if min(at, limit) > view.cutoff_of(key)
            }
            for stream, limit in allowed.items()
        }

    async def _raise_cutoffs(
        self,
        view: ArchiveView,
        retention: int,
        new: Mapping[StreamId, Mapping[PartitionKey, PartitionCutoff]],
    ) -> None:
        """Commit new cutoffs of partitions, given the revision of the log's retention."""
        streams = [stream for stream, own in new.items() if own]
        for at in range(0, len(streams), STATES_PER_MESSAGE_MAX):
            part = streams[at : at + STATES_PER_MESSAGE_MAX]
            based_on = PolicyVersions(retention, tuple((s, view.state_of(s).version) for s in part))
            cutoffs = {key: cutoff for s in part for key, cutoff in new[s].items()}
            await self._publisher.publish(
                ManifestEdit(partition_cutoffs=cutoffs, based_on=based_on)
            )

    async def _assign_revisions(self) -> None:
        """Give new cutoffs a revision, so that native readers can accept the deletion.

        The revision is created after the cutoffs' commit. A reader that began before the deletion
        has therefore accepted only lower ones, and gets an error (rule `size-by-partition`).
        """
        view = self._follower.latest or await self._follower.current()
        cutoffs, assigned = view.manifest.partition_cutoffs, dict[PartitionKey, PartitionCutoff]()
        waiting = [
            (view.state_of(stream), keys)
            for stream, own in view.partition_cutoffs.items()
            if (keys := [key for key in own if cutoffs[key].revision > view.revision])
        ]
        for at in range(0, len(waiting), _REVISIONS_IN_FLIGHT_MAX):
            part = waiting[at : at + _REVISIONS_IN_FLIGHT_MAX]
            requests = [self._publisher.next_revision(state) for state, _ in part]
            results = await asyncio.gather(*requests, return_exceptions=True)
            for (_, keys), result in zip(part, results, strict=True):
                if isinstance(result, int):
                    assigned |= {key: PartitionCutoff(cutoffs[key].offset, result) for key in keys}
                # If the policy has just changed, the next pass tries again.
                elif not isinstance(result, OutdatedError):
                    raise result
        if assigned:
            await self._publisher.publish(ManifestEdit(partition_cutoffs=assigned))

    async def _topics_with_deleted_records(self, inventory: Inventory) -> list[Topic]:
        """Return the topics on which Kafka's DeleteRecords was used, if their configs decide."""
        view, archived = inventory.view, inventory.ranges.keys()
        managed = (s for key, s in view.states.by_policy.items() if key.owner is PolicyOwner.TOPIC)
        has_topics = not all(map(archived.isdisjoint, managed))
        state = await self._checkpoints.refresh() if has_topics else None
        if state is None:
            return []
        streams = sorted(archived & self._checkpoints.with_deleted_records)
        own = (stream for stream in streams if view.state_of(stream).owner is PolicyOwner.TOPIC)
        return list(filter(None, map(state.topic_of, own)))

    async def _remove_remainders(self, run: ArchiveRun) -> None:
        """Remove what DeleteRecords has deleted above the cutoffs, as far as holds allow."""
        topics = await self._topics_with_deleted_records(inventory := await self._inventory())
        topics = [each for each in topics if run.stream in (None, each.stream)]
        for topic in await with_remainders(inventory, topics):
            view, stream = await self._follower.current(), topic.stream
            found = DeletedRemainders(view, self._codec, topic)
            try:
                await found.find(self._catalog)
                if not found.offsets:
                    continue
                ends = {stream: Offset(max(found.offsets) + 1)}
                end = (await limit_retention(self._log, ends, request_deadline(self._log)))[stream]
                found.offsets = {offset for offset in found.offsets if offset < end}
                for file in found.files(self._catalog):
                    if edit := await self._rewriter.rewrite(view, [file], found.remove_from):
                        await self._publisher.publish(edit)
            except FileError as error:
                self._on_failure(view, error)

    async def _remove_deleted(self, run: ArchiveRun | None, ages: AgesAre) -> None:
        inventory = await self._inventory()
        if (edit := await self._rewriter.drop_dead(inventory)) is not None:
            await self._publisher.publish(edit)
            inventory = await self._inventory()
        view = inventory.view
        share = _DEAD_SHARE_IF_FULL if self._is_disk_full() else _DEAD_SHARE
        dead = await inventory.dead_bytes(share, partial(_must_erase, view, run, ages))
        # The files that need the least room come first, in case the disk is full.
        due = [[each.file] for each in sorted(dead, key=lambda e: e.file.stored.size - e.dead)]
        for failure in await self._tasks.rewrite(due, is_serial=self._is_disk_full()):
            self._on_failure(view, failure)

    async def _compact(self, run: ArchiveRun | None) -> None:
        """Compact up to the present trim mark, so that new records do not delay the other work."""
        covered, ends = set[StreamId](), dict[StreamId, Offset]()
        if run is not None and run.number != self._forced[0]:
            self._forced = run.number, set()
        # A run that waits for a file must not compact the other streams again in each pass.
        forced = self._forced[1]
        while True:
            inventory, ages = await self._inventory(), await self._ages()
            due = partial(due_streams, inventory, ages, self._uncompacted.find(inventory))
            limits = {} if run is None else await due(covered | forced, is_forced=True)
            limits = limits or await due(covered, is_forced=False)
            if not limits:
                return
            await self._eraser.limit_compaction(inventory.view, limits)
            ends = limits | ends
            try:
                progress = await self._tasks.compact(inventory.view, limits)
            except FileError as error:
                file = self._on_failure(inventory.view, error)
                covered |= {s for s in limits if self._catalog.may_affect(file, s)} or set(limits)
                continue
            # A pass that ran out of room for keys is continued.
            done = {s for s, each in progress.items() if each.until >= min(limits[s], ends[s])}
            covered |= done
            forced |= done

    async def _merge(self) -> None:
        view = await self._follower.current()
        skipped = {file.name for file in self._failures}
        while files := self._merges.next_merge(view.manifest.files, skipped):
            size = sum(file.stored.size for file in files)
            if fitting_file_bytes(size, view.status, self._log.archive.archivers) < size:
                # A merge frees nothing, and would take the room that cuts and deletions need.
                skipped.update(file.name for file in files)
                continue
            for error in await self._tasks.rewrite([files]):
                skipped.add(self._on_failure(view, error).name)
            view = self._follower.latest or view

    async def _update_names(self, inventory: Inventory) -> None:
        """Show deleted streams that have new records, and forget removed ones that have none."""
        view, written, empty = inventory.view, [], []
        without_rows = view.states.with_start.difference(inventory.ranges)
        for stream in sorted(view.states.hidden | without_rows):
            state, found = view.states[stream], inventory.ranges.get(stream)
            if state.is_hidden and found and await inventory.may_have_records(stream, state.start):
                written.append((stream, found.last))
            is_gone = found is None and 0 < state.start <= view.status.archived
            if is_gone and state.owner is PolicyOwner.TOPIC and not inventory.failure_of(stream):
                empty.append(stream)
        await self._forget(view, empty)
        if written:
            part_written = tuple(written[:STATES_PER_MESSAGE_MAX])
            await self._publisher.update_streams(StreamUpdates(written=part_written))

    async def _forget(self, view: ArchiveView, empty: list[StreamId]) -> None:
        """Have the sequencer forget the removed streams among those without archived records."""
        # Gateways remove a deleted topic's name only after many more, so these are sent in bulk.
        self._empty_count = min(self._empty_count, len(empty))
        if self._to_forget is None:
            if len(empty) < self._empty_count + STATES_PER_MESSAGE_MAX:
                return
            # The units may have later records, which only the stream's state can delete.
            self._to_forget = Offset(await self._log.tail(timeout=REQUEST_TIMEOUT_S)), set(empty)
        tail, earlier = self._to_forget
        if tail <= view.status.archived:
            due = [stream for stream in empty if stream in earlier]
            self._empty_count, self._to_forget = len(due), None
            for at in range(0, len(due), STATES_PER_MESSAGE_MAX):
                part = tuple(due[at : at + STATES_PER_MESSAGE_MAX])
                await self._publisher.update_streams(StreamUpdates(empty=part))


def _must_erase(
    view: ArchiveView, run: ArchiveRun | None, ages: AgesAre, summary: Contents
) -> bool:
    """Return True if a purge or a maximum lag requires some files' deleted records to go now."""
    if run is not None and run.purges:
        if (stream := run.stream) is None:
            return True
        if (found := summary.streams.get(stream)) and found.first < view.complete_from(stream):
            return True
    return bool(view.with_lag_max) and _is_overdue(view, summary, ages)


def _is_overdue(view: ArchiveView, summary: Contents, ages: AgesAre) -> bool:
    """Return True if a file has a deleted record that is older than its maximum compaction lag.

    Compaction ignores deleted records, so retention and trims would otherwise postpone erasure.
    """
    return any(
        (lag_s := view.state_of(stream).policy.lag_s_max)
        and found.first < min(view.start_of(stream), older_than(ages, lag_s))
        for stream, found in summary.streams.items()
    )
