"""The hash slots of records under `SlotMapping.KEY`, which readers compute.

The slot in a label also selects the Kafka partition, so it depends on the topic's partition count
and on the producer's partitioner. The slots here depend on neither. They must never change.
"""

from __future__ import annotations

from collections.abc import Iterable

from xxhash import xxh3_64_intdigest

from corfu.formats.labels import SLOTS, BatchLabel


def key_slots(keys: Iterable[bytes | None], stored: Iterable[int]) -> list[int]:
    """Return the native `slot_of` each key. A record without a key keeps its slot in `stored`."""
    return [
        slot if key is None else xxh3_64_intdigest(key) % SLOTS
        for key, slot in zip(keys, stored, strict=False)
    ]


def keyless_slot(label: BatchLabel) -> int:
    """Return the slot of a batch's records without a key. A partition's records stay in order."""
    # The factors approximate irrational fractions of 1,024, which spreads consecutive numbers far
    # apart. They are odd, so that the partitions of one topic never share a slot.
    return (633 * label.topic + 425 * label.partition) % SLOTS
