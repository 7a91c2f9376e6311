"""The number of records in each hash slot of each stream, in unary code. No I/O.

Each slot of each stream has a 1 bit for each of its records, and then a 0 bit. The size is one bit
for each record and slot, however the records are distributed, so it fits in an entry's headers.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from itertools import pairwise

from corfu.errors import WireError


def encode_slot_counts(lengths: Sequence[int], slots: Sequence[int], slot_count: int) -> bytes:
    """Encode the slots of records, of which each stream in turn has one of `lengths`."""
    codes, end = list[str](), 0
    for length in lengths:
        counts = Counter(slots[end : (end := end + length)])
        codes += ["1" * counts[slot] + "0" for slot in range(slot_count)]
    size = _size(lengths, slot_count)
    return int("".join(codes).ljust(8 * size, "0"), 2).to_bytes(size)


def decode_slot_counts(lengths: Sequence[int], data: bytes, slot_count: int) -> list[int]:
    """Return the slots that `encode_slot_counts` was given, sorted within each stream.

    Raises:
        WireError: The counts do not add up to `lengths`.
    """
    if len(data) != _size(lengths, slot_count):
        raise WireError(f"slot counts of {len(data)} bytes for {sum(lengths)} records")
    codes = f"{int.from_bytes(data):0{8 * len(data)}b}".split("0")
    bounds = pairwise(range(0, (len(lengths) + 1) * slot_count, slot_count))
    slots: list[int] = []
    for length, (start, end) in zip(lengths, bounds, strict=True):
        if sum(map(len, codes[start:end])) != length:
            raise WireError(f"slot counts that do not add up to {length} records")
        for slot, code in enumerate(codes[start:end]):
            slots += [slot] * len(code)
    return slots


def _size(lengths: Sequence[int], slot_count: int) -> int:
    return -(-(sum(lengths) + len(lengths) * slot_count) // 8)
