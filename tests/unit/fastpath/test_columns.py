"""Rust and Python build the same Arrow buffers, and reject the same damage."""

import random

import pytest

from corfu.client.appends.packing import encode_calls
from corfu.errors import WireError
from corfu.formats.batches import expand_batch, make_batch, stamped
from corfu.formats.compression import Compression, EntryCodec
from corfu.formats.labels import summary_of
from corfu.formats.value import data_value
from corfu.scans.columns import ColumnBuilder, EntrySpan
from tests.unit.corfu.batching import RECORDS
from tests.unit.fastpath.client_bench import STREAMS
from tests.unit.fastpath.stream_calls import CODEC, NAMES, call, records


def damaged(rng, sound, start=0):
    at = rng.randrange(start, len(sound) + 1)
    other = rng.choice([b"", b"\0", b"\1", b"\3", b"\x80", b"\xff", b"\xff" * 4])
    return sound[:at] + other + (sound[at + len(other) :] if other else b"")


def add_to_both(python, rust, method, *arguments):
    """Return whether the builders accept the records."""
    try:
        is_added = getattr(python, method)(*arguments)
    except WireError:
        is_added = False
    assert getattr(rust, method)(*arguments) == is_added
    states = [(len(each), each.size, each.data_bytes, each.stream_ids()) for each in (python, rust)]
    assert states[0] == states[1]
    return is_added


@pytest.mark.parametrize("seed", range(3))
async def test_both_build_the_same_columns_from_entries(fast_path, seed):
    rng, python, rust, added = random.Random(seed), ColumnBuilder(), fast_path.ColumnBuilder(), []
    for offset in range(30):
        record = records(rng)
        some = [next(record) for _ in range(rng.choice([1, 3, 3, 130]))]
        entry = encode_calls(CODEC, STREAMS, [call(some if offset else [b"a", b""])], bytes(16), 5)
        value = data_value(offset, entry, EntryCodec(Compression(), rng.choice([None, fast_path])))
        span = EntrySpan(offset, 5, rng.choice([0, 0, 2]), rng.choice([1, 100, 2**63 - 1]))
        streams = rng.choice([None, set(rng.sample(sorted(NAMES), 2))])
        labels = [None]
        if value.headers:
            summary, sound = summary_of(value.headers), CODEC.columns(value.headers)
            labels = [(summary, each) for each in (sound, damaged(rng, sound), damaged(rng, sound))]
        calls = [("add_entry", span, value.records, each, streams) for each in labels]
        added += [add_to_both(python, rust, *each) for each in calls]
        if len(python) and offset % 3 == 2:
            names = dict(rng.sample(sorted(NAMES.items()), 2))
            assert rust.take(names) == python.take(names)
    assert min(added.count(True), added.count(False)) > 15


def test_both_build_the_same_columns_from_kafka_batches(fast_path):
    rng, python, rust, added = random.Random(1), ColumnBuilder(), fast_path.ColumnBuilder(), []
    batch = make_batch([*RECORDS, (None, b"", (), -1), (None, b"", (), 2**62)])
    for offset in range(300):
        sound = expand_batch(rng.choice([batch, batch, stamped(batch, 77)]))
        expanded = sound._replace(data=rng.choice([sound.data, damaged(rng, sound.data, sound.at)]))
        span = EntrySpan(offset, 5, rng.choice([0, 4]), rng.choice([6, 100]))
        added.append(add_to_both(python, rust, "add_batch", span, rng.choice([1, 2]), 3, expanded))
    assert rust.take({1: "a"}) == python.take({1: "a"})
    assert min(added.count(True), added.count(False)) > 30
