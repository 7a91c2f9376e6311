"""The archive and the last backup, in `corfu status`, `corfu top` and the console."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace

from corfu.admin.admin_client import SERVER_TIMEOUT_S, AdminClient, Counts, leader_with
from corfu.archiver_connection import ArchiverConnection, MakeQuery
from corfu.client.settings import ClientSettings
from corfu.cluster.archive_counts import COUNTS_CELL, missing_offsets_warning
from corfu.cluster.stopped_archivers import (
    is_repair_failing,
    may_lack_every_copy,
    only_copy_text,
    stopped_members,
)
from corfu.formats.archive_results import ArchiveProblem, ArchiveResult, ArchiveUsage, EntryPage
from corfu.formats.archived_entry import Row, decode_rows
from corfu.health.summary import Health, lost_texts
from corfu.messages import (
    ERASURES_COUNTER,
    EVERY_START,
    MOVING_COUNTER,
    PURGE_S_MAX,
    REQUIRED_COPIES_COUNTER,
    UNKNOWN_STREAM,
    ArchiveIs,
    ArchiveMember,
    ArchiveMembership,
    ArchiverInfo,
    ArchiveStatus,
    CellsAre,
    FindGuarded,
    GetArchive,
    GetArchiveMove,
    GetArchiveUsage,
    GetCells,
    GetLayout,
    GetPurge,
    GuardedAre,
    LayoutWithheld,
    Message,
    PurgeIs,
    ReadArchive,
)
from corfu.messages.overloads import GetArchiveMembers, GetErasures
from corfu.ports import UnansweredError
from corfu.text.display import duration_text, size_text
from corfu.text.escaping import escape_name
from corfu.tools.cli.common.tables import counted, offset_range_text
from corfu.tools.cli.reports.client_path import archiver_link_problems
from corfu.tools.cli.reports.stream_policy import PAUSED, few_copies_text
from corfu.types import OFFSET_MAX, Address, Epoch, Offset, Range, RequestId, StreamId

LAG_S_MAX = 20 * 60
"""A longer lag is a problem. An open Kafka transaction can hold back the archive for 15 minutes."""

_MANIFESTS_BEHIND_MAX = 16
"""Archivers store a manifest's files before its commit, but report its number seconds later."""

_QUERY_TIMEOUT_S = 2.0
_QUERY_TRIES = 2
_LOSS_PAGE_BYTES = 64 << 10
_STREAMS_IN_TEXT_MAX = 5


@dataclass(frozen=True, slots=True)
class ArchiveLoss:
    """The offsets that the archive has recorded as lost. There may be more, unless `is_all`."""

    ranges: tuple[Range, ...] = ()
    is_all: bool = True


@dataclass(frozen=True, slots=True)
class ArchiveReport:
    """The state of an archive that is on.

    Attributes:
        status: The replicated state.
        archivers: The live archivers, the worker first. None if no leader has reported them.
        loss: What the archive has recorded as lost. None if no archiver was asked, or has replied.
        members: The placement of files, and the archivers' reports.
        kafka_warning: Names the archived records that Kafka's consumers may miss, if there are any.
        required_copies: See `REQUIRED_COPIES_COUNTER`.
        departed: See `ErasureStatus.departed_archivers`. They are read only while a repair fails.
        purge: Which erasures are purged, if the leader reports that the cluster has had any.
        is_withheld: Whether clients must wait for the erasures of a restore or a recovery.
        probes: The results of `probe_archivers`, if the caller has probed the live archivers.
    """

    status: ArchiveStatus
    archivers: tuple[ArchiverInfo, ...] | None
    loss: ArchiveLoss | None = None
    members: ArchiveMembership = field(default_factory=ArchiveMembership)
    kafka_warning: str | None = None
    required_copies: int = 0
    departed: tuple[Address, ...] = ()
    probes: dict[Address, int | None] = field(default_factory=dict)
    purge: PurgeIs | None = None
    is_withheld: bool = False

    @property
    def copies(self) -> int | None:
        """A lower bound on the copies that live archivers have of any file, if known."""
        if self.archivers is None:
            return None
        complete = [each.id for each in self.archivers if self.has_every_file(each)]
        if (placement := self.members.placement) is None or not placement.members:
            return len(complete)
        return max(0, placement.owner_count - sum(e.id not in complete for e in placement.active))

    @property
    def copies_wanted(self) -> int:
        """The copies that each file should have with the present archivers."""
        placement = self.members.placement
        return max(self.status.config.copies, 0 if placement is None else placement.owner_count)

    @property
    def folder_copies(self) -> int | None:
        """The copies that the archivers' folders can keep; None for an object store."""
        if self.status.config.store:
            return None
        if self.members.placement is None:
            return max(self.copies_wanted, len(self.archivers or ()))
        return self.copies_wanted

    @property
    def down(self) -> list[ArchiveMember]:
        """The members that own files and are not running."""
        if self.archivers is None or (placement := self.members.placement) is None:
            return []
        return [each for each in placement.active if all(e.id != each.id for e in self.archivers)]

    def is_retiring(self, archiver: ArchiverInfo) -> bool:
        """Return True if an operator has retired an archiver."""
        placement = self.members.placement
        return placement is not None and placement.is_retiring(archiver.id)

    def surplus_files(self, archiver: ArchiverInfo) -> int | None:
        """Return how many files an archiver has yet to hand over; None until it reports that."""
        placement, report = self.members.placement, self.members.report_of(archiver.id)
        if placement is None:
            return 0
        return report.surplus_files if report and report.revision == placement.revision else None

    def has_every_file(self, archiver: ArchiverInfo) -> bool:
        """Return True if an archiver has, or can read from the store, every file that it owns."""
        behind_max = 0 if archiver.problem else _MANIFESTS_BEHIND_MAX
        return not archiver.missing_files and self.status.number - archiver.manifest <= behind_max

    def state_of(self, archiver: ArchiverInfo) -> str:
        """Return an archiver's state in a few words."""
        if archiver.missing_files:
            return f"lacks {counted(archiver.missing_files, 'file')}"
        if archiver.problem:
            return "has a problem"
        if self.is_retiring(archiver):
            return "retired" if self.surplus_files(archiver) == 0 else "retiring"
        return "up" if self.has_every_file(archiver) else "loading"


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


@dataclass(frozen=True, slots=True)
class LastBackup:
    """The newest backup that was reported to the cluster. It has the offsets below `offset`."""

    age_s: int
    offset: int


async def read_archive(client: AdminClient, health: Health, counts: Counts) -> ArchiveReport | None:
    """Return the archive's state; None if the archive is off, or no replica reports it."""
    leader = health.leader_address
    replicas = [each.address for each in health.replicas]
    replicas = [each for each in replicas if counts.get(each, {}).get("has_archive")]
    if not replicas:
        return None
    asked = leader if leader is not None and leader in replicas else replicas[0]
    request: Message = GetArchiveMembers(client.new_request(), confirmed=False)
    if counts[asked].get(MOVING_COUNTER):
        request = GetArchiveMove(request.request, confirmed=False)
    reply = await client.ask(asked, request, SERVER_TIMEOUT_S)
    if not isinstance(reply, ArchiveIs) or reply.status is None:
        return None
    archivers = reply.archivers if asked == leader else None
    warning = await _kafka_warning(client, asked, reply.status)
    has_erasures = bool(counts[asked].get(ERASURES_COUNTER))
    return ArchiveReport(
        reply.status,
        archivers,
        members=reply.members,
        kafka_warning=warning,
        required_copies=counts[asked].get(REQUIRED_COPIES_COUNTER, 0),
        departed=await _departed(client, asked, reply),
        purge=await _purge(client, asked) if has_erasures else None,
        is_withheld=has_erasures and await _is_withheld(client, asked),
    )


async def _is_withheld(client: AdminClient, replica: Address) -> bool:
    reply = await client.ask(replica, GetLayout(client.new_request(), Epoch(0)), SERVER_TIMEOUT_S)
    return isinstance(reply, LayoutWithheld)


async def _purge(client: AdminClient, leader: Address) -> PurgeIs | None:
    reply = await client.ask(leader, GetPurge(client.new_request()), SERVER_TIMEOUT_S)
    return reply if isinstance(reply, PurgeIs) else None


def erasure_problems(purge: PurgeIs | None) -> Iterator[str]:
    """Yield a problem if an erasure is blocked, and one if it is not purged in time."""
    if purge is None:
        return
    if purge.blocked_at is not None:
        yield (
            f"an erasure is unfinished, because the archivers cannot decode the entry at offset "
            f"{purge.blocked_at}: their log has the reason"
        )
    if purge.age_ms > 1000 * PURGE_S_MAX:
        why = escape_name(purge.problem) or "the archivers have not finished the work"
        yield (
            f"erased records may still be in files, {duration_text(purge.age_ms / 1000)} after the "
            f"request: {why}. Then run corfu archive run --purge"
        )


async def _departed(
    client: AdminClient, leader: Address, archive: ArchiveIs
) -> tuple[Address, ...]:
    assert archive.status is not None
    if not (
        archive.members.placement and is_repair_failing(archive.archivers, archive.status.number)
    ):
        return ()
    return await read_departed(client, leader)


async def read_departed(client: AdminClient, leader: Address) -> tuple[Address, ...]:
    """Return the archivers that left the placement while they were down, and are not retired."""
    request = GetErasures(client.new_request(), confirmed=False)
    reply = await client.ask(leader, request, SERVER_TIMEOUT_S)
    if isinstance(reply, ArchiveIs) and reply.status is not None and reply.status.erasures:
        return reply.status.erasures[0].departed_archivers
    return ()


async def _kafka_warning(client: AdminClient, leader: Address, status: ArchiveStatus) -> str | None:
    if not status.has_gateways or status.uncounted_until <= status.log_start:
        return None
    reply = await client.ask(leader, GetCells(client.new_request()), SERVER_TIMEOUT_S)
    if not isinstance(reply, CellsAre):
        return None
    return missing_offsets_warning(status, {e.name: e for e in reply.cells}.get(COUNTS_CELL))


async def read_idle_archivers(
    client: AdminClient, health: Health, counts: Counts
) -> tuple[ArchiverInfo, ...] | None:
    """Return the live archivers of an idle archive; None unless the leader reports one."""
    if (leader := leader_with(health, counts, "archive_idle")) is None:
        return None
    reply = await client.ask(leader, GetArchive(client.new_request(), False), SERVER_TIMEOUT_S)
    return reply.archivers if isinstance(reply, ArchiveIs) else None


def idle_archive_line(archivers: tuple[ArchiverInfo, ...]) -> str:
    """Return the line of `corfu status` about an idle archive."""
    if not archivers:
        return (
            "archive: idle, with no archiver; for compaction, deletion and retention by stream, "
            "run corfu archive start --data DIR"
        )
    addresses = ", ".join(str(each.address) for each in archivers)
    return f"archive: idle until it is needed; {counted(len(archivers), 'archiver')}: {addresses}"


def with_idle_archive(
    health: Health, archivers: tuple[ArchiverInfo, ...] | None, counts: Counts
) -> Health:
    """Return `health` with the problems of idle archivers as remarks, since they store nothing."""
    remarks = [_problem_text(each) for each in archivers or () if each.problem]
    required = max((each.get(REQUIRED_COPIES_COUNTER, 0) for each in counts.values()), default=0)
    if archivers and len(archivers) < required:
        text = few_copies_text(len(archivers), required, "on --when-needed")
        remarks.append(f"once the archive is needed, and unless it is in S3, {text}")
    return replace(health, remarks=(*health.remarks, *remarks))


def _problem_text(archiver: ArchiverInfo) -> str:
    return f"archiver {archiver.address} reports: {escape_name(archiver.problem)}"


async def find_archive(client: AdminClient, health: Health) -> ArchiveReport | None:
    """Like `read_archive`, for a caller that has not fetched the replicas' counters."""
    replicas = [each.address for each in health.replicas if each.answer is not None]
    return await read_archive(client, health, await client.counts(replicas))


async def query_archivers(
    client: AdminClient, archive: ArchiveReport, make: MakeQuery
) -> ArchiveResult:
    """Return the result of a query from one of the healthiest archivers, or else their problem."""
    settings, archivers = ClientSettings(), archive.archivers or ()
    connection = ArchiverConnection(client.driver, settings.read_bytes, settings.part_gap_s)
    # The worker is asked last, because it is the busiest.
    ranked = [each for each in archivers if archive.probes.get(each.address, 0) is not None]
    ranked.sort(key=lambda each: (archive.state_of(each) != "up", each is archivers[0]))
    result: ArchiveResult = ArchiveProblem("no archiver responds")
    for archiver in ranked[:_QUERY_TRIES]:
        try:
            result = await connection.query(archiver.address, make, _QUERY_TIMEOUT_S)
        except UnansweredError:
            continue
        if not isinstance(result, ArchiveProblem):
            break
    return result


async def read_loss(
    client: AdminClient, archive: ArchiveReport | None, before: ArchiveReport | None = None
) -> ArchiveReport | None:
    """Return `archive` with its `loss`. That of `before` is reused if nothing has changed."""
    if archive is None:
        return None
    start, end = archive.status.log_start, archive.status.archived
    if start >= end:
        return replace(archive, loss=ArchiveLoss())
    if before is not None and before.loss is not None and _version(before) == _version(archive):
        return replace(archive, loss=before.loss)

    def make(request: RequestId, burst_bytes: int) -> ReadArchive:
        # A read of no stream returns only the lost offsets and the unreadable entries.
        return ReadArchive(request, burst_bytes, start, end, _LOSS_PAGE_BYTES, EVERY_START, ())

    page = await query_archivers(client, archive, make)
    if not isinstance(page, EntryPage):
        return archive
    # Imported late, so that a cluster without an archive does not wait for the import.
    from corfu.sequencer.state.machine import join_ranges

    ranges = [_lost_range(row, start) for row in decode_rows(page.rows) if not row.entry]
    return replace(archive, loss=ArchiveLoss(join_ranges(ranges), page.reached >= end))


def _lost_range(row: Row, log_start: Offset) -> Range:
    first = row.offset if row.details.lost_from is None else row.details.lost_from
    return Range(max(first, log_start), Offset(row.offset + 1))


async def lost_ranges(client: AdminClient, health: Health) -> tuple[Range, ...]:
    """Return the ranges that the units have lost, without the offsets that the archive has."""
    on_units = health.best.lost
    archive = await read_loss(client, await find_archive(client, health)) if on_units else None
    return on_units if archive is None else without_archived(on_units, archive)


def without_archived(lost: tuple[Range, ...], archive: ArchiveReport) -> tuple[Range, ...]:
    """Return the parts of the units' lost ranges that the archive is not known to have."""
    loss = archive.loss
    if loss is None or not loss.is_all:
        return lost
    lacking = (*loss.ranges, Range(archive.status.archived, OFFSET_MAX))
    parts = (Range(max(a.start, b.start), min(a.end, b.end)) for a in lost for b in lacking)
    return tuple(each for each in parts if each.start < each.end)


def _version(archive: ArchiveReport) -> tuple[int, ...]:
    return archive.status.number, archive.status.revision, archive.status.log_start


async def read_sizes(
    client: AdminClient, health: Health, archive: ArchiveReport | None
) -> ArchiveSizes | None:
    """Ask an archiver for the size of each stream. Return None if none reports it in time."""
    if archive is None or (leader := health.leader_address) is None:
        return None
    usage = await query_archivers(client, archive, GetArchiveUsage)
    if not isinstance(usage, ArchiveUsage) or (streams := await client.streams(leader)) is None:
        return None
    names = {each.id: each.name for each in streams}
    after, more = StreamId(0), any(each.stream not in names for each in usage.streams)
    while more:
        page = await client.ask(
            leader, FindGuarded(client.new_request(), (), after), SERVER_TIMEOUT_S
        )
        if not isinstance(page, GuardedAre):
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


def last_backup(counts: Counts) -> LastBackup | None:
    """Return the newest backup in the replicas' counters; None if no backup has reported."""
    found = [
        LastBackup(each["backup_age_s"], each.get("backup_offset", 0))
        for each in counts.values()
        if "backup_age_s" in each
    ]
    return min(found, key=lambda each: (-each.offset, each.age_s), default=None)


def with_archive(health: Health, archive: ArchiveReport | None) -> Health:
    """Return `health` with missing copies, a high lag and the archivers' own problems.

    An offset that the units have lost does not count as lost if the archive has it.
    """
    if archive is None:
        return health
    remarks = (*health.remarks, *placement_remarks(archive))
    if archive.status.config.is_paused:
        remarks += (PAUSED,)
    if archive.kafka_warning is not None:
        remarks += (archive.kafka_warning,)
    lost = _lost_texts(health, archive)
    problems = (*health.missing, *_problems(archive), *erasure_problems(archive.purge), *lost)
    if archive.is_withheld:
        problems += ("no client is admitted until the archivers have repeated the erasures",)
    return replace(health, problems=problems, remarks=remarks, lost=lost)


def _lost_texts(health: Health, archive: ArchiveReport) -> tuple[str, ...]:
    status, loss = archive.status, archive.loss
    if loss is None:
        return lost_texts(health.best, status.trim_mark)
    on_units = lost_texts(health.best, status.archived)
    if not loss.ranges:
        return on_units
    more = ", and later ones" if len(loss.ranges) > 1 or not loss.is_all else ""
    return f"lost in the archive: {offset_range_text(*loss.ranges[0])}{more}", *on_units


def placement_remarks(archive: ArchiveReport) -> Iterator[str]:
    """Yield a remark for a move, and one if fewer copies than the chains have are accepted."""
    if store := escape_name(archive.members.moves_to):
        yield f"the archive is moving to {store}: follow that with corfu archive on --store {store}"
    promised, count = archive.members.chain_copies, archive.folder_copies
    if count is not None and archive.required_copies <= count < promised:
        yield (
            f"archived records have only {count} of the {promised} copies that the chains keep: "
            f"start {counted(promised - count, 'more archiver')} with corfu archive start"
        )


def placement_problems(archive: ArchiveReport) -> Iterator[str]:
    """Yield a problem if there are too few archivers, and one for each member that is down."""
    count, required = archive.folder_copies, archive.required_copies
    if count is not None and count < required:
        yield f"the units evict only what they must, because {few_copies_text(count, required)}"
    placement, live = archive.members.placement, archive.archivers
    if live is None or not may_lack_every_copy(placement, live, archive.status.number):
        for each in archive.down:
            yield (
                f"archiver {each.address} is down, so its files lack a copy, and the units evict "
                f"only what they must: start it, or run corfu archive retire {each.address}"
            )
        return
    for each in stopped_members(placement, live):
        text = only_copy_text(each.address)
        if not each.is_retiring:
            text += f". If its disk is permanently lost, run corfu archive retire {each.address}"
        yield text
    yield from map(only_copy_text, archive.departed)


def _problems(archive: ArchiveReport) -> Iterator[str]:
    status, archivers = archive.status, archive.archivers
    wanted = archive.copies_wanted
    if archivers == ():
        yield (
            "no archiver is running, so archived records cannot be read and the units fill up: "
            "start one with corfu archive start"
        )
    elif archivers and len(archivers) < wanted:
        is_stopped = not status.config.store and len(archivers) < status.copies_min
        yield (
            f"only {len(archivers)} of {wanted} archivers {'is' if len(archivers) == 1 else 'are'} "
            f"running{', so nothing is archived' if is_stopped else ''}: start the others"
        )
    yield from placement_problems(archive) if archivers else ()
    yield from archiver_link_problems(archive.probes)
    for each in archivers or ():
        if each.problem:
            yield _problem_text(each)
        if not archive.has_every_file(each) and (each.missing_files or not each.problem):
            yield _incomplete_text(archive, each)
    if status.lag_s > LAG_S_MAX:
        yield (
            f"the archive is {duration_text(status.lag_s)} behind, and the units keep all offsets "
            f"from {status.archived:,} on: if that offset does not rise, read the worker's log"
        )


_EVICTION_WAITS = (
    ". Eviction waits until they are back, cut again, or given up with corfu archive abandon"
)


def _incomplete_text(archive: ArchiveReport, archiver: ArchiverInfo) -> str:
    if not archiver.missing_files:
        return (
            f"archiver {archiver.address} has not loaded the current manifest: if this lasts, "
            "check that it reaches the other archivers"
        )
    files = counted(archiver.missing_files, "file")
    if archive.status.config.store:
        return (
            f"archiver {archiver.address} finds {files} missing or damaged in the store: its log "
            f"names them{_EVICTION_WAITS}"
        )
    has_source = archive.copies if archive.members.placement is None else not archiver.problem
    remedy = f"start an archiver that has them{_EVICTION_WAITS}"
    if has_source and len(archive.archivers or ()) > 1:
        remedy = "wait while it copies them"
    return f"archiver {archiver.address} lacks {files} of the archive: {remedy}"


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


def backup_text(backup: LastBackup) -> str:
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
