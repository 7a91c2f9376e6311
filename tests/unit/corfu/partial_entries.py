"""Entries of every codec, for tests of partial entries."""

import json
import random
from functools import cache

import zstandard

from corfu.formats.batches import Codec, make_batch
from corfu.formats.compression import Compression, EntryCodec
from corfu.formats.labels import BatchLabel, Label, slot_of
from tests.unit.corfu.batching import encode_batches, xerial

KINDS = ["plain", "zstd", "lz4", "dictionary", "XERIAL", *Codec.__members__]
"""The codecs of native writers, and in upper case those of Kafka producers."""


def event(rng):
    page = rng.choice(["/cart", "/checkout/payment", "/products/lamps"])
    fields = {"type": "page-view", "page": page, "agent": "Mozilla/5.0 (X11; Linux x86_64)"}
    return json.dumps({"trace": rng.randbytes(12).hex(), **fields}).encode()


@cache
def dictionary():
    rng = random.Random(0)
    return zstandard.train_dictionary(1024, [event(rng) for _ in range(200)]).as_bytes()


def compression(kind):
    codec = {"zstd": "zstd", "lz4": "lz4", "dictionary": "zstd"}.get(kind)
    return Compression(codec, dictionaries=(dictionary(),) * (kind == "dictionary"))


def entry(kind, count, streams=(1,), seed=0):
    """Return an entry with `count` records of each stream. Some lack a key, data or a time."""
    rng = random.Random(seed)
    rows = [
        (
            None if n % 13 == 12 else b"user-%d" % rng.randrange(9973),
            None if n % 11 == 10 else event(rng),
            (("trace", b"%d" % n), ("é", None)) if n % 7 == 6 else (),
            -1 if n == 5 else 1_700_000_000_000 + n // 10,
        )
        for n in range(count)
    ]
    if kind.isupper():
        batch = xerial(rows) if kind == "XERIAL" else make_batch(rows, codec=Codec[kind])
        labels = [
            BatchLabel(stream, 256 * n, stream, 1, n, 1, count, len(batch), 0)
            for n, stream in enumerate(streams)
        ]
        return encode_batches([batch] * len(streams), labels, 5_000_000)
    labels = [
        Label(stream, slot_of(key or b"%d" % seed), key, headers, None, data is None)
        for stream in streams
        for key, data, headers, _ in rows
    ]
    records = [row[1] or b"" for row in rows] * len(streams)
    return EntryCodec(compression(kind)).encode_labelled(records, 5_000_000, labels)
