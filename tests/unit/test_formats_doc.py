"""The code reads and writes the golden vectors and the examples in docs/internals/formats.md."""

from __future__ import annotations

import random
import re

import msgspec
import pytest
from xxhash import xxh3_64_intdigest

import corfu.cluster.layout
import corfu.embedded.folder
import corfu.formats.entry
import corfu.journal.format
import corfu.link.control
import corfu.messages
import corfu.sequencer.paxos.storage
import corfu.sequencer.state.model
import corfu.storage_units.storage.identity
import corfu.storage_units.storage.index_file
import corfu.storage_units.storage.records
import corfu.types
from corfu import codec
from corfu.config import LinkSettings
from corfu.embedded.group_file import StoredGroup, encode_groups, read_groups
from corfu.embedded.manifest import LocalManifest, encode_manifest, read_manifest
from corfu.embedded.names import StoredNames, encode_names, read_names
from corfu.embedded.segment import SegmentEncoder
from corfu.formats import schema
from corfu.formats.archive_results import (
    AbortedBatch,
    ArchiveProblem,
    FoundOffset,
    PartitionPage,
    PartitionResults,
    VerifiedRange,
    decode_result,
    encode_result,
)
from corfu.formats.archived_entry import (
    NO_DETAILS,
    EntryDetails,
    KafkaSpan,
    Row,
    TransactionSpan,
    decode_rows,
)
from corfu.formats.batches import check_batch, open_batch
from corfu.formats.compression import CodecName, Compression, EntryCodec
from corfu.formats.labels import batch_labels
from corfu.journal.execute import execute_all
from corfu.journal.recovery import create
from corfu.journal.scan import scan_file
from corfu.link.core import Link
from corfu.messages import Message
from corfu.sequencer.paxos import storage
from corfu.sequencer.paxos.acceptor import AcceptedRecord, Acceptor, AcceptorDoubt, PromisedRecord
from corfu.sequencer.state import model as state
from corfu.tools.lab.sim.machine.disk import SimDisk
from corfu.types import Address, Incarnation, Slot
from tests.journal_records import encode_record
from tests.unit.corfu.batching import encode_batches
from tests.unit.formats_document import (
    BLOCKS,
    DATA_MESSAGES,
    DOCUMENT,
    NAMES,
    hex_of,
    parts_of,
    value_of,
)
from tests.unit.storage_units.unit_bench import encode_index

CHECKED = {
    *("written", "get-tail", "fragments", "probe", "ack", "bodies", "layout", "entry", "journal"),
    *("index", "unit-identity", "replica-identity", "embedded-identity", "commands", "votes"),
    *("aborted-row", "aborted-page"),
    *("snapshot", "entry-zstd", "entry-lz4", "entry-labels", "entry-batches", "embedded-streams"),
    *("embedded-groups", "embedded-manifest", "embedded-segment"),
    *("read-partitions", "seek-partitions", "partition-results"),
    *("verify-archive", "verified-range"),
}
"""Names of the examples that the tests below check."""


def test_every_example_is_checked() -> None:
    """Every example block in the documents has a test in this file."""
    assert {name for language, name in BLOCKS if language == "hex"} == CHECKED
    pairs = {name for language, name in BLOCKS if language == "python"}
    assert pairs == {*CHECKED, "names"}


# Frames and messages.


def _frame(message: Message) -> bytes:
    wire = codec.encode(message)
    parts = (wire.kind, 0, 0, 1, len(wire.body), NAMES["cluster"], *wire[1:4], wire.body)
    return codec.encode_frame(codec.Frame(*parts))


@pytest.mark.parametrize(
    "name", ["written", "get-tail", "verify-archive", "read-partitions", "seek-partitions"]
)
def test_frame_example_decoded_and_encoded_agrees(name: str) -> None:
    message, data = value_of(name), hex_of(name)
    assert _frame(message) == data
    (frame,), fault = codec.decode_untrusted(data)
    assert (frame.cluster, frame.flags, fault) == (NAMES["cluster"], 0, "")
    assert message == codec.decode_body(
        frame.kind, frame.request, frame.epoch, frame.offset, frame.payload
    )


def test_frame_digest_is_seeded_with_that_of_the_header() -> None:
    data = hex_of("written")
    seed = xxh3_64_intdigest(data[:68])
    assert data[68:76] == xxh3_64_intdigest(data[76:], seed).to_bytes(8, "big")


def test_fragments_example_is_what_a_link_sends() -> None:
    message, heads = value_of("fragments"), parts_of("fragments")
    sender, receiver = (
        Link(
            cluster=NAMES["cluster"],
            session=Incarnation(bytes(16)),
            settings=LinkSettings(datagram_bytes_max=1200),
            rng=random.Random(0),
        )
        for _ in range(2)
    )
    there = Address("127.0.0.1", 1)
    sender.send(there, message, 0.0)
    datagrams = [datagram for datagram, _ in sender.outgoing()]
    assert [datagram[: codec.HEADER_BYTES] for datagram in datagrams] == list(heads.values())
    # In either order.
    assert receiver.receive(datagrams[1], there, 0.0) == []
    assert [d.message for d in receiver.receive(datagrams[0], there, 0.0)] == [message]


def test_link_control_examples_agree() -> None:
    control = corfu.link.control
    assert control.encode_probe(value_of("probe")) == hex_of("probe")
    assert control.decode_probe(hex_of("probe")) == value_of("probe")
    assert control.encode_ack(value_of("ack")) == hex_of("ack")
    assert control.decode_ack(hex_of("ack")) == value_of("ack")


def test_bodies_examples_of_every_data_message_agree() -> None:
    messages, bodies = value_of("bodies"), parts_of("bodies")
    assert {type(message) for message in messages} == DATA_MESSAGES
    assert [type(message).__name__ for message in messages] == list(bodies)
    for message, body in zip(messages, bodies.values(), strict=True):
        wire = codec.encode(message)
        assert wire.body == body
        assert codec.decode_body(wire.kind, wire.request, wire.epoch, wire.offset, body) == message


def test_archiver_result_example_agrees() -> None:
    result, data = VerifiedRange(**value_of("verified-range")), hex_of("verified-range")
    assert (encode_result(result), decode_result(data)) == (data, result)


def test_aborted_batch_examples_agree() -> None:
    (aborted, other), data = value_of("aborted-row"), hex_of("aborted-row")
    row = Row(9, EntryDetails(spans=(TransactionSpan(*aborted), KafkaSpan(*other))), b"entry")
    assert (row.encode(), list(decode_rows(data))) == (data, [row])
    page = PartitionPage(0, 6, b"ac", (AbortedBatch(**value_of("aborted-page")),))
    assert encode_result(page) == hex_of("aborted-page")
    assert decode_result(hex_of("aborted-page")).all_batches() == b"abc"


def test_partition_results_example_agrees() -> None:
    (found, problem), data = value_of("partition-results"), hex_of("partition-results")
    result = PartitionResults([FoundOffset(*found), ArchiveProblem(problem), None])
    assert (encode_result(result), decode_result(data)) == (data, result)


def test_entry_example_agrees() -> None:
    body = value_of("entry")
    assert corfu.formats.entry.encode_entry(body.records, body.timestamp_us) == hex_of("entry")
    assert corfu.formats.entry.decode_entry(hex_of("entry")) == body


@pytest.mark.parametrize("codec", ["zstd", "lz4"])
def test_compressed_entry_examples_agree(codec: CodecName) -> None:
    body, data = value_of(f"entry-{codec}"), hex_of(f"entry-{codec}")
    encoder = EntryCodec(Compression(codec, bytes_min=0))
    assert EntryCodec(Compression()).decode(data) == body
    encoded = encoder.encode(body.records, body.timestamp_us)
    # Compare only the header: other library versions may compress differently.
    assert encoded[:24] == data[:24]
    assert encoder.decode(encoded) == body


def test_labels_example_agrees() -> None:
    labels, data = value_of("entry-labels"), hex_of("entry-labels")
    codec = EntryCodec(Compression())
    body = codec.decode(data)
    assert isinstance(body, corfu.formats.entry.EntryBody)
    assert body.records == (b"add tea", b"", b"paid")
    assert codec.decode_labels(data) == labels
    assert codec.encode_labelled(body.records, body.timestamp_us, labels) == data


def test_batches_example_agrees() -> None:
    labels, data = value_of("entry-batches"), hex_of("entry-batches")
    body = corfu.formats.entry.decode_entry(data)
    (batch,) = body.records
    assert check_batch(batch).sequence == 40
    assert open_batch(batch) == [(b"k", b"tea", (("h", None),), 1000), (None, None, (), 1001)]
    assert batch_labels(corfu.formats.entry.headers_of(data)) == labels
    assert encode_batches([batch], labels, body.timestamp_us) == data


def test_layout_example_agrees() -> None:
    assert schema.pack(value_of("layout")) == hex_of("layout")
    assert schema.unpack(corfu.cluster.layout.Layout, hex_of("layout")) == value_of("layout")


# Files.


def _write_journal() -> bytes:
    """Return the first file of a unit's journal, written as a unit writes it."""
    header, *_, record = value_of("journal")
    disk = SimDisk()
    identity = corfu.storage_units.storage.identity.UnitIdentity(
        header.cluster, header.owner_id, header.incarnation, (), NAMES["SyncMode"].ALWAYS, "", True
    ).journal_identity()
    settings = corfu.journal.format.JournalSettings(
        header.file_bytes, 2, corfu.storage_units.storage.records.OFFSET_KINDS
    )
    journal = create(disk, identity, settings, lambda: [NAMES["unit_state"].state_record()])
    journal.append(record)
    execute_all(disk, journal.cut())
    return disk.read("journal-0000000000000001", 0, header.file_bytes)


def test_journal_example_is_what_a_unit_writes() -> None:
    written, data = _write_journal(), hex_of("journal")
    assert written == data.ljust(len(written), b"\0")


def test_journal_example_decoded_and_encoded_agrees() -> None:
    journal = corfu.journal.format
    data = hex_of("journal")
    header, *expected = value_of("journal")
    assert journal.decode_file_header("journal", data[:512]) == header
    assert journal.encode_file_header(header) == data[:512]
    seed = journal.file_seed(header.incarnation, header.serial, header.origin)
    view, position = memoryview(data), 512
    for item in expected:
        if isinstance(item, journal.BatchHeader):
            position = item.position
            assert journal.decode_batch_header(view, position, seed) == item
            encoded = journal.encode_batch_header(item, header.serial, seed)
            assert data[position : position + 40] == encoded
            position += 40
            continue
        found = journal.decode_record_header(view, position, position, seed)
        assert found is not None
        body = journal.body_of(view, position, found)
        assert body is not None
        named = (found.kind, found.flags, found.offset, found.epoch, found.entry_id)
        assert journal.JournalRecord(*named, bytes(body)) == item
        opening = item.kind == corfu.storage_units.storage.records.RecordKind.STATE
        encoded = encode_record(item, position, seed, opening=opening)
        assert (found.opening, data[position : position + len(encoded)]) == (opening, encoded)
        position += len(encoded)
    assert all(piece.whole for piece in scan_file(data.ljust(4096, b"\0"), seed, None))


def test_journal_digests_are_seeded_as_stated() -> None:
    data = hex_of("journal")
    incarnation, serial, origin = data[32:48], data[48:56], data[11:12]
    seed = xxh3_64_intdigest(incarnation + serial + origin)
    assert data[504:512] == xxh3_64_intdigest(data[:504]).to_bytes(8, "little")
    for position, length in ((512, 40), (552, 64), (1024, 40), (1536, 40), (1576, 64)):
        end = position + length
        digest = xxh3_64_intdigest(data[position : end - 8], (seed + position) % 2**64)
        assert data[end - 8 : end] == digest.to_bytes(8, "little")


def test_index_example_agrees() -> None:
    file, index = corfu.storage_units.storage.index_file, value_of("index")
    owner = NAMES["unit"], NAMES["incarnation"]
    assert encode_index(index, *owner) == hex_of("index")
    assert file.decode_index(hex_of("index"), index.serial, *owner) == index


def test_unit_identity_example_agrees() -> None:
    identity, disk = corfu.storage_units.storage.identity, SimDisk()
    identity.write_identity(disk, value_of("unit-identity"))
    assert disk.read("identity", 0, 4096) == hex_of("unit-identity")
    assert identity.read_identity(disk) == value_of("unit-identity")


def test_replica_identity_example_agrees() -> None:
    identity, disk = corfu.sequencer.paxos.storage, SimDisk()
    data = hex_of("replica-identity")
    assert identity.encode_identity(value_of("replica-identity")) == data
    disk.write("identity", 0, data)
    assert identity.read_identity(disk) == value_of("replica-identity")


def test_embedded_identity_example_agrees() -> None:
    folder, disk, data = corfu.embedded.folder, SimDisk(), hex_of("embedded-identity")
    identity = value_of("embedded-identity")
    folder._write_identity(disk, identity, folder._FORMATTED)
    assert disk.read("identity", 0, len(data) + 1) == data
    assert folder._read_identity(disk, "log") == (identity, folder._FORMATTED, folder._VERSION)


def test_streams_of_an_embedded_log_example_agrees() -> None:
    disk, data = SimDisk(), hex_of("embedded-streams")
    disk.write("streams", 0, data)
    assert read_names(disk, "log").ids == value_of("embedded-streams")
    assert encode_names(StoredNames(value_of("embedded-streams"), {})) == data


def test_groups_of_an_embedded_log_example_agrees() -> None:
    disk, data = SimDisk(), hex_of("embedded-groups")
    groups = {name: StoredGroup(*each) for name, each in value_of("embedded-groups").items()}
    disk.write("groups", 0, data)
    assert read_groups(disk, "log") == groups
    assert encode_groups(groups) == data


def test_manifest_of_an_embedded_log_example_agrees() -> None:
    disk, data = SimDisk(), 2 * hex_of("embedded-manifest")
    disk.write("manifest", 0, data)
    manifest = msgspec.convert(value_of("embedded-manifest"), LocalManifest)
    assert (read_manifest(disk, "log"), encode_manifest(manifest)) == (manifest, data)


def test_segment_of_an_embedded_log_example_agrees() -> None:
    (offset, entry, sizes), encoder = value_of("embedded-segment"), SegmentEncoder(1)
    encoder.add(Row(offset, NO_DETAILS, hex_of(entry)), sizes, hex_of(entry))
    encoder.finish()
    assert encoder.take().data == hex_of("embedded-segment")


def test_commands_examples_of_every_command_agree() -> None:
    values, encoded = value_of("commands"), parts_of("commands")
    assert [type(value).__name__ for value in values] == list(encoded)
    assert [type(value) for value in values] == list(state.KINDS.values())
    for value, data in zip(values, encoded.values(), strict=True):
        assert state.encode(value) == data
        assert state.decode(data) == value


def test_votes_examples_are_what_a_replica_journals() -> None:
    records, bodies = value_of("votes"), parts_of("votes")
    promised, accepted, _ = records
    disk, identity = SimDisk(), value_of("replica-identity")
    settings = corfu.journal.format.JournalSettings(4096, 2)
    journal = create(disk, storage.journal_identity(identity), settings, list)
    acceptor = Acceptor(NAMES["ballot"], {}, Slot(0), AcceptorDoubt.NONE)
    votes = storage.VoteJournal(journal, acceptor, {})
    votes.append(PromisedRecord(NAMES["ballot"]), Slot(0))
    votes.append(AcceptedRecord(Slot(5), NAMES["ballot"], accepted.body), Slot(4))
    votes.append_chosen(Slot(5), accepted.body)
    execute_all(disk, journal.cut())
    data = disk.read("journal-0000000000000001", 1536 + 40, 4096)
    position = 0
    for record, whole in zip(records, bodies.values(), strict=True):
        place = corfu.journal.format.Location(1, 1576 + position, len(whole))
        assert data[position : position + len(whole)] == whole
        assert journal.parse(place, whole) == record
        position += len(whole)
    assert (promised.offset, accepted.epoch) == (0, 4)


def test_snapshot_example_agrees() -> None:
    disk, data = SimDisk(), hex_of("snapshot")
    assert storage.encode_snapshot(*value_of("snapshot")) == data
    disk.write("snapshot", 0, data)
    assert storage.read_snapshot(disk) == value_of("snapshot")


def test_bootstrap_example_agrees() -> None:
    (text,) = re.findall(r"^```json\n(.*?)^```$", DOCUMENT, re.MULTILINE | re.DOTALL)
    assert corfu.sequencer.state.model.decode_bootstrap(text) == NAMES["bootstrap"]
