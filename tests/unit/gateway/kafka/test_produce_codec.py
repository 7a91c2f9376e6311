"""The fast path for Produce returns what its Python fallback returns, or declines."""

import random

import pytest
from crc32c import crc32c

from corfu.core.steps import finish
from corfu.fastpath import native
from corfu.formats.batches import Codec, check_batch, make_batch
from corfu.gateway.kafka import wire
from corfu.gateway.kafka.messages import ProduceRequest, ProduceResponse
from corfu.gateway.kafka.state.errors import Code
from tests.unit.gateway.kafka.damaged_frames import damaged

pytestmark = pytest.mark.skipif(native() is None, reason="needs the fast path")

VERSIONS = range(ProduceRequest.versions[0], ProduceRequest.versions[1] + 1)
NAMES = "", "t", "é" * 100


def frame_of(version, sizes, name="t", transactional_id=None):
    parts = [
        ProduceRequest.Partition(n - 1, memoryview(b"r" * size)) for n, size in enumerate(sizes)
    ]
    topics = [ProduceRequest.Topic(name, parts), ProduceRequest.Topic("u", parts[:1])]
    request = ProduceRequest(transactional_id, -1, 30_000, topics)
    return wire.write_request(request, version, -(2**31), name)[4:]


def is_decoded(frame):
    """Return True if the fast path decodes a frame, after comparing the result with Python's."""
    view = memoryview(frame)
    if (decoded := wire.produce_codec().read_request(view)) is None:
        return False
    header = wire.read_header(view)
    assert header.api_key == ProduceRequest.api_key
    assert header.version in VERSIONS
    request = finish(wire.read_request(ProduceRequest, header, view))
    items = sum(1 + len(topic.partition_data) for topic in request.topic_data)
    assert decoded == (header, request, items)
    return True


@pytest.mark.parametrize("version", VERSIONS)
def test_requests_are_decoded_as_in_python(version):
    for name in NAMES:
        assert is_decoded(frame_of(version, [0, 126, 127, 20_000], name, name or None))
    assert not is_decoded(frame_of(version, [1] * 200))
    assert set(map(is_decoded, damaged(frame_of(version, [2, 0])))) == {True, False}


@pytest.mark.parametrize("version", VERSIONS)
def test_responses_are_encoded_as_in_python_unless_they_have_an_error(version):
    rng, write = random.Random(version), wire.produce_codec().write_response
    header = wire.RequestHeader(0, version, rng.randrange(-(2**31), 2**31), "", 0)
    parts = [
        ProduceResponse.Partition(n, Code.NONE, *rng.sample([-1, 0, 300, 2**63 - 1], 3))
        for n in range(4)
    ]
    topics = [ProduceResponse.Topic(name, parts[: 2 * n]) for n, name in enumerate(NAMES)]
    response = ProduceResponse(topics, 77)
    expected = b"".join(finish(wire.write_response(ProduceRequest, header, response)))
    assert write(version, header.correlation_id, response) == expected
    parts[-1].error_code = Code.INVALID_RECORD
    assert write(version, header.correlation_id, response) is None


@pytest.mark.parametrize(
    "producer", [{}, {"producer": 7, "epoch": 2, "sequence": 9, "is_transactional": True}]
)
def test_batches_are_accepted_only_with_the_result_of_python(producer):
    check = wire.produce_codec().check_batch
    rows = [(None, b"a", (("h", None),), 5000), (b"k", None, (), 4000), (None, b"", (), 6000)]
    batch = make_batch(rows, **producer)
    assert check(batch) == check_batch(batch)
    assert check(batch + batch) is None
    assert check(make_batch(rows, codec=Codec.GZIP)) is None
    for each in damaged(batch):
        with_valid_checksum = each[:17] + crc32c(each[21:]).to_bytes(4) + each[21:]
        for variant in each, with_valid_checksum:
            assert check(variant) is None or check(variant) == check_batch(variant)


def is_single(received):
    """Return True if `read_single` accepts some bytes, after comparing the result with Python's."""
    codec, frame = wire.produce_codec(), memoryview(received)[4:]
    if (single := codec.read_single(memoryview(received + b"stale"), len(received))) is None:
        return False
    assert int.from_bytes(received[:4]) == len(frame)
    header = wire.read_header(frame)
    request = finish(wire.read_request(ProduceRequest, header, frame))
    assert (request.transactional_id, abs(request.acks)) == (None, 1)
    (topic,) = request.topic_data
    (part,) = topic.partition_data
    assert single[1:] == ((topic.name, part.index), part.records, check_batch(bytes(part.records)))
    answer = ProduceResponse.Partition(part.index, base_offset=2**40, log_start_offset=7)
    response = ProduceResponse([ProduceResponse.Topic(topic.name, [answer])])
    expected = b"".join(finish(wire.write_response(ProduceRequest, header, response)))
    assert codec.write_single(*single[:2], 2**40, 7) == expected
    return True


@pytest.mark.parametrize("version", VERSIONS)
def test_single_batches_are_decoded_and_answered_as_in_python(version):
    part = ProduceRequest.Partition(3, memoryview(make_batch([(None, b"a", (), 5)])))

    def received(transactional_id=None, acks=1, topics=1, parts=1):
        listed = [ProduceRequest.Topic("t", [part] * parts)] * topics
        return wire.write_request(
            ProduceRequest(transactional_id, acks, 0, listed), version, -5, "c"
        )

    assert set(map(is_single, damaged(received()))) == {True, False}
    others = received() * 2, received("id"), received(acks=0), received(topics=2), received(parts=2)
    assert not any(map(is_single, others))
