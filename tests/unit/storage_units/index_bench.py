"""Benchmark of a large index: python -m tests.unit.storage_units.index_bench [ENTRIES]."""

from __future__ import annotations

import random
import resource
import statistics
import sys
import time
from array import array
from collections.abc import Callable

from corfu.journal.format import Location
from corfu.storage_units.storage.index import INDEX_BLOCK_OFFSETS, OffsetIndex, pack_cell
from corfu.types import State

LENGTHS = (1_000_000, 10_000_000, 100_000_000)
LOADED = 16 * INDEX_BLOCK_OFFSETS
"""Entries per journal file, loaded in bulk as a restart loads an index file."""

LOOKUPS = 200_000


def cell_of(number: int) -> int:
    return pack_cell(State.DATA, Location(1, 4096 + 64 * number, 64))


def nanoseconds(work: Callable[[int], object], offsets: list[int]) -> float:
    """Return the time per offset in nanoseconds, as the median of five runs."""
    runs: list[float] = []
    for _ in range(5):
        started = time.perf_counter()
        for offset in offsets:
            work(offset)
        runs.append((time.perf_counter() - started) / len(offsets) * 1e9)
    return statistics.median(runs)


def main(longest: int) -> None:
    index, rng, length = OffsetIndex(), random.Random(1), 0
    index.expect_step(1)
    cells = array("Q", map(cell_of, range(LOADED)))
    for wanted in (each for each in LENGTHS if each <= longest):
        while length < wanted:
            index.load(1, array("Q", range(length, length + LOADED)), cells)
            length += LOADED
        anywhere = [rng.randrange(length) for _ in range(LOOKUPS)]
        newest = list(range(length - LOADED, length))
        resident = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss // 1024
        print(  # noqa: T201 - its result
            f"{length:,} entries: {nanoseconds(index.get, anywhere):.0f} ns to look one up, "
            f"{nanoseconds(lambda offset: index.set(offset, cells[0]), newest):.0f} ns to set one "
            f"of the newest, {resident} MB"
        )


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else LENGTHS[-1])
