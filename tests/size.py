"""Size of a test run, set by `CORFU_TESTS`: `small` (default), `middle` or `full`."""

from __future__ import annotations

import os

import pytest

SIZES = ("small", "middle", "full")
SIZE = os.environ.get("CORFU_TESTS", SIZES[0])
if SIZE not in SIZES:
    raise ValueError(f"CORFU_TESTS={SIZE}: it may be one of {', '.join(SIZES)}")


def sized(small, middle, full):
    """Return the argument that corresponds to the size of this run."""
    return (small, middle, full)[SIZES.index(SIZE)]


def some(count):
    """Return how many of `count` similar cases to run at this size."""
    return max(2, round(count * sized(0.1, 0.15, 1.0)))


def more_unless(is_default, cases):
    """Return a test's cases, with the marker `more` on those that `is_default` rejects."""
    arguments = [case if isinstance(case, tuple) else (case,) for case in cases]
    return [
        pytest.param(*each, marks=[] if is_default(*each) else [pytest.mark.more])
        for each in arguments
    ]
