"""Pulsar's topic names, the sizes of a topic's entries, and the range of its state rows."""

import random

import pytest

from corfu.config import ENTRY_BYTES_MAX
from corfu.formats.entry import encode_entry
from corfu.formats.labels import SLOTS
from corfu.formats.origins import OriginBatch
from corfu.gateway.core.pulsar_rows import StateRange
from corfu.gateway.pulsar.protocol.errors import PulsarError, ServerError
from corfu.gateway.pulsar.protocol.names import parse_topic, stream_prefix, topic_of_stream
from corfu.gateway.pulsar.topics.entries import EntryBuilder, measured_send, partition_slot
from corfu.gateway.pulsar.topics.topic_state import TopicState
from corfu.messages import name_problem


@pytest.mark.parametrize(
    ("text", "stream", "partition"),
    [
        ("x", "x", -1),
        ("persistent://public/default/x.y-partition-3", "x.y", 3),
        ("t/n/x.y", "t.n.x.y", -1),
        ("x-partition-01", "x-partition-01", -1),
    ],
)
def test_topic_name_maps_to_a_stream_and_back(text, stream, partition):
    name = parse_topic(text)
    assert (name.stream, name.partition) == (stream, partition)
    assert parse_topic(str(name)) == name
    assert topic_of_stream(stream) == name.base


@pytest.mark.parametrize(
    "text",
    ["", "a/b", "a//c", "persistent://x", "http://a/b/c", "a/b/c/d", " ", "a b/c/d", "é" * 1025],
)
def test_illegal_topic_name_is_refused(text):
    with pytest.raises(PulsarError) as raised:
        parse_topic(text)
    assert raised.value.code is ServerError.INVALID_TOPIC_NAME


def test_names_that_no_stream_can_have_get_distinct_streams_with_their_namespace_prefix():
    texts = ["a b", "ax20b", "a+b", "pulsar:topics", "..", "é" * 1024, "t:1/n=2/x", "t/n/a\nb"]
    names = list(map(parse_topic, [*texts, "t.n.a\nb", "x" * 249, "x" * 250, "x" * 251]))
    assert len({each.stream for each in names}) == len(names)
    for name in names:
        assert name_problem(name.stream) is None
        assert name.stream.startswith(stream_prefix(name.namespace))
        assert parse_topic(str(name.with_partition(3))).base == name


def test_escaped_stream_name_is_stable():
    assert parse_topic("shop/eu/a b").stream == "shop.eu.ax20b-faed124027eaf28e"


@pytest.mark.parametrize("partitions", [1, 3, 1000, 1024])
def test_keyless_slot_names_its_partition(partitions):
    slots = {partition_slot(partitions - 1, partitions, turn) for turn in range(SLOTS)}
    assert {slot % partitions for slot in slots} == {partitions - 1}
    assert max(slots) < SLOTS
    assert len(slots) == SLOTS // partitions


@pytest.mark.parametrize("seed", range(12))
def test_full_entry_with_rows_fits_in_one_entry(seed):
    rng, entry = random.Random(seed), EntryBuilder()
    entry.add_rows({b"%d" % n: rng.choice((None, b"value")) for n in range(rng.choice((0, 900)))})
    size = rng.choice((0, 3000))
    while True:
        count = rng.randint(1, 30)
        batch = OriginBatch(
            [rng.choice((None, bytes(size)))] * count,
            rng.choice(((), [b"key"] * count)),
            rng.choice(((), [(("é", b"value"), ("n", None))] * count)),
            rng.choice(((), range(count))),
            bytes(40),
            rng.choice(((), [b"detail"] * count)),
        )
        row = rng.choice((None, (b"p/%d" % rng.randrange(50), bytes(16))))
        if not entry.add_send(measured_send(batch, 0, row, print)):
            break
    tables = {2: entry.rows, 3: {bytes(255): bytes(60)}}
    records, headers = entry.encode(1, None, lambda _: rng.randrange(SLOTS), tables, 5)
    assert len(encode_entry(records, 5, headers)) <= ENTRY_BYTES_MAX
    assert len(headers) > 25_000 or sum(map(len, records)) > 900_000


@pytest.mark.parametrize("slot", [0, 15, 16, SLOTS - 2])
@pytest.mark.parametrize(
    "sends",
    [
        [(0, [b"a"])],
        [(1, [b"a", b"b"]), (1, [b"c"])],
        [(0, [b"a"]), (1, [b"b"])],
        [(0, [b"a", None, b""])],
    ],
    ids=["one record", "two batches", "two partitions", "null record"],
)
def test_keyless_entry_equals_the_general_encoding(slot, sends):
    entry = EntryBuilder()
    for partition, data in sends:
        entry.add_send(measured_send(OriginBatch(data, metadata=b"meta"), partition, None, print))
    # A table without changes adds nothing to the entry, but selects the general encoding.
    short, general = (
        entry.encode(7, None, lambda partition: slot + partition, tables, 5)
        for tables in ({}, {2: {}})
    )
    assert short == general


def test_state_range_ends_when_idle_and_is_reopened_by_a_write():
    state = TopicState({}, None, 10)
    assert state.next_range(10, has_rows=False) is None
    state.on_stored({b"a": b"1"}, state.next_range(10, has_rows=True), 12)
    state.plan(20, 100)
    assert (state.range, state.has_work) == (StateRange(10, None), False)
    state.plan(30, 100)
    state.on_stored({}, state.next_range(13, has_rows=False), 31)
    state.plan(5000, 100)
    assert (state.range, state.has_work) == (StateRange(10, 13), False)
    assert state.next_range(32, has_rows=True) == StateRange(10, None)


def test_rewrite_includes_the_rows_of_an_append_that_was_in_flight_below_its_start():
    state = TopicState({b"a": b"1", b"b": b"2"}, StateRange(0, None), 10)
    in_flight = state.next_range(10, has_rows=True)
    state.plan(500, 100)
    state.on_stored({b"c": b"3", b"b": None}, in_flight, 499)
    assert state.rows_to_rewrite({}, 1) == {b"c": b"3"}
    assert state.next_range(500, has_rows=True) == StateRange(0, None)
    assert state.rows_to_rewrite({}, 1000) == {b"a": b"1"}
    assert state.next_range(501, has_rows=True) == StateRange(500, None)
