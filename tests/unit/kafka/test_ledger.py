"""The ledger by itself: entries in, verdicts out."""

import random

import pytest
import zstandard
from msgspec import inspect

from corfu.client.chain_reader import data_value
from corfu.compression import Compression, EntryCodec, dictionary_id
from corfu.entry import encode_entry
from corfu.errors import MissingCodecError
from corfu.gateway.state.commands import (
    FENCED,
    KINDS,
    SERIAL,
    Chunk,
    Claimed,
    Joined,
    Left,
    TopicDeleted,
    TopicMade,
    apply_entry,
    encode_note,
)
from corfu.gateway.state.errors import Code
from corfu.gateway.state.model import Ledger, OwnStreams
from corfu.gateway.state.partitions import At
from corfu.labels import BatchLabel, Label, encode_batch_headers, encode_headers
from corfu.types import Position
from tests.size import sized

CODEC = EntryCodec(Compression())
STREAM = 9
TOPIC = (1 << 32) + STREAM


def apply(ledger, entry, codec=CODEC):
    opened = ledger.open(data_value(ledger.at, entry, codec), codec)
    most = ledger.highest + opened.offsets
    applied = apply_entry(ledger, opened)
    ends = [each.end for topic in ledger.topics.values() for each in topic.partitions]
    assert max(ends, default=0) <= ledger.highest <= most
    return applied


def note_entry(note, slot=None, fence=0, key=None):
    return encode_entry([encode_note(note, slot, fence)], 0, encode_headers([Label(1, key=key)]))


def write(ledger, *note, **more):
    return apply(ledger, note_entry(*note, **more)).verdicts[0]


def batch_entry(fence, partition=0, **more):
    label = BatchLabel(STREAM, 0, STREAM, TOPIC, partition, fence, 3, 1, 0, **more)
    return encode_entry([b"x"], 0, encode_batch_headers([label]))


@pytest.fixture
def ledger():
    made = Ledger(streams=OwnStreams(1, 2, 3))
    for node in (1, 2):
        assert write(made, Joined(node, "host", 9090 + node, 10 + node, made.at, ()))
    assert write(made, TopicMade("t", TOPIC, 2))
    return made


def test_claim_shuts_out_older_claims_notes_and_batches(ledger):
    write(ledger, Claimed(2, 12, ((0, 1000, 5),)))
    write(ledger, Claimed(1, 11, ((0, 1024, 4),)))
    assert [ledger.leader(slot).id for slot in (999, 1000)] == [2, 1]
    assert apply(ledger, batch_entry(4)).verdicts == [Code.NOT_LEADER_OR_FOLLOWER]
    assert write(ledger, TopicDeleted(TOPIC), 999, 4) is FENCED
    assert [apply(ledger, batch_entry(5)).verdicts for _ in range(2)] == [[0], [3]]


def test_process_whose_node_id_was_taken_changes_nothing(ledger):
    assert write(ledger, Joined(1, "host", 9091, 13, ledger.at, ()))
    write(ledger, Claimed(1, 13, ((0, 1, 1),)))
    for late in (Joined(1, "host", 9091, 11, 0, ()), Claimed(1, 11, ((0, 9, 2),)), Left(1, 11)):
        write(ledger, late)
    assert (ledger.leader(0).member, ledger.leader(1)) == (13, None)


def test_gateways_that_come_and_go_take_bounded_room(ledger):
    write(ledger, Claimed(1, 11, ((0, 1, 1),)))
    for n in range(100, 400):
        write(ledger, Joined(n, "host", n, n, ledger.at, ()), key=SERIAL.pack(n, 1))
    assert max(len(ledger.nodes), len(ledger.writers)) < 260
    assert ledger.leader(0).id == 1


def test_long_note_counts_across_a_checkpoint_but_not_without_a_chunk(ledger):
    whole = encode_note(TopicDeleted(TOPIC))
    chunks = [Chunk(n, 3, whole[8 * n : 8 * n + 8]) for n in range(3)]
    for serial, number in enumerate((0, 2, 1, 0, 1), 1):
        write(ledger, chunks[number], key=SERIAL.pack(11, serial))
    assert write(Ledger.unpack(ledger.pack()), chunks[2], key=SERIAL.pack(11, 6)) is True


def test_entry_under_a_dictionary_counts_alike_with_and_without_it(ledger):
    dictionary = zstandard.train_dictionary(
        1024, [b"key %d " % n * 9 for n in range(200)]
    ).as_bytes()
    codec = EntryCodec(Compression("zstd", dictionaries=(dictionary,)))
    entry = codec.encode_labelled([b"x"] * 9, 0, [Label(STREAM, key=dictionary)] * 9)
    assert all("dictionary" in apply(ledger, entry, each).problem for each in (CODEC, codec))
    write(ledger, Joined(3, "host", 1, 13, ledger.at, (dictionary_id(dictionary),)))
    with pytest.raises(MissingCodecError):
        apply(ledger, entry)
    assert apply(ledger, entry, codec).grown == [(TOPIC, 0)]


NUMBERS = (*(0, 1, TOPIC) * 6, -1, 2, 3, 11, STREAM, 1024, 2**15, 2**31, 2**63, 2**64 - 1, -(2**63))


def arbitrary(kind, rng):
    """Return a value of a type, out of so few that notes meet what others have made."""
    some = range(rng.choice((0, 1, 1, 2)))
    makers = {
        inspect.IntType: lambda: rng.choice(NUMBERS),
        inspect.BoolType: lambda: rng.random() < 0.5,
        inspect.NoneType: lambda: None,
        inspect.StrType: lambda: rng.choice(("t", "t", "u", "")),
        inspect.BytesType: lambda: rng.choice((b"", b"x")),
        inspect.EnumType: lambda: rng.choice(list(kind.cls)),
        inspect.UnionType: lambda: arbitrary(rng.choice(kind.types), rng),
        inspect.ListType: lambda: [arbitrary(kind.item_type, rng) for _ in some],
        inspect.VarTupleType: lambda: tuple(arbitrary(kind.item_type, rng) for _ in some),
        inspect.TupleType: lambda: tuple(arbitrary(each, rng) for each in kind.item_types),
        inspect.DictType: lambda: {
            arbitrary(kind.key_type, rng): arbitrary(kind.value_type, rng) for _ in some
        },
    }
    if type(kind) in makers:
        return makers[type(kind)]()
    return kind.cls(**{each.name: arbitrary(each.type, rng) for each in kind.fields})


@pytest.mark.parametrize("seed", range(sized(4, 20, 1000)))
def test_any_entries_do_the_same_to_a_ledger_and_to_its_checkpoint(ledger, seed):
    rng, kinds = random.Random(seed), [inspect.type_info(KINDS[n]) for n in sorted(KINDS)]
    for _ in range(150):
        entry = note_entry(arbitrary(rng.choice(kinds), rng))
        if rng.random() < 0.3:
            drawn = {name: rng.choice((0, 0, 1, -1)) for name in ("producer", "epoch", "sequence")}
            entry = batch_entry(9, rng.randrange(3), flags=rng.randrange(8), **drawn)
            if rng.random() < 0.3:
                at = rng.randrange(20, len(entry) - 5)
                entry = entry[:at] + rng.randbytes(1) + entry[at + 1 :]
        if rng.random() < 0.01:
            ledger.jump(ledger.highest + 9, At(Position(ledger.at, 0), 0))
        restarted = Ledger.unpack(ledger.pack())
        assert repr(apply(ledger, entry)) == repr(apply(restarted, entry))
        assert ledger.pack() == restarted.pack()
