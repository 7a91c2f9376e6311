"""Brings an outdated or empty directory up to date with the log and the archive. No I/O.

Rule `outdated-deletes-nothing`: the directory may lack any later change. No id, fence or version
number that such a change could have used is used again, and no policy deletes before an operator
has checked it.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from msgspec.structs import replace

from corfu.archiver.files.file_selection import readable_streams
from corfu.cluster.features import ClusterFeature
from corfu.cluster.trim_holds import OVERDUE_CELL, POINTER_CELL, REQUEST_CELL
from corfu.formats import schema
from corfu.formats.key_placement import FIRST_MURMUR2_ID
from corfu.formats.labels import NO_STREAM
from corfu.gateway.kafka.broker.checkpoints import CheckpointPointer
from corfu.gateway.kafka.state.model import GatewayState
from corfu.messages import (
    GATEWAYS_GROUP,
    INTERNAL_STREAMS,
    KEEP_FOREVER,
    PULSAR_CATALOG,
    PULSAR_GROUP,
    ArchiveConfig,
    ArchivePlacement,
    GuardedInfo,
    GuardedKind,
    PolicyOwner,
    Retention,
    Shape,
    ShapedStream,
    guarded_name_problem,
    is_internal,
    name_problem,
)
from corfu.sequencer.handlers.features import INITIAL_FEATURES
from corfu.sequencer.state.archive import (
    ArchiveProgress,
    ConfigureArchive,
    RaiseLogStart,
    adopt_counts,
    config_of,
    progress_of,
    store_progress,
)
from corfu.sequencer.state.archive_move import finish_move
from corfu.sequencer.state.archive_placement import ReplacePlacement, has_placement
from corfu.sequencer.state.directory import (
    ARCHIVE_CONFIG,
    STREAMS_REVISION,
    Directory,
    DirectoryCommand,
    Kind,
)
from corfu.sequencer.state.erasures import erasures_of, record_finished_erasure, repeat_erasures
from corfu.sequencer.state.gateways import ChangeCell, ChangeShapes, cell_of
from corfu.sequencer.state.groups import add_group, highest_fence, restart_groups
from corfu.sequencer.state.guarded_rows import all_guarded, readable_id, store_guarded
from corfu.sequencer.state.holds import forget_holds
from corfu.sequencer.state.idle_archive import pause_idle_archive
from corfu.sequencer.state.marks import ARCHIVED, LOG_START, log_start_of, mark_of, raise_mark
from corfu.sequencer.state.mixed_writers import RecordPlainWriters
from corfu.sequencer.state.model import enabling_command
from corfu.sequencer.state.policies import (
    manage_topics,
    set_guarded_policies,
    state_of,
    store_state,
)
from corfu.sequencer.state.retention import ChangeRetention, retention_of
from corfu.sequencer.state.services import forget_services
from corfu.text.display import retention_text
from corfu.text.escaping import escape_name
from corfu.types import Offset, Position, Range, Slot, StreamId

from .archive import FoundArchive
from .contents import LogContents
from .servers import RecoveryError

_IDS_SKIPPED = 1 << 20
_NUMBERS_SKIPPED = 1 << 32
_HOT_S, _HOT_BYTES = 3600, 4 * 10**9
"""The limits of an archive whose settings are lost: the defaults of `corfu archive on`."""


@dataclass(frozen=True)
class DirectoryHints:
    """What the operator knows, and the folders do not.

    Attributes:
        names: The names of streams by id, each with its kind if it is guarded.
        is_trimmed: Offsets that neither the units nor the archive have were deleted on purpose.
        store: The URL of the archive's object store; "" for folders.
    """

    names: Mapping[StreamId, tuple[str, GuardedKind | None]] = field(default_factory=dict)
    is_trimmed: bool = False
    store: str = ""


class FoundStream(NamedTuple):
    """A stream that the directory lacked, with the name that it gets."""

    id: StreamId
    name: str
    entries: int
    sample: str


class DirectoryUpdate:
    """Changes a directory in place. Methods raise RecoveryError.

    Attributes:
        streams: The streams that were added.
        notes: What the operator must know or do afterwards.
    """

    def __init__(self, directory: Directory, slot: Slot, log: Range, hints: DirectoryHints) -> None:
        """`log` has the units' trim mark and the tail. The result is the directory of `slot`."""
        self.streams: list[FoundStream] = []
        self.notes: list[str] = []
        self._directory, self._slot, self._log, self._hints = directory, slot, log, hints
        self._known_until = directory.number(Kind.OWN, b"id")

    def run(self, contents: LogContents, archive: FoundArchive | None, generations: int) -> None:
        """Add what was found. The directory may have missed this many `generations` of changes."""
        directory, topics = self._directory, contents.newest_topics()
        self._execute(enabling_command(ClusterFeature.DIRECTORY))
        ids = [self._known_until, *contents.entries, *self._hints.names]
        ids += [] if topics is None else [*topics.streams, *topics.generations]
        if topics is not None or directory.has_gateways:
            ids.append(FIRST_MURMUR2_ID)
        # Any writer can label an entry with any id, which must not use up the ids.
        highest = max(id_ for id_ in ids if id_ < 1 << 31)
        directory.put_number(Kind.OWN, b"id", highest + generations * _IDS_SKIPPED)
        self._skip_numbers(generations * _NUMBERS_SKIPPED)
        if topics is not None:
            self._add_gateways(contents, topics.level)
        if archive is None:
            self._stop_retention()
        else:
            self._add_archive(archive, generations * _NUMBERS_SKIPPED)
            self._repeat_erasures(archive)
        if topics is not None:
            self._add_topics(contents, topics)
        self._add_streams(contents)
        self._sort_streams()
        # Rule `plain-writers-recorded`: running clients may rely on a row that was lost.
        for stream in all_guarded(directory):
            self._execute(RecordPlainWriters(stream.name))
        forget_holds(directory, Kind.SUBSCRIPTION_HOLD)
        forget_services(directory)
        fence = max([highest_fence(directory), *(() if topics is None else topics.fences)])
        restart_groups(
            directory, Position(self._log.end, 0), fence + generations * _NUMBERS_SKIPPED
        )

    def name_revived(self, archive: FoundArchive | None, *, has_old_units: bool) -> bool:
        """After `run`, note the streams whose records may return (rule `erased-stays-erased`).

        Nothing shows which deletions the directory has missed, or that a manifest is the last one.
        But a deletion or an erasure ends only after an eviction, so it affects only records below
        the trim mark. If the units may have missed an eviction too, any stream is at risk.

        Returns True if it has named a stream.
        """
        directory, trim_mark = self._directory, self._log.start
        log_start = log_start_of(directory, trim_mark)
        names = {each.id: each.name for each in all_guarded(directory)}
        for name, row in directory.entries(Kind.STREAM).items():
            if not is_internal(name.decode()):
                names[StreamId(int.from_bytes(row, "little"))] = name.decode()

        def start_of(stream: StreamId) -> Offset:
            return max(log_start, state_of(directory, stream).start)

        streams: set[StreamId] = set()
        if archive is not None:
            streams = readable_streams(archive.manifest.files, trim_mark, names, start_of)
            has_old_units |= any(
                e.passed > trim_mark for e in archive.manifest.compactions.values()
            )
        if has_old_units or erasures_of(directory).finished_until > trim_mark:
            streams.update(names)
        if streams:
            listed = sorted(escape_name(names.get(each, f"stream {each}")) for each in streams)
            self.notes.append(
                "repeat the recent deletions, and the erasures that the given archive has missed. "
                f"Their records may return in {', '.join(listed)}"
            )
        return bool(streams)

    def _execute(self, command: DirectoryCommand) -> None:
        if refusal := self._directory.execute(self._slot, command):
            raise RecoveryError(f"the directory cannot be brought up to date: {refusal}")

    def _skip_numbers(self, count: int) -> None:
        """Make running gateways take the cells for newer than those that they have seen."""
        for name in list(self._directory.entries(Kind.CELL)):
            cell = cell_of(self._directory, name.decode())
            # The numbers of these two are offsets.
            if (
                cell is not None
                and cell.name not in (REQUEST_CELL, OVERDUE_CELL)
                and cell.number < 1 << 63
            ):
                self._execute(ChangeCell(replace(cell, number=cell.number + count)))

    def _stop_retention(self) -> None:
        if pause_idle_archive(self._directory):
            self.notes.append(
                "the retention of topics is paused: check it, and then run corfu archive on "
                "--when-needed"
            )
        if (old := retention_of(self._directory)).trims:
            self._execute(ChangeRetention(Retention(old.revision + 1, 0, 0)))
            self.notes.append(
                f"retention is turned off. It kept {retention_text(old.time_s, old.size_bytes)}: "
                "set it again with corfu retention set"
            )

    def _adopt_store(self, archive: FoundArchive) -> None:
        """Finish a move that the survivor has missed, if a newer manifest is in an object store."""
        directory, store = self._directory, self._hints.store
        config = config_of(directory)
        assert config is not None
        if store and not config.store and directory.is_enabled(ClusterFeature.RELEASE_0_6):
            if len(archive.stores) > 1:
                raise RecoveryError(
                    f"the archive may have moved: give --archive either {store} or the folders"
                )
            finish_move(directory, store, ())
            self.notes.append(f"the archive has moved from the archivers' folders to {store}")

    def _add_archive(self, archive: FoundArchive, skipped: int) -> None:
        directory, manifest, trim_mark = self._directory, archive.manifest, self._log.start
        if not directory.has_archive:
            self._execute(enabling_command(ClusterFeature.ARCHIVE))
            new = ArchiveConfig(1, self._hints.store, _HOT_S, _HOT_BYTES, len(archive.stores))
            self._execute(ConfigureArchive(new))
        if archive.is_spread and not has_placement(directory):
            if not directory.is_enabled(ClusterFeature.RELEASE_0_5):
                self._execute(enabling_command(ClusterFeature.RELEASE_0_5))
            self._execute(ReplacePlacement(ArchivePlacement(revision=1), copies=1))
            self.notes.append(
                "no archiver has every file, so each file keeps as many copies as the chains have"
            )
        progress = progress_of(directory)
        config = config_of(directory)
        assert config is not None
        source = config.store or "the folders of all archivers"
        if manifest.number < progress.number:
            raise RecoveryError(
                f"the archive has manifest {progress.number} or a later one, but the newest found "
                f"is {manifest.number}: give {source}, with --archive"
            )
        if (end := max(manifest.end, mark_of(directory, LOG_START))) < trim_mark:
            if not self._hints.is_trimmed:
                raise RecoveryError(
                    f"the archive ends at offset {end:,}, but the units begin at {trim_mark:,}: "
                    f"give {source}, with --archive. Only if corfu trim has "
                    f"deleted everything below {trim_mark:,}, add --trimmed"
                )
            self._execute(RaiseLogStart(trim_mark))
        raise_mark(directory, ARCHIVED, manifest.end)
        adopt_counts(directory, is_counted=bool(manifest.partition_ends), missing_until=Offset(0))
        if manifest.number > progress.number:
            run = progress.run
            store_progress(
                directory, ArchiveProgress(manifest.number, archive.file, run, run.number)
            )
            self._adopt_store(archive)
            if manifest.compactions:
                # A manifest does not show whether a compaction or an erasure has removed records.
                passed = max(each.passed for each in manifest.compactions.values())
                record_finished_erasure(directory, passed)
        revision = directory.number(Kind.ARCHIVE, STREAMS_REVISION)
        directory.put_number(Kind.ARCHIVE, STREAMS_REVISION, revision + skipped)
        config = config_of(directory)
        assert config is not None
        config = replace(config, revision=config.revision + skipped, is_paused=True)
        directory.put(Kind.ARCHIVE, ARCHIVE_CONFIG, schema.pack(config))
        self.notes.append(
            "retention and compaction are paused: check the policies, and then run corfu archive on"
        )

    def _repeat_erasures(self, archive: FoundArchive) -> None:
        """If the units have missed the eviction of an erasure, admit no client before another one.

        The archive's files lack the records of its own list, so one erasure suffices for that.
        """
        if (last := archive.last_erasure) is None:
            return
        for feature in (*INITIAL_FEATURES, ClusterFeature.RELEASE_0_7):
            if not self._directory.is_enabled(feature):
                self._execute(enabling_command(feature))
        # Dead letters and the copies of transactions are above the tail, and below `passed`.
        passed = (each.passed for each in archive.manifest.compactions.values())
        if max([last.tail, *passed]) > self._log.start:
            repeat_erasures(self._directory, [last])
            self.notes.append("clients are admitted once the archivers have repeated the erasures")

    def _add_gateways(self, contents: LogContents, level: int) -> None:
        """Point at the newest checkpoint. The one that the directory names may be trimmed."""
        assert contents.checkpoint is not None
        directory, (state, last_part) = self._directory, contents.checkpoint
        for name, id_ in zip(INTERNAL_STREAMS, state.streams, strict=True):
            directory.put_number(Kind.STREAM, name.encode(), id_)
        if directory.get(Kind.GROUP, GATEWAYS_GROUP.encode()) is None:
            add_group(directory, GATEWAYS_GROUP, (state.streams.notes,), Position(Offset(0), 0))
        self._execute(enabling_command(ClusterFeature.GATEWAYS))
        cell = cell_of(directory, POINTER_CELL)
        old = CheckpointPointer(level=level) if cell is None else CheckpointPointer.of_cell(cell)
        new = CheckpointPointer(state.era, 0, state.at, last_part, state.work)
        # Gateways compete for an era with different states, and only the pointer shows the winner.
        if old.era >= new.era and old.at >= min(self._log.start, new.at):
            new = old
        floor = max(old.floor, state.highest) + _NUMBERS_SKIPPED
        new = new._replace(floor=floor, level=max(old.level, level))
        self._execute(
            ChangeCell(new.to_cell(_NUMBERS_SKIPPED if cell is None else cell.number + 1))
        )

    def _add_topics(self, contents: LogContents, state: GatewayState) -> None:
        directory = self._directory
        for topic in state.topics.values():
            if topic.stream <= self._known_until or topic.stream in self._hints.names:
                continue
            self._add_stream(contents, topic.stream, topic.name, None)
            is_compacted = "compact" in topic.configs.get("cleanup.policy", "")
            shape = Shape(len(topic.partitions), topic.hash, is_compacted, state.at)
            self._execute(ChangeShapes((ShapedStream(topic.name, shape),)))
            if directory.has_archive and topic.generation != topic.stream:
                manage_topics(directory, [topic.name.encode()])

    def _add_streams(self, contents: LogContents) -> None:
        directory, names = self._directory, self._hints.names
        listed = {NO_STREAM, *(stream.id for stream in all_guarded(directory))}
        listed |= {
            StreamId(int.from_bytes(row, "little"))
            for row in directory.entries(Kind.STREAM).values()
        }
        # A lower id that has no name belongs to a stream that was deleted.
        found = {id_ for id_ in contents.entries if id_ > self._known_until} - listed
        for id_ in sorted({*found, *names}):
            name, kind = names.get(id_, (f"recovered-{id_}", None))
            if readable_id(directory, name) == id_:
                continue
            if id_ in listed or readable_id(directory, name) is not None:
                raise RecoveryError(f"stream {id_} has another name, or {name!r} another id")
            if problem := (name_problem if kind is None else guarded_name_problem)(name):
                raise RecoveryError(problem)
            self._add_stream(contents, id_, name, kind)
        self.notes += contents.bad_files
        if contents.unreadable:
            self.notes.append(
                f"the streams of {contents.unreadable:,} entries are unknown, because their labels "
                "cannot be decoded here. The entries are kept"
            )

    def _add_stream(
        self, contents: LogContents, id_: StreamId, name: str, kind: GuardedKind | None
    ) -> None:
        directory = self._directory
        sample = contents.samples.get(id_, "")
        self.streams.append(FoundStream(id_, name, contents.entries[id_], sample))
        if directory.has_archive and retention_of(directory).trims:
            # The stream's own policy is unknown, and may have kept more than the log's.
            kept = replace(state_of(directory, id_), owner=PolicyOwner.ADMIN, policy=KEEP_FOREVER)
            store_state(directory, kept)
        if kind is None:
            directory.put_number(Kind.STREAM, name.encode(), id_)
            if directory.has_removal:
                directory.put(Kind.PERMANENT, name.encode(), b"")
            return
        self._execute(enabling_command(ClusterFeature.GUARDED))
        stream = GuardedInfo(name, id_, kind, log_start_of(directory, self._log.start))
        store_guarded(directory, stream)
        if stream.start:
            self.notes.append(
                f"{name} lacks what was written below offset {stream.start:,}, if any"
            )
        if name == PULSAR_CATALOG:
            add_group(directory, PULSAR_GROUP, (id_,), Position(stream.start, 0))
        if directory.has_archive:
            set_guarded_policies(directory, [stream])

    def _sort_streams(self) -> None:
        """Put the streams in the order of their ids, in which clients expect them."""
        rows = self._directory.entries(Kind.STREAM).items()
        for name, row in sorted(rows, key=lambda each: int.from_bytes(each[1], "little")):
            self._directory.remove(Kind.STREAM, name)
            self._directory.put(Kind.STREAM, name, row)
