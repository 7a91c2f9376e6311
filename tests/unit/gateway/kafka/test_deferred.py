"""Replay past open offsets, compared with replay in log order on random logs."""

import random
from functools import cache

import pytest

from corfu.formats.entry import encode_entry
from corfu.formats.filters import streams_in
from corfu.formats.labels import (
    BatchLabel,
    Label,
    encode_batch_headers,
    encode_headers,
)
from corfu.formats.value import Value, data_value
from corfu.gateway.kafka.state import commands as c
from corfu.gateway.kafka.state import conflicts, deferred, model, partitions
from corfu.gateway.kafka.state.deferred import DeferredEntries, DeferredOperation, complete
from corfu.gateway.kafka.state.model import GatewayState
from corfu.tools.lab.sim.gateway.kafka import canonical_bytes
from corfu.types import State
from tests.planted.planting import edit, plant
from tests.size import sized
from tests.unit.gateway.kafka.command_harness import (
    CODEC,
    STREAM,
    TOPIC,
    batch_entry,
)
from tests.unit.gateway.kafka.random_logs import (
    NOTES,
    STREAMS,
    TOPICS,
    first_state,
    random_entry,
)


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    monkeypatch.setattr(model, "STREAMS_MAX", 2)
    monkeypatch.setattr(partitions, "PAGE_EXTENTS_MAX", 3)


@cache
def ordered_replay(seed):
    """Return a log with its tokens' streams, each entry's results, and the state at each offset."""
    rng, state = random.Random(seed), first_state()
    log, results, states = [], {}, {}
    for _ in range(50):
        entry = random_entry(state, rng, topic_share=0.5 * (seed % 2))
        is_junk = rng.random() < 0.05
        value = Value(state.at, State.DATA) if is_junk else data_value(state.at, entry, CODEC)
        log.append((value, streams_in(entry).streams | {*rng.sample(STREAMS, rng.randrange(2))}))
        results[value.offset] = c.apply_entry(state, state.parse_entry(value, CODEC)).results
        states[state.at] = canonical_bytes(state)
    return log, results, states


def check_seed(seed):
    """Replay a log with random open offsets. Return how many entries overtook an earlier one."""
    # The fixture restores the limit.
    model.STREAMS_MAX = 20 if seed % 4 == 1 else 2
    log, expected, states = ordered_replay(seed)
    rng, state = random.Random(-seed), first_state()
    entries, held, results, copies = DeferredEntries(state), [], {}, []
    overtaken, eagerness = 0, rng.choice((0.1, 0.4, 0.7))

    def advance():
        if entries.ready and (not held or rng.random() < 0.7):
            entries.apply_ready(rng.choice([*entries.ready]))
        else:
            assert held, "nothing can be applied"
            value = held.pop(rng.randrange(len(held)))
            results[value.offset] = entries.resolve(state.parse_entry(value, CODEC)).results

    for value, streams in log:
        if entries.can_pass(streams) and rng.random() < 0.3:
            entries.pass_open(value.offset, streams)
            held.append(value)
        else:
            while entries.blocks(parsed := state.parse_entry(value, CODEC)):
                advance()
            results[value.offset] = entries.apply(parsed).results
            overtaken += bool(entries.by_offset) and value.offset not in entries.by_offset
        while entries.by_offset and rng.random() < eagerness:
            advance()
        if not entries.by_offset or rng.random() < 0.2:
            entries.check_invariants()
            state.check_invariants()
            copies.append((state.pack(), entries.unapplied()))
            check_unaffected(state, entries, GatewayState.unpack(states[state.at]))
    while entries.by_offset:
        advance()
    assert not entries._queues
    assert not entries._bytes
    for packed, unapplied in [*copies, (state.pack(), [])]:
        complete(copy := GatewayState.unpack(packed), unapplied)
        is_prefix = canonical_bytes(copy) == states[copy.at]
        assert is_prefix, f"seed {seed}: the states differ at {copy.at}"
    for offset, found in results.items():
        final = [each.result if isinstance(each, DeferredOperation) else each for each in found]
        assert repr(final) == repr(expected[offset]), f"seed {seed}, offset {offset}"
    return overtaken


def check_unaffected(state, entries, ordered):
    """Check what `Broker.catch_up_on` promises."""
    assert (state.names, state.fences) == (ordered.names, ordered.fences)
    for topic in TOPICS:
        if not entries.affects(conflicts.named_resources(state, [topic], []), state.at):
            assert state.topic(topic) == ordered.topic(topic)
    for group in "gh":
        if not entries.affects(conflicts.named_resources(state, [], [group]), state.at):
            assert state.groups.named.get(group) == ordered.groups.named.get(group)
            unstable = state.transactions.unstable_offsets(group)
            assert unstable == ordered.transactions.unstable_offsets(group)


@pytest.mark.sized
def test_deferred_replay_has_the_states_results_and_checkpoints_of_ordered_replay():
    seeds, overtaken = range(sized(15, 400, 20_000)), 0
    for seed in seeds:
        overtaken += check_seed(seed)
        ordered_replay.cache_clear()
    assert overtaken > 3 * len(seeds)


BUGS = {
    "no-barrier-commands": (conflicts, "is_barrier", "return not RE", "return False and RE"),
    "unknown-producer-is-no-barrier": (conflicts, "is_barrier", "return any(", "return 0 and any("),
    "index-page-overtakes": (
        conflicts, "resources_of", "stream_of(operation.generation)", "0"),
    "commit-overtakes-transaction": (
        conflicts, "resources_of", "return {(ResourceKind.GROUP,", "return {(-1,"),
    "offsets-without-group": (
        conflicts, "resources_of", "used = {(ResourceKind.GROUP,", "used = {(-1,"),
    "marker-overtakes": (conflicts, "resources_of", "transaction.topics", "()"),
    "end-without-groups": (conflicts, "resources_of", "transaction.groups", "()"),
    "added-topics-ignored": (conflicts, "resources_of", "dict(operation.partitions)", "()"),
    "unnamed-topics-in-any-order": (
        conflicts, "stream_resources", "resources.add(UNNAMED_TOPICS)", "pass"),
    "copy-overtakes-commit": (conflicts, "_batch_resources", " and label.origin in uncopied", ""),
    "end-overtakes-batch": (conflicts, "_batch_resources", "_joins_transaction(state, label)", "0"),
    "end-ignores-deferred-additions": (
        DeferredEntries, "_defer_if_conflicting", "|= earlier.resources", "|= set()"),
    "late-entry-queued-last": (DeferredEntries, "_replace", "insert(index, each)", "append(each)"),
    "late-batches-reversed": (DeferredEntries, "_replace", "reversed(operations)", "operations"),
    "first-in-one-queue": (DeferredEntries, "_replace", "= all(", "= not each.resources or any("),
    "late-entry-adds-no-work": (DeferredEntries, "resolve", "state.add_work(parsed)", "pass"),
    "topic-change-overtakes-records": (
        DeferredEntries, "_is_commuting_topic_change", "in affected.changed", "in ()"),
}  # fmt: skip


@pytest.mark.more
@pytest.mark.parametrize("name", BUGS)
def test_planted_bug_is_found(name):
    holder, function, *change = BUGS[name]
    with plant([edit(holder, function, change)]), pytest.raises((AssertionError, KeyError)):
        list(map(check_seed, range(2000)))


def parsed_batch(state, offset):
    return state.parse_entry(data_value(offset, batch_entry(0), CODEC), CODEC)


def test_entry_for_a_topic_outside_its_token_is_not_resolved():
    entries = DeferredEntries(state := first_state())
    entries.pass_open(state.at, [TOPICS["u"]])
    assert entries.resolve(parsed_batch(state, state.at - 1)) is None


def test_open_offsets_and_deferred_bytes_are_limited(monkeypatch):
    monkeypatch.setattr(deferred, "OPEN_OFFSETS_MAX", 1)
    monkeypatch.setattr(deferred, "DEFERRED_BYTES_MAX", 1)
    entries = DeferredEntries(state := first_state())
    entries.pass_open(state.at, [STREAM])
    assert not entries.can_pass([STREAM])
    assert not entries.blocks(parsed_batch(state, state.at))
    entries.apply(parsed_batch(state, state.at))
    assert entries.blocks(parsed_batch(state, state.at))


def parsed_records(state, stream, *records):
    entry = encode_entry(records, 1, encode_headers([Label(stream)] * len(records)))
    return state.parse_entry(data_value(state.at, entry, CODEC), CODEC)


@pytest.fixture
def held_native_stream(monkeypatch):
    """A state in which the unnamed stream 20 has a record, and then an open offset."""
    monkeypatch.setattr(model, "STREAMS_MAX", 20)
    entries = DeferredEntries(state := first_state())
    entries.apply(parsed_records(state, 20, b"x"))
    entries.pass_open(state.at, [20])
    return state, entries


@pytest.mark.parametrize(
    ("command", "waits"),
    [
        (c.CreateReadOnlyTopic("table", 21), False),
        (c.CreateTopic("slow", 20, 4), False),
        (c.DeleteTopic(TOPIC), False),
        (c.CreatePartitions(TOPIC, 9), False),
        (c.ConfigureTopic(20, {}, True), False),
        (c.DeleteTopic(20), True),
        (c.CreatePartitions(20, 9), True),
    ],
)
def test_topic_change_waits_only_for_writers_of_its_topic(held_native_stream, command, waits):
    state, entries = held_native_stream
    assert entries.blocks(parsed_records(state, NOTES, c.encode_command(command))) == waits


def test_batch_for_a_topic_that_was_named_after_its_offset_is_not_resolved(held_native_stream):
    state, entries = held_native_stream
    offset = state.at - 1
    entries.apply(parsed_records(state, NOTES, c.encode_command(c.CreateTopic("slow", 20, 4))))
    label = BatchLabel(20, 0, 20, 20, 0, state.fences[0], 1, 1, 0, -1, 0, 0, 0, 0)
    entry = encode_entry([b"x"], 1, encode_batch_headers([label]))
    assert entries.resolve(state.parse_entry(data_value(offset, entry, CODEC), CODEC)) is None


def test_topic_is_not_created_before_a_deferred_transaction_that_names_it(held_native_stream):
    state, entries = held_native_stream
    entries.pass_open(state.at, [TOPICS["t"]])
    by = state.transactions.transactors["a"].identity
    create = c.encode_command(c.CreateTopic("new", TOPIC + 5, 2))
    assert not entries.blocks(parsed_records(state, NOTES, create))
    add = c.AddToTransaction("a", by, (("t", 0), ("new", 0)))
    for command in (add, c.EndTransaction("a", by, True, False)):
        entries.apply(parsed_records(state, NOTES, c.encode_command(command)))
    assert entries.blocks(parsed_records(state, NOTES, create))


def test_topic_with_an_open_offset_is_not_replaced_early(held_native_stream):
    state, entries = held_native_stream
    entries.pass_open(state.at, [TOPICS["t"]])
    replace = c.encode_command(c.CreateTopic("t", TOPIC + 5, 2))
    assert entries.blocks(parsed_records(state, NOTES, replace))


def test_stream_is_not_named_early_if_an_open_offset_could_take_its_place(held_native_stream):
    state, entries = held_native_stream
    model.STREAMS_MAX = 1
    entries.pass_open(state.at, [21])
    assert entries.blocks(parsed_records(state, NOTES, c.encode_command(c.CreateTopic("n", 20, 4))))
