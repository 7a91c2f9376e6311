"""Our readers and writers against kio's, for every version of every message."""

import contextlib
import dataclasses
import datetime
import io
import random
import typing
import uuid

import pytest
from kio.index import load_request_schema, load_response_schema
from kio.schema.errors import ErrorCode
from kio.serial import entity_reader, entity_writer
from msgspec import Struct

from corfu.core.steps import finish
from corfu.gateway.kafka import messages as m
from corfu.gateway.kafka import wire
from corfu.gateway.kafka.messages import RESPONSES
from corfu.gateway.kafka.state.errors import Code, RefusedError

pytestmark = pytest.mark.xdist_group("kafka wire")
each_kind = pytest.mark.parametrize("kind", RESPONSES, ids=lambda kind: kind.__name__)
MS = datetime.timedelta(milliseconds=1)
EPOCH = datetime.datetime.fromtimestamp(0, datetime.UTC)
ONE_RESULT_BEFORE = {m.FindCoordinatorRequest: 4, m.OffsetFetchRequest: 8}


def versions(kind):
    return range(kind.versions[0], kind.versions[1] + 1)


def arbitrary(annotation, rng, form=None):
    """Return a value of one of kio's types; tagged fields too, which we must skip."""
    inner = typing.get_args(annotation)
    if type(None) in inner:
        null = form != "records" and rng.random() < 0.2
        return None if null else arbitrary(inner[0], rng, form)
    if inner:
        return tuple(arbitrary(inner[0], rng, form) for _ in range(rng.randint(1, 2)))
    if dataclasses.is_dataclass(annotation):
        return annotation(
            **{
                field.name: arbitrary(field.type, rng, field.metadata.get("kafka_type"))
                for field in dataclasses.fields(annotation)
            }
        )
    number, length = rng.randint(-100, 100), rng.choice([0, 3, 126, 127, 128, 5000])
    return {
        "string": f"é{number}" + "x" * (length % 200),
        "bytes": rng.randbytes(length),
        "records": rng.randbytes(length),
        "bool": number > 0,
        "uuid": uuid.UUID(int=number + 101),
        "error_code": ErrorCode(rng.choice(list(Code)).value),
        "timedelta_i32": number * MS,
        "timedelta_i64": number * MS,
        "datetime_i64": EPOCH + abs(number) * 1000 * MS,
    }.get(form, number)


def written_by_kio(message):
    header = message.__header_schema__
    values = {
        "request_api_key": message.__api_key__,
        "request_api_version": message.__version__,
        "correlation_id": 7,
        "client_id": "me",
    }
    out = io.BytesIO()
    entity_writer(header)(
        out, header(**{f.name: values[f.name] for f in dataclasses.fields(header)})
    )
    entity_writer(type(message))(out, message)
    return memoryview(out.getvalue())


def read_by_kio(schema, data):
    header, used = entity_reader(schema.__header_schema__)(data, 4)
    message, more = entity_reader(schema)(data, 4 + used)
    assert header.correlation_id == 7
    assert int.from_bytes(data[:4]) == used + more == len(data) - 4
    return message


def assert_same(ours, theirs, met):
    if isinstance(ours, Struct):
        for name in ours.__struct_fields__:
            present = hasattr(theirs, name.removesuffix("_ms"))
            met[type(ours), name] = present or met.get((type(ours), name), False)
            if name == "log_append_time_ms" and theirs.log_append_time is None:
                assert ours.log_append_time_ms == -1
            elif present:
                assert_same(getattr(ours, name), getattr(theirs, name.removesuffix("_ms")), met)
    elif isinstance(theirs, tuple):
        for pair in zip(ours, theirs, strict=True):
            assert_same(*pair, met)
    elif isinstance(theirs, datetime.timedelta | datetime.datetime):
        assert theirs in (ours * MS, EPOCH + ours * MS)
    elif isinstance(theirs, uuid.UUID):
        assert ours == theirs.bytes
    elif isinstance(ours, list):
        assert b"".join(ours) == theirs
    else:
        assert (None if ours == m.NO_ID else ours) == theirs


def read(kind, frame):
    frame = memoryview(frame)
    return finish(wire.read_request(kind, wire.read_header(frame), frame))


def answered(kind, version, response):
    header = wire.RequestHeader(kind.api_key, version, 7, "", 0)
    buffers = finish(wire.write_response(kind, header, response))
    return read_by_kio(load_response_schema(kind.api_key, version), b"".join(buffers))


def test_codes_have_kafkas_numbers():
    assert all(ErrorCode[code.name.lower()].value == code for code in Code)


@pytest.mark.more
@each_kind
def test_messages_of_each_version_agree_with_kio(kind):
    rng, met = random.Random(kind.api_key), {}
    for version in [*versions(kind)] * 2:
        theirs = arbitrary(load_request_schema(kind.api_key, version), rng)
        ours = read(kind, written_by_kio(theirs))
        assert_same(ours, theirs, met)
        assert_same(ours, read_by_kio(type(theirs), wire.write_request(ours, version, 7, "")), met)
        if version >= ONE_RESULT_BEFORE.get(kind, 0):
            theirs = arbitrary(load_response_schema(kind.api_key, version), rng)
            ours = wire.read_response(kind, version, written_by_kio(theirs))
            assert_same(ours, theirs, met)
            assert_same(ours, answered(kind, version, ours), met)
    assert [field for field, present in met.items() if not present] == [], "no version has these"


@each_kind
def test_error_response_of_each_version_carries_the_code(kind):
    rng = random.Random(kind.api_key)
    for version in versions(kind):
        asked = arbitrary(load_request_schema(kind.api_key, version), rng)
        if getattr(asked, "topics", ()) is not None:
            error = RefusedError(Code.POLICY_VIOLATION, "no")
            refusal = finish(wire.error_response(read(kind, written_by_kio(asked)), error))
            if kind is not m.DescribeLogDirsRequest or version >= 3:
                assert "policy_violation" in repr(answered(kind, version, refusal))


@pytest.mark.parametrize("version", [3, 4])
def test_api_versions_reports_the_features(version):
    response = answered(m.ApiVersionsRequest, version, m.ApiVersionsResponse())
    assert {each.name: each.max_version_level for each in response.finalized_features} == m.FEATURES
    assert {each.name: each.max_version for each in response.supported_features} == m.FEATURES
    assert response.finalized_features_epoch >= 0


def test_error_response_names_each_partition():
    topic = m.FetchRequest.Topic("t", [m.FetchRequest.Partition(3)])
    code = Code.TOPIC_AUTHORIZATION_FAILED
    assert finish(
        wire.error_response(m.FetchRequest(topics=[topic]), RefusedError(code))
    ) == m.FetchResponse(
        responses=[m.FetchResponse.Topic("t", [m.FetchResponse.Partition(3, code)])]
    )


def test_old_leave_group_version_returns_the_members_error_code():
    response = m.LeaveGroupResponse(
        members=[m.LeaveGroupResponse.Member(error_code=Code.UNKNOWN_MEMBER_ID)]
    )
    assert answered(m.LeaveGroupRequest, 2, response).error_code == Code.UNKNOWN_MEMBER_ID


@each_kind
def test_request_that_is_cut_or_changed_is_malformed_or_read(kind):
    rng = random.Random(kind.api_key)
    for version in kind.versions:
        frame = written_by_kio(arbitrary(load_request_schema(kind.api_key, version), rng))
        for _ in range(40):
            with pytest.raises(wire.MalformedError):
                read(kind, frame[: rng.randrange(len(frame))])
            changed = bytearray(frame)
            changed[rng.randrange(4, min(len(frame), 300))] = rng.choice([0, 127, 128, 255])
            with contextlib.suppress(wire.MalformedError):
                assert isinstance(read(kind, changed), kind)


def test_request_with_unknown_tagged_fields_is_read():
    request = m.HeartbeatRequest("g", 1, "me")
    frame = wire.write_request(request, 4, 7, "")[4:]
    tags = b"\x02" + b"\x09\x02ab" + b"\x80\x01\x00"
    assert read(m.HeartbeatRequest, frame[:10] + tags + frame[11:-1] + tags) == request


@pytest.mark.parametrize("version", versions(m.FetchRequest))
def test_long_list_of_numbers_agrees_with_kio(version):
    rng, schema = random.Random(version), load_request_schema(m.FetchRequest.api_key, version)
    theirs = arbitrary(schema, rng)
    first = theirs.topics[0].partitions[0]
    parts = tuple(dataclasses.replace(first, partition=n, fetch_offset=-n) for n in range(131))
    topic = dataclasses.replace(theirs.topics[0], partitions=parts)
    theirs = dataclasses.replace(theirs, topics=(topic,))
    frame = written_by_kio(theirs)
    assert_same(read(m.FetchRequest, frame), theirs, {})
    with pytest.raises(wire.MalformedError):
        read(m.FetchRequest, frame[: len(frame) // 2])


def test_long_list_of_numbers_with_a_tagged_field_is_read():
    parts = [m.FetchRequest.Partition(n, partition_max_bytes=0x7070_0000 + n) for n in range(300)]
    request = m.FetchRequest(topics=[m.FetchRequest.Topic("t", parts)], forgotten_topics_data=[])
    frame = wire.write_request(request, 12, 7, "")[4:]
    tagged = frame.replace(b"pp\x00\xc8\x00", b"pp\x00\xc8\x01\x09\x02ab")
    assert len(tagged) == len(frame) + 4
    assert read(m.FetchRequest, tagged) == request


def test_request_with_too_many_items_is_malformed():
    request = m.DeleteGroupsRequest([""] * (m.Request.items_max + 1))
    with pytest.raises(wire.MalformedError, match="is too large: it lists more than"):
        read(m.DeleteGroupsRequest, wire.write_request(request, 2, 7, "")[4:])


def test_produce_may_exceed_the_usual_size_only_with_records():
    request = m.ProduceRequest(topic_data=[m.ProduceRequest.Topic("t" * 32_000)] * 270)
    with pytest.raises(wire.MalformedError, match="is too large: its names exceed"):
        read(m.ProduceRequest, wire.write_request(request, 3, 7, "")[4:])


def test_large_records_are_not_copied():
    records = bytes(100_000)
    topic = m.ProduceRequest.Topic("t", [m.ProduceRequest.Partition(0, records)])
    frame = wire.write_request(m.ProduceRequest(topic_data=[topic]), 9, 7, "")[4:]
    assert read(m.ProduceRequest, frame).topic_data[0].partition_data[0].records.obj is frame
    topic = m.FetchResponse.Topic("t", [m.FetchResponse.Partition(records=[records])])
    header = wire.RequestHeader(1, 12, 7, "", 0)
    assert (
        finish(wire.write_response(m.FetchRequest, header, m.FetchResponse(responses=[topic])))[1]
        is records
    )
