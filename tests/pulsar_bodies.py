"""Test helpers: the bodies of Pulsar's Send frames, valid and mutated."""

import zlib

import cramjam
import lz4.block
import zstandard

from corfu.gateway.pulsar.protocol import wire
from corfu.gateway.pulsar.protocol.compression import CompressionType
from corfu.gateway.pulsar.protocol.wire import MessageMetadata, SingleMessageMetadata

COMPRESSORS = {
    CompressionType.NONE: bytes,
    CompressionType.LZ4: lambda data: lz4.block.compress(data, store_size=False),
    CompressionType.ZLIB: zlib.compress,
    CompressionType.ZSTD: zstandard.compress,
    CompressionType.SNAPPY: lambda data: bytes(cramjam.snappy.compress_raw(data)),
}


def body_of(payload, codec=CompressionType.NONE, **fields):
    fields = {"producer_name": "p", "sequence_id": 0, "publish_time": 9} | fields
    fields.setdefault("uncompressed_size", len(payload))
    outer = MessageMetadata(compression=codec or None, **fields)
    return wire.encode_body(outer.SerializeToString(), COMPRESSORS[codec](payload))


def payload_of(batch):
    parts = []
    for data, fields in batch:
        single = SingleMessageMetadata(payload_size=len(data), **fields).SerializeToString()
        parts += len(single).to_bytes(4), single, data
    return b"".join(parts)


def batch_body(batch, codec=CompressionType.NONE, **fields):
    return body_of(payload_of(batch), codec, num_messages_in_batch=len(batch), **fields)


def mutated(rng, data):
    data = bytearray(data)
    for _ in range(rng.choice([1, 1, 2, 5])):
        at = rng.randrange(min(len(data), rng.choice([40, 10**6])) + 1)
        new = rng.choice([rng.randbytes(1), b"\0", b"\x12", b"\x80", b"\xff" * 4, b""])
        data[at : at + rng.choice([0, len(new), 1, 9])] = new
    return bytes(data)
