"""The Kinesis gateway's pure parts: requests, encodings, shards, rows, positions and aggregates."""

import random
import tracemalloc
from itertools import pairwise

import cbor2
import msgspec
import pytest
from msgspec.structs import replace

from corfu.core.steps import finish
from corfu.gateway.core.kinesis_rows import ConsumerRow, Shard, decode_row, encode_row
from corfu.gateway.kinesis import requests as r
from corfu.gateway.kinesis.aggregates import AggregateReader
from corfu.gateway.kinesis.encodings import CBOR, JSON
from corfu.gateway.kinesis.errors import KinesisError
from corfu.gateway.kinesis.positions import gap_number, parse_sequence_number, record_number
from corfu.gateway.kinesis.router import ROUTES
from corfu.gateway.kinesis.rows import DEFAULT_ROW
from corfu.gateway.kinesis.shards import HASH_KEYS, Resharding, ShardMap, uniform_shards
from corfu.types import OFFSET_MAX
from tests.unit.gateway.kinesis.aggregation import aggregate, field, with_digest


def test_aggregate_is_unpacked_within_the_requests_limits():
    packed = aggregate([("k" * 200, None, bytes(300)), ("é", "5", b"")])
    expected = [(b"k" * 200, None, bytes(300)), ("é".encode(), b"5", b"")]
    for reader in (AggregateReader(fields_max=15), AggregateReader(key_bytes_max=300)):
        assert finish(reader.unpack(packed)) == expected
        assert finish(reader.unpack(packed)) is None


@pytest.mark.parametrize(
    "message",
    [
        b"",
        b"\x80" * 20,
        field(1, b"k") + field(3, field(1, 1) + field(3, b"x")),
        field(1, b"k") + field(3, field(1, 0)),
        field(1, b"k") + field(3, field(1, 0) + field(3, 5)),
        field(1, b"k") + field(3, field(1, 0) + field(3, b"x"))[:-1],
        field(1, b"\xff") + field(3, field(1, 0) + field(3, b"x")),
        field(1, b"") + field(3, field(1, 0) + field(3, b"x")),
        field(1, b"k") + field(2, b"-1") + field(3, field(1, 0) + field(2, 0) + field(3, b"x")),
    ],
)
def test_malformed_aggregate_is_not_unpacked(message):
    assert finish(AggregateReader().unpack(with_digest(message))) is None


def error_type(encoding, body, kind=r.PutRecordInput):
    with pytest.raises(KinesisError) as refusal:
        encoding.decode(body, kind)
    assert len(str(refusal.value)) <= 500
    return refusal.value.type


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        (b"{", "Serialization"),
        (b"[]", "Serialization"),
        (b'{"x":' + b"[" * 100_000, "Serialization"),
        (b'{"Data":"","PartitionKey":"\xff"}', "Serialization"),
        (b'{"Data":"","PartitionKey":"\\ud800"}', "Serialization"),
        (b'{"Data":"a","PartitionKey":"k"}', "Serialization"),
        (b'{"Data":"","PartitionKey":5}', "Serialization"),
        (b"", "Validation"),
        (b'{"Data":""}', "Validation"),
        (b'{"Data":"","PartitionKey":null}', "Validation"),
        (b'{"Data":"","PartitionKey":""}', "Validation"),
        (b'{"Data":"","PartitionKey":"k","StreamName":"a\\n"}', "Validation"),
        (b'{"Data":"","PartitionKey":"k","ExplicitHashKey":"-1"}', "Validation"),
    ],
    ids=lambda value: str(value)[:50],
)
def test_malformed_json_gets_the_error_type_of_kinesis(body, expected):
    assert error_type(JSON, body) == f"{expected}Exception"


@pytest.mark.parametrize(
    "body",
    [
        b"\x9f" + b"\x80" * (4 << 20),
        b"\x9b\x00\x00\x00\x00\x7f\xff\xff\xff",
        b"\x5b\x00\x00\x00\x00\x7f\xff\xff\xff",
        b"\x81" * 100_000,
        cbor2.dumps({"Data": b"", "PartitionKey": "k", "x": cbor2.CBORTag(35, "a" * 1000)}),
        cbor2.dumps({"Data": "text", "PartitionKey": "k"}),
    ],
    ids=["many items", "long array", "long bytes", "deep", "regex tag", "text as data"],
)
def test_malformed_cbor_is_refused_with_little_memory(body):
    tracemalloc.start()
    try:
        assert error_type(CBOR, body) == "SerializationException"
        assert tracemalloc.get_traced_memory()[1] < 4 << 20
    finally:
        tracemalloc.stop()


def test_largest_put_fits_the_cbor_limit_with_indefinite_lengths():
    record = {"Data": bytes(20_000), "PartitionKey": "k" * 256, "ExplicitHashKey": "1" * 38}
    body = cbor2.dumps({"Records": [record] * 500}, indefinite_containers=True)
    assert len(CBOR.decode(body, r.PutRecordsInput).records) == 500


def test_sequence_numbers_have_56_digits_and_sort_like_their_positions():
    places = [(0, 0), (0, 1), (0, 2**31), (1, 0), (OFFSET_MAX - 1, 5)]
    numbers = [number(7, *place) for place in places for number in (gap_number, record_number)]
    assert numbers == sorted(set(numbers))
    assert {len(each) for each in numbers} == {56}
    shard = Shard(7, 0, HASH_KEYS, (), 0, 0)
    for offset, index in places:
        found = [
            parse_sequence_number(number(7, offset, index), shard, OFFSET_MAX, after=after)
            for number in (gap_number, record_number)
            for after in (False, True)
        ]
        assert found == [(offset, index)] * 3 + [(offset, index + 1)]


def stored(row, resharding, offset):
    return decode_row(encode_row(replace(row, shards=resharding.result(0))), offset)


def test_uniform_scaling_keeps_every_hash_key_in_one_shard_and_links_all_parents():
    rng, row = random.Random(1), DEFAULT_ROW
    for offset in range(10, 100, 10):
        count, resharding = rng.randint(1, 12), Resharding(row.shards, offset)
        resharding.make_uniform(count)
        row = stored(row, resharding, offset)
        ranges = sorted((e.first_hash, e.end_hash) for e in row.shards if e.end is None)
        assert ranges == [(e.first_hash, e.end_hash) for e in uniform_shards(count, 0, 0)]
    assert all(ShardMap(row.shards, offset).is_complete for offset in range(100))
    assert all(a.number + 1 == b.number for a, b in pairwise(row.shards))
    for parent in (each for each in row.shards if each.end is not None):
        children = [each for each in row.shards if parent.number in each.parents]
        assert {each.start for each in children} == {parent.end}
        assert min(each.first_hash for each in children) <= parent.first_hash
        assert max(each.end_hash for each in children) >= parent.end_hash


def test_row_has_a_stable_format_and_an_unknown_one_is_not_read():
    data = (
        b'{"format":1,"start":3,"created_ms":9,"shards":[[0,0,%d,[],3,9,-1,12],[1,0,%d,[0],-1,12,'
        b'null,null]],"is_deleted":false,"is_managed":true,"retention_hours":48,"mode":"ON_DEMAND",'
        b'"record_kib_max":1024,"tags":{"a":"b"},"consumers":{"c":{"created_ms":10,"tags":{}}}}'
    ) % (HASH_KEYS, HASH_KEYS)
    row = decode_row(data, 77)
    assert [(each.start, each.end) for each in row.shards] == [(3, 77), (77, None)]
    assert row.consumers == {"c": ConsumerRow(10, {})}
    assert encode_row(row) == data.replace(b"-1", b"77")
    assert decode_row(data.replace(b'"format":1', b'"format":2'), 77) is None


_IGNORED_FIELDS = {"StreamId", "WarmThroughputMiBps"}


def _compare(ours, shape, where):
    """Compare a msgspec type with a shape of botocore's model."""
    info = msgspec.inspect
    if isinstance(ours, info.UnionType):
        (ours,) = (each for each in ours.types if not isinstance(each, info.NoneType))
    limits = shape.metadata.get("min"), shape.metadata.get("max")
    if where == "StopStreamEncryption.KeyId":
        # Terraform sends the stream's key id, which is empty here.
        limits = 0, limits[1]
    if isinstance(ours, info.StructType):
        fields = {each.encode_name: each for each in ours.fields}
        ignored = _IGNORED_FIELDS - set(shape.required_members)
        assert fields.keys() == shape.members.keys() - ignored, where
        required = {name for name, each in fields.items() if each.required}
        assert required - {"PartitionKey"} == set(shape.required_members), where
        for name, each in fields.items():
            _compare(each.type, shape.members[name], f"{where}.{name}")
    elif isinstance(ours, info.LiteralType):
        assert set(ours.values) == set(shape.enum), where
    elif isinstance(ours, info.IntType):
        assert (ours.ge, ours.le) == limits, where
    elif hasattr(ours, "max_length"):
        assert (ours.min_length or 0, ours.max_length) == (limits[0] or 0, limits[1]), where
    if isinstance(ours, info.ListType):
        _compare(ours.item_type, shape.member, where)


@pytest.mark.more
def test_requests_have_the_names_and_limits_of_botocores_model():
    from botocore.session import get_session

    model = get_session().get_service_model("kinesis")
    for name, route in ROUTES.items():
        _compare(
            msgspec.inspect.type_info(route.request), model.operation_model(name).input_shape, name
        )
