"""Test helpers: arbitrary stream records, and the calls that append them."""

import asyncio

from corfu.client.appends.packing import Call
from corfu.formats.compression import Compression, EntryCodec
from corfu.formats.labels import new_record
from tests.unit.fastpath.client_bench import STREAMS

CODEC = EntryCodec(Compression())

NAMES = {id_: name for name, id_ in STREAMS.items()}


def records(rng):
    """Yield random records. Each seed omits some of their optional fields."""
    bare, null, keyed, headed, timed = rng.choices([0, 0, 0.1, 0.5, 1], k=5)
    names, kinds = "abc"[: rng.randint(1, 3)], rng.choice([1, 1000])
    while True:
        data = rng.randbytes(rng.randrange(40))
        pairs = [(rng.choice(["", "é"]), rng.choice([None, b"", b"v"])) for _ in range(2)]
        labelled = new_record(
            rng.choice(names),
            None if rng.random() < null else data,
            (b"%d" % rng.randrange(kinds) ** 4)[1:] if rng.random() < keyed else None,
            tuple(pairs) if rng.random() < headed else (),
            rng.randrange(kinds) if rng.random() < timed else None,
        )
        yield data if rng.random() < bare / 5 else labelled


def call(some, *, collecting=False):
    future = asyncio.get_running_loop().create_future()
    return Call(some, 30.0, future, 0.0, collecting=collecting)
