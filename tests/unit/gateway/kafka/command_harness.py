"""Test helpers: builds commands and batches, and applies them to a gateway state."""

from msgspec import inspect

from corfu.formats.compression import Compression, EntryCodec
from corfu.formats.entry import encode_entry
from corfu.formats.labels import BatchLabel, Label, encode_batch_headers, encode_headers
from corfu.formats.value import data_value
from corfu.gateway.kafka.state.commands import (
    CreateTopic,
    RegisterNode,
    SkipKafkaOffsets,
    apply_entry,
    encode_command,
)
from corfu.gateway.kafka.state.model import GatewayState, InternalStreams

CODEC = EntryCodec(Compression())

STREAM = 9

TOPIC = (1 << 32) + STREAM


def apply(state, entry, codec=CODEC):
    parsed = state.parse_entry(data_value(state.at, entry, codec), codec)
    limit = state.highest + parsed.offsets
    applied = apply_entry(state, parsed)
    # A restore or a promotion raises the pointer's floor itself, before it appends this command.
    floors = [each.floor for each in applied.commands if isinstance(each, SkipKafkaOffsets)]
    ends = [each.end for topic in state.topics.values() for each in topic.partitions]
    assert max(ends, default=0) <= state.highest <= max([limit, *floors])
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


def new_state():
    made = GatewayState(streams=InternalStreams(1, 2, 3))
    for node in (1, 2):
        assert write(made, RegisterNode(node, "host", 9090 + node, 10 + node, made.at, ()))
    assert write(made, CreateTopic("t", TOPIC, 2))
    return made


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
