"""Direct access to the files of a simulated archive, on the archivers' disks or in the store."""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterable, Iterator
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from corfu.archiver.files.data_file import decode_footer
from corfu.archiver.files.entries import OpenEntry, describe
from corfu.archiver.files.manifest import DataFile, PartitionKey, number_in
from corfu.archiver.files.placement import FilePlacement
from corfu.archiver.reads.partition_sizes import partition_sizes
from corfu.archiver.stores.identity import read_identity
from corfu.formats.archived_entry import Row, TransactionSpan, decode_rows
from corfu.formats.compression import Compression, EntryCodec
from corfu.formats.labels import NO_STREAM
from corfu.messages import ARCHIVERS_MAX, ArchivePlacement, StoredFile
from corfu.tools.lab.sim.machine.disk import FolderCopy
from corfu.tools.lab.sim.machine.object_store import SimObjectStore
from corfu.tools.lab.sim.world import Host, World
from corfu.types import Position, StreamId

NAME_HEADER = "name"
"""The header in which the archive's workload gives each record of a stream a unique name."""


class StoredRecord(NamedTuple):
    """A record in an archive file.

    Attributes:
        position: Its position in the log.
        stream: Its stream, or the stream of its topic.
        key: Its key.
        data: Its data, or None for a tombstone.
        name: The value of its `NAME_HEADER`, if any.
        views: Who reads it: its stream's id for native readers, and its partition for Kafka's.
        kafka_offset: Its offset in that partition.
        partition: That partition or, for a transaction's copy, the partition of the original.
    """

    position: Position
    stream: StreamId
    key: bytes | None
    data: bytes | None
    name: bytes | None
    views: tuple[Hashable, ...]
    kafka_offset: int | None
    partition: PartitionKey | None = None


class FileContents(NamedTuple):
    """The records of a data file, and the size of each stream and partition in each entry.

    `losses` has the first and last offset of each lost range that it records.
    """

    records: list[StoredRecord]
    sizes: dict[tuple[StreamId, int], int]
    losses: set[tuple[int, int]]
    partition_sizes: Counter[tuple[PartitionKey, int]]


class ArchiveFiles:
    """Finds, decodes and replaces files, without a request to any server.

    Attributes:
        object_store: The run's object store, if it has one.
        store: That store while the archive is in it, and otherwise None.
        hidden: The content of the files that a fault has removed everywhere for a while.
        ever_hidden: The names of all files that were ever hidden.
        destroyed: The files of which a fault has destroyed all copies before their eviction.
        placement: The current placement.
        owner_count_min: The fewest owners in any placement under which copies could be deleted.
        has_lost_disk: Whether an archiver was lost permanently.
    """

    def __init__(self, world: World, store: SimObjectStore | None) -> None:
        self._world = world
        self._codec = EntryCodec(Compression())
        self.object_store = store
        self.store = None if world.options.archive_moves else store
        self.hidden: dict[str, bytes] = {}
        self.ever_hidden: set[str] = set()
        self.destroyed: list[DataFile] = []
        self.placement = FilePlacement()
        self.owner_count_min = ARCHIVERS_MAX
        self.has_lost_disk = False

    def on_placement(self, state: ArchivePlacement | None) -> None:
        """Record the placement in the directory."""
        if state != self.placement.state:
            self.placement = FilePlacement(state)
        if state is not None and len(state.members) > state.owner_count:
            self.owner_count_min = min(self.owner_count_min, state.owner_count)

    def replace(self, name: str, data: bytes | None, hosts: list[Host]) -> None:
        """Write or remove a file in the object store, or else at these stopped archivers."""
        if self.store is None:
            for host in hosts:
                files = {**host.disk.copy().files, name: data}
                host.disk.restore(FolderCopy({k: v for k, v in files.items() if v is not None}))
        elif data is None:
            self.store.objects.pop(name, None)
        else:
            self.store.objects[name] = data

    def owns(self, host: Host, name: str) -> bool:
        """Return True if an archiver must store a file."""
        if not self.placement.places(name):
            return True
        identity = read_identity(host.disk)
        return identity is not None and self.placement.owns(identity.id, name)

    def has_other_copy(self, file: StoredFile, host: Host) -> bool:
        """Return True if a file outlives one copy. A surplus copy may be about to be deleted."""
        others = [each for each in self.holders(file) if each is not host]
        return self.store is not None or any(self.owns(each, file.name) for each in others)

    def can_lose(self, host: Host, files: Iterable[StoredFile], number: int) -> bool:
        """Return True if others have an archiver's files of manifest `number`, and later ones."""
        world = self._world
        others = [each.disk for each in world.archiver_hosts if each is not host]
        pending = [n for n in host.disk.names() if (number_in(n, world.cluster) or 0) > number]
        is_copied = all(any(disk.is_durable(name) for disk in others) for name in pending)
        return is_copied and all(self.has_other_copy(file, host) for file in files)

    def holders(self, file: StoredFile) -> list[Host]:
        """Return the archivers that have an intact copy, which would survive a power cut."""
        return [
            host
            for host in self._world.archiver_hosts
            if host.disk.is_durable(file.name)
            and xxh3_64_intdigest(host.disk.read(file.name, 0, file.size)) == file.digest
        ]

    def places(self, file: StoredFile) -> list[str]:
        """Return the names of the archivers, or of the store, that have an intact copy."""
        if self.store is not None:
            data = self.store.objects.get(file.name)
            return ["the store"] if data and xxh3_64_intdigest(data) == file.digest else []
        return [host.name for host in self.holders(file)]

    def read(self, file: StoredFile) -> bytes | None:
        """Return a file's content; None if there is no intact and durable copy."""
        if file.name in self.hidden:
            return self.hidden[file.name]
        if self.store is not None:
            return self.store.objects.get(file.name)
        holders = self.holders(file)
        return holders[0].disk.read(file.name, 0, file.size) if holders else None

    def names_by_place(self) -> dict[str, set[str]]:
        """Return the names of the archive's files in the store, and on each archiver's disk."""
        world = self._world
        places = {host.name: host.disk.names() for host in world.archiver_hosts}
        if self.store is not None:
            places["the store"] = list(self.store.objects)
        return {
            place: {
                name
                for name in names
                if number_in(name.removesuffix(".tmp"), world.cluster) is not None
            }
            for place, names in places.items()
        }

    def decode(self, file: DataFile, data: bytes) -> FileContents:
        """Decode a whole data file."""
        contents = FileContents([], {}, set(), Counter())
        for block in decode_footer(file, data[file.footer_at :]):
            for row in decode_rows(data[block.position : block.position + block.length]):
                if row.entry:
                    contents.records.extend(self._records_of(row))
                    sizes = describe(row, self._codec)[0]
                    contents.sizes.update(((each, row.offset), size) for each, size in sizes)
                    for key, found in partition_sizes(row, sizes, self._codec):
                        contents.partition_sizes[key, row.offset] += found.counted
                else:
                    first = row.details.lost_from
                    contents.losses.add((row.offset if first is None else first, row.offset))
        return contents

    def _records_of(self, row: Row) -> Iterator[StoredRecord]:
        entry = OpenEntry(row, self._codec)
        if not entry.value.headers:
            for index, plain in enumerate(entry.value.records):
                position = Position(row.offset, entry.original_index(index))
                yield StoredRecord(position, NO_STREAM, None, plain, None, (NO_STREAM,), None)
            return
        for group in entry.groups():
            if group.is_marker:
                continue
            # An aborted record is in no view. `same_answers.py` checks that it is served.
            span = None if isinstance(group.span, TransactionSpan) else group.span
            views: tuple[Hashable, ...] = (group.stream,) if group.is_native else ()
            views += () if span is None else ((span.generation, span.partition),)
            fields = zip(group.indexes, group.deltas, group.kafka_records(), strict=True)
            for index, delta, (key, data, headers, _) in fields:
                yield StoredRecord(
                    Position(row.offset, entry.original_index(index)),
                    group.stream,
                    key,
                    data,
                    dict(headers).get(NAME_HEADER),
                    views,
                    None if span is None else span.offset + delta,
                    group.partition,
                )
