"""`corfu entry`: show what each unit stores at an offset, and what a reader gets."""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

import click

from corfu.admin.admin_client import AdminClient
from corfu.admin.archive_status import query_archivers, read_archive
from corfu.admin.hole_search import Age, Diagnosis, HoleState, age_of, diagnose, inspect
from corfu.client.directory.stream_listing import StreamListing
from corfu.cluster.addresses import parse_addresses
from corfu.cluster.layout import Layout, Unit
from corfu.errors import WireError
from corfu.formats.archive_results import ArchiveProblem, EntryPage
from corfu.formats.archived_entry import Row, decode_rows, joined_head
from corfu.formats.compression import Compression, EntryCodec, MissingCodec
from corfu.formats.entry import (
    CODEC_LZ4,
    CODEC_NONE,
    CODEC_ZSTD,
    CODEC_ZSTD_DICTIONARY,
    decode_compressed,
    headers_of,
    record_count_of,
    timestamp_us_of,
)
from corfu.formats.entry_ids import client_of
from corfu.formats.labels import NO_STREAM, BatchLabel, batch_indexes, batch_labels, summary_of
from corfu.formats.large import is_main, is_part, parts_of
from corfu.formats.value import Value
from corfu.health.archive_report import ArchiveReport
from corfu.health.status import ClusterStatus
from corfu.messages import (
    EVERY_START,
    Copy,
    Entries,
    FindGuarded,
    GetHoles,
    GuardedAre,
    HolesAre,
    InspectedOffset,
    ListStreams,
    ReadArchive,
    StreamsAre,
)
from corfu.text.display import exact_time_text
from corfu.text.escaping import escape_name
from corfu.tools.cli.common.arguments import PLACE, OffsetCommand, PlaceArgument
from corfu.tools.cli.common.common_options import CommonOptions, common_options
from corfu.tools.cli.common.connections import connect_admin
from corfu.tools.cli.common.runner import run
from corfu.tools.cli.common.tables import (
    counted,
    offsets_text,
    place_text,
    plain_table,
    table_console,
)
from corfu.types import JUNK_ID, Offset, Position, Range, RequestId, State, StreamId, UnitId

_CODECS = {
    CODEC_NONE: "none",
    CODEC_ZSTD: "zstd",
    CODEC_LZ4: "lz4",
    CODEC_ZSTD_DICTIONARY: "zstd with a dictionary",
}


_FIRST_OFFSET = Offset(0)

_NO_CLIENT = "unknown: the entry has no client id"


@dataclass(frozen=True, slots=True)
class UnitCopy:
    """One unit's copy of an offset. `responded` is False if the unit did not reply."""

    unit: UnitId
    responded: bool
    inspected: InspectedOffset | None
    uses_archive: bool = False
    """Whether the archive has the offset, so that a unit without it has only evicted it."""

    @property
    def state(self) -> State | None:
        """The effective state, in which a tentative entry is still EMPTY; None if no reply."""
        if not self.responded:
            return None
        return (
            State.EMPTY
            if self.inspected is None or self.inspected.tentative
            else self.inspected.state
        )

    @property
    def state_text(self) -> str:
        """The state as display text."""
        if not self.responded:
            return "no answer"
        if self.inspected is not None and self.inspected.tentative:
            return "tentative"
        if self.inspected is not None and self.inspected.doubtful:
            return "in doubt"
        if self.uses_archive and self.state is State.TRIMMED:
            return "evicted"
        assert self.state is not None
        return self.state.name.lower()

    @property
    def durable(self) -> str:
        """Durability as text: "yes" if also durable on all earlier units, "here" if tentative."""
        if self.inspected is None or self.inspected.state not in (State.DATA, State.JUNK):
            return ""
        return "here" if self.inspected.tentative else "yes"

    @property
    def client(self) -> str | None:
        """Id of the client that appended the entry, as that client logs it; None if unknown."""
        client = None if self.inspected is None else client_of(self.inspected.entry_id)
        return None if client is None else client.hex()

    @property
    def name(self) -> tuple[str, str]:
        """Id and digest of the entry. Both are empty if there is no entry."""
        if self.inspected is None or self.inspected.entry_id == JUNK_ID:
            return "", ""
        return self.inspected.entry_id.hex(), f"{self.inspected.digest:016x}"


@dataclass(frozen=True, slots=True)
class EntryInfo:
    """Summary of an entry's header.

    `streams` has each stream id with its record count, or is None if the labels are unreadable.
    """

    records: int
    bytes: int
    codec: str
    timestamp_us: int
    streams: tuple[tuple[StreamId, int], ...] | None = ()
    batches: tuple[BatchLabel, ...] = ()
    large: str = ""
    """The entry's role in a large append, as text; empty for other entries."""
    indexes: tuple[int, ...] | None = None
    """The record indexes that the archive has kept, if it has removed others."""

    def has(self, index: int) -> bool:
        """Return True if the entry, or a Kafka batch in it, has a record with this index."""
        if self.indexes is not None:
            return index in self.indexes
        return index < self.records or any(index in each for each in batch_indexes(self.batches))


@dataclass(frozen=True, slots=True)
class ArchivedCopy:
    """What the archive has at an offset.

    Attributes:
        state: DATA, JUNK or LOST; TRIMMED if a policy may have deleted it; None if unknown.
        is_evicted: Whether the units have dropped the offset.
        content: The summary of the entry.
        problem: Why the state is unknown.
    """

    state: State | None
    is_evicted: bool
    content: EntryInfo | None = None
    problem: str = ""

    @property
    def state_text(self) -> str:
        """The state as display text."""
        names = {State.DATA: "data", State.LOST: "lost", None: "unknown"}
        return names.get(self.state, "no records")


@dataclass(frozen=True, slots=True)
class OffsetReport:
    """Everything that the replicas, the units and the archive report about an offset."""

    offset: Offset
    layout: Layout
    tail: Offset | None
    trim_mark: Offset
    closed_until: Offset
    units: tuple[UnitCopy, ...]
    content: EntryInfo | None
    age: Age | None
    names: Mapping[StreamId, str] = field(default_factory=dict)
    archived: ArchivedCopy | None = None

    @property
    def client(self) -> str | None:
        """Id of the client that appended the entry that readers get; None if unknown."""
        holders = [each for each in self.units if each.state is State.DATA]
        return holders[-1].client if holders else None


def entry_info(entry: bytes, offset: Offset = _FIRST_OFFSET) -> EntryInfo | None:
    """Return the summary of an encoded entry; None if its format is unknown."""
    try:
        codec = entry[1]
        if codec:
            decode_compressed(entry)
    except (IndexError, WireError):
        return None
    streams = _streams_of(headers_of(entry), entry)
    return EntryInfo(
        record_count_of(entry),
        len(entry),
        _CODECS.get(codec, str(codec)),
        timestamp_us_of(entry),
        streams,
        tuple(batch_labels(headers_of(entry))) if streams else (),
        _large_text(entry, offset),
    )


def archived_info(row: Row) -> EntryInfo | None:
    """Return the summary of an archived entry; None if its format is unknown."""
    if row.details.is_joined:
        timestamp_us, records, headers = joined_head(row.entry)
        role = "a large append, which the archive has joined with its parts"
        streams = _streams_of(headers, None)
        info: EntryInfo | None = EntryInfo(
            records, len(row.entry), _CODECS[CODEC_NONE], timestamp_us, streams, large=role
        )
    else:
        info = entry_info(row.entry, row.offset)
    if info is None or row.details.indexes is None:
        return info
    # The positions in a batch no longer follow from its labels.
    return replace(info, batches=(), indexes=row.details.indexes)


def _large_text(entry: bytes, offset: Offset) -> str:
    headers = headers_of(entry)
    if is_part(headers):
        return "part of a large append: readers get its data at the offset of the main entry"
    if not is_main(headers):
        return ""
    try:
        omitted = record_count_of(entry), len(entry)
        parts = parts_of(Value(offset, State.DATA, headers=headers, omitted=omitted))
    except WireError as error:
        return f"malformed main entry of a large append: {error}"
    return (
        f"main entry of a large append of {parts.length:,} bytes, in "
        f"{counted(len(parts.offsets), 'part')} at offsets {min(parts.offsets):,} to "
        f"{max(parts.offsets):,}"
    )


def _streams_of(headers: bytes, entry: bytes | None) -> tuple[tuple[StreamId, int], ...] | None:
    counts: Counter[StreamId] = Counter()
    try:
        runs = summary_of(headers).runs if headers else ()
        if batches := batch_labels(headers):
            runs = tuple((batch.stream, batch.count) for batch in batches)
        elif runs is None:
            if entry is None:
                return None
            labels = EntryCodec(Compression()).decode_labels(entry)
            if isinstance(labels, MissingCodec):
                return None
            counts.update(label.stream for label in labels)
    except WireError:
        return None
    for stream, count in runs or ():
        counts[stream] += count
    return tuple(counts.items())


def streams_text(content: EntryInfo, names: Mapping[StreamId, str]) -> str:
    """Describe an entry's records per stream. A stream of unknown name is shown by its id."""
    if content.streams is None:
        return "streams unknown: its labels cannot be read here"
    named = {NO_STREAM: "no stream", **{id_: f"stream {name}" for id_, name in names.items()}}
    return ", ".join(
        f"{named.get(id_, f'stream #{id_}')}: {counted(count, 'record')}"
        for id_, count in content.streams
    )


def batches_text(offset: Offset, batches: Sequence[BatchLabel]) -> str:
    """Describe the positions of the records in each Kafka batch of an entry, one per line."""
    return "\n".join(
        f"{offset}.{number} is a Kafka batch of partition {batch.partition}, "
        f"and holds {offset}.{indexes[0]} to {offset}.{indexes[-1]}"
        for number, (batch, indexes) in enumerate(zip(batches, batch_indexes(batches), strict=True))
    )


def read_outcome_text(report: OffsetReport) -> str:
    """Describe what a reader gets at an offset, and why."""
    offset, tail = report.offset, report.tail
    chain = [each.unit for each in report.units]
    if offset < report.trim_mark:
        return f"nothing: everything below {report.trim_mark:,} is trimmed"
    if (archived := report.archived) is not None and _reads_archive(report.units, archived):
        return _archived_text(archived)
    if tail is not None and offset >= tail:
        return f"nothing yet: the tail is {tail:,}; followers wait for it"
    if report.layout.segment_of(offset).is_skipped:
        return "nothing: a restore or a promotion has skipped it"
    if not chain:
        return "an error: its chain was abandoned, so it is lost (--skip-lost)"
    states = [each.state for each in report.units]
    diagnosis = diagnose(chain, states)
    if diagnosis is not None:
        return _incomplete_text(report, diagnosis)
    match states[-1]:
        case State.DATA:
            return f"the entry, from the tail unit {chain[-1]}"
        case State.JUNK:
            return "nothing, and skip it: it holds junk and will never hold an entry"
        case State.TRIMMED:
            return "nothing: it is trimmed"
        case _:
            return "an error: it is lost (--skip-lost skips it)"


def _reads_archive(copies: Sequence[UnitCopy], archived: ArchivedCopy) -> bool:
    """Return True if readers get an archived offset from the archive, and not from its chain."""
    return archived.is_evicted or not copies or copies[-1].state is State.LOST


def _archived_text(archived: ArchivedCopy) -> str:
    match archived.state:
        case State.DATA if archived.content and archived.content.indexes is not None:
            return "the records that policies have kept of the entry, from the archive"
        case State.DATA:
            return "the entry, from the archive"
        case State.JUNK:
            return "nothing, and skip it: it held junk, or an internal entry that is not archived"
        case State.TRIMMED:
            return "nothing: a policy has deleted its records, or it had none"
        case State.LOST:
            return "an error: the archive has recorded it as lost (--skip-lost skips it)"
        case _:
            return f"nothing yet: it is archived, but {escape_name(archived.problem)}"


def _incomplete_text(report: OffsetReport, diagnosis: Diagnosis) -> str:
    unit = diagnosis.waits_for
    match diagnosis.state:
        case HoleState.HOLE:
            since = "" if report.age is None else f", granted {report.age} ago"
            no_leader = (
                "" if report.tail is not None else " There is no leader: only readers fill it."
            )
            return (
                f"nothing yet: no unit holds it{since}. If its write does not arrive, a reader or "
                f"the leader fills it with junk.{no_leader}"
            )
        case HoleState.HALF_WRITTEN:
            return (
                f"the entry, after a short delay: the head holds it, but unit {unit} does not yet. "
                "A reader completes the write"
            )
        case HoleState.DAMAGED:
            intact = [each.unit for each in report.units if each.state in (State.DATA, State.JUNK)]
            if not intact:
                return f"nothing yet: it is damaged at unit {unit}, and no other unit holds it"
            return (
                f"the copy of unit {intact[0]}: it is damaged at unit {unit}, which is repaired "
                "from that copy (corfu scrub shows the progress)"
            )
        case HoleState.UNKNOWN:
            return f"nothing yet: unit {unit}, the head, does not answer. Restart it"


async def inspect_offset(
    client: AdminClient, cluster: str, offset: Offset, budget_s: float
) -> OffsetReport:
    """Query the replicas and the units of its chain about an offset. Changes nothing."""
    health = await client.health(cluster, budget_s)
    best = health.best
    layout = best.layout
    chain = layout.chain_of(offset)
    copies = await asyncio.gather(*(_inspect_unit(client, unit, offset) for unit in chain))
    holder = next(
        (
            unit
            for unit, each in zip(reversed(chain), reversed(copies), strict=True)
            if each.state is State.DATA
        ),
        None,
    )
    content = None if holder is None else await _content(client, holder, layout, offset, budget_s)
    # Asked last, so that it covers whatever the units had evicted when they replied.
    archived = await _archived_copy(client, await read_archive(client, health), offset)
    if archived is not None:
        copies = [replace(each, uses_archive=True) for each in copies]
        content = archived.content if _reads_archive(copies, archived) else content
    return OffsetReport(
        offset,
        layout,
        None if health.leader is None else health.leader.tail,
        best.trim_mark,
        best.closed_until,
        tuple(copies),
        content,
        await _age(client, health, offset, budget_s),
        await _names(client, health, content, budget_s) if content and content.streams else {},
        archived,
    )


async def _archived_copy(
    client: AdminClient, archive: ArchiveReport | None, offset: Offset
) -> ArchivedCopy | None:
    """Return what the archive has at an offset; None if it does not cover the offset."""
    if archive is None or not archive.status.log_start <= offset < archive.status.archived:
        return None

    def make(request: RequestId, burst_bytes: int) -> ReadArchive:
        return ReadArchive(request, burst_bytes, offset, Offset(offset + 1), 1, EVERY_START, None)

    is_evicted = offset < archive.status.trim_mark
    page = await query_archivers(client, archive, make)
    if isinstance(page, ArchiveProblem):
        return ArchivedCopy(None, is_evicted, problem=page.text)
    if not isinstance(page, EntryPage):
        return ArchivedCopy(State.TRIMMED, is_evicted)
    if not (rows := list(decode_rows(page.rows))):
        return ArchivedCopy(
            State.TRIMMED if offset < page.deleted_until else State.JUNK, is_evicted
        )
    if not rows[-1].entry:
        return ArchivedCopy(State.LOST, is_evicted)
    return ArchivedCopy(State.DATA, is_evicted, archived_info(rows[-1]))


async def _names(
    client: AdminClient, health: ClusterStatus, content: EntryInfo, budget_s: float
) -> dict[StreamId, str]:
    """Return the names of an entry's streams and tables by id, as far as a leader responds."""
    listing = StreamListing()
    while (leader := health.leader_address) is not None:
        reply = await client.ask(leader, ListStreams(client.new_request(), listing.skip), budget_s)
        if not isinstance(reply, StreamsAre) or listing.add_page(reply):
            break
    names = {stream.id: stream.name for stream in listing.found}
    for id_, _ in sorted(content.streams or ()):
        if leader is not None and id_ != NO_STREAM and id_ not in names:
            request = FindGuarded(client.new_request(), (), StreamId(id_ - 1))
            if not isinstance(page := await client.ask(leader, request, budget_s), GuardedAre):
                break
            names |= {stream.id: stream.name for stream in page.streams}
    return names


async def _inspect_unit(client: AdminClient, unit: Unit, offset: Offset) -> UnitCopy:
    copies = await inspect(client, unit, Range(offset, Offset(offset + 1)))
    return UnitCopy(unit.id, copies is not None, None if copies is None else copies.get(offset))


async def _content(
    client: AdminClient, unit: Unit, layout: Layout, offset: Offset, budget_s: float
) -> EntryInfo | None:
    message = Copy(client.new_request(), layout.epoch, offset, (offset,))
    reply = await client.ask(unit.address, message, budget_s)
    if not isinstance(reply, Entries) or not reply.entries:
        return None
    return entry_info(reply.entries[0].entry, offset)


async def _age(
    client: AdminClient, health: ClusterStatus, offset: Offset, budget_s: float
) -> Age | None:
    """Return how long ago an offset was granted; None if it is closed or its age is unknown."""
    leader, address = health.leader, health.leader_address
    if leader is None or address is None or leader.tail is None:
        return None
    if not leader.closed_until <= offset < leader.tail:
        return None
    reply = await client.ask(address, GetHoles(client.new_request()), budget_s)
    return age_of(reply.samples, offset) if isinstance(reply, HolesAre) else None


@click.command(
    cls=OffsetCommand,
    epilog="""\
\b
Examples:
  corfu entry 1042
  corfu entry 1042.3                       the entry that contains this record
  corfu entry 1042 -o json
  corfu entry $(($(corfu tail) - 1))       the newest offset

Each unit of the chain is queried, from head to tail. Durable "here" means that the entry is on this
unit's disk, but not known to be on the disks of all earlier units, so readers do not see it yet.
The client id matches `log.client_id`, which the logger corfu.client prints when a log is opened.
This command changes nothing; use `corfu fill` to close a hole. An "evicted" entry is no longer on a
unit, and is read from the archive.
""",
)
@click.argument("place", metavar="OFFSET", type=PLACE)
@common_options
def entry(place: PlaceArgument, opts: CommonOptions) -> None:
    """Show what each unit stores at OFFSET, and what a reader gets.

    A record's position, such as 17.3, selects the entry that contains the record.
    """
    offset = place.offset if isinstance(place, Position) else place
    report = run(_inspect(opts, offset))
    if opts.as_json:
        click.echo(json.dumps(as_json(report)))
    else:
        _print(report)
    if isinstance(place, Position) and report.content and not report.content.has(place.index):
        click.echo(f"the entry at offset {offset} has no record {place}", err=True)


async def _inspect(opts: CommonOptions, offset: Offset) -> OffsetReport:
    async with connect_admin(parse_addresses(opts.cluster)) as client:
        return await inspect_offset(client, opts.cluster, offset, opts.status_timeout_s)


def as_json(report: OffsetReport) -> dict[str, object]:
    """Return what `-o json` prints."""
    segment = report.layout.segment_of(report.offset)
    content = report.content
    return {
        "offset": report.offset,
        "epoch": report.layout.epoch,
        "segment": {"start": segment.start, "end": segment.end},
        "chain": report.offset % len(segment.chains) if segment.chains else None,
        "tail": report.tail,
        "trim_mark": report.trim_mark,
        "closed": report.offset < report.closed_until,
        "granted_ms_ago": None if report.age is None else report.age.ms,
        "units": [
            {
                "unit": each.unit,
                "state": each.state_text,
                "entry_id": each.name[0] or None,
                "digest": each.name[1] or None,
                "durable": each.durable,
            }
            for each in report.units
        ],
        "entry": None
        if content is None
        else {
            "records": content.records,
            "bytes": content.bytes,
            "compression": content.codec,
            "appended": content.timestamp_us / 1e6,
            "client": report.client,
            "streams": None
            if content.streams is None
            else [
                {"id": id_, "name": report.names.get(id_), "records": count}
                for id_, count in content.streams
                if id_ != NO_STREAM
            ],
        },
        "archive": report.archived
        and {"state": report.archived.state_text, "evicted": report.archived.is_evicted},
        "readers_get": read_outcome_text(report),
    }


def _print(report: OffsetReport) -> None:
    console = table_console()
    layout, offset = report.layout, report.offset
    segment = layout.segment_of(offset)
    number = offset % max(1, len(segment.chains))
    span = offsets_text(segment.start, segment.end)
    console.print(
        f"offset {offset:,}: chain {number} of the segment {span}, epoch {layout.epoch}",
        soft_wrap=True,
    )
    if report.content is not None:
        content = report.content
        packed = "" if content.codec == "none" else f", {content.codec}"
        console.print(
            f"{counted(content.records, 'record')} in {content.bytes:,} bytes{packed}, appended "
            f"{exact_time_text(content.timestamp_us / 1e6)}",
            soft_wrap=True,
        )
        if streams := streams_text(content, report.names):
            console.print(streams, soft_wrap=True)
        if content.large:
            console.print(content.large, soft_wrap=True)
        if content.batches:
            console.print(batches_text(offset, content.batches), soft_wrap=True)
        if report.client or report.archived is None:
            console.print(f"client {report.client or _NO_CLIENT}", soft_wrap=True)
    if report.units:
        table = plain_table("unit", "place", "state", "entry id", "digest", "durable")
        chain = tuple(each.unit for each in report.units)
        for index, each in enumerate(report.units):
            place = place_text(number, index, chain)
            table.add_row(str(each.unit), place, each.state_text, *each.name, each.durable)
        console.print(table)
    if report.archived is not None:
        console.print(f"archive: {report.archived.state_text}")
    console.print(f"readers get {read_outcome_text(report)}", soft_wrap=True, markup=False)
