"""A Send reports its growth by decompression, by which its key's quota is charged."""

import zlib

import pytest

from corfu.gateway.pulsar.protocol.compression import CompressionType
from corfu.gateway.pulsar.protocol.messages import unpack_send
from tests.pulsar_bodies import body_of

SIZE = 100_000
PACKED = zlib.compress(bytes(SIZE))
COMPRESSED = {"codec": CompressionType.ZLIB}


@pytest.mark.parametrize(
    ("outer", "bytes_max", "wanted"),
    [
        ({}, SIZE, []),
        (COMPRESSED, SIZE, [SIZE - len(PACKED)]),
        (COMPRESSED, SIZE // 2, [SIZE - len(PACKED)]),
        (COMPRESSED | {"num_chunks_from_msg": 4}, SIZE, [SIZE // 4 - len(PACKED)]),
    ],
    ids=["uncompressed", "opened", "unopened", "chunk"],
)
def test_send_reports_its_growth(outer, bytes_max, wanted):
    reported = []
    unpack_send(body_of(bytes(SIZE), publish_time=1, **outer), bytes_max, reported.append)
    assert reported == wanted
