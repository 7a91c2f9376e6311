"""Selects which of many similar cases run in every CI run."""

from __future__ import annotations

from collections.abc import Collection, Iterable

import pytest
from _pytest.mark import ParameterSet


def only(chosen: Collection[object], cases: Iterable[object], **long: float) -> list[ParameterSet]:
    """Return the cases, all but the `chosen` ones marked `long` with these arguments."""
    return [
        pytest.param(
            *(case if isinstance(case, tuple) else (case,)),
            marks=[] if case in chosen else [pytest.mark.long(**long)],
        )
        for case in cases
    ]
