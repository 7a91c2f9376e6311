"""How long a rebuild pauses between two blocks."""

from __future__ import annotations

import pytest

from corfu.sequencer.leader.rebuild import rest_s
from corfu.sequencer.settings import SequencerSettings

SETTINGS = SequencerSettings(rebuild_share=0.5, rebuild_bytes_s=64e6)


@pytest.mark.parametrize(
    ("worked_s", "copied_bytes", "rest"),
    [
        # The pause equals the work time, if that is short or copied many bytes.
        (0.02, 100_000, 0.02),
        (0.9, 64_000_000, 0.9),
        # Faster than the rate allows.
        (0.1, 64_000_000, 0.9),
        # Busy CPUs do not lengthen the pause.
        (2.0, 640_000, 0.06),
        (0.0, 0, 0.0),
    ],
)
def test_rest_is_long_for_bytes_and_short_for_busy_processors(
    worked_s: float, copied_bytes: int, rest: float
) -> None:
    assert rest_s(SETTINGS, worked_s, copied_bytes) == pytest.approx(rest)


def test_rate_of_zero_lifts_both_limits() -> None:
    assert rest_s(SequencerSettings(rebuild_bytes_s=0), 0.1, 64_000_000) == 0
