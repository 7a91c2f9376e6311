"""Replay that skips a range and loads its streams later, compared with replay in log order."""

import random
from functools import partial

import pytest

from corfu.formats.entry import encode_entry
from corfu.formats.filters import Filter, streams_in
from corfu.formats.labels import BatchLabel, Label, encode_batch_headers, encode_headers
from corfu.formats.value import Value, data_value
from corfu.gateway.kafka.state import commands as c
from corfu.gateway.kafka.state import model, skipped
from corfu.gateway.kafka.state.model import GatewayState
from corfu.gateway.kafka.state.skipped import ALL_STREAMS, Divergence, SkippedEntries
from corfu.tools.lab.sim.gateway.kafka import canonical_bytes
from corfu.types import State
from tests.planted.planting import edit, plant
from tests.size import sized
from tests.unit.gateway.kafka.command_harness import CODEC, STREAM, TOPIC
from tests.unit.gateway.kafka.random_logs import NOTES, PENDING, STREAMS, first_state, random_entry


def append_random(state, log, rng, topic_share, *excluded):
    """Apply a random entry that has none of the excluded streams, and add it to the log."""
    entry = None
    while entry is None or not streams_in(entry).streams.isdisjoint(excluded):
        entry = random_entry(state, rng, topic_share)
    value = log[state.at] = data_value(state.at, entry, CODEC)
    return c.apply_entry(state, state.parse_entry(value, CODEC))


def check_seed(seed):
    """Replay a random log both ways. Return how many entries were applied before all loads."""
    rng, ordered, log = random.Random(seed), first_state(), {}
    append = partial(append_random, ordered, log, rng, 0.5 * (seed % 2))

    def load_next(stream):
        if not entries.is_loaded(stream):
            # A stream's scan may have been overtaken by the scan of all streams.
            value = log[scans.get(stream, entries.missing(stream).start)]
            scans[stream] = value.offset + 1
            if stream != ALL_STREAMS and not Filter(frozenset([stream])).wants(value.headers):
                value = Value(value.offset, State.DATA)
            entries.load(stream, state.parse_entry(value, CODEC))

    for _ in range(rng.choice((0, 30))):
        append()
    state = GatewayState.unpack(ordered.pack())
    for _ in range(12):
        append(NOTES, PENDING)
    entries, scans, early = SkippedEntries(state, ordered.at), {}, 0
    for _ in range(25):
        for stream in rng.choices((*STREAMS, ALL_STREAMS), k=rng.randrange(6)):
            load_next(stream)
            if rng.random() < 0.02:
                entries.stop_skipping(stream)
        expected = append()
        while needed := entries.needed_by(parsed := state.parse_entry(expected.value, CODEC)):
            load_next(rng.choice(needed))
        assert repr(entries.apply(parsed).results) == repr(expected.results), f"seed {seed}"
        entries.check_invariants()
        early += not entries.is_loaded(ALL_STREAMS)
        assert (state.names, state.groups) == (ordered.names, ordered.groups), f"seed {seed}"
        assert not expected.commands or state.transactions == ordered.transactions, f"seed {seed}"
        for stream in filter(entries.is_loaded, STREAMS):
            assert state.topic_of(stream) == ordered.topic_of(stream), f"seed {seed}"
    while not entries.is_loaded(ALL_STREAMS):
        load_next(ALL_STREAMS)
    is_equal = canonical_bytes(state) == canonical_bytes(ordered)
    assert (is_equal, entries.divergence) == (True, None), f"seed {seed}"
    return early


@pytest.mark.sized
def test_skipping_replay_has_the_states_and_results_of_ordered_replay():
    seeds = range(sized(15, 600, 20_000))
    assert sum(map(check_seed, seeds)) > 10 * len(seeds)


BUGS = {
    "batch-overtakes": (SkippedEntries, "needed_by", "not parsed.batches and ", ""),
    "copies-are-not-loaded": (SkippedEntries, "needed_by", "self._before.uncopied", "set()"),
    "record-loaded-twice": (SkippedEntries, "_is_due", "start <= offset", "offset"),
    "applied-record-loaded": (SkippedEntries, "_is_due", "offset < end", "offset"),
    "later-fence": (SkippedEntries, "_load_batches", "self._before.fences", "self._state.fences"),
    "topic-change-overtakes": (skipped, "_streams_of_commands", "affected.changed", "set()"),
    "any-partition-count": (skipped, "_named_by", "default - other", "default | other"),
}


@pytest.mark.more
@pytest.mark.parametrize("name", BUGS)
def test_planted_bug_is_found(name):
    holder, function, *change = BUGS[name]
    with plant([edit(holder, function, change)]), pytest.raises((AssertionError, KeyError)):
        list(map(check_seed, range(2000)))


def parse(state, offset, record, headers):
    return state.parse_entry(data_value(offset, encode_entry([record], 1, headers), CODEC), CODEC)


@pytest.mark.parametrize(
    ("command", "needed"),
    [
        (c.RegisterNode(2, "host", 1, 5, 0, ()), []),
        (c.RegisterNode(2, "host", 1, 5, 0, (77,)), [ALL_STREAMS]),
        (c.CreateTopic("native", 20, 4), []),
        (c.CreateReadOnlyTopic("table", 20), []),
        (c.DeleteTopic(TOPIC), [STREAM]),
        (c.RequestRebuild(0, 1, 0), [ALL_STREAMS]),
    ],
)
def test_command_needs_only_the_streams_that_it_affects(command, needed):
    entries = SkippedEntries(state := first_state(), state.at + 1)
    parsed = parse(state, state.at, c.encode_command(command), encode_headers([Label(NOTES)]))
    assert entries.needed_by(parsed) == needed


def test_batch_outside_the_stream_of_its_topic_is_a_problem():
    entries = SkippedEntries(state := first_state(), state.at + 1)
    label = BatchLabel(20, 0, 20, TOPIC, 0, state.fences[0], 1, 1, 0, -1, 0, 0, 0, 0)
    entries.load(ALL_STREAMS, parse(state, state.at - 1, b"x", encode_batch_headers([label])))
    assert entries.divergence is Divergence.FAULTY_ENTRY


def test_stream_beyond_the_limit_on_unnamed_topics_is_a_problem(monkeypatch):
    monkeypatch.setattr(model, "STREAMS_MAX", 1)
    entries = SkippedEntries(state := first_state(), state.at + 2)
    entries.load(21, parse(state, state.at - 1, b"x", encode_headers([Label(21)])))
    assert entries.divergence is None
    entries.load(20, parse(state, state.at - 2, b"x", encode_headers([Label(20)])))
    assert entries.divergence is Divergence.UNNAMED_LIMIT
