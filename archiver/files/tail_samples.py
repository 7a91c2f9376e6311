"""The tail samples that a worker has seen, which give the ages of offsets. No I/O."""

from __future__ import annotations

from bisect import bisect_right

from msgspec.structs import replace

from corfu.messages import AgesAre
from corfu.types import Offset

_SAMPLES_MAX = 1 << 16
"""About 8 MB. Beyond this, every other sample is dropped."""


class TailSamples:
    """Keeps the samples that the sequencer drops as they age.

    With the sequencer's samples alone, a retention of a week would act over an hour late.
    """

    def __init__(self) -> None:
        self._samples: tuple[tuple[int, Offset], ...] = ()

    def refine(self, ages: AgesAre) -> AgesAre:
        """Add the new samples of a reply, and return that reply with all known ones."""
        known = bisect_right(ages.samples, self._samples[-1]) if self._samples else 0
        self._samples += ages.samples[known:]
        if len(self._samples) > _SAMPLES_MAX:
            self._samples = tuple(sorted({*self._samples[::2], *ages.samples}))
        return replace(ages, samples=self._samples)
