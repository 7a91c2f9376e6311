"""Rust and Python pack the same entries from calls, and decode any labels alike."""

import random

import pytest
from msgspec.structs import replace

from corfu.client.appends.packing import Queue, encode_calls
from corfu.errors import CorfuError, WireError
from corfu.formats.compression import Compression, EntryCodec
from corfu.formats.labels import SLOTS, new_record, summary_of
from corfu.formats.value import data_value
from corfu.stats import ThroughputCounter
from corfu.stream_records import RecordSelector, stream_records
from tests.unit.fastpath.client_bench import SETTINGS, SHAPES, STREAMS, World
from tests.unit.fastpath.stream_calls import CODEC, NAMES, call, records


def give(rng, record, queue, client):
    """Make the same call on the Python queue and the Rust client."""
    if rng.random() < 0.05:
        queue.put(own := call([next(record) for _ in range(rng.choice([1, 3, 130]))]))
        assert client.append(own.records, 30.0, own.future)
        return
    one = next(record)
    if queue.submit(one, 30.0, SETTINGS[1]) is None:
        queue.put(call([one], collecting=True))
    if rng.random() < 0.1:
        client.submit_record(one, 30.0)
    elif isinstance(one, bytes):
        client.submit(one)
    else:
        time = None if one.time_us is None else one.time_us / 1e6
        client.stream(one.stream, None).submit(
            one.data, key=one.key, headers=one.headers, time=time
        )


@pytest.mark.parametrize(("ordered", "name"), [(False, None), (True, None), (True, "zstd")])
async def test_both_pack_the_same_entries_and_hand_over_the_same_records(fast_path, ordered, name):
    codec = EntryCodec(Compression(name))
    for seed in range(40):
        rng, queue = random.Random(seed), Queue(STREAMS, ordered=ordered)
        # Allow one entry in flight, so that new calls arrive while sorted ones still wait.
        settings = (ordered, SETTINGS[1], 1, *SETTINGS[3:])
        world, record = World(fast_path, settings, name and codec.compress), records(rng)
        for offset in range(8):
            for _ in range(rng.choice([1, 10, 60])):
                give(rng, record, queue, world.client)
            assert world.client.load()[0] == queue.packed, seed
            write, calls = world.append(offset), queue.take(SETTINGS[1])
            assert write.entry == encode_calls(codec, STREAMS, calls, write.entry_id, 5, SHAPES), (
                seed
            )
            assert len(write.entry) <= max(SETTINGS[1], calls[0].entry_bytes), seed
        world.client.hand_over_all()
        left = [
            [each if type(each) is bytes else new_record(*each) for each in own]
            for own, *_ in world.client.handed_over()[1]
        ]
        assert left == [each.records for each in queue._calls], seed


async def test_both_read_the_same_records_and_reject_the_same_damage(fast_path):
    refused = found = 0
    for seed in range(150):
        rng = random.Random(seed)
        record = records(rng)
        some = [next(record) for _ in range(rng.choice([0, 3, 3, 130]))]
        some.append(new_record("a", b"", None, (), None))
        entry = encode_calls(CODEC, STREAMS, [call(some)], rng.randbytes(16), 5)
        value = data_value(9, entry, EntryCodec(Compression(), rng.choice([None, fast_path])))
        names = dict(rng.sample(sorted(NAMES.items()), 2))
        slots = bytes(rng.choices([1, seed % 2], k=SLOTS))
        columns = sound = CODEC.columns(value.headers)
        for _ in range(25):
            given = (value, summary_of(value.headers), columns, names, slots, seed % 3 == 0)
            try:
                wanted = stream_records(*given)
                found += len(wanted)
            except WireError:
                assert columns != sound, seed
                wanted, refused = None, refused + 1
            lazy = fast_path.stream_records(*given)
            assert (None if lazy is None else list(lazy)) == wanted, seed
            if wanted:
                assert lazy[len(wanted) - 1] == wanted[-1], seed
                assert lazy.data_bytes == sum(len(each.data or b"") for each in wanted), seed
                assert lazy.header_count == sum(len(each.headers) for each in wanted), seed
            at = rng.randrange(len(sound) + 1)
            other = rng.choice([b"", b"\0", b"\1", b"\3", b"\7", b"\xff", b"\xff" * 4])
            columns = sound[:at] + other + (sound[at + len(other) :] if other else b"")
    assert min(refused, found) > 1000


async def test_selectors_agree_on_sound_and_damaged_headers(fast_path):
    def selected(value, native):
        selector = RecordSelector(NAMES, None, 0, None, EntryCodec(Compression(), native))
        try:
            selector.take(value)
        except CorfuError as error:
            return type(error)
        return selector.batch(ThroughputCounter(), 0).records

    decoded = 0
    for seed in range(30):
        rng = random.Random(seed)
        some = [next(records(rng)), new_record("a", b"", None, (), None)]
        value = data_value(9, encode_calls(CODEC, STREAMS, [call(some)], bytes(16), 5), CODEC)
        sound = value.headers
        for _ in range(30):
            assert selected(value, fast_path) == selected(value, None), seed
            decoded += bool(
                fast_path.uncompressed_stream_records(value, NAMES, b"\1" * SLOTS, True)
            )
            at, other = rng.randrange(len(sound)), rng.choice([b"", b"\0", b"\1", b"\7", b"\xff"])
            value = replace(value, headers=sound[:at] + other + sound[at + 1 :])
    assert decoded > 100
