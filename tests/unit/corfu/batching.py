"""Valid and forged Kafka batches for tests."""

import cramjam
from crc32c import crc32c

from corfu.formats.batches import BATCH_HEAD_BYTES, Codec, make_batch
from corfu.formats.entry import encode_entry
from corfu.formats.labels import BatchLabel, encode_batch_headers

RECORDS = [
    (b"user-9", b"lamp" * 40, (("trace", b"ab"), ("trace", None), ("é", b"")), 1_700_000_000_005),
    (None, None, (), 1_700_000_000_900),
    (b"", b"", (), 1_600_000_000_000),
]


def encode_batches(batches, labels, timestamp_us):
    """Encode an entry whose records are these batches, which must be valid and fit in it."""
    assert len(batches) == len(labels)
    return encode_entry(batches, timestamp_us, encode_batch_headers(labels))


def signed(batch):
    """Return the batch with its length and checksum corrected."""
    length = max(len(batch) - 12, 0).to_bytes(4)
    return batch[:8] + length + batch[12:17] + crc32c(batch[21:]).to_bytes(4) + batch[21:]


def with_body(codec, body, records=RECORDS):
    return signed(make_batch(records, codec=codec)[:BATCH_HEAD_BYTES] + body)


def xerial_frame(blocks):
    packed = [bytes(cramjam.snappy.compress_raw(block)) for block in blocks]
    return b"\x82SNAPPY\0\0\0\0\1\0\0\0\1" + b"".join(
        len(each).to_bytes(4) + each for each in packed
    )


def xerial(records):
    plain = make_batch(records)[BATCH_HEAD_BYTES:]
    return with_body(Codec.SNAPPY, xerial_frame([plain[:9], plain[9:]]), records)


def entry_of(*parts, codec=Codec.NONE, miscount=0):
    """Return an entry with a batch for each (stream, slot, records), appended at second 5."""
    batches = [make_batch(records, codec=codec) for _, _, records in parts]
    labels = [
        BatchLabel(stream, slot, stream, 1, slot // 256, 1, len(records) + miscount, len(batch), 0)
        for (stream, slot, records), batch in zip(parts, batches, strict=True)
    ]
    return encode_batches(batches, labels, 5_000_000)
