"""The fast path for Fetch returns what its Python fallback returns, or declines."""

import pytest

from corfu.core.steps import finish
from corfu.fastpath import native
from corfu.gateway.kafka import wire
from corfu.gateway.kafka.messages import FetchRequest, FetchResponse, PartlyEncoded
from corfu.gateway.kafka.state.errors import Code
from tests.unit.gateway.kafka.damaged_frames import damaged

pytestmark = pytest.mark.skipif(native() is None, reason="needs the fast path")

each_version = pytest.mark.parametrize("version", range(11, FetchRequest.versions[1] + 1))
ID = bytes(range(16))


def frame_of(version, partitions):
    kind = FetchRequest
    parts = [kind.Partition(n, 7, 2**40, -1, 9) for n in range(partitions)]
    topics, forgotten = [kind.Topic("é", parts, ID)], [kind.ForgottenTopic("u", [3, -1], ID)]
    return wire.write_request(kind(2, 3, 4, 1, 5, -1, topics, forgotten, "r"), version, 8, "c")[4:]


def is_decoded(frame):
    view = memoryview(frame)
    if (decoded := wire.fetch_codec().read_request(view)) is None:
        return False
    header = wire.read_header(view)
    assert header.api_key == FetchRequest.api_key
    assert decoded[:2] == (header, finish(wire.read_request(FetchRequest, header, view)))
    return True


@each_version
def test_requests_are_decoded_as_in_python(version):
    assert [is_decoded(frame_of(version, n)) for n in (0, 100, 200)] == [True, True, False]
    assert set(map(is_decoded, damaged(frame_of(version, 1)))) == {True, False}


@each_version
def test_responses_are_encoded_as_in_python_without_copying_large_batches(version):
    kind, large, write = FetchResponse, memoryview(b"x" * 5000), wire.fetch_codec().write_response
    records = [b"a", large, large, bytearray(b"b"), large[:200]]
    parts = [kind.Partition(1, Code.NONE, 2**40, 3, 4, (), records), kind.Partition(2, Code(6))]
    idle = [wire.write_item(FetchRequest, parts[1], version)] * 200
    topics = [kind.Topic("é", parts, ID), kind.Topic("u", PartlyEncoded(parts, idle))]
    header = wire.RequestHeader(1, version, -8, "", 0)
    for listed in (
        (),
        PartlyEncoded([], [wire.write_item(FetchRequest, topics[0], version)]),
        topics,
    ):
        response = kind(Code.FETCH_SESSION_ID_NOT_FOUND, 5, listed, 77)
        buffers = write(version, -8, response)
        expected = finish(wire.write_response(FetchRequest, header, response))
        assert b"".join(buffers) == b"".join(expected)
    assert buffers[1] is large
    for item in *topics, *parts:
        expected = wire.write_item(FetchRequest, item, version)
        assert wire.fetch_codec().write_item(version, item, item in topics) == expected
    parts[0].aborted_transactions = [kind.Aborted(1, 2)]
    assert write(version, -8, response) is None
