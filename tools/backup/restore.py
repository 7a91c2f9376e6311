"""Formats the servers of a new cluster from a backup. Offline, using only the ports.

Each server's content depends only on the plan and the bootstrap, so the servers can be restored
separately, each on its own machine.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from heapq import nlargest

from msgspec.structs import replace
from xxhash import xxh3_64_intdigest

from corfu.archiver.files.file_tree import FileTree
from corfu.archiver.files.manifest import MANIFEST, DataFile, Manifest, stored_file
from corfu.archiver.files.placement import FilePlacement
from corfu.archiver.stores.identity import IDENTITY_NAME, ArchiverIdentity
from corfu.archiver.stores.store import ArchiveStore
from corfu.client.reads.gaps import LONG_LOSS_OFFSETS
from corfu.cluster.features import ClusterFeature
from corfu.cluster.layout import with_skip, without_ranges
from corfu.cluster.rights import DEFAULT_LABEL
from corfu.cluster.skips import PULSAR_OFFSET_END, first_number
from corfu.errors import UsageError
from corfu.gateway.kafka.broker.offset_skip import skip_entry
from corfu.messages import COMMANDS_STREAM, PULSAR_CATALOG, ArchivePlacement, StoredFile
from corfu.ports import Disk
from corfu.sequencer.paxos.acceptor import AcceptorDoubt
from corfu.sequencer.paxos.storage import ReplicaIdentity, format_folder
from corfu.sequencer.settings import SequencerSettings
from corfu.sequencer.state.archive import adopt_counts, incomplete_until
from corfu.sequencer.state.directory import Directory, Kind
from corfu.sequencer.state.erasures import repeat_erasures
from corfu.sequencer.state.guarded_rows import find_guarded
from corfu.sequencer.state.idle_archive import (
    ConfigureIdleArchive,
    idle_config_of,
    pause_idle_archive,
)
from corfu.sequencer.state.model import RESTORED_SLOT, Bootstrap, first_state
from corfu.storage_units.settings import UnitSettings
from corfu.storage_units.storage.identity import UnitIdentity
from corfu.storage_units.storage.loader import UnitLoader
from corfu.text.display import size_text
from corfu.types import ClusterId, Offset, Range, ReplicaId, UnitId

from .archive_builder import ArchiveBuilder, OnFile
from .archive_shares import restored_placement
from .catalog import Progress
from .directory import adapt_to_new_cluster, merge_later, replace_archive, turn_archive_on
from .erasures import LaterErasures
from .files import NO_GATEWAYS, EntryRow, copy_of, read_checked, read_image
from .kafka_replay import replayed_rows
from .plan import RestorePlan
from .rows import is_part_row, parts_of_row, rows_in
from .stores import SharedFolder, require_room_to_restore

_ABANDONED_MAX = 16
"""At most this many lost ranges become segments, of which a layout has a limited number."""


class Restorer:
    """Carries out a plan. Methods raise BackupFileError, StoreError and OSError.

    An interrupted replica or unit has no identity file, and so cannot be started.
    """

    def __init__(
        self,
        source: ArchiveStore,
        plan: RestorePlan,
        first_offset: Offset,
        progress: Progress,
        archive_digest: str | None = None,
    ) -> None:
        """Prepare the restore of a log that continues at `first_offset`.

        `archive_digest` is the result of that method on another machine, if there was one.
        """
        assert plan.tail < first_offset
        self.plan, self.first_offset = plan, first_offset
        self._source = source
        self._progress = progress
        self._archive_digest = archive_digest
        self._missing_until = Offset(0)
        """The built archive may lack the Kafka offsets of entries below this offset."""
        self._built: Manifest | None = None
        self._later_erasures: LaterErasures | None = None

    async def _erasures(self) -> LaterErasures:
        if self._later_erasures is None:
            plan = self.plan
            self._later_erasures = await LaterErasures.read(self._source, plan.point, plan.newest)
        return self._later_erasures

    async def repeats_erasures(self) -> bool:
        """Return True if the restored files may have records that the backup knows to be erased."""
        return bool((await self._erasures()).unfinished)

    async def has_unknown_erasures(self) -> bool:
        """Return True if later erasures may be missing, because the cluster did not list them."""
        return (await self._erasures()).has_unknown

    async def has_paused_idle_archive(self) -> bool:
        """Return True if the restored cluster's archive is idle, with paused policies."""
        if await self.has_archive():
            return False
        plan = self.plan
        directory = await read_image(self._source, plan.point.image)
        if plan.later is not None and directory.has_idle_archive:
            merge_later(directory, await read_image(self._source, plan.later.image), plan.end)
        return pause_idle_archive(directory)

    async def has_archive(self) -> bool:
        """Return True if the restored cluster has its archive on."""
        directory = await read_image(self._source, self.plan.point.image)
        return directory.has_archive or self.plan.rebuilds_archive or await self.repeats_erasures()

    async def overflows_pulsar_ids(self) -> bool:
        """Return True if the cluster has served Pulsar, and skips past `PULSAR_OFFSET_END`."""
        directory = await read_image(self._source, self.plan.point.image)
        has_pulsar = find_guarded(directory, PULSAR_CATALOG) is not None
        return has_pulsar and self.plan.tail < PULSAR_OFFSET_END <= self.first_offset

    async def archive_digest(self) -> str | None:
        """Return a digest of the archive if the restore builds one. All machines must agree."""
        return _digest_of(await self._manifest()) if self.plan.rebuilds_archive else None

    async def labels_with_rights(self) -> list[str]:
        """Return the labels of keys that have rules, quotas or a gateway mark."""
        directory = await read_image(self._source, self.plan.point.image)
        labels = (name.decode() for name in directory.entries(Kind.KEY_SETTINGS))
        return sorted(label for label in labels if label != DEFAULT_LABEL)

    async def lacks_rights(self) -> bool:
        """Return True if the cluster had rules or quotas, and the backup has left them out."""
        directory = await read_image(self._source, self.plan.point.image)
        return self.plan.point.requires_keys is None and directory.is_enabled(
            ClusterFeature.TENANTS
        )

    async def format_units(
        self,
        disks: Mapping[UnitId, Disk],
        bootstrap: Bootstrap,
        settings: UnitSettings,
        *,
        required: bool,
    ) -> None:
        """Format units of the bootstrap's chains with their entries. `required` demands keys.

        The `disks` are folders of one file system.
        """
        plan, chains = self.plan, bootstrap.chains
        offsets, skipped = Range(plan.trim_mark, self._tail), plan.skipped(self.first_offset)
        own = (each for each in plan.entries if plan.trim_mark <= each.start < each.end <= plan.end)
        size = sum(each.stored.size for each in own) // len(chains)
        members = [unit.id for unit in bootstrap.units if unit.id in disks]
        for id_ in members:
            require_room_to_restore(f"unit {id_}", size * len(members), disks[id_].free_bytes())
        loaders: list[list[UnitLoader]] = [[] for _ in chains]
        for unit in bootstrap.units:
            if unit.id in disks:
                identity = UnitIdentity(
                    bootstrap.cluster, unit.id, unit.incarnation, (), bootstrap.sync, "", clean=True
                )
                chain = next(number for number, each in enumerate(chains) if unit.id in each)
                place = chain, len(chains)
                loaders[chain].append(
                    UnitLoader(disks[unit.id], identity, settings, offsets, place, skipped)
                )
        shown = offsets.start
        count = sum(end - start for start, end in without_ranges(offsets, skipped))
        async for row in self._rows():
            offset = row.offset
            if row.entry is None:
                for loader in (each for own_loaders in loaders for each in own_loaders):
                    loader.add_lost(row.offsets)
            else:
                for loader in loaders[offset % len(chains)]:
                    loader.add(offset, row.entry)
            if 100 * (offset - shown) >= count:
                self._progress(f"restoring entries: offset {(shown := offset):,} of {plan.tail:,}")
        for chain_loaders in loaders:
            for loader in chain_loaders:
                loader.finish(required=required)

    @property
    def _tail(self) -> Offset:
        """The new log's tail. With gateways, its first offset has their `SkipKafkaOffsets`."""
        return Offset(self.first_offset + (self.plan.point.gateway_era != NO_GATEWAYS))

    async def _rows(self) -> AsyncGenerator[EntryRow, None]:
        """Yield the rows below the plan's end, and the later parts of their large appends.

        A large append belongs to the prefix that has its main entry. Moving the end back instead
        would drop acknowledged records, and the gateways' checkpoint could be among them.
        """
        plan, parts = self.plan, set[int]()
        if plan.evicted is None or plan.rebuilds_archive:
            rows = rows_in(self._source, plan.entries, plan.trim_mark, plan.tail)
        else:
            rows = replayed_rows(self._source, plan)
        async for row in rows:
            if row.offset < plan.end:
                if plan.tail > plan.end:
                    parts.update(part for part in parts_of_row(row) if part >= plan.end)
                yield row
            elif row.entry is None or (row.offset in parts and is_part_row(row)):
                yield row
        if self._tail > self.first_offset:
            stream = (await read_image(self._source, plan.point.image)).stream_id(COMMANDS_STREAM)
            assert stream is not None
            floor, time_us = first_number(self.first_offset), 1000 * max(0, plan.point.time_ms)
            yield EntryRow(self.first_offset, skip_entry(stream, floor, (), time_us))

    async def format_replicas(
        self,
        disks: Mapping[ReplicaId, Disk],
        bootstrap: Bootstrap,
        settings: SequencerSettings,
        archive: tuple[str, int],
        *,
        required: bool,
    ) -> None:
        """Format replicas. `archive` is the new `ArchiveConfig.store` and `copies`."""
        plan, layout = self.plan, bootstrap.layout()
        lost, skipped = plan.lost(plan.trim_mark), plan.skipped(self.first_offset)
        # A rebuild omits abandoned segments, whereas it lists each other lost offset.
        long = (each for each in lost if each.end - each.start >= LONG_LOSS_OFFSETS)
        abandoned = nlargest(_ABANDONED_MAX, long, key=lambda each: each.end - each.start)
        for gap in sorted([*skipped, *abandoned]):
            segments = with_skip(layout.segments, gap, is_lost=gap in abandoned)
            layout = replace(layout, segments=segments)
        state = replace(
            # The digest must be the bootstrap's, with which a later replica is formatted.
            first_state(bootstrap.layout()),
            active=layout,
            reserved_until=self._tail,
            closed_until=self._tail,
            trim_mark=plan.trim_mark,
            lost=lost,
        )
        directory = await self._directory(bootstrap, archive)
        for replica in bootstrap.replicas:
            if replica.id in disks:
                identity = ReplicaIdentity(bootstrap.cluster, replica.id, replica.incarnation)
                format_folder(
                    disks[replica.id], identity, RESTORED_SLOT, state, settings.journal,
                    AcceptorDoubt.BLANK, directory, required=required,
                )  # fmt: skip

    async def _directory(self, bootstrap: Bootstrap, archive: tuple[str, int]) -> Directory:
        plan, cluster = self.plan, bootstrap.cluster
        directory, missing_until = await read_image(self._source, plan.point.image), Offset(0)
        if plan.later is not None:
            later = await read_image(self._source, plan.later.image)
            if plan.rebuilds_archive:
                turn_archive_on(directory, later, plan.point.trim_mark)
                missing_until = incomplete_until(later)
            # Shapes must match the gateways' commands, and evicted ones are not restored.
            entries_end = plan.end if plan.evicted is None else plan.evicted.start
            merge_later(directory, later, entries_end, plan.end)
        erasures = await self._erasures()
        if erasures.unfinished:
            turn_archive_on(directory, erasures.directory, plan.point.trim_mark)
        adapt_to_new_cluster(directory, plan.end, self.first_offset)
        repeat_erasures(directory, erasures.unfinished)
        if (idle := idle_config_of(directory)) is not None:
            # The original's bucket and its number of archivers do not apply to the new cluster.
            ConfigureIdleArchive(replace(idle, store=archive[0], copies=1)).apply(directory)
        if directory.has_archive:
            old = await self._manifest()
            replace_archive(
                directory,
                number=old.number,
                manifest=_renamed_manifest(old, cluster)[0] if old.number else None,
                archived=plan.trim_mark if plan.rebuilds_archive else plan.point.archived,
                store=archive[0],
                copies=archive[1],
                placement=None if archive[0] else await self._placement(bootstrap, archive[1]),
            )
            missing_until = max(missing_until, self._missing_until)
            adopt_counts(
                directory, is_counted=bool(old.partition_ends), missing_until=missing_until
            )
        return directory

    async def _placement(self, bootstrap: Bootstrap, archivers: int) -> ArchivePlacement | None:
        directory = await read_image(self._source, self.plan.point.image)
        return restored_placement(directory, bootstrap, archivers)

    async def fill_archivers(
        self, folders: Mapping[int, ArchiveStore], bootstrap: Bootstrap, archivers: int
    ) -> None:
        """Copy their shares into the folders of some of the archivers, which count from 0."""
        cluster, targets = bootstrap.cluster, list(folders.values())
        if (state := await self._placement(bootstrap, archivers)) is None:
            await self.copy_archive(targets, cluster)
            return
        placement = FilePlacement(state)
        ids = {folder: state.members[number].id for number, folder in folders.items()}
        await self.copy_archive(targets, cluster, lambda to, name: placement.owns(ids[to], name))
        for folder, id_ in ids.items():
            await folder.put(IDENTITY_NAME, ArchiverIdentity(cluster, id_).encode())

    async def copy_archive(
        self,
        targets: Sequence[ArchiveStore],
        cluster: ClusterId,
        owns: Callable[[ArchiveStore, str], bool] = lambda _target, _name: True,
    ) -> None:
        """Copy the archive's files to the targets that own them, under the new cluster's names.

        Several targets are folders of one file system.
        """
        present = [(target, await target.sizes(cluster.hex())) for target in targets]

        async def put_built(file: DataFile, data: bytes) -> None:
            name = _renamed(file.stored, cluster).name
            for target, sizes in present:
                if owns(target, name):
                    await target.put(name, data)
                    sizes[name] = len(data)

        manifest, done = await self._manifest(put_built), 0
        total = size_text(sum(file.stored.size for file in manifest.files))
        size = 0
        for target, sizes in present:
            files = (_renamed(file.stored, cluster) for file in manifest.files)
            size += sum(e.size for e in files if e.name not in sizes and owns(target, e.name))
        for target in targets:
            if isinstance(target, SharedFolder):
                require_room_to_restore("an archiver", size, target.free_bytes())
        for stored in [*(file.stored for file in manifest.files), *manifest.erasures]:
            self._progress(f"restoring the archive: {size_text(done)} of {total}")
            new = _renamed(stored, cluster)
            owners = [each for each in present if owns(each[0], new.name)]
            if lacking := [target for target, sizes in owners if sizes.get(new.name) != new.size]:
                data = await read_checked(self._source, copy_of(stored))
                for target in lacking:
                    await target.put(new.name, data)
            done += new.size
        if manifest.number:
            own, data = _renamed_manifest(manifest, cluster)
            for target in targets:
                await target.put(own.name, data)

    async def _manifest(self, on_file: OnFile | None = None) -> Manifest:
        if self._built is None or on_file is not None:
            builder = ArchiveBuilder(self._source, self.plan, self._progress, on_file)
            self._built = (await self._erasures()).added_to(await builder.build())
            self._missing_until = builder.offsets.missing_until
        if self._archive_digest not in (None, _digest_of(self._built)):
            raise UsageError(
                "this machine builds another archive than corfu deploy init did: install the same "
                "version of corfu-log, with the same extras, on all machines"
            )
        return self._built


def _digest_of(manifest: Manifest) -> str:
    return f"{xxh3_64_intdigest(manifest.encode()):016x}"


def _renamed(file: StoredFile, cluster: ClusterId) -> StoredFile:
    return replace(file, name=f"{cluster.hex()}-{file.name.partition('-')[2]}")


def _renamed_manifest(manifest: Manifest, cluster: ClusterId) -> tuple[StoredFile, bytes]:
    files = FileTree(
        replace(file, stored=_renamed(file.stored, cluster)) for file in manifest.files
    )
    erasures = tuple(_renamed(file, cluster) for file in manifest.erasures)
    data = replace(manifest, files=files, erasures=erasures).encode()
    return stored_file(cluster, manifest.number, MANIFEST, data), data
