"""Applying commands and batches to the gateway state, without a cluster."""

import random

import pytest
import zstandard
from msgspec import inspect

from corfu.errors import MissingCodecError
from corfu.formats.compression import Compression, EntryCodec, dictionary_id
from corfu.formats.labels import Label
from corfu.gateway.kafka.state.commands import (
    COMMAND_TYPES,
    FENCED,
    SERIAL,
    ClaimSlots,
    CommandChunk,
    DeleteTopic,
    RaiseLevel,
    RegisterNode,
    ReleaseSlots,
    encode_command,
)
from corfu.gateway.kafka.state.errors import Code
from corfu.gateway.kafka.state.levels import LATEST_LEVEL
from corfu.gateway.kafka.state.model import GatewayState
from corfu.gateway.kafka.state.partitions import ApplyContext
from corfu.types import Position
from tests.size import sized
from tests.unit.gateway.kafka.command_harness import (
    CODEC,
    STREAM,
    TOPIC,
    apply,
    arbitrary,
    batch_entry,
    command_entry,
    new_state,
    write,
)


@pytest.fixture
def state():
    return new_state()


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
