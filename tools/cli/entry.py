"""`corfu entry`: what one offset holds, unit by unit, and what a reader gets there."""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

import click

from corfu.addresses import parse_addresses
from corfu.compression import Compression, EntryCodec, Missing
from corfu.display import moment_text
from corfu.entry import (
    CODEC_LZ4,
    CODEC_NONE,
    CODEC_ZSTD,
    CODEC_ZSTD_DICTIONARY,
    decode_compressed,
    headers_of,
    record_count_of,
    timestamp_us_of,
)
from corfu.entry_ids import client_of
from corfu.errors import WireError
from corfu.health import Health
from corfu.labels import NO_STREAM, BatchLabel, batch_indexes, batch_labels, summary_of
from corfu.layout import Layout, Unit
from corfu.messages import (
    Copy,
    Entries,
    GetHoles,
    HolesAre,
    InspectedOffset,
    ListStreams,
    StreamsAre,
)
from corfu.types import JUNK_ID, Offset, Range, State, StreamId, UnitId

from .admin_client import Asker, asking
from .arguments import OFFSET, OffsetCommand
from .hole_search import Age, HoleState, Verdict, age_of, inspect, judge
from .holes import age_text
from .options import STATUS_TIMEOUT_S, cluster_option, output_option, timeout_option
from .runner import run
from .tables import counted, offsets_text, place_text, plain_table, table_console

_CODECS = {
    CODEC_NONE: "none",
    CODEC_ZSTD: "zstd",
    CODEC_LZ4: "lz4",
    CODEC_ZSTD_DICTIONARY: "zstd with a dictionary",
}


_NO_CLIENT = "not told: the entry's id is one of an older release"


@dataclass(frozen=True, slots=True)
class AtUnit:
    """What a unit says of an offset; without `answers`, nothing."""

    unit: UnitId
    answers: bool
    held: InspectedOffset | None

    @property
    def state(self) -> State | None:
        """The state that counts: a tentative entry is EMPTY still."""
        if not self.answers:
            return None
        return State.EMPTY if self.held is None or self.held.tentative else self.held.state

    @property
    def word(self) -> str:
        """The state, as people say it."""
        if not self.answers:
            return "no answer"
        if self.held is not None and self.held.tentative:
            return "tentative"
        if self.held is not None and self.held.doubtful:
            return "in doubt"
        assert self.state is not None
        return self.state.name.lower()

    @property
    def durable(self) -> str:
        """Whether what it holds is on its disk, and on those of all units above."""
        if self.held is None or self.held.state not in (State.DATA, State.JUNK):
            return ""
        return "here" if self.held.tentative else "yes"

    @property
    def client(self) -> str | None:
        """The client that appended the entry, as its log says it; None: none, or it is not told."""
        client = None if self.held is None else client_of(self.held.entry_id)
        return None if client is None else client.hex()

    @property
    def name(self) -> tuple[str, str]:
        """Id and digest of the entry; both are empty where there is none."""
        if self.held is None or self.held.entry_id == JUNK_ID:
            return "", ""
        return self.held.entry_id.hex(), f"{self.held.digest:016x}"


@dataclass(frozen=True, slots=True)
class Content:
    """What an entry says of itself. `streams`: ids, with counts of records; None: unreadable."""

    records: int
    bytes: int
    codec: str
    timestamp_us: int
    streams: tuple[tuple[StreamId, int], ...] | None = ()
    batches: tuple[BatchLabel, ...] = ()


@dataclass(frozen=True, slots=True)
class Found:
    """All that is known of an offset."""

    offset: Offset
    layout: Layout
    tail: Offset | None
    trim_mark: Offset
    closed_until: Offset
    units: tuple[AtUnit, ...]
    content: Content | None
    age: Age | None
    names: Mapping[StreamId, str] = field(default_factory=dict)

    @property
    def client(self) -> str | None:
        """Who appended the entry that readers get; None: there is none, or its id does not tell."""
        holders = [each for each in self.units if each.state is State.DATA]
        return holders[-1].client if holders else None


def content_of(entry: bytes) -> Content | None:
    """Return what the head of an entry's bytes says; None: it is of no format known here."""
    try:
        codec = entry[1]
        if codec:
            decode_compressed(entry)
    except (IndexError, WireError):
        return None
    streams = _streams_of(entry)
    return Content(
        record_count_of(entry),
        len(entry),
        _CODECS.get(codec, str(codec)),
        timestamp_us_of(entry),
        streams,
        tuple(batch_labels(headers_of(entry))) if streams else (),
    )


def _streams_of(entry: bytes) -> tuple[tuple[StreamId, int], ...] | None:
    counts: Counter[StreamId] = Counter()
    try:
        runs = summary_of(headers).runs if (headers := headers_of(entry)) else ()
        if batches := batch_labels(headers):
            runs = tuple((batch.stream, batch.count) for batch in batches)
        elif runs is None:
            labels = EntryCodec(Compression()).decode_labels(entry)
            if isinstance(labels, Missing):
                return None
            counts.update(label.stream for label in labels)
    except WireError:
        return None
    for stream, count in runs or ():
        counts[stream] += count
    return tuple(counts.items())


def streams_text(content: Content, names: Mapping[StreamId, str]) -> str:
    """Say of which streams an entry's records are; by its id, one whose name nobody has told."""
    if content.streams is None:
        return "streams unknown: its labels cannot be read here"
    named = {NO_STREAM: "no stream", **{id_: f"stream {name}" for id_, name in names.items()}}
    return ", ".join(
        f"{named.get(id_, f'stream #{id_}')}: {counted(count, 'record')}"
        for id_, count in content.streams
    )


def batches_text(offset: Offset, batches: Sequence[BatchLabel]) -> str:
    """Say, a line for each, where the records inside an entry's batches stand."""
    return "\n".join(
        f"{offset}.{number} is a Kafka batch of partition {batch.partition}, "
        f"and holds {offset}.{indexes[0]} to {offset}.{indexes[-1]}"
        for number, (batch, indexes) in enumerate(zip(batches, batch_indexes(batches), strict=True))
    )


def what_readers_get(found: Found) -> str:
    """Say what a reader gets at an offset, and why."""
    offset, tail = found.offset, found.tail
    chain = [each.unit for each in found.units]
    if offset < found.trim_mark:
        return f"nothing: all below {found.trim_mark:,} is trimmed"
    if tail is not None and offset >= tail:
        return f"nothing yet: the tail is {tail:,}; followers wait for it"
    if not chain:
        return "an error: the chain that held it was given up, and it is lost (--skip-lost)"
    states = [each.state for each in found.units]
    verdict = judge(chain, states)
    if verdict is not None:
        return _unfinished(found, verdict)
    match states[-1]:
        case State.DATA:
            return f"the entry, from the tail unit {chain[-1]}"
        case State.JUNK:
            return "nothing, and go on: it holds junk, and no entry will ever stand there"
        case State.TRIMMED:
            return "nothing: it is trimmed"
        case _:
            return "an error: it is lost (--skip-lost steps over it)"


def _unfinished(found: Found, verdict: Verdict) -> str:
    unit = verdict.waits_for
    match verdict.state:
        case HoleState.HOLE:
            since = "" if found.age is None else f", granted {age_text(found.age)} ago"
            nobody = "" if found.tail is not None else " No replica leads: only readers fill it."
            return (
                f"nothing yet: no unit holds it{since}. It waits for its writer; a reader or the "
                f"leader fills it with junk if that does not come.{nobody}"
            )
        case HoleState.HALF_WRITTEN:
            return (
                f"the entry, a moment later: the head holds it, unit {unit} not yet. A reader has "
                "it passed on"
            )
        case HoleState.DAMAGED:
            sound = [each.unit for each in found.units if each.state in (State.DATA, State.JUNK)]
            if not sound:
                return f"nothing yet: it is damaged at unit {unit}, and no other unit holds it"
            return (
                f"what unit {sound[0]} holds: it is damaged at unit {unit}, which is repaired from "
                "there (corfu scrub tells how far that is)"
            )
        case HoleState.UNKNOWN:
            return f"nothing yet: unit {unit}, the head, does not answer. Start it again"


async def look(asker: Asker, cluster: str, offset: Offset, budget_s: float) -> Found:
    """Ask the replicas and the units of its chain about an offset. Changes nothing."""
    health = await asker.health(cluster, budget_s)
    best = health.best
    layout = best.layout
    chain = layout.chain_of(offset)
    told = await asyncio.gather(*(_at_unit(asker, unit, offset) for unit in chain))
    holder = next(
        (
            unit
            for unit, each in zip(reversed(chain), reversed(told), strict=True)
            if each.state is State.DATA
        ),
        None,
    )
    content = None if holder is None else await _content(asker, holder, layout, offset, budget_s)
    return Found(
        offset,
        layout,
        None if health.leader is None else health.leader.tail,
        best.trim_mark,
        best.closed_until,
        tuple(told),
        content,
        await _age(asker, health, offset, budget_s),
        await _names(asker, health, budget_s) if content and content.streams else {},
    )


async def _names(asker: Asker, health: Health, budget_s: float) -> dict[StreamId, str]:
    """Return the names of the streams, as far as a leader tells them."""
    names: dict[StreamId, str] = {}
    while (leader := health.leader_address) is not None:
        reply = await asker.ask(leader, ListStreams(asker.new_request(), len(names)), budget_s)
        if not isinstance(reply, StreamsAre) or not reply.streams:
            break
        names.update((stream.id, stream.name) for stream in reply.streams)
    return names


async def _at_unit(asker: Asker, unit: Unit, offset: Offset) -> AtUnit:
    told = await inspect(asker, unit, Range(offset, Offset(offset + 1)))
    return AtUnit(unit.id, told is not None, None if told is None else told.get(offset))


async def _content(
    asker: Asker, unit: Unit, layout: Layout, offset: Offset, budget_s: float
) -> Content | None:
    message = Copy(asker.new_request(), layout.epoch, offset, (offset,))
    reply = await asker.ask(unit.address, message, budget_s)
    if not isinstance(reply, Entries) or not reply.entries:
        return None
    return content_of(reply.entries[0].entry)


async def _age(asker: Asker, health: Health, offset: Offset, budget_s: float) -> Age | None:
    """Return how long ago an offset was granted, while it is not closed."""
    leader, address = health.leader, health.leader_address
    if leader is None or address is None or leader.tail is None:
        return None
    if not leader.closed_until <= offset < leader.tail:
        return None
    reply = await asker.ask(address, GetHoles(asker.new_request()), budget_s)
    return age_of(reply.samples, offset) if isinstance(reply, HolesAre) else None


@click.command(
    cls=OffsetCommand,
    epilog="""\
\b
Examples:
  corfu entry 1042
  corfu entry 1042 -o json
  corfu entry $(($(corfu tail) - 1))       the newest offset

Each unit of the chain is asked, from head to tail. Durable "here" means: on this unit's disk, and
not known to be on those of all units above; readers do not see it yet. A time is what the appending
client's clock said. The client is the one whose log says so when it is opened (`log.client_id`, and
the logger corfu.client). Nothing is changed: `corfu fill` settles a hole.
""",
)
@click.argument("offset", type=OFFSET)
@cluster_option
@timeout_option
@output_option
def entry(offset: Offset, cluster: str, timeout: float, output: str) -> None:
    """Explain OFFSET: what each unit holds, and what a reader gets."""

    async def procedure() -> Found:
        async with asking(parse_addresses(cluster)) as asker:
            return await look(asker, cluster, offset, min(timeout, STATUS_TIMEOUT_S))

    found = run(procedure())
    if output == "json":
        click.echo(json.dumps(as_json(found)))
    else:
        _print(found)


def as_json(found: Found) -> dict[str, object]:
    """Return what `-o json` prints."""
    segment = found.layout.segment_of(found.offset)
    content = found.content
    return {
        "offset": found.offset,
        "epoch": found.layout.epoch,
        "segment": {"start": segment.start, "end": segment.end},
        "chain": found.offset % len(segment.chains) if segment.chains else None,
        "tail": found.tail,
        "trim_mark": found.trim_mark,
        "closed": found.offset < found.closed_until,
        "granted_ms_ago": None if found.age is None else found.age.ms,
        "units": [
            {
                "unit": each.unit,
                "state": each.word,
                "entry_id": each.name[0] or None,
                "digest": each.name[1] or None,
                "durable": each.durable,
            }
            for each in found.units
        ],
        "entry": None
        if content is None
        else {
            "records": content.records,
            "bytes": content.bytes,
            "compression": content.codec,
            "appended": content.timestamp_us / 1e6,
            "client": found.client,
            "streams": None
            if content.streams is None
            else [
                {"id": id_, "name": found.names.get(id_), "records": count}
                for id_, count in content.streams
                if id_ != NO_STREAM
            ],
        },
        "readers_get": what_readers_get(found),
    }


def _print(found: Found) -> None:
    console = table_console()
    layout, offset = found.layout, found.offset
    segment = layout.segment_of(offset)
    number = offset % max(1, len(segment.chains))
    span = offsets_text(segment.start, segment.end)
    console.print(
        f"offset {offset:,}: chain {number} of the segment {span}, epoch {layout.epoch}",
        soft_wrap=True,
    )
    if found.content is not None:
        content = found.content
        packed = "" if content.codec == "none" else f", {content.codec}"
        console.print(
            f"{counted(content.records, 'record')} in {content.bytes:,} bytes{packed}, appended "
            f"{moment_text(content.timestamp_us / 1e6)}",
            soft_wrap=True,
        )
        if streams := streams_text(content, found.names):
            console.print(streams, soft_wrap=True)
        if content.batches:
            console.print(batches_text(offset, content.batches), soft_wrap=True)
        console.print(f"client {found.client or _NO_CLIENT}", soft_wrap=True)
    if found.units:
        table = plain_table("unit", "place", "state", "entry id", "digest", "durable")
        chain = tuple(each.unit for each in found.units)
        for index, each in enumerate(found.units):
            place = place_text(number, index, chain)
            table.add_row(str(each.unit), place, each.word, *each.name, each.durable)
        console.print(table)
    console.print(f"readers get {what_readers_get(found)}", soft_wrap=True)
