"""Generations: the ranges of epochs between forced recoveries of the sequencer.

A recovery from a lost majority skips to the first epoch of the next generation. The old replicas
number their epochs one by one, so they never reach it (rule `generation-fences`).
"""

from __future__ import annotations

from corfu.types import Epoch

_EPOCH_BITS = 32


def generation_of(epoch: Epoch) -> int:
    """Return the number of forced recoveries that began before an epoch."""
    return epoch >> _EPOCH_BITS


def next_generation_epoch(epoch: Epoch) -> Epoch:
    """Return the first epoch of the generation after that of `epoch`."""
    return Epoch((generation_of(epoch) + 1) << _EPOCH_BITS)


def is_other_generation(sealed: Epoch, generation: int) -> bool:
    """Return True if a unit is sealed in another generation. A new unit belongs to none."""
    return sealed > 0 and generation_of(sealed) != generation
