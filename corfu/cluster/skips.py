"""How far a restore, a promotion or a forced recovery skips (rule `skip-lost-numbers`). No I/O.

The old cluster may have given out offsets, Kafka offsets and fences of which the new one knows
nothing. The new cluster therefore continues above an estimate of the old one's tail, and derives
its Kafka offsets and fences from that offset.
"""

from __future__ import annotations

from corfu.types import Offset

SKIPPED_MIN = 1 << 30
"""Offsets that are always skipped. A log can do that 31 times below `PULSAR_OFFSET_END`."""

_OFFSETS_S_MIN = 1 << 13
"""The lowest rate that is assumed for the old cluster, and for an earlier restore of it."""

_RATE_FACTOR = 4

_NUMBERS_PER_OFFSET = 1 << 14
"""Exceeds the average number of one partition's records, and of a group's fences, per offset."""

SKIP_END_MAX = Offset(1 << 48)
"""Keeps `first_number` within Kafka's signed 64 bits, whatever a clock reads."""

PULSAR_OFFSET_END = 1 << 35
"""From this offset on, programs that pack a Pulsar message id into 64 bits overflow."""


def skip_end(known_tail: Offset, age_s: float, offsets_s: float = 0.0) -> Offset:
    """Return the offset at which a log continues.

    It grows with the age, so that a second restore of a backup also skips the offsets of the first.

    Args:
        known_tail: The highest tail that the old cluster is known to have had.
        age_s: The time since it had that tail.
        offsets_s: Its average rate until then, if that is known.
    """
    rate = max(_OFFSETS_S_MIN, _RATE_FACTOR * offsets_s)
    return Offset(min(known_tail + SKIPPED_MIN + int(rate * max(0.0, age_s)), SKIP_END_MAX))


def first_number(first_offset: Offset) -> int:
    """Return the lowest Kafka offset and fence of a log that has skipped to an offset."""
    return first_offset * _NUMBERS_PER_OFFSET
