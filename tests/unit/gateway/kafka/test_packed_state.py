"""The packed forms of the gateway state, its snapshots, and the fast path that changes them."""

import random
import tracemalloc

import pytest
from msgspec import DecodeError, msgpack
from msgspec.structs import replace

from corfu.fastpath import native
from corfu.formats.labels import BatchLabel, encode_batch_headers
from corfu.formats.value import Value, data_value
from corfu.gateway.kafka.state import commands as c
from corfu.gateway.kafka.state import model, partitions
from corfu.gateway.kafka.state.extents import ExtentList, GapExtent
from corfu.gateway.kafka.state.model import GatewayState, StateSnapshot, find_partition
from corfu.gateway.kafka.state.packing import array_header, map_header
from corfu.gateway.kafka.state.partitions import Partition
from corfu.gateway.kafka.state.producers import ProducerState, ProducerTable
from corfu.types import State
from tests.size import sized
from tests.unit.gateway.kafka.command_harness import CODEC, STREAM, TOPIC, write
from tests.unit.gateway.kafka.random_logs import first_state, random_entry

needs_fast_path = pytest.mark.skipif(native() is None, reason="needs the fast path")

EDGES = [
    sign * 2**bits + by
    for bits in (0, 5, 7, 8, 15, 16, 31, 32, 62)
    for sign in (1, -1)
    for by in (-1, 0)
]
"""The numbers at which MessagePack changes its form."""


@pytest.mark.parametrize("count", [0, 15, 16, 65535, 65536])
def test_headers_are_those_of_msgpack(count):
    assert msgpack.encode([0] * count) == array_header(count) + bytes(count)
    assert msgpack.encode(dict.fromkeys(range(count))).startswith(map_header(count))


def test_extent_list_behaves_like_a_list():
    packed, plain = ExtentList(), []
    for count in range(1, 27):
        plain.append(GapExtent(2 * count, 2 * count + 2, count // 3, -1))
        packed = packed.with_newest(plain[-1])
        assert (packed, packed.pack()) == (ExtentList.of(plain), msgpack.encode(plain))
        for n in range(1, count + 1):
            assert packed.without_oldest(n) == ExtentList.of(plain[n:])
            assert packed.without_newest(n) == ExtentList.of(plain[:-n])
            assert list(packed.from_offset(3 * n)) == [e for e in plain if e.end > 3 * n]
            assert list(packed.from_entry(n)) == [e for e in plain if e.at >= n]


def test_producer_is_not_found_in_parts_of_two_ids():
    others = {7 << 32: ProducerState(1, 0), 0: ProducerState(2, 0)}
    assert ProducerTable.of(others).get(7) is None
    assert ProducerTable.of({7: ProducerState(3, 0)} | others)[7].epoch == 3


def test_partition_with_an_impossible_producer_is_malformed():
    with pytest.raises(DecodeError, match="out of range"):
        Partition.unpack(msgpack.encode((0, 0, {2**63: ProducerState(0, 0)}, -1, {}, [[]])))


def test_snapshot_is_unchanged_by_later_entries():
    rng, state, taken = random.Random(1), first_state(), []
    for _ in range(200):
        taken.append((StateSnapshot(state), state.pack()))
        value = data_value(state.at, random_entry(state, rng, 0.2), CODEC)
        c.apply_entry(state, state.parse_entry(value, CODEC))
    for snapshot, packed in taken:
        assert b"".join(snapshot.pieces()) == packed == snapshot.restore().pack()


def test_producer_with_two_batches_takes_under_200_bytes():
    state, now_ms = first_state(), 1_800_000_000_000
    tracemalloc.start()
    try:
        for n in range(1000):
            label = BatchLabel(
                STREAM, 0, STREAM, TOPIC, 0, 99, 1, 90, now_ms, n // 2 << 20, 0, n % 2
            )
            assert state.apply_batches([label], 10**6 + n, now_ms) == [n]
            state.grown.clear()
        assert tracemalloc.get_traced_memory()[0] < 500 * 200
    finally:
        tracemalloc.stop()


def random_label(state, rng):
    """Return a batch that is usually the next one of its producer."""
    key = TOPIC + rng.choice((0, 0, 1, 9)), rng.randrange(6)
    id_ = rng.choice((-1, 0, 0, 0, 300, 7 << 32, 2**63 - 1))
    known = (find_partition(state, *key) or Partition()).producers.get(id_) or ProducerState(0, 0)
    epoch = known.epoch + rng.choice([0] * 20 + [-1, 1])
    expected = 2**31 - 2 if known.expected is None else known.expected
    sequence = rng.choice([expected] * 12 + [0, -1, known.last_sequence])
    fields = rng.randrange(1, 4), rng.choice((1, 1, 200, 2**20)), rng.choice((70, 2**32 - 1))
    flags = rng.choice([0] * 20 + [1, 2, 4])
    return BatchLabel(
        STREAM, 0, STREAM, *key, *fields, rng.choice(EDGES), id_, epoch, sequence, flags
    )


@needs_fast_path
@pytest.mark.sized
@pytest.mark.parametrize("seed", range(sized(1, 10, 1000)))
def test_fast_path_applies_whole_entries_of_other_gateways_or_nothing(seed, monkeypatch):
    rng, fast = random.Random(seed), first_state()
    assert write(fast, c.CreatePartitions(TOPIC, 6))
    fast.fences = [rng.randrange(3) for _ in fast.fences]
    slow, accepted = GatewayState.unpack(fast.pack()), 0
    own = model.OwnEntries({fast.topics[TOPIC].slot(5)}, {7000})

    def random_value(offset):
        labels = [random_label(fast, rng) for _ in range(rng.choice((1, 1, 2, 3)))]
        whole = {"records": [b""] * len(labels), "size": 40_000}
        fields = rng.choice((whole, {"omitted": (len(labels), 70_000)}))
        headers, time_us = encode_batch_headers(labels), 1000 * rng.randrange(20)
        return Value(offset, State.DATA, timestamp_us=time_us, headers=headers, **fields)

    for _ in range(300):
        values = [random_value(fast.at + n) for n in (-1, 0, 2, 3)]
        offset_max = fast.highest + 1000
        assert fast.accept_entries(values, 0, own, offset_max) == (0, 0)
        entries, batches = fast.accept_entries(values, 1, own, offset_max)
        with monkeypatch.context() as patch:
            patch.setattr(model, "native", lambda: None)
            applied = [
                c.apply_entry(slow, slow.parse_entry(e, CODEC)) for e in values[1:][:entries]
            ]
        assert (fast, batches) == (slow, sum(len(each.grown) for each in applied))
        assert fast.highest <= offset_max
        assert not any((TOPIC, 5) in e.grown or e.value.timestamp_us == 7000 for e in applied)
        accepted += entries
    assert accepted > 30


@needs_fast_path
@pytest.mark.sized
@pytest.mark.parametrize("seed", range(sized(2, 30, 1000)))
def test_fast_path_applies_batches_like_the_fallback(seed, monkeypatch):
    monkeypatch.setattr(partitions, "PRODUCERS_MAX", 3)
    monkeypatch.setattr(partitions, "PRODUCER_IDLE_MS", 60)
    rng, fast = random.Random(seed), first_state()
    assert write(fast, c.CreatePartitions(TOPIC, 5))
    fast.fences = [rng.randrange(4) for _ in fast.fences]
    fast.topics[TOPIC].partitions[0].open = {300: 0}
    slow, accepted = GatewayState.unpack(fast.pack()), 0
    for at in range(100, 600):
        labels = [random_label(fast, rng) for _ in range(3)]
        with monkeypatch.context() as patch:
            patch.setattr(model, "native", lambda: None)
            expected = slow.apply_batches(labels, at, at)
        assert (repr(fast.apply_batches(labels, at, at)), fast) == (repr(expected), slow)
        accepted += list(map(type, expected)).count(int)
        if at == 400:
            fast.skip_partitions_to(2**33)
            slow.skip_partitions_to(2**33)
    assert accepted > 200
    fast.check_invariants()


@needs_fast_path
@pytest.mark.sized
def test_fast_path_parses_intact_and_damaged_labels_like_the_fallback(monkeypatch):
    rng, state, values = random.Random(1), first_state(), []
    for _ in range(sized(1000, 20_000, 200_000)):
        labels = [random_label(state, rng) for _ in range(rng.randrange(1, 3))]
        labels[0] = replace(labels[0], slot=rng.randrange(1024))
        headers = bytearray(encode_batch_headers(labels))
        assert native().decode_batches(bytes(headers), len(labels), BatchLabel)[1] == labels
        at = rng.randrange(len(headers))
        headers[at : at + 1] = [rng.choice((0, 1, 2, 128, 255))] * rng.choice((0, 1, 1, 1, 2))
        values.append(
            Value(9, State.DATA, [b"x"] * rng.randrange(1, 3), 9, 1, None, bytes(headers))
        )
    fast = [state.parse_entry(value, CODEC) for value in values]
    monkeypatch.setattr(model, "native", lambda: None)
    assert fast == [state.parse_entry(value, CODEC) for value in values]
