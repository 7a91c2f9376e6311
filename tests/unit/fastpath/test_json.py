"""Rust and Python format records as the same JSON text."""

import random

from corfu.streams import StreamRecord
from corfu.tools.cli.data.record_json import python_json_objects
from corfu.types import Position, Record


def test_both_write_the_same_json(fast_path):
    rng = random.Random(2)
    characters = [*map(chr, [*range(0x2100), 0xFEFF, 0x1F600])]
    values = [None, b"", *(rng.randbytes(n) + b"\xff" for n in range(7))]
    values += ["".join(characters[at : at + 16]).encode() for at in range(0, len(characters), 16)]
    # Midnight around the leap days of 2000 and 2100, and times that round up to the next second.
    times = [day * 86_400.0 for first in (11_010, 47_535) for day in range(first, first + 12)]
    times += [0.0, 0.0000005, 0.0000015, 86_399.9999996, 253_402_300_798.5]
    found = []
    for number, data in enumerate(values):
        time = times[number] if number < len(times) else rng.uniform(0, rng.choice([2e9, 25e10]))
        position = Position(rng.choice([0, 17, 2**63 - 1]), rng.choice([0, 10, 5000]))
        headers = tuple((rng.choice(characters), rng.choice(values)) for _ in range(number % 3))
        found.append(Record(position, data or b"", time=time))
        found.append(
            StreamRecord("a.b", position, data, rng.choice(values), headers, time, number % 1024)
        )
    assert fast_path.json_objects(found, b",\n") == python_json_objects(found, b",\n")
    assert fast_path.json_objects([Record(Position(0, 0), b"", time=-1.0)], b"\n") is None
