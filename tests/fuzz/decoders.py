"""The decoders' contract: for any bytes, return a matching value or raise the documented error."""

from __future__ import annotations

import random
import struct
from collections.abc import Callable
from contextlib import suppress
from itertools import pairwise

from xxhash import xxh3_64_intdigest

from corfu import codec
from corfu.cluster.layout import Layout, problems
from corfu.config import ENTRY_BYTES_MAX
from corfu.errors import CorruptionError, WireError
from corfu.formats import schema
from corfu.formats.batches import BadBatchError, Codec, check_batch, make_batch, open_batch
from corfu.formats.compression import Compression, EntryCodec, MissingCodec
from corfu.formats.entry import (
    CODEC_ZSTD_DICTIONARY,
    decode_entry,
    encode_entry,
    headers_of,
    uncompressed_bytes,
)
from corfu.formats.labels import (
    HEADERS_BYTES_MAX,
    NO_STREAM,
    Label,
    batch_labels,
    encode_batch_headers,
    encode_headers,
    has_batch_column,
    listed_streams,
    only_stream_of,
    summary_of,
)
from corfu.formats.schema import field_names
from corfu.journal.format import (
    RECORD_HEADER_BYTES,
    SECTOR_BYTES,
    JournalRecord,
    body_of,
    decode_record_header,
)
from corfu.journal.scan import scan_file
from corfu.link import Link
from corfu.messages import (
    KIND_OF,
    DataMessage,
    Message,
    PaxosMessage,
    SequencerMessage,
    UnitMessage,
    members_of,
)
from corfu.sequencer.paxos.storage import SNAPSHOT_NAME, encode_snapshot, read_snapshot
from corfu.sequencer.state import model as state
from corfu.sequencer.state.model import first_state
from corfu.storage_units.storage.index_file import decode_index
from corfu.tools.lab.history.files import HistoryFormatError, decode_history, encode_history
from corfu.tools.lab.history.operations import Append, Mark, Operation, Outcome, Read
from corfu.tools.lab.sim.machine.disk import SimDisk
from corfu.types import Address, Epoch, Incarnation, Offset, RequestId, Slot, StreamId, UnitId
from tests.journal_records import encode_record
from tests.unit.corfu.batching import RECORDS, entry_of, signed, xerial
from tests.unit.corfu.compressing import clicks, dictionary, every_compression
from tests.unit.storage_units.unit_bench import Bench

from .bounds import LINK
from .corpus import build, every_datagram
from .values import MessageGenerator
from .world import LAYOUT, UNIT_NAMES

Check = Callable[[bytes], None]
"""Accepts any bytes, and raises if the decoder violates its contract."""

_REQUEST = RequestId(Incarnation(b"client-incarnati"), 7)
_SEED = 77
_SENDER = Address("10.1.0.1", 7000)


def check_datagram(data: bytes) -> None:
    """Feed one datagram to a new link: it must not raise, and must accept only valid messages."""
    link = Link(
        cluster=UNIT_NAMES.cluster,
        session=Incarnation(bytes(16)),
        settings=LINK,
        rng=random.Random(1),
    )
    for message, _ in link.receive(data, _SENDER, 0.0):
        wire = codec.encode(message)
        assert codec.decode_body(*wire[:4], wire.body) == message
    link.outgoing()
    link.tick(60.0)


def _check_family(kinds: tuple[type[Message], ...]) -> Check:
    def check(data: bytes) -> None:
        if not data:
            return
        chosen = kinds[data[0] % len(kinds)]
        kind, body = KIND_OF[chosen], data[1:]
        epoch = Epoch(5) if "epoch" in field_names(chosen) else Epoch(0)
        offset = Offset(9) if "offset" in field_names(chosen) else Offset(0)
        try:
            message = codec.decode_body(kind, _REQUEST, epoch, offset, body)
        except WireError:
            return
        wire = codec.encode(message)
        assert (*wire[:4], wire.body) == (kind, _REQUEST, epoch, offset, body)

    return check


def check_layout(data: bytes) -> None:
    """Check layouts: the encoding is canonical, and a valid layout maps every offset."""
    try:
        layout = schema.unpack(Layout, data)
    except WireError:
        return
    assert schema.pack(layout) == data
    if not problems(layout):
        for offset in (0, 1, 63, 64, 2**40, 2**63 - 1):
            assert layout.segment_of(Offset(offset)).holds(Offset(offset))
            layout.chain_of(Offset(offset))


def check_command(data: bytes) -> None:
    """Values of the Paxos log."""
    try:
        command = state.decode(data)
    except WireError:
        return
    assert state.encode(command) == data


def check_entry(data: bytes) -> None:
    """Entries, as clients pack them."""
    try:
        decode_entry(data)
    except WireError:
        return


def check_compressed_entry(data: bytes) -> None:
    """Check entries of any codec: any result must also be valid as an uncompressed entry."""
    try:
        body = _CODEC.decode(data)
    except WireError:
        return
    assert uncompressed_bytes(data) <= ENTRY_BYTES_MAX
    if not isinstance(body, MissingCodec):
        assert 20 + sum(4 + len(record) for record in body.records) <= ENTRY_BYTES_MAX
        assert _CODEC.decode(_CODEC.encode(body.records, body.timestamp_us)) == body


def check_kafka_batch(data: bytes) -> None:
    """Check a producer's batch, with its length and checksum fixed up so that it is parsed."""
    try:
        checked = check_batch(signed(data))
    except BadBatchError:
        return
    records = open_batch(signed(data))
    assert len(records) == checked.count
    assert max(record.time_ms for record in records) == checked.newest_ms


def check_batch_labels(data: bytes) -> None:
    may_have_batches, stream = has_batch_column(data), only_stream_of(data)
    listed = listed_streams(data)
    with suppress(WireError):
        runs = summary_of(data).runs or ()
        assert stream == (runs[0][0] if len(runs) == 1 else NO_STREAM)
        assert listed == tuple(each for each, _ in runs)
    try:
        labels = batch_labels(data)
    except WireError:
        return
    assert may_have_batches or not labels
    assert not labels or batch_labels(encode_batch_headers(labels)) == labels


def check_labels(data: bytes) -> None:
    """Check the labels of an entry with three records."""
    entry = encode_entry((b"a", b"", b"c"), 5, data[:HEADERS_BYTES_MAX])
    records = decode_entry(entry).records
    assert records == (b"a", b"", b"c")
    try:
        labels = _CODEC.decode_labels(entry)
    except WireError:
        return
    if not isinstance(labels, MissingCodec):
        made = _CODEC.encode_labelled(records, 5, labels)
        assert _CODEC.decode_labels(made) == labels


def check_compressed_records(data: bytes) -> None:
    """Check each codec's compressed bytes behind a valid head, which few mutants would reach."""
    for head in _HEADS:
        check_compressed_entry(head + data)


def check_record(data: bytes) -> None:
    """Check journal records with valid digests, the only protection of the code behind them."""
    if len(data) < RECORD_HEADER_BYTES:
        return
    record = bytearray(data)
    record[RECORD_HEADER_BYTES - 16 : RECORD_HEADER_BYTES - 8] = struct.pack(
        "<Q", xxh3_64_intdigest(data[RECORD_HEADER_BYTES:])
    )
    fields = bytes(record[: RECORD_HEADER_BYTES - 8])
    record[RECORD_HEADER_BYTES - 8 : RECORD_HEADER_BYTES] = struct.pack(
        "<Q", xxh3_64_intdigest(fields, _SEED + SECTOR_BYTES)
    )
    view = memoryview(bytes(record))
    header = decode_record_header(view, 0, SECTOR_BYTES, _SEED)
    if header is not None:
        body = body_of(view, 0, header)
        assert body is None or len(body) == header.body_bytes


def check_journal_file(data: bytes) -> None:
    """Check a journal file with arbitrary batches."""
    pieces = scan_file(bytes(SECTOR_BYTES) + data, _SEED, None)
    assert all(a.end <= b.start for a, b in pairwise(pieces))


def check_unit_state(data: bytes) -> None:
    """The small state that opens a unit's journal files."""
    try:
        _BENCH.unit.store.unit_state.merge_state_record(data)
    except WireError:
        return


def check_snapshot(data: bytes) -> None:
    """Check a replica's snapshot with a valid digest."""
    snapshot = bytearray(data)
    if len(snapshot) >= 26:
        digest = xxh3_64_intdigest(data[10:18] + data[26:])
        snapshot[18:26] = digest.to_bytes(8, "little")
    disk = SimDisk()
    disk.write(SNAPSHOT_NAME, 0, bytes(snapshot))
    try:
        slot, state = read_snapshot(disk)
    except CorruptionError:
        return
    assert encode_snapshot(Slot(slot), state) == bytes(snapshot)


def check_index(data: bytes) -> None:
    """Check a unit's index file with a valid digest."""
    index = data + xxh3_64_intdigest(data).to_bytes(8, "little")
    decode_index(index, 3, UnitId(7), Incarnation(b"incarnation-0001"))


def check_history(data: bytes) -> None:
    """A history of operations, as JSON lines."""
    try:
        decode_history(data.decode(errors="replace").split("\n"))
    except HistoryFormatError:
        return


_BENCH = Bench.fresh(1)
_LABELS = (
    Label(StreamId(3), 900, b"key", (("name", b"value"), ("name", None)), 5),
    Label(StreamId(3), 900, b"key", (), 6),
    Label(StreamId(9), 1, None, (), 7, is_null=True),
)
_CODEC = EntryCodec(Compression("zstd", bytes_min=0, dictionaries=(dictionary(),)))
_COMPRESSED = [EntryCodec(way).encode(clicks(4), 5) for way in every_compression().values()]
_HEADS = [data[: 32 if data[1] == CODEC_ZSTD_DICTIONARY else 24] for data in _COMPRESSED]
_HISTORY: list[Operation] = [
    Append(0.0, 1.0, "a", ("x", "y"), ((0, 0), None), Outcome.UNKNOWN, False),
    Read(1.5, 2.0, "b", 0, ("x",), None, False),
    Read(2.5, 3.0, "b", 1, next(iter(Mark)), 0, True),
]

DECODERS: dict[str, Check] = {
    "datagram": check_datagram,
    "data": _check_family(members_of(DataMessage)),
    "units": _check_family(members_of(UnitMessage)),
    "sequencer": _check_family(members_of(SequencerMessage)),
    "paxos": _check_family(members_of(PaxosMessage)),
    "layout": check_layout,
    "command": check_command,
    "entry": check_entry,
    "compressed": check_compressed_entry,
    "compressed-records": check_compressed_records,
    "labels": check_labels,
    "batch": check_kafka_batch,
    "batch-labels": check_batch_labels,
    "record": check_record,
    "journal": check_journal_file,
    "unit_state": check_unit_state,
    "snapshot": check_snapshot,
    "index": check_index,
    "history": check_history,
}


def seeds_of(name: str) -> list[bytes]:
    """Return valid seed inputs for a decoder."""
    maker = MessageGenerator(UNIT_NAMES, random.Random(3))
    families = {
        "data": DataMessage,
        "units": UnitMessage,
        "sequencer": SequencerMessage,
        "paxos": PaxosMessage,
    }
    if name in families:
        kinds = members_of(families[name])
        return [
            bytes((number,)) + codec.encode(maker.message(kind)).body
            for number, kind in enumerate(kinds)
            for _ in range(4)
        ]
    if name == "batch":
        return [*(make_batch(RECORDS, codec=each) for each in Codec), xerial(RECORDS)]
    if name == "batch-labels":
        return [headers_of(entry_of((1, 0, RECORDS), (2, 256, RECORDS)))]
    return _other_seeds(name, maker)


def _other_seeds(name: str, maker: MessageGenerator) -> list[bytes]:
    match name:
        case "datagram":
            corpus = build(UNIT_NAMES, 1, each=2)
            return [sample.datagram for sample in every_datagram(corpus)]
        case "layout":
            return [schema.pack(layout) for layout in UNIT_NAMES.layouts]
        case "command":
            return [state.encode(maker.value(kind)) for kind in state.KINDS.values()]
        case "entry":
            return [encode_entry([b"a", b"", b"b" * 300], 5)]
        case "labels":
            packed = _CODEC.encode_labelled((b"a", b"", b"c"), 5, _LABELS)
            return [encode_headers(_LABELS), headers_of(packed)]
        case "compressed":
            return _COMPRESSED
        case "compressed-records":
            return [data[len(head) :] for data, head in zip(_COMPRESSED, _HEADS, strict=True)]
        case "record" | "journal":
            record = JournalRecord(1, 0, 5, 2, b"i" * 16, b"body")
            return [encode_record(record, SECTOR_BYTES, _SEED, opening=False)]
        case "unit_state":
            return [_BENCH.unit.store.unit_state.state_record().body]
        case "snapshot":
            return [encode_snapshot(Slot(3), first_state(LAYOUT))]
        case "history":
            return ["\n".join(encode_history(_HISTORY, None)).encode()]
        case _:
            return [b""]
