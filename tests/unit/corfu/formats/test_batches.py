"""Kafka batches: against a client library, with forged input, and on both implementations."""

import random
import struct
import tracemalloc

import lz4.frame
import pytest
import zstandard
from aiokafka.record.default_records import DefaultRecordBatch, DefaultRecordBatchBuilder

from corfu.fastpath import native
from corfu.formats import batches
from corfu.formats.batches import (
    BATCH_BYTES_MAX,
    BATCH_HEAD_BYTES,
    BadBatchError,
    BatchErrorCode,
    BatchInfo,
    Codec,
    at_offset,
    check_batch,
    fit_entry,
    make_batch,
    make_marker,
    open_batch,
)
from corfu.formats.compression import Compression, EntryCodec
from corfu.formats.entry import headers_of
from corfu.formats.labels import BatchLabel, Label, batch_labels, encode_headers
from corfu.formats.large import LARGE_BYTES_MAX
from corfu.tools.cli.cluster.entry import batches_text, entry_info
from tests.unit.corfu.batching import (
    RECORDS,
    encode_batches,
    entry_of,
    signed,
    with_body,
    xerial,
    xerial_frame,
)

SOUND = make_batch(RECORDS)
PLAIN = SOUND[BATCH_HEAD_BYTES:]


@pytest.fixture(params=["python", "compiled"])
def implementation(request, monkeypatch):
    if request.param == "python":
        monkeypatch.setattr(batches, "native", lambda: None)
    elif native() is None:
        pytest.skip("the compiled module is not there")


def changed(at, form, *values, batch=SOUND):
    new = struct.pack(f">{form}", *values)
    return signed(batch[:at] + new + batch[at + len(new) :])


def counted(count):
    return changed(57, "i", count, batch=changed(23, "i", count - 1))


def error_code_of(batch):
    with pytest.raises(BadBatchError) as caught:
        check_batch(batch)
    return caught.value.error_code


@pytest.mark.parametrize("codec", Codec)
def test_batch_of_a_client_library_is_checked_and_opened(implementation, codec):
    records = [*RECORDS, (b"long", random.Random(1).randbytes(1000) * 600, (), 1_700_000_000_000)]
    builder = DefaultRecordBatchBuilder(2, codec, 1, 77, 3, 40, 1 << 20)
    for number, (key, data, headers, time_ms) in enumerate(records):
        builder.append(number, time_ms, key, data, list(headers))
    batch = bytes(builder.build())
    assert check_batch(batch) == BatchInfo(
        4, RECORDS[2][3], RECORDS[1][3], 1, 77, 3, 40, codec, True
    )
    assert open_batch(batch) == records


@pytest.mark.parametrize("codec", Codec)
def test_batch_made_here_is_read_by_a_client_library_at_its_offset(implementation, codec):
    batch = DefaultRecordBatch(b"".join(at_offset(make_batch(RECORDS, codec=codec), 2**40)))
    assert batch.validate_crc()
    assert batch.max_timestamp == RECORDS[1][3]
    found = [(r.offset, (r.key, r.value, tuple(r.headers), r.timestamp)) for r in batch]
    assert found == list(enumerate(RECORDS, 2**40))


@pytest.mark.parametrize("commits", [False, True])
def test_marker_is_a_control_batch_that_no_producer_may_send(commits):
    marker = make_marker(0, 77, 3, 5, commits=commits)
    batch = DefaultRecordBatch(marker)
    assert (batch.is_control_batch, batch.is_transactional, batch.producer_id) == (True, True, 77)
    assert [record.key for record in batch] == [int(commits).to_bytes(4)]
    assert error_code_of(marker) is BatchErrorCode.INVALID_RECORD


FORGED = {
    "empty": (b"", BatchErrorCode.INVALID_RECORD),
    "cut": (SOUND[:-1], BatchErrorCode.INVALID_RECORD),
    "two": (SOUND * 2, BatchErrorCode.INVALID_RECORD),
    "flipped": (SOUND[:-1] + b"\1", BatchErrorCode.CORRUPT_MESSAGE),
    "old format": (changed(16, "b", 1), BatchErrorCode.INVALID_RECORD),
    "placed": (b"".join(at_offset(SOUND, 1)), BatchErrorCode.INVALID_RECORD),
    "codec 5": (changed(21, "H", 5), BatchErrorCode.INVALID_RECORD),
    "append time": (changed(21, "H", 8), BatchErrorCode.INVALID_TIMESTAMP),
    "no sequence": (changed(43, "q", 7), BatchErrorCode.INVALID_RECORD),
    "offsets skipped": (changed(23, "i", 9), BatchErrorCode.INVALID_RECORD),
    "time overflows": (changed(27, "q", 2**63 - 1), BatchErrorCode.INVALID_RECORD),
    "misnumbered": (changed(BATCH_HEAD_BYTES + 4, "b", 2), BatchErrorCode.INVALID_RECORD),
    "counts none": (counted(0), BatchErrorCode.INVALID_RECORD),
    "counts fewer": (counted(2), BatchErrorCode.INVALID_RECORD),
    "counts more": (counted(4), BatchErrorCode.INVALID_RECORD),
    "counts billions": (counted(2**31 - 1), BatchErrorCode.MESSAGE_TOO_LARGE),
    "large": (
        make_batch([(None, bytes(LARGE_BYTES_MAX), (), 0)]),
        BatchErrorCode.MESSAGE_TOO_LARGE,
    ),
}


@pytest.mark.parametrize("name", FORGED)
def test_forged_batch_is_refused(implementation, name):
    batch, error_code = FORGED[name]
    assert error_code_of(batch) is error_code


def test_newest_time_is_that_of_the_records_whatever_the_head_says():
    assert check_batch(changed(35, "q", -1)).newest_ms == RECORDS[1][3]


def test_compressed_bytes_cut_anywhere_or_followed_by_more_are_refused():
    for batch in (xerial(RECORDS), *(make_batch(RECORDS, codec=codec) for codec in Codec)):
        assert open_batch(batch) == RECORDS
        for end in range(BATCH_HEAD_BYTES, len(batch)):
            assert error_code_of(signed(batch[:end])) is BatchErrorCode.INVALID_RECORD
        assert error_code_of(signed(batch + b"\0")) is BatchErrorCode.INVALID_RECORD


def test_zstd_may_come_in_several_frames():
    body = zstandard.compress(PLAIN[:9]) + zstandard.compress(PLAIN[9:])
    assert open_batch(with_body(Codec.ZSTD, body)) == RECORDS


@pytest.mark.parametrize("checksum", [False, True])
def test_zstd_blocks_of_every_kind_are_read_and_a_truncated_frame_is_refused(checksum):
    values = [random.Random(1).randbytes(300_000), bytes(300_000), b"abc" * 100_000]
    records = [(None, value, (), 0) for value in values]
    compressor = zstandard.ZstdCompressor(write_checksum=checksum)
    skippable = b"\x50\x2a\x4d\x18\x02\0\0\0ab"
    body = skippable + compressor.compress(make_batch(records)[BATCH_HEAD_BYTES:])
    assert open_batch(with_body(Codec.ZSTD, body, records)) == records
    for end in (3, 9, 14, 15, 20, 200_000, -4, -1):
        cut = with_body(Codec.ZSTD, body[:end], records)
        assert error_code_of(cut) is BatchErrorCode.INVALID_RECORD


def test_lz4_that_would_stop_java_consumers_is_refused():
    records = [(None, bytes(200_000), (), 0)]
    body = lz4.frame.compress(make_batch(records)[BATCH_HEAD_BYTES:], block_linked=True)
    assert error_code_of(with_body(Codec.LZ4, body, records)) is BatchErrorCode.INVALID_RECORD


@pytest.mark.parametrize("kind", ["GZIP", "SNAPPY", "xerial", "LZ4", "ZSTD"])
def test_bomb_is_refused_before_it_is_expanded(kind, monkeypatch):
    monkeypatch.setattr(batches, "EXPANDED_BYTES_MAX", 100_000)
    if kind == "xerial":
        bomb = with_body(Codec.SNAPPY, xerial_frame([bytes(1 << 15)] * 256))
    else:
        bomb = make_batch([(None, bytes(8 << 20), (), 0)], codec=Codec[kind])
    tracemalloc.start()
    try:
        assert error_code_of(bomb) is BatchErrorCode.MESSAGE_TOO_LARGE
        assert tracemalloc.get_traced_memory()[1] < 2 << 20
    finally:
        tracemalloc.stop()


@pytest.mark.more
@pytest.mark.skipif(native() is None, reason="the compiled module is not there")
def test_fast_path_and_fallback_encode_alike_and_reject_the_same_damage():
    rng, fast_path, refused = random.Random(1), native(), 0
    values = [None, b"", b"v", b"value"]
    for _ in range(200):
        pairs = [(rng.choice(["", "naïve €"]), rng.choice(values)) for _ in range(2)]
        times = [rng.choice([-1, 0, 63, 64, 2**62 + 1]) for _ in range(rng.randint(1, 3))]
        rows = [(*rng.choices(values, k=2), tuple(pairs[rng.randrange(3) :]), t) for t in times]
        sound, newest_ms = batches.encode_records(rows)
        assert fast_path.encode_records(rows) == (sound, newest_ms)
        for _ in range(25):
            damaged = bytearray(sound)
            damaged[rng.randrange(len(sound))] = rng.choice([0, 1, 2, 3, 0x7F, 0x80, 0xFF])
            given = (bytes(damaged), 0, len(rows), times[0])
            try:
                wanted = batches.record_fields(*given), batches.survey_records(*given)
            except BadBatchError:
                wanted, refused = (None, None), refused + 1
            assert (fast_path.record_fields(*given), fast_path.survey_records(*given)) == wanted, (
                given
            )
    assert 1000 < refused < 4000


def test_batches_that_pass_fit_entry_fit_and_keep_their_labels():
    assert fit_entry(1, BATCH_BYTES_MAX)
    count = max(n for n in range(2000) if fit_entry(n, 0))
    size = max(n for n in range(2000) if fit_entry(count, count * n))
    labels = [BatchLabel(n + 1, n, 9, 2**63, n, 2**63, 3, size, -1) for n in range(count)]
    entry = encode_batches([bytes(size)] * count, labels, 5)
    assert batch_labels(headers_of(entry)) == labels
    # As seen by a version that does not know column 7.
    assert list(EntryCodec(Compression()).decode_labels(entry)) == [
        Label(each.stream, each.slot) for each in labels
    ]


def test_native_entries_have_no_batch_labels():
    labels = [Label(1, 5, b"key" * 200)]
    packed = EntryCodec(Compression("zstd")).encode_labelled([SOUND], 5, labels)
    for headers in (b"", encode_headers(labels), headers_of(packed)):
        assert batch_labels(headers) == []


def test_corfu_entry_says_what_is_inside_batches():
    content = entry_info(entry_of((4, 0, RECORDS), (4, 512, RECORDS[:2])))
    assert content.streams == ((4, 5),)
    assert batches_text(17, content.batches).splitlines() == [
        "17.0 is a Kafka batch of partition 0, and holds 17.2 to 17.4",
        "17.1 is a Kafka batch of partition 2, and holds 17.5 to 17.6",
    ]


@pytest.mark.parametrize("codec", [Codec.NONE, Codec.ZSTD])
def test_record_with_too_many_headers_is_refused_but_readable(implementation, codec, monkeypatch):
    assert 2 * batches.RECORD_HEADERS_MAX >= batches.BATCH_BYTES_MAX
    monkeypatch.setattr(batches, "RECORD_HEADERS_MAX", 100)
    full = [(None, None, (("", None),) * 100, 0), (b"key", bytes(500), (("a", b"b"),) * 100, 0)]
    assert check_batch(make_batch(full, codec=codec)).count == 2
    for key, data in ((None, None), (b"key", bytes(500))):
        batch = make_batch([*full, (key, data, (("", None),) * 101, 0)], codec=codec)
        with pytest.raises(BadBatchError, match="more than 100 headers"):
            check_batch(batch)
        assert len(open_batch(batch)[2].headers) == 101
