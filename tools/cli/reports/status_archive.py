"""The archive and the last backup, as text and JSON, and the sizes of the archived streams."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from corfu.admin.admin_client import AdminClient
from corfu.admin.archive_status import query_archivers
from corfu.formats.archive_results import ArchiveUsage
from corfu.health.archive_report import ArchiveReport
from corfu.health.status import ClusterStatus, NewestBackup
from corfu.messages import (
    UNKNOWN_STREAM,
    ArchiverInfo,
    ArchiveStatus,
    FindGuarded,
    GetArchiveUsage,
    GuardedAre,
)
from corfu.text.display import counted, duration_text, size_text
from corfu.text.escaping import escape_name
from corfu.types import StreamId

_STREAMS_IN_TEXT_MAX = 5


@dataclass(frozen=True, slots=True)
class StreamSize:
    """The bytes that the archive keeps of a stream. `name` is None if the stream has none."""

    id: StreamId
    name: str | None
    kept_bytes: int

    @property
    def label(self) -> str:
        """The stream's name, or else a description in parentheses."""
        if self.name is not None:
            return self.name
        if self.id == UNKNOWN_STREAM:
            return "(unreadable entries)"
        return f"(stream {self.id})" if self.id else "(no stream)"


@dataclass(frozen=True, slots=True)
class ArchiveSizes:
    """The size of one copy of the archive, and of its streams, the largest first."""

    files: int
    stored_bytes: int
    dead_bytes: int
    streams: tuple[StreamSize, ...]
    key_index_bytes: int
    unindexed_files: int


def idle_archive_line(archivers: tuple[ArchiverInfo, ...]) -> str:
    """Return the line of `corfu status` about an idle archive."""
    if not archivers:
        return (
            "archive: idle, with no archiver; for compaction, deletion and retention by stream, "
            "run corfu archive start --data DIR"
        )
    addresses = ", ".join(str(each.address) for each in archivers)
    return f"archive: idle until it is needed; {counted(len(archivers), 'archiver')}: {addresses}"


async def read_sizes(client: AdminClient, status: ClusterStatus) -> ArchiveSizes | None:
    """Ask an archiver for the size of each stream. Return None if none reports it in time."""
    if (archive := status.archive) is None or (leader := status.leader_address) is None:
        return None
    usage = await query_archivers(client, archive, GetArchiveUsage)
    if not isinstance(usage, ArchiveUsage) or (streams := await client.streams(leader)) is None:
        return None
    names = {each.id: each.name for each in streams}
    after, more = StreamId(0), any(each.stream not in names for each in usage.streams)
    while more:
        if (page := await client.fetch(leader, GuardedAre, FindGuarded, (), after)) is None:
            return None
        names |= {each.id: each.name for each in page.streams}
        after, more = page.streams[-1].id if page.streams else after, page.more
    return sizes_of(usage, names)


def sizes_of(usage: ArchiveUsage, names: Mapping[StreamId, str]) -> ArchiveSizes:
    """Return the sizes in an archiver's result, without the streams that keep nothing."""
    kept = [StreamSize(e.stream, names.get(e.stream), e.kept_bytes) for e in usage.streams]
    streams = sorted((each for each in kept if each.kept_bytes), key=lambda e: -e.kept_bytes)
    return ArchiveSizes(
        usage.files,
        usage.stored_bytes,
        usage.dead_bytes,
        tuple(streams),
        usage.key_index_bytes,
        usage.unindexed_files,
    )


def copies_text(archive: ArchiveReport) -> str:
    """Return how many of their copies the files have."""
    if archive.copies is None:
        return "unknown"
    required = 0 if archive.status.config.store else archive.required_copies
    placement = archive.members.placement
    text = f"{archive.copies} of {max(archive.copies_wanted, required)}"
    if placement is None or len(placement.active) <= placement.copies:
        return text
    bound = "at least " if archive.copies < archive.copies_wanted else ""
    return f"{bound}{text}, spread over {len(placement.active)} archivers"


def archive_summary(archive: ArchiveReport) -> str:
    """Return the archive's lag and copies in one line."""
    status = archive.status
    copies = copies_text(archive)
    return (
        f"archived below {status.archived:,}, lag {_seconds_text(status.lag_s)}, evicted below "
        f"{status.trim_mark:,}, {'archivers' if status.config.store else 'copies'}: {copies}"
    )


def backup_text(backup: NewestBackup) -> str:
    """Return the line about the last backup."""
    return f"last backup: {_seconds_text(backup.age_s)} ago, below offset {backup.offset:,}"


def _seconds_text(seconds: int) -> str:
    return f"{seconds} s" if seconds < 60 else duration_text(seconds)


def archive_lines(archive: ArchiveReport, sizes: ArchiveSizes | None) -> list[str]:
    """Return the lines of `corfu status` about the archive and its largest streams."""
    store = escape_name(archive.status.config.store)
    lines = [f"archive{f' in {store}' if store else ''}: {archive_summary(archive)}"]
    if sizes is None:
        return [*lines, "archive size: unknown, because no archiver has reported it in time"]
    lines.append(
        f"archive size: {size_text(sizes.stored_bytes)} in {counted(sizes.files, 'file')}, of "
        f"which {size_text(sizes.dead_bytes)} are deleted records"
    )
    shown = sizes.streams[:_STREAMS_IN_TEXT_MAX]
    texts = [f"{escape_name(each.label)} {size_text(each.kept_bytes)}" for each in shown]
    if more := len(sizes.streams) - len(shown):
        texts.append(f"and {more:,} more (see corfu archive show)")
    return [*lines, f"archived streams: {', '.join(texts)}"] if texts else lines


def archive_json(
    archive: ArchiveReport, sizes: ArchiveSizes | None = None, streams_max: int | None = None
) -> dict[str, object]:
    """Return the archive as JSON values, with at most `streams_max` of the largest streams."""
    status = archive.status
    return {
        "store": status.config.store or None,
        "moves_to": archive.members.moves_to or None,
        "paused": status.config.is_paused,
        "archived_until": status.archived,
        "evicted_until": status.trim_mark,
        "lag_s": status.lag_s,
        "lag_offsets": lag_offsets(status),
        "copies": archive.copies,
        "copies_wanted": archive.copies_wanted,
        "placement": _placement_json(archive),
        "archivers": [
            {
                "id": each.id.hex(),
                "address": str(each.address),
                "version": each.version,
                "worker": not number,
                "state": archive.state_of(each),
                "complete": archive.has_every_file(each),
                "missing_files": each.missing_files,
                "surplus_files": archive.surplus_files(each),
                "retiring": archive.is_retiring(each),
                "stored_bytes": each.stored_bytes,
                "free_bytes": each.free_bytes,
                "problem": each.problem or None,
            }
            for number, each in enumerate(archive.archivers or ())
        ],
        "size": None if sizes is None else _sizes_json(sizes, streams_max),
    }


def _placement_json(archive: ArchiveReport) -> dict[str, object] | None:
    if (placement := archive.members.placement) is None:
        return None
    members = [
        {
            "address": str(each.address),
            "zone": each.zone or None,
            "machine": each.machine,
            "retiring": each.is_retiring,
        }
        for each in placement.members
    ]
    return {"copies": placement.copies, "members": members}


def lag_offsets(status: ArchiveStatus) -> int:
    """Return the number of closed offsets that are not archived."""
    return max(0, status.closed_until - status.archived)


def _sizes_json(sizes: ArchiveSizes, streams_max: int | None) -> dict[str, object]:
    return {
        "files": sizes.files,
        "stored_bytes": sizes.stored_bytes,
        "dead_bytes": sizes.dead_bytes,
        "key_index_bytes": sizes.key_index_bytes,
        "unindexed_files": sizes.unindexed_files,
        "stream_count": len(sizes.streams),
        "streams": [
            {"id": each.id, "name": each.name, "label": each.label, "bytes": each.kept_bytes}
            for each in sizes.streams[:streams_max]
        ],
    }
