"""Any writer can append any bytes, and the archive must store them like other entries."""

import asyncio
import random
from contextlib import suppress
from functools import partial
from types import SimpleNamespace

import pytest

from corfu.archiver.files.data_file import FileWriter
from corfu.archiver.files.entries import OpenEntry, UnreadableError, describe, keys_by_stream
from corfu.archiver.files.manifest import Manifest
from corfu.archiver.files.view import ArchiveView
from corfu.archiver.reads.partition_sizes import partition_sizes
from corfu.archiver.worker.erased_records import ErasedRecords
from corfu.archiver.worker.native_offsets import count_rows, with_counts
from corfu.core.steps import finish
from corfu.formats.archived_entry import NO_DETAILS, Row
from corfu.formats.batches import Codec, make_batch
from corfu.formats.compression import Compression, EntryCodec
from corfu.formats.entry import encode_entry
from corfu.formats.labels import BATCH_COPY, BatchLabel, Label, encode_batch_headers, encode_headers
from corfu.formats.large import LargeAppend
from corfu.messages import ErasedKey, Erasure

CODEC = EntryCodec(Compression())


def batch_entry(rows, codec=Codec.NONE):
    batch = make_batch(rows, codec=codec)
    label = BatchLabel(5, 0, 5, 5, 0, 1, len(rows), len(batch), 7, flags=BATCH_COPY)
    return encode_entry([batch] * 2, 1, encode_batch_headers([label] * 2))


def valid_entries():
    labels = [Label(1 + n % 2, n, b"k%d" % n, (("h", b"v"),), n, n == 2) for n in range(4)]
    rows = [(b"k%d" % n, b"data", (("h", b"v"),), n) for n in range(4)]
    return [
        encode_entry([b"data"] * 4, 1, encode_headers(labels)),
        encode_entry([b"data"] * 4, 1, encode_headers([Label(1)] * 4)),
        encode_entry([b""] * 70, 1, encode_headers([Label(n) for n in range(70)])),
        EntryCodec(Compression("zstd", bytes_min=0)).encode_labelled([bytes(99)] * 4, 1, labels),
        LargeAppend([b"data"] * 4, encode_headers(labels), 1).main_entry([10**6]),
        batch_entry(rows),
        batch_entry(rows, Codec.GZIP),
    ]


def mutated(rng, entry):
    data = bytearray(entry)
    for _ in range(rng.randint(1, 2)):
        at, width = rng.randrange(len(data)), rng.choice([1, 1, 4, 8])
        width = min(width, len(data) - at)
        data[at : at + width] = bytes([rng.choice([0, 1, 128, 255, rng.randrange(256)])]) * width
    return bytes(data[: rng.randint(1, len(data))] if rng.random() < 0.05 else data)


async def archive(entries):
    """Count, index, thin and store each entry as the worker does. Return how many were thinned."""
    writer, thinned = FileWriter(4000, partial(partition_sizes, codec=CODEC)), 0
    view = ArchiveView(SimpleNamespace(log_start=0), Manifest(), {}, 0)
    erasures = [Erasure(ErasedKey.of(stream, b"k0"), 10**6, 10**6) for stream in (1, 5)]
    erased = ErasedRecords(view, CODEC, erasures, {})
    for offset, entry in enumerate(entries):
        row = Row(offset, NO_DETAILS, entry)
        row = with_counts(row, await (await count_rows([row], CODEC)).offsets({}))
        finish(erased.remove_from(row))
        with suppress(UnreadableError):
            keys_by_stream(row, CODEC)
        describe(row, CODEC)
        with suppress(UnreadableError):
            row = OpenEntry(row, CODEC).with_only(lambda group: range(1, len(group.keys))) or row
        thinned += row.entry != entry
        writer.add(row, *describe(row, CODEC))
    (file,) = await writer.finish()
    await file.check(file.named(bytes(8), 1, 400))
    return thinned


@pytest.mark.parametrize("count", [2000, pytest.param(100_000, marks=pytest.mark.more)])
def test_mutated_entries_are_archived(count):
    rng, entries = random.Random(count), valid_entries()
    thinned = asyncio.run(archive(mutated(rng, rng.choice(entries)) for _ in range(count)))
    assert count / 20 < thinned < count / 2


def test_batch_with_extreme_timestamps_is_archived():
    rows = [(b"k", b"", (), time_ms) for time_ms in (0, -(2**63) + 1, 2**63 - 1)]
    asyncio.run(archive([batch_entry(rows)]))


def test_labels_that_claim_billions_of_records_are_not_expanded():
    headers = bytearray(encode_headers([Label(1)]))
    headers[16:20] = b"\xff" * 4
    with pytest.raises(UnreadableError):
        keys_by_stream(Row(0, NO_DETAILS, encode_entry([b""], 1, bytes(headers))), CODEC)
