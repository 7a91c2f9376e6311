"""Applying commands and batches to the gateway state, without a cluster."""

import random

import pytest
import zstandard
from msgspec import inspect

from corfu.errors import MissingCodecError
from corfu.formats.compression import Compression, EntryCodec, dictionary_id
from corfu.formats.entry import encode_entry
from corfu.formats.labels import BatchLabel, Label, encode_batch_headers, encode_headers
from corfu.formats.value import data_value
from corfu.gateway.kafka.state.commands import (
    COMMAND_TYPES,
    FENCED,
    SERIAL,
    ClaimSlots,
    CommandChunk,
    CreateTopic,
    DeleteTopic,
    RaiseLevel,
    RegisterNode,
    ReleaseSlots,
    apply_entry,
    encode_command,
)
from corfu.gateway.kafka.state.errors import Code
from corfu.gateway.kafka.state.levels import LATEST_LEVEL
from corfu.gateway.kafka.state.model import GatewayState, InternalStreams
from corfu.gateway.kafka.state.partitions import ApplyContext
from corfu.types import Position
from tests.size import sized

CODEC = EntryCodec(Compression())
STREAM = 9
TOPIC = (1 << 32) + STREAM


def apply(state, entry, codec=CODEC):
    parsed = state.parse_entry(data_value(state.at, entry, codec), codec)
    limit = state.highest + parsed.offsets
    applied = apply_entry(state, parsed)
    ends = [each.end for topic in state.topics.values() for each in topic.partitions]
    assert max(ends, default=0) <= state.highest <= limit
    return applied


def command_entry(command, slot=None, fence=0, key=None):
    return encode_entry(
        [encode_command(command, slot, fence)], 0, encode_headers([Label(1, key=key)])
    )


def write(state, *command, **more):
    return apply(state, command_entry(*command, **more)).results[0]


def batch_entry(fence, partition=0, **more):
    label = BatchLabel(STREAM, 0, STREAM, TOPIC, partition, fence, 3, 1, 0, **more)
    return encode_entry([b"x"], 0, encode_batch_headers([label]))


@pytest.fixture
def state():
    made = GatewayState(streams=InternalStreams(1, 2, 3))
    for node in (1, 2):
        assert write(made, RegisterNode(node, "host", 9090 + node, 10 + node, made.at, ()))
    assert write(made, CreateTopic("t", TOPIC, 2))
    return made


def test_claim_fences_older_claims_commands_and_batches(state):
    write(state, ClaimSlots(2, 12, ((0, 1000, 5),)))
    write(state, ClaimSlots(1, 11, ((0, 1024, 4),)))
    assert [state.leader(slot).id for slot in (999, 1000)] == [2, 1]
    assert apply(state, batch_entry(4)).results == [Code.NOT_LEADER_OR_FOLLOWER]
    assert write(state, DeleteTopic(TOPIC), 999, 4) is FENCED
    assert [apply(state, batch_entry(5)).results for _ in range(2)] == [[0], [3]]


def test_process_whose_node_id_was_taken_changes_nothing(state):
    assert write(state, RegisterNode(1, "host", 9091, 13, state.at, ()))
    write(state, ClaimSlots(1, 13, ((0, 1, 1),)))
    for late in (
        RegisterNode(1, "host", 9091, 11, 0, ()),
        ClaimSlots(1, 11, ((0, 9, 2),)),
        ReleaseSlots(1, 11),
    ):
        write(state, late)
    assert (state.leader(0).member, state.leader(1)) == (13, None)


def test_node_and_writer_history_is_bounded(state):
    write(state, ClaimSlots(1, 11, ((0, 1, 1),)))
    for n in range(100, 400):
        write(state, RegisterNode(n, "host", n, n, state.at, ()), key=SERIAL.pack(n, 1))
    assert max(len(state.nodes), len(state.writers)) < 260
    assert state.leader(0).id == 1


def test_chunked_command_survives_a_checkpoint_but_not_a_missing_chunk(state):
    whole = encode_command(DeleteTopic(TOPIC))
    chunks = [CommandChunk(n, 3, whole[8 * n : 8 * n + 8]) for n in range(3)]
    for serial, number in enumerate((0, 2, 1, 0, 1), 1):
        write(state, chunks[number], key=SERIAL.pack(11, serial))
    assert write(GatewayState.unpack(state.pack()), chunks[2], key=SERIAL.pack(11, 6)) is True


def test_entry_that_needs_a_dictionary_is_treated_alike_by_all_gateways(state):
    dictionary = zstandard.train_dictionary(
        1024, [b"key %d " % n * 9 for n in range(200)]
    ).as_bytes()
    codec = EntryCodec(Compression("zstd", dictionaries=(dictionary,)))
    entry = codec.encode_labelled([b"x"] * 9, 0, [Label(STREAM, key=dictionary)] * 9)
    assert all("dictionary" in apply(state, entry, each).problem for each in (CODEC, codec))
    write(state, RegisterNode(3, "host", 1, 13, state.at, (dictionary_id(dictionary),)))
    with pytest.raises(MissingCodecError):
        apply(state, entry)
    assert apply(state, entry, codec).grown == [(TOPIC, 0)]


NUMBERS = (*(0, 1, TOPIC) * 6, -1, 2, 3, 11, STREAM, 1024, 2**15, 2**31, 2**63, 2**64 - 1, -(2**63))


def arbitrary(kind, rng):
    """Return a random value of a type, from a set small enough that commands interact."""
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


@pytest.mark.sized
@pytest.mark.parametrize("seed", range(sized(4, 20, 1000)))
def test_random_entries_affect_a_state_and_its_checkpoint_identically(state, seed):
    rng = random.Random(seed)
    types = [each for _, each in sorted(COMMAND_TYPES.items()) if each is not RaiseLevel]
    kinds = [inspect.type_info(each) for each in types]
    state.level = 1 + seed % LATEST_LEVEL
    for _ in range(150):
        entry = command_entry(arbitrary(rng.choice(kinds), rng))
        if rng.random() < 0.3:
            drawn = {name: rng.choice((0, 0, 1, -1)) for name in ("producer", "epoch", "sequence")}
            entry = batch_entry(9, rng.randrange(3), flags=rng.randrange(8), **drawn)
            if rng.random() < 0.3:
                at = rng.randrange(20, len(entry) - 5)
                entry = entry[:at] + rng.randbytes(1) + entry[at + 1 :]
        if rng.random() < 0.01:
            state.skip_to_floor(state.highest + 9, ApplyContext(Position(state.at, 0), 0))
        restarted = GatewayState.unpack(state.pack())
        assert repr(apply(state, entry)) == repr(apply(restarted, entry))
        assert state.pack() == restarted.pack()
