"""Pulsar's frames, codecs and batches: round trips, limits, and mutated input."""

import random
import re
import tracemalloc
from base64 import b64encode
from contextlib import suppress

import pytest

from corfu.errors import WireError
from corfu.formats.due_times import due_time
from corfu.gateway.pulsar.protocol import messages, wire
from corfu.gateway.pulsar.protocol.compression import CompressionType
from corfu.gateway.pulsar.protocol.errors import ProtocolError, PulsarError, ServerError
from corfu.gateway.pulsar.protocol.fields import CLASSES, snake_case
from corfu.gateway.pulsar.protocol.messages import (
    RecordColumns,
    decode_metadata,
    pack_batch,
    pack_foreign,
    unpack_send,
)
from corfu.gateway.pulsar.protocol.wire import Command, decode_body
from corfu.stream_records import TIME_RANGE_US
from tests.kafka import downloads
from tests.pulsar_bodies import batch_body, body_of, mutated, payload_of
from tests.size import sized

CODECS = list(CompressionType)[1:]


def delivered(body, kept=None):
    """Store a send, and return the metadata and payload that a consumer gets."""
    records = unpack_send(body).records
    count = len(records.data)
    # In an entry, records without a time get the entry's.
    times = [7 if each is None else each for each in records.times_us or [None] * count]
    columns = records.data, records.keys or [None] * count, records.headers or [()] * count, times
    if kept is not None:
        columns = [[column[index] for index in kept] for column in columns]
    stored = RecordColumns(*columns, kept, records.details)
    return decode_body(pack_batch(decode_metadata(records.metadata), stored))


def random_message(rng, sequence_id, *, is_simple):
    data = rng.randbytes(rng.choice([0, 1, 127, 128, 300, 16_383 + (not is_simple)]))
    fields = {"sequence_id": sequence_id}
    if rng.random() < 0.5:
        fields["partition_key"] = rng.randbytes(rng.choice([0, 3, 127 + (not is_simple)]))
    options = [
        {"properties": [{"key": "é".encode(), "value": b"\xff"}, {"key": b"", "value": b""}]},
        {"partition_key": b64encode(b"\xff\0"), "partition_key_b64_encoded": True},
        {"event_time": rng.randrange(1, 2**42)},
        {"ordering_key": rng.choice([b"", b"order"])},
        {"null_partition_key": True},
        {"sequence_id": rng.choice([None, 5, 2**64 - 1])},
        {"null_value": True},
        {"event_time": 2**60},
    ]
    for more in () if is_simple else rng.sample(options, rng.randrange(3)):
        fields |= more
    return b"" if "null_value" in fields else data, fields


def random_batch(rng, *, is_simple):
    first = rng.choice([0, 125, 16_380, 2**40 - 2])
    count = rng.choice([1, 2, 6])
    return first, [random_message(rng, first + n, is_simple=is_simple) for n in range(count)]


@pytest.mark.sized
@pytest.mark.parametrize("is_simple", [True, False])
def test_batch_of_any_codec_is_delivered_as_it_was_sent_but_uncompressed(is_simple):
    for seed in range(sized(100, 1000, 50_000)):
        rng = random.Random(seed)
        first, batch = random_batch(rng, is_simple=is_simple)
        fields = {"sequence_id": first, "schema_version": b"v"}
        fields["deliver_at_time"] = rng.choice([None, 3])
        body = batch_body(batch, rng.choice(list(CompressionType)), **fields)
        assert delivered(body) == decode_body(batch_body(batch, **fields)), seed
        sent = unpack_send(body)
        assert not decode_metadata(sent.records.metadata).is_opaque
        ids = [
            first + n if f["sequence_id"] is None else f["sequence_id"]
            for n, (_, f) in enumerate(batch)
        ]
        assert (sent.count, sent.highest_sequence_id) == (len(batch), max(ids)), seed


def test_single_message_becomes_a_record_and_keeps_unknown_fields():
    fields = {"partition_key": b64encode(b"\xff"), "partition_key_b64_encoded": True}
    fields |= {"properties": [{"key": b"a", "value": b"b"}], "event_time": 12}
    outer, payload = decode_body(body_of(b"data", **fields))
    body = wire.encode_body(outer.SerializeToString() + b"\xf8\x07\x01", payload)
    records = unpack_send(body).records
    assert (records.data, records.keys) == ((b"data",), (b"\xff",))
    assert (records.headers, records.times_us) == (((("a", b"b"),),), (12_000,))
    assert delivered(body) == decode_body(body)


def test_stored_metadata_keeps_its_encoding():
    batch = [(b"a", {"sequence_id": 7}), (b"b", {"sequence_id": 9, "event_time": 1})]
    outer = "0a0170 1007 1809 5802"
    stored = bytes.fromhex(f"95 01 c409 {outer} 02 c402 0809 92 07 09")
    assert unpack_send(batch_body(batch, sequence_id=7)).records.metadata == stored


def test_removed_records_are_marked_compacted_out():
    batch = [(b"%d" % n, {"sequence_id": n}) for n in range(3)]
    gone = b"", {"compacted_out": True}
    assert delivered(batch_body(batch), kept=[1])[1] == payload_of([gone, batch[1], gone])


@pytest.mark.parametrize(
    "fields",
    [
        {"num_chunks_from_msg": 2, "chunk_id": 0, "uuid": "u", "uncompressed_size": 999},
        {"encryption_keys": [{"key": "k", "value": b"v"}], "num_messages_in_batch": 3},
        {"num_messages_in_batch": 100_000},
        {"uncompressed_size": 2**30},
    ],
)
def test_what_records_cannot_hold_is_stored_unopened_and_without_a_key(fields):
    body = body_of(b"payload", CompressionType.ZLIB, **{"partition_key": b"k"} | fields)
    records = unpack_send(body).records
    assert (decode_metadata(records.metadata).is_opaque, records.keys) == (True, ())
    assert delivered(body) == decode_body(body)


@pytest.mark.parametrize(
    "name",
    ["uncompressed_size", "total_chunk_msg_size", "num_chunks_from_msg", "num_messages_in_batch"],
)
def test_message_that_declares_too_much_is_refused(name):
    with pytest.raises(PulsarError, match="declares 2,000,000,000"):
        unpack_send(body_of(b"payload", CompressionType.ZLIB, **{name: 2_000_000_000}))


USUAL = {"partition_key": b"k", "event_time": 5, "properties": [{"key": b"a", "value": b"b"}]}


@pytest.mark.parametrize(
    ("unusual", "key", "time_us"),
    [
        ({"event_time": 1_800_000_000_000_000}, b"k", None),
        ({"event_time": 2**64 - 1, "ordering_key": b"o"}, b"k", None),
        ({"event_time": TIME_RANGE_US.stop // 1000}, b"k", None),
        ({"partition_key": b"not base64", "partition_key_b64_encoded": True}, b"not base64", 5000),
        ({"partition_key": b"aw==\n", "partition_key_b64_encoded": True}, b"aw==\n", 5000),
        ({"properties": [{"key": b"\xff", "value": b"v"}, *USUAL["properties"]]}, b"k", 5000),
        ({"properties": [{"key": bytes(2**16), "value": b""}, *USUAL["properties"]]}, b"k", 5000),
        ({"null_value": True}, b"k", 5000),
        ({"compacted_out": True}, b"k", 5000),
    ],
)
def test_unusual_field_leaves_all_records_readable_and_reaches_consumers(unusual, key, time_us):
    batch = [(b"0", USUAL | {"ordering_key": b"first"}), (b"1", USUAL | unusual), (b"2", USUAL)]
    records = unpack_send(body := batch_body(batch)).records
    assert (records.data, records.keys) == ((b"0", b"1", b"2"), (b"k", key, b"k"))
    assert (records.headers, records.times_us) == (((("a", b"b"),),) * 3, (5000, time_us, 5000))
    assert delivered(body) == decode_body(body)
    gone = b"", {"compacted_out": True}
    assert delivered(body, kept=[1])[1] == payload_of([gone, batch[1], gone])
    if "compacted_out" not in unusual:
        single = unpack_send(body := body_of(b"1", **USUAL | unusual)).records
        assert (single.data, single.keys, single.headers) == ((b"1",), (key,), records.headers[:1])
        assert delivered(body) == decode_body(body)


def test_message_with_a_malformed_remainder_is_delivered_without_it():
    records = unpack_send(batch_body([(b"a", {"event_time": 2**60})])).records
    stored = RecordColumns([b"a"], [None], [()], None, None, [b"\x0a\x7f"])
    assert pack_batch(decode_metadata(records.metadata), stored).endswith(payload_of([(b"a", {})]))


@pytest.mark.parametrize(("sent", "due"), [(1500, 1.5), (-1, 0), (2**63 - 1, 253402300798.999)])
def test_delivery_time_becomes_a_header_that_consumers_do_not_receive(sent, due):
    own = [{"key": b"corfu.due", "value": b"0"}]
    for body in (
        body_of(b"a", deliver_at_time=sent, properties=own),
        body_of(b"a", deliver_at_time=sent, num_chunks_from_msg=2),
        batch_body([(b"a", {"sequence_id": n}) for n in range(2)], deliver_at_time=sent),
    ):
        assert set(map(due_time, unpack_send(body).records.headers or [()])) == {due}
        assert delivered(body) == decode_body(body)


def test_foreign_record_has_text_keys_and_the_last_of_repeated_headers():
    headers = ("a", b"first"), ("b", b"\xff"), ("a", b"last"), ("c", None)
    outer, payload = decode_body(pack_foreign(None, b"\xfe", headers, 5000, 9000))
    assert (outer.partition_key, outer.partition_key_b64_encoded) == (b"/g==", True)
    assert {e.key: e.value for e in outer.properties} == {b"a": b"last", b"b": b"/w==", b"c": b""}
    assert (outer.event_time, outer.publish_time, outer.null_value, payload) == (5, 9, True, b"")


@pytest.mark.parametrize("codec", CODECS)
def test_payload_that_expands_beyond_its_declared_size_is_refused_in_little_memory(codec):
    body = body_of(bytes(4 << 20), codec, uncompressed_size=1000)
    tracemalloc.start()
    try:
        with pytest.raises(PulsarError, match=rf"{codec.name}|1,000 bytes"):
            unpack_send(body)
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()


def test_wrong_checksum_is_a_checksum_error_and_a_missing_one_is_accepted():
    body = body_of(b"data")
    with pytest.raises(PulsarError) as raised:
        unpack_send(body[:-1] + b"A")
    assert raised.value.code is ServerError.CHECKSUM_ERROR
    assert unpack_send(body[6:]).records.data == (b"data",)


def outcome_of(body):
    try:
        sent = unpack_send(body)
    except (PulsarError, ProtocolError) as error:
        return type(error)
    return delivered(body), list(sent.records.data), sent.highest_sequence_id


@pytest.mark.sized
def test_mutated_batch_has_the_same_outcome_with_and_without_the_fast_path(monkeypatch):
    bodies = []
    for seed in range(sized(600, 4000, 200_000)):
        rng = random.Random(seed)
        first, batch = random_batch(rng, is_simple=rng.random() < 0.7)
        more = rng.choice([{}, {"partition_key_b64_encoded": False}])
        batch = [(data[:130], more | fields) for data, fields in batch]
        payload = mutated(rng, payload_of(batch))
        bodies.append(body_of(payload, num_messages_in_batch=len(batch), sequence_id=first))
    fast = list(map(outcome_of, bodies))
    monkeypatch.setattr(messages, "split_simple", lambda *_: None)
    monkeypatch.setattr(messages, "join_simple", lambda *_: None)
    for seed, body in enumerate(bodies):
        assert outcome_of(body) == fast[seed], seed
    assert 0.05 < fast.count(PulsarError) / len(fast) < 0.95


@pytest.mark.sized
def test_mutated_frames_and_origins_raise_only_the_documented_errors():
    for seed in range(sized(600, 4000, 200_000)):
        rng = random.Random(seed)
        first, batch = random_batch(rng, is_simple=False)
        batch = [(data[:130], fields) for data, fields in batch]
        # Without the checksum, mutations reach the metadata and the codecs.
        body = batch_body(batch, rng.choice(list(CompressionType)), sequence_id=first)[6:]
        head = wire.encode_command(Command.SEND, len(body), producer_id=1, sequence_id=first)
        with suppress(PulsarError, ProtocolError):
            delivered(wire.decode_frame(memoryview(mutated(rng, head[4:] + body)))[2])
        records = unpack_send(body).records
        with suppress(WireError):
            metadata = decode_metadata(mutated(rng, records.metadata))
            count = 1 if metadata.is_opaque else metadata.count
            pack_batch(metadata, RecordColumns([b""] * count, [None] * count, [()] * count, None))


def proto_messages(text):
    """Return the fields of each message of a .proto file, and the values of all its enums."""
    text = re.sub(r"//.*", "", re.sub(r"(?s)/\*.*?\*/", "", text))
    enums = [
        dict(re.findall(r"(\w+)\s*=\s*(\d+)", b)) for b in re.findall(r"enum \w+\s*{([^}]*)}", text)
    ]
    text = re.sub(r"enum \w+\s*{[^}]*}", "", text)
    field = r"(\w+)\s+(\w+)\s+(\w+)\s*=\s*(\d+)\s*(?:\[\s*default\s*=\s*([-\w]+)\s*\])?"
    found = {
        name: {int(row[3]): row for row in re.findall(field, body)}
        for name, body in re.findall(r"message (\w+)\s*{([^}]*)}", text)
    }
    return found, enums


@pytest.mark.long
def test_table_of_fields_agrees_with_the_proto_file_of_the_go_client():
    folder = downloads.pulsar_go_suite()[1]
    theirs, enums = proto_messages((folder / "internal/pulsar_proto/PulsarApi.proto").read_text())
    scalars = {1: "double", 3: "int64", 4: "uint64", 5: "int32", 8: "bool", 9: "string"}
    scalars |= {12: "bytes", 13: "uint32"}
    # Ids are signed here, keys and properties are bytes, and enums are integers.
    changed = {("int64", "uint64"), ("bytes", "string"), ("Property", "KeyValue")}
    missing = set()
    for name, class_ in CLASSES.items():
        known = theirs.get(f"Command{name}") or theirs.get(name.replace("Property", "KeyValue"), {})
        for field in class_.DESCRIPTOR.fields:
            if field.number not in known:
                missing.add(field.name)
                continue
            label, type_, their_name, _, default = known[field.number]
            type_ = type_.removeprefix("Command")
            own = field.message_type.name if field.message_type else scalars[field.type]
            is_enum = own == "int32" and type_[0].isupper() and type_ not in theirs
            assert is_enum or own == type_ or (own, type_) in changed, field.full_name
            assert name == "BaseCommand" or field.name == snake_case(their_name), field.full_name
            assert (field.is_required, field.is_repeated) == (
                label == "required",
                label == "repeated",
            )
            if not (is_enum or field.is_repeated or field.message_type):
                assert str(field.default_value or 0).lower() == default.replace("false", "0") or (
                    not default and not field.default_value
                ), field.full_name
    # Java's client has this field, but Go's does not.
    assert missing == {"metadata_auto_creation_enabled"}
    codes = next(each for each in enums if "ProducerFenced" in each)
    assert {(e.name, str(e.value)) for e in ServerError} <= {
        (snake_case(name).upper(), value) for name, value in codes.items()
    }


def test_command_enum_has_exactly_the_commands_of_the_table():
    fields = wire.BaseCommand.DESCRIPTOR.fields[1:]
    assert {e.number: e.name for e in fields} == {e.value: e.name.lower() for e in Command}
