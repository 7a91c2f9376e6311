"""The fast path takes consecutive Produce requests only while each would be accepted alone."""

import pytest
from msgspec.structs import replace

from corfu.core.steps import finish
from corfu.fastpath import native
from corfu.formats.batches import Codec, check_batch, make_batch
from corfu.formats.labels import BatchLabel
from corfu.gateway.kafka import wire
from corfu.gateway.kafka.handlers.produce_routes import BatchLimits
from corfu.gateway.kafka.messages import ProduceRequest, ProduceResponse
from tests.unit.gateway.kafka.damaged_frames import damaged

pytestmark = pytest.mark.skipif(native() is None, reason="needs the fast path")

SHARED = 9, 1023, 9, 2**63, 3, 2**40
NOW_MS = 5000
LIMITS = BatchLimits(200_000, False, False, 1000, 2**63 - 1, 1 << 30, None, 0)


def batch(sequence, size=1, key=b"k", time_ms=NOW_MS, **more):
    fields = {"producer": 7, "epoch": 1, "sequence": sequence} | more
    return make_batch([(key, bytes(size), (), time_ms)], **fields)


def request(records, number=0, name="t", index=3, version=12, **more):
    topics = [ProduceRequest.Topic(name, [ProduceRequest.Partition(index, memoryview(records))])]
    fields = {"acks": -1, "topic_data": topics} | more
    return wire.write_request(ProduceRequest(**fields), version, number, "c")


def read(first, following=b"", limits=LIMITS, bounds=(64, 1 << 20)):
    frame = memoryview(first)[4:]
    if (requests := native().PlainRequests.open(frame)) is not None:
        received = frame, memoryview(following)
        requests.read(wire.produce_codec(), received, (SHARED, limits, NOW_MS), bounds)
    return requests


def label_of(records):
    info = check_batch(bytes(records))
    producer = info.producer, info.epoch, info.sequence
    return BatchLabel(*SHARED, info.count, len(records), info.newest_ms, *producer)


@pytest.mark.parametrize("version", range(4, ProduceRequest.versions[1] + 1))
def test_requests_are_labelled_and_answered_as_in_python(version):
    batches = [batch(2**31 - 1, 70_000), batch(0), batch(1, 300)]
    first, *others = [request(each, -n, version=version) for n, each in enumerate(batches)]
    requests = read(first, b"".join(others) + request(batch(2))[:-1])
    assert requests.batches == [(label_of(each), each) for each in batches]
    assert [type(each) for _, each in requests.batches] == [memoryview, bytes, bytes]
    assert requests.size == sum(map(len, batches))
    assert requests.following_bytes == sum(map(len, others))
    expected = []
    for n in range(3):
        answer = ProduceResponse.Partition(3, base_offset=2**40 + n, log_start_offset=7)
        response = ProduceResponse([ProduceResponse.Topic("t", [answer])])
        header = wire.RequestHeader(ProduceRequest.api_key, version, -n, "", 0)
        expected += finish(wire.write_response(ProduceRequest, header, response))
    assert requests.write_responses(range(2**40, 2**40 + 3), 7) == b"".join(expected)


@pytest.mark.parametrize(
    "second",
    [
        request(batch(0)),
        request(batch(2)),
        request(batch(1, epoch=2)),
        request(batch(1, producer=8)),
        request(batch(1, is_transactional=True)),
        request(batch(1, codec=Codec.GZIP)),
        request(batch(1, time_ms=NOW_MS - 1001)),
        request(batch(1, 200_000)),
        request(batch(1, key=None)),
        request(batch(1), name="u"),
        request(batch(1), index=4),
        request(batch(1), version=3),
        request(batch(1), acks=0),
        request(batch(1), transactional_id="id"),
    ],
    ids=range(14),
)
def test_request_that_differs_ends_the_run(second):
    requests = read(request(batch(0)), second + request(batch(1)), replace(LIMITS, needs_keys=True))
    assert (len(requests.batches), requests.following_bytes) == (1, 0)


def test_bounds_end_the_run_after_its_first_request():
    first, following = request(batch(0)), request(batch(1)) + request(batch(2))
    size = len(batch(0))
    counts = {(2, 3 * size): 2, (3, 3 * size): 3, (3, 3 * size - 1): 2, (3, 1): 1}
    assert {each: len(read(first, following, bounds=each).batches) for each in counts} == counts


def test_damaged_request_is_taken_only_with_its_valid_batch():
    counts = set()
    for each in damaged(request(batch(1))):
        requests = read(request(batch(0)), each)
        counts.add(len(requests.batches))
        assert requests.batches[1:] in ([], [(label_of(batch(1)), requests.batches[-1][1])])
    assert counts == {1, 2}
